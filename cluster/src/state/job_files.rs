//! The folders that belong to a job, and the record that allows their deletion. See ADR 52.

use std::collections::BTreeSet;

use super::outputs::OUTPUTS_PREFIX;
use crate::ids::{FolderId, Generation, History, JobId, JobName, Step};

/// The places in which one job has files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobFiles {
    pub job: JobName,
    pub id: JobId,
    pub owner: String,
    /// The time of the submission for which the list was made.
    pub submitted_ms: u64,
    /// The paths or URLs of the job's own checkpoint folders. Its working directories and its
    /// folders in the file stores have the same ids.
    pub folders: BTreeSet<String>,
    /// The hashes of the uploaded inputs that no other job lists.
    pub inputs: BTreeSet<String>,
    /// The log timestamp after which the job has not used those inputs.
    pub inputs_used_ms: u64,
    /// The job's highest process id. A later job with its name has only higher ones.
    pub newest_process: u64,
    /// The workers and coordinators that may still have files, and [`Self::SHARED_STORAGE`].
    pub machines: BTreeSet<String>,
    /// The work that the log knows of. Anything newer is kept, unless this is `None`.
    pub progress: Option<RecordedProgress>,
}

/// The point up to which the log knows a job's work. Stored work beyond it was done in a part of
/// the log that a restore or a rolled-back disk has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedProgress {
    pub history: History,
    pub generation: Generation,
    /// The step of the newest checkpoint.
    pub step: Step,
}

/// The folders that a job has used before its current one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EarlierFolders {
    /// Their paths or URLs, or only their names if they had no checkpoint.
    pub folders: BTreeSet<String>,
    /// The first history of the job's id. Earlier ones are those of another user's job.
    pub first_history: History,
}

impl JobFiles {
    /// Stands for shared folders and buckets, which any one machine can empty. No worker's name
    /// has a space.
    pub const SHARED_STORAGE: &str = "checkpoint storage";

    /// Returns a key that no other job has. The jobs of earlier builds may share an id.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}/{}", self.job, self.id)
    }

    /// Whether a checkpoint is newer than this record.
    #[must_use]
    pub fn predates_checkpoint(&self, history: History, step: Step) -> bool {
        self.progress
            .is_some_and(|it| (it.history, it.step) < (history, step))
    }

    /// Whether a world is newer than this record.
    #[must_use]
    pub fn predates_world(&self, history: History, generation: Generation) -> bool {
        self.progress
            .is_some_and(|it| (it.history, it.generation) < (history, generation))
    }

    /// Whether a file name is that of stored outputs which are newer than this record.
    #[must_use]
    pub fn predates_outputs(&self, name: &str) -> bool {
        let rest = name
            .strip_prefix(OUTPUTS_PREFIX)
            .and_then(|it| it.strip_prefix('g'));
        let generation = rest.and_then(|it| it.split('-').next()?.parse().ok());
        let both = self.progress.zip(generation);
        both.is_some_and(|(progress, generation)| progress.generation < Generation(generation))
    }

    /// Returns the names of the job's folders, without their parents.
    #[must_use]
    pub fn folder_names(&self) -> BTreeSet<&str> {
        self.folders.iter().map(|it| folder_name(it)).collect()
    }
}

/// Returns the last part of a path or URL.
#[must_use]
pub fn folder_name(folder: &str) -> &str {
    folder.rsplit('/').next().unwrap_or_default()
}

/// Whether a folder is named after this job and a folder id.
#[must_use]
pub fn is_folder_of(job: &JobName, folder: &str) -> bool {
    FolderId::of_folder(folder).is_some_and(|id| folder_name(folder) == format!("{job}-{id}"))
}
