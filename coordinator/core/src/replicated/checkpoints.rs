//! Tells ranks, holders and clients about a job's checkpoints: their folder, the metadata that is
//! stored beside them, and the commits that decide which files are retired.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::{History, JobName, Step, StorageIds, WorkerName};
use muster_cluster::job::is_url;
use muster_cluster::retirement::Commits;
use muster_cluster::state::{FoundCheckpoints, Job, Manifest, Provenance};
use muster_cluster::{copies, pools};
use muster_proto::{convert, v1};

use super::Replicated;
use crate::job_progress::JobProgress;

/// The number of commits in a directive. The files of an older commit stay if no rank could delete
/// them in time.
const MAX_COMMITS: usize = 32;

impl Replicated {
    /// Returns the checkpoint folder of jobs that specify none, if it is a URL.
    #[must_use]
    pub fn checkpoint_bucket(&self) -> Option<&str> {
        Some(self.default_checkpoints.as_str()).filter(|folder| is_url(folder))
    }

    /// Iterates over the jobs whose program has ended, and whose outputs are not recorded yet.
    pub fn jobs_storing_outputs(&self) -> impl Iterator<Item = &JobName> {
        let open = self.state.open_jobs();
        let open = open.filter_map(|(name, job)| job.is_storing_outputs().then_some(name));
        open.chain(&self.archive.storing_outputs)
    }

    /// Returns the folder that a job's new outputs belong to, which is that of its checkpoints.
    #[must_use]
    pub fn outputs_folder(&self, job: &Job) -> String {
        checkpoint_folder(job, self.storage_ids(job), &self.default_checkpoints)
    }

    /// Returns a job's stored outputs, without those of a run that has been replaced.
    pub(crate) fn current_outputs(&self, job: &Job) -> Vec<v1::StoredOutputs> {
        let stored = job.outputs.stored.iter();
        let current = stored.filter(|it| it.is_in(self.storage_ids(job).folder));
        // Clients would take a skipped worker's entry to mean that it has no outputs.
        let current = current.filter(|it| it.skipped.is_empty() && !it.is_in_program_folder());
        current.map(Into::into).collect()
    }

    /// Returns the identity of the program's folder on each worker that ran the job there.
    pub(crate) fn program_folders(&self, job: &Job) -> BTreeMap<String, String> {
        let stored = job.outputs.stored.iter();
        let current = stored.filter(|it| it.is_in(self.storage_ids(job).folder));
        let current = current.filter(|it| it.is_in_program_folder());
        current
            .map(|it| (it.worker.clone(), it.program_folder.clone()))
            .collect()
    }

    /// Returns the manifests of a job's checkpoints. Each includes the job's current checkpoint
    /// folder, which may differ from the folder that the checkpoint was written to.
    pub(crate) fn current_manifests(&self, job: &Job) -> Vec<v1::Manifest> {
        self.with_current_folders(job, &job.manifests)
    }

    fn with_current_folders(&self, job: &Job, manifests: &[Manifest]) -> Vec<v1::Manifest> {
        let folder = checkpoint_folder(job, self.storage_ids(job), &self.default_checkpoints);
        manifests
            .iter()
            .map(|manifest| v1::Manifest {
                folder_now: folder_now(job, manifest, &folder),
                ..manifest.into()
            })
            .collect()
    }

    /// Like [`Self::current_manifests`], for a job's branches and their abandoned checkpoints.
    pub(crate) fn current_branches(&self, job: &Job) -> Vec<v1::BranchRecord> {
        let branches = job.branches.iter().map(|record| v1::BranchRecord {
            abandoned: self.with_current_folders(job, &record.abandoned),
            ..record.into()
        });
        branches.collect()
    }

    /// Returns a job's commits of these steps, including the checkpoints that it has rejected.
    #[must_use]
    pub fn commits(&self, name: &JobName, steps: &BTreeSet<Step>) -> Commits {
        let Some((_, progress)) = self.job_and_progress(name) else {
            return Commits::default();
        };
        let hashes = &progress.manifest_hashes;
        let history_from = |first: u64| Some(hashes.range((first, 0)..).next()?.0.0);
        let histories = std::iter::successors(history_from(0), |it| history_from(it + 1));
        let keys = histories.flat_map(|history| steps.iter().map(move |step| (history, step.0)));
        keys.filter_map(|key| Some((History(key.0), Step(key.1), hashes.get(&key)?.clone())))
            .collect()
    }

    /// Whether `found` has newer checkpoints of this job, whose commits the log has lost.
    #[must_use]
    pub fn has_lost(&self, job: &Job, found: &FoundCheckpoints) -> bool {
        let job = Job {
            ids: Some(self.storage_ids(job)),
            ..job.clone()
        };
        job.is_behind(found) && !self.has_committed(&job.spec.name, found)
    }

    /// Whether a job has committed or adopted the newest of these checkpoints, even if it has
    /// rejected it since.
    pub(crate) fn has_committed(&self, name: &JobName, found: &FoundCheckpoints) -> bool {
        found.manifests.last().is_some_and(|newest| {
            let commits = self.commits(name, &BTreeSet::from([newest.step]));
            commits.has_seen(newest.step, &newest.hash())
        })
    }

    /// Returns the temporary workers among the holders of a job's files.
    pub(crate) fn temporary_holders(&self, job: &Job) -> Vec<String> {
        let holders = copies::checkpoint_files(job).flat_map(|file| &file.holders);
        let is_temporary = |holder: &&String| {
            let node = WorkerName::new(holder)
                .ok()
                .and_then(|it| self.state.nodes.get(&it));
            node.is_some_and(|node| pools::is_temporary(holder, node, &self.cluster_tag()))
        };
        let holders = BTreeSet::from_iter(holders).into_iter();
        holders.filter(is_temporary).cloned().collect()
    }

    /// Returns a job's checkpoints in the form in which another log can adopt them.
    #[must_use]
    pub fn checkpoint_record(&self, job: &Job) -> FoundCheckpoints {
        let mut manifests = job.manifests.clone();
        for manifest in &mut manifests {
            if manifest.identity.is_empty() {
                manifest.identity.clone_from(&job.spec.work.identity);
            }
        }
        let current = job.settings_with_source();
        let settings = match job.previous_settings.clone() {
            Some(previous) => previous.with_source(&current.source()),
            None => current,
        };
        FoundCheckpoints {
            settings: settings.with_digested_secrets(),
            manifests,
            provenance: Provenance {
                job_id: Some(self.storage_ids(job).job),
                owner: job.spec.owner.clone(),
                stamp_ms: job.checkpoint_stamp_ms(),
            },
        }
    }
}

/// Returns a job's checkpoint folder. `default` is the parent folder of jobs that specify none.
pub(crate) fn checkpoint_folder(job: &Job, ids: StorageIds, default: &str) -> String {
    let folder = job.spec.checkpoint.folder.as_ref();
    let folder = folder.map(|folder| folder.display().to_string());
    let folder = folder.as_deref().unwrap_or(default);
    let folder = if is_url(folder) {
        folder.trim_end_matches('/')
    } else {
        folder
    };
    format!("{folder}/{}-{}", job.spec.name, ids.folder)
}

/// Returns the folder that has a checkpoint if the job's files were moved to `current`. The
/// checkpoints from before a rewind or a fork are in a folder beside that one.
pub(crate) fn folder_now(job: &Job, manifest: &Manifest, current: &str) -> String {
    match current
        .rsplit_once('/')
        .zip(manifest.folder.rsplit_once('/'))
    {
        Some(((parent, _), (_, name))) if !job.branches.is_empty() => format!("{parent}/{name}"),
        _ => current.to_owned(),
    }
}

/// Builds the directive that notifies a rank of a committed checkpoint and lists the files to keep.
pub(crate) fn committed_directive(job: &Job, manifest: &Manifest) -> v1::CheckpointCommitted {
    let files = job.manifests.iter().flat_map(|manifest| &manifest.files);
    v1::CheckpointCommitted {
        step: manifest.step.0,
        keep: files.map(|file| file.name.clone()).collect(),
        ..v1::CheckpointCommitted::default()
    }
}

/// Adds what one rank needs to describe the newest checkpoint and to delete the retired ones. The
/// description does not depend on when this function is called.
pub(crate) fn with_metadata(
    committed: v1::CheckpointCommitted,
    job: &Job,
    ids: StorageIds,
    progress: Option<&JobProgress>,
) -> v1::CheckpointCommitted {
    let settings = job.settings_with_source().with_digested_secrets();
    let metadata = v1::CheckpointMetadata {
        job: job.spec.name.to_string(),
        settings: Some(convert::table_to_proto(&settings)),
        manifest: job.latest_manifest().map(|manifest| v1::Manifest {
            identity: job.spec.work.identity.clone(),
            ..manifest.into()
        }),
        stamp_ms: job.checkpoint_stamp_ms(),
        job_id: ids.job.0.to_vec(),
        owner: job.spec.owner.clone(),
    };
    let limit = MAX_COMMITS + job.spec.checkpoint.keep as usize;
    let commits = progress
        .into_iter()
        .flat_map(|it| it.manifest_hashes.iter().rev().take(limit));
    let commits = commits.map(|(&(history, step), hash)| v1::CommitId {
        history,
        step,
        manifest_hash: hash.clone(),
    });
    v1::CheckpointCommitted {
        metadata: Some(metadata),
        commits: commits.collect(),
        ..committed
    }
}
