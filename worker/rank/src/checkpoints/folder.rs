//! Checkpoints in a folder. The other stores use it for the operations that they have in common.

use std::io;
use std::path::{Path, PathBuf};

use muster_cluster::error_chain;
use muster_cluster::ids::Step;
use muster_cluster::state::Provenance;
use muster_proto::{convert, v1};
use muster_rank_engine::RankError;
use muster_trainer::checkpoint::{self, Bytes, CheckpointError, File, FileKind, FileRef};
use muster_trainer::log_warning;

use super::{CheckpointStore, private_folder};

/// The error number for a symbolic link loop, which has no stable `ErrorKind`.
const ELOOP: i32 = 40;

#[derive(Clone, Debug)]
pub(super) struct Folder {
    pub(super) path: PathBuf,
}

impl Folder {
    pub(super) fn new(path: &Path) -> Self {
        let path = path.to_owned();
        Self { path }
    }

    /// Maps a file of `source`, and verifies its hash.
    pub(super) fn map(
        &self,
        source: &v1::Manifest,
        file: &FileRef,
    ) -> Result<Bytes, CheckpointError> {
        let files: Vec<FileRef> = source.files.iter().cloned().map(Into::into).collect();
        checkpoint::map_verified(&self.path, file, &files)
    }

    /// Like [`CheckpointStore::newer_than`], for a step.
    pub(super) fn newer_than_step(&self, step: Step) -> Result<Option<v1::Found>, CheckpointError> {
        Ok(checkpoint::newer_than(&self.path, step)?.map(|found| (&found).into()))
    }
}

impl CheckpointStore for Folder {
    fn prepare(&self, _: &v1::Assignment) -> Result<(), String> {
        private_folder::claim(&self.path)
    }

    fn is_slow(&self) -> bool {
        false
    }

    fn publish(
        &self,
        step: Step,
        kind: FileKind,
        file: &File<'_>,
    ) -> Result<FileRef, CheckpointError> {
        checkpoint::publish(&self.path, step, kind, file)
    }

    fn read(&self, source: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
        self.map(source, file).map_err(|error| {
            let hint = match self.path.try_exists() {
                Ok(false) => {
                    "its folder does not exist, possibly because a file system is not mounted; "
                }
                _ => "",
            };
            read_error(source, &error, hint)
        })
    }

    fn describe(&self, metadata: &v1::CheckpointMetadata) -> Result<(), CheckpointError> {
        let (Some(manifest), Ok(job)) = (&metadata.manifest, convert::job_name(&metadata.job))
        else {
            return Ok(());
        };
        let description = checkpoint::Description {
            job,
            settings: convert::table_from_proto(metadata.settings.clone().unwrap_or_default()),
            manifest: manifest.clone().into(),
            provenance: Provenance {
                job_id: convert::job_id(&metadata.job_id),
                owner: metadata.owner.clone(),
                stamp_ms: metadata.stamp_ms,
            },
        };
        checkpoint::describe(&self.path, &description)
    }

    fn remove_retired(
        &self,
        commit: &v1::CheckpointCommitted,
        previous_step: Step,
    ) -> Result<Vec<String>, CheckpointError> {
        // A build that stored no ids restarted jobs in the same folder.
        let is_kept = |file: &v1::FileRef| commit.keep.contains(&file.name);
        for manifest in &commit.replaced {
            if Path::new(&manifest.folder) == self.path && manifest.files.iter().any(is_kept) {
                continue;
            }
            if let Err(error) = checkpoint::remove_replaced(&manifest.clone().into()) {
                let error = error_chain(&error);
                log_warning!(
                    Service,
                    error,
                    "cannot remove a checkpoint from before the fresh start"
                );
            }
        }
        let commit = checkpoint::Commit {
            step: Step(commit.step),
            previous_step,
            kept: &commit.keep,
            commits: convert::commits(&commit.commits),
        };
        checkpoint::remove_retired(&self.path, &commit)
    }

    fn newer_than(
        &self,
        assignment: &v1::Assignment,
    ) -> Result<Option<v1::Found>, CheckpointError> {
        self.newer_than_step(Step(assignment.first_step))
    }
}

/// Returns the directory that a checkpoint was written to. If that directory has been renamed,
/// returns the job's current checkpoint directory.
#[must_use]
pub fn folder_of(manifest: &v1::Manifest) -> &Path {
    let candidates = [&manifest.folder, &manifest.folder_now].map(Path::new);
    let has_files = |folder: &&Path| {
        let mut files = manifest.files.iter();
        folder.is_absolute() && files.any(|file| folder.join(&file.name).is_file())
    };
    candidates
        .into_iter()
        .find(has_files)
        .unwrap_or(candidates[0])
}

/// Classifies an error in reading a checkpoint. A corrupt file invalidates the checkpoint. Any
/// other error is attributed to this machine and leaves the checkpoint valid.
pub(super) fn read_error(source: &v1::Manifest, error: &CheckpointError, hint: &str) -> RankError {
    let reason = error_chain(error);
    let step = source.step;
    if error.is_corruption() {
        let history = source.history;
        return RankError::Damaged {
            history,
            step,
            reason,
        };
    }
    let message = format!(
        "{reason}; {hint}the checkpoint of step {step} is still valid: make its files \
         readable by this worker, or start over with --fresh"
    );
    match error {
        CheckpointError::Io { source, .. } if is_persistent(source) => {
            RankError::HostUnusable(message)
        }
        _ => RankError::Fault(message),
    }
}

/// Whether this file system error persists until the user intervenes.
fn is_persistent(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied | io::ErrorKind::NotADirectory
    ) || error.raw_os_error() == Some(ELOOP)
}
