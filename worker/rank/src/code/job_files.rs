//! `muster job-files`: measures, inspects or deletes the files that jobs have written under this
//! account.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use muster_cluster::retirement::KeepReason;
use muster_cluster::state::JobFiles;
use muster_proto::frame;
use muster_proto::v1::{self, JobFilesAction, KeptFolder};
use muster_storage::cache::{Cache, used_bytes};
use muster_storage::deletion;
use muster_trainer::checkpoint;

use super::work_folder::{CACHE_KIND, WorkFolder, cache_key};
use crate::image::{image_bytes, release_images};

/// Reads a worker's order, carries it out, and writes the report.
///
/// # Errors
/// Returns an error if the order cannot be read or the report cannot be written.
pub fn handle_job_files(mut input: impl Read, mut output: impl Write) -> io::Result<()> {
    let order: v1::JobFilesOrder = frame::read(&mut input)?.ok_or(ErrorKind::UnexpectedEof)?;
    let used_folders = order
        .used_folders
        .iter()
        .map(|it| resolve(Path::new(&it.path)));
    let used_folders = Vec::from_iter(used_folders);
    let mut report = v1::JobFilesReport::default();
    for message in &order.jobs {
        let mut job = Job {
            files: JobFiles::try_from(message.clone()).map_err(io::Error::other)?,
            used_folders: &used_folders,
            result: v1::JobFilesResult::default(),
        };
        job.carry_out(order.action());
        report.results.push(job.result);
    }
    output.write_all(&frame::encode(&report))?;
    output.flush()
}

/// One job of an order.
struct Job<'a> {
    files: JobFiles,
    /// The folders of the remaining jobs, without links.
    used_folders: &'a [PathBuf],
    result: v1::JobFilesResult,
}

impl Job<'_> {
    fn carry_out(&mut self, action: JobFilesAction) {
        let is_local = |folder: &Path| !checkpoint::is_bucket(folder);
        match action {
            JobFilesAction::Measure => {
                self.for_work_folders(Self::measure);
                self.result.image_bytes = image_bytes(&self.files);
            }
            JobFilesAction::InspectLocal => {
                self.for_work_folders(|job, work| job.keep_if_newer(work).map(drop));
                self.for_checkpoint_folders(is_local, checkpoint::inspect_folder);
                self.describe_newer_checkpoints();
            }
            JobFilesAction::InspectShared => {
                self.for_checkpoint_folders(|_| true, checkpoint::inspect_folder);
                self.describe_newer_checkpoints();
            }
            JobFilesAction::DeleteLocal => {
                self.for_work_folders(Self::delete);
                self.for_checkpoint_folders(is_local, checkpoint::remove_folder);
                self.delete_cached_code();
                release_images(&self.files);
            }
            JobFilesAction::DeleteShared => {
                self.for_checkpoint_folders(|_| true, checkpoint::remove_folder);
            }
        }
    }

    /// Calls `handle` with each of the job's working directories that this machine has.
    fn for_work_folders(&mut self, handle: fn(&mut Self, &WorkFolder) -> io::Result<()>) {
        let names = Vec::from_iter(self.files.folder_names().into_iter().map(str::to_owned));
        for name in names {
            let id = name.rsplit('-').next().unwrap_or_default();
            // A rank could not have created a directory that has no path.
            let work = WorkFolder::unchecked(self.files.job.as_str(), id).ok();
            let Some(work) = work.filter(|it| it.path().ends_with(&name)) else {
                continue;
            };
            if self.exists(work.path()) {
                let handled = work.check_owner().and_then(|()| handle(self, &work));
                self.record(handled);
            }
        }
    }

    /// Calls `handle` with each of the job's checkpoint folders that `is_selected` accepts.
    fn for_checkpoint_folders(
        &mut self,
        is_selected: impl Fn(&Path) -> bool,
        handle: fn(&Path, &dyn checkpoint::DeletionRecord) -> io::Result<Option<KeepReason>>,
    ) {
        for folder in self.files.folders.clone() {
            let folder = Path::new(&folder);
            if is_selected(folder) && (checkpoint::is_bucket(folder) || self.exists(folder)) {
                match handle(folder, &self.files) {
                    Ok(Some(reason)) => self.keep(folder, reason),
                    handled => self.record(handled.map(drop)),
                }
            }
        }
    }

    /// Reports the checkpoints from which a resubmission can continue.
    fn describe_newer_checkpoints(&mut self) {
        let Some(progress) = self.files.progress else {
            return;
        };
        let kept = self.result.kept.iter();
        let folders = kept.filter(|it| self.files.folders.contains(&it.path));
        let mut newer = folders.filter(|it| it.reason() == v1::KeepReason::Newer);
        let found =
            newer.find_map(|it| checkpoint::newer_than(it.path.as_ref(), progress.step).ok()?);
        self.result.newer_checkpoints = found.as_ref().map(Into::into);
    }

    /// Whether a path is known to exist. Reports one that cannot be examined.
    fn exists(&mut self, path: &Path) -> bool {
        let Err(error) = path.symlink_metadata() else {
            return true;
        };
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => {}
            // The job may never have had access, as to a coordinator's own folder.
            ErrorKind::PermissionDenied if !is_own_obstacle(path) => {
                self.keep(path, KeepReason::Unreachable);
            }
            _ => self.record(Err(unreadable(path, &error))),
        }
        false
    }

    fn measure(&mut self, work: &WorkFolder) -> io::Result<()> {
        let bytes = used_bytes(work.path()).map_err(|error| unreadable(work.path(), &error))?;
        self.result.work_bytes += bytes;
        Ok(())
    }

    /// Returns whether a world that is newer than the record has used a working directory.
    fn keep_if_newer(&mut self, work: &WorkFolder) -> io::Result<bool> {
        let world = work
            .last_world()
            .map_err(|error| unreadable(work.path(), &error))?;
        let is_newer = world
            .is_some_and(|(history, generation)| self.files.predates_world(history, generation));
        if is_newer {
            self.keep(work.path(), KeepReason::Newer);
        }
        Ok(is_newer)
    }

    fn delete(&mut self, work: &WorkFolder) -> io::Result<()> {
        if self.keep_if_newer(work)? {
            return Ok(());
        }
        // The directory itself may be a link, which must not be followed.
        let path = work.path();
        let root =
            resolve(path.parent().unwrap_or(path)).join(path.file_name().unwrap_or_default());
        let inside = Vec::from_iter(self.used_folders.iter().filter(|it| it.starts_with(&root)));
        let is_used = |entry: deletion::Entry<'_>| inside.iter().any(|it| *it == entry.path);
        for kept in deletion::delete(&root, is_used)? {
            self.keep(&kept, KeepReason::OtherJob);
        }
        Ok(())
    }

    fn delete_cached_code(&self) {
        for input in &self.files.inputs {
            if let Ok(cache) = Cache::for_user() {
                cache.remove_if_unused(CACHE_KIND, &cache_key(input, true));
                cache.remove_if_unused(CACHE_KIND, &cache_key(input, false));
            }
        }
    }

    fn keep(&mut self, path: &Path, reason: KeepReason) {
        self.result.kept.push(KeptFolder::new(path, reason));
    }

    /// Records the first failure. The job's other folders are handled nevertheless.
    fn record(&mut self, result: io::Result<()>) {
        if let Err(error) = result
            && self.result.error.is_empty()
        {
            self.result.error = error.to_string();
        }
    }
}

/// Whether the directory that hides a path belongs to this account.
fn is_own_obstacle(path: &Path) -> bool {
    let obstacle = path.ancestors().find_map(|it| it.metadata().ok());
    obstacle.is_some_and(|it| it.uid() == rustix::process::geteuid().as_raw())
}

fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

fn unreadable(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot read {path:?}: {error}"))
}
