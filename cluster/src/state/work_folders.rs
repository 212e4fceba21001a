//! Tells from a job's records which of its working directories have outputs that are not stored.

use std::collections::BTreeSet;

use super::{Job, StoredOutputs};
use crate::ids::{FolderId, Generation, WorkerName};
use crate::job::JobSpec;

/// The state of a job's working directory on one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkFolderState<'a> {
    /// The job has no such directory, or an archive has all of its outputs.
    Safe,
    /// The job has a rank on the worker.
    InUse,
    /// The job has left the worker, and the outputs have yet to be stored.
    Due,
    /// The outputs were not stored, or only in part. The entry says why.
    Unstored(&'a StoredOutputs),
    /// The job has had working directories, but no record covers its last rank on this worker.
    Unrecorded,
    /// The records show no outputs there. Only the worker can confirm that.
    Unknown,
}

impl JobSpec {
    /// Whether the job is a program with a snapshot, from which a worker may fill a directory.
    #[must_use]
    pub fn may_have_work_folders(&self) -> bool {
        self.is_program() && self.inputs().next().is_some()
    }
}

impl Job {
    /// Returns whether the job's program has ended, and its outputs are not recorded yet.
    #[must_use]
    pub fn is_storing_outputs(&self) -> bool {
        self.outputs.is_enabled
            && self.outcome().is_some()
            && self.outputs.generation < self.generation
    }

    /// Returns the newest world that has ended.
    #[must_use]
    pub fn last_ended_generation(&self) -> Generation {
        if self.has_world() {
            Generation(self.generation.0.saturating_sub(1))
        } else {
            self.generation
        }
    }

    /// Returns the workers that the job's ranks have left since its last record of outputs.
    #[must_use]
    pub fn workers_with_due_outputs(&self) -> BTreeSet<&WorkerName> {
        if !self.outputs.is_enabled {
            return BTreeSet::new();
        }
        let worlds = self.ledger.iter().rev();
        let worlds = worlds.take_while(|world| world.generation > self.outputs.generation);
        let ranks = worlds.flat_map(|world| &world.ranks);
        let mut workers: BTreeSet<_> = ranks.map(|rank| &rank.location.worker).collect();
        for rank in self.world.iter().flat_map(|world| &world.ranks) {
            workers.remove(&rank.location.worker);
        }
        workers
    }

    /// Returns the state of the job's working directory on a worker. `folder` is the job's current
    /// one: `--fresh` and rewinds discard the directories of earlier folders.
    #[must_use]
    pub fn work_folder_state(&self, folder: FolderId, worker: &WorkerName) -> WorkFolderState<'_> {
        let worlds = self.ledger.iter().rev();
        let mut worlds = worlds.take_while(|it| it.history >= self.earlier_folders.first_history);
        let last = worlds.find(|it| it.ranks.iter().any(|rank| rank.location.worker == *worker));
        let Some(last) = last.filter(|_| self.spec.may_have_work_folders()) else {
            return WorkFolderState::Safe;
        };
        if last.generation > self.last_ended_generation() {
            return WorkFolderState::InUse;
        }
        if self.outputs.is_enabled && last.generation > self.outputs.generation {
            return WorkFolderState::Due;
        }
        let entries = || self.outputs.stored.iter().filter(|it| it.is_in(folder));
        match entries().rfind(|it| it.worker == worker.as_str()) {
            Some(entry) if !entry.problem.is_empty() || !entry.skipped.is_empty() => {
                WorkFolderState::Unstored(entry)
            }
            Some(entry) => match entry.generation() {
                Some(generation) if generation >= last.generation => WorkFolderState::Safe,
                Some(_) => WorkFolderState::Unrecorded,
                None => WorkFolderState::Unknown,
            },
            None if entries().next().is_some() => WorkFolderState::Unrecorded,
            None => WorkFolderState::Unknown,
        }
    }
}
