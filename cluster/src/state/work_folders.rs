//! Tells from a job's records which of its working directories have outputs that are not stored.

use std::collections::BTreeSet;

use super::{Job, Phase, StoredOutputs, World};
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

    /// Returns the world whose programs may still write files. A script that has lost all of its
    /// processes keeps its world until it gets new devices.
    fn writing_world(&self) -> Option<&World> {
        let has_exited = self.spec.is_script() && self.queue.idle_since_ms.is_some();
        self.world.as_ref().filter(|_| !has_exited)
    }

    /// Returns the newest world that has ended.
    #[must_use]
    pub fn last_ended_generation(&self) -> Generation {
        if self.writing_world().is_some() {
            Generation(self.generation.0.saturating_sub(1))
        } else {
            self.generation
        }
    }

    /// Returns the workers that the job's ranks have left since their last records. A script's files
    /// go with its rank's number, so a worker that has given up a number counts too. So do all of them if
    /// the number of ranks changes, because each rank may then need the files of the others.
    #[must_use]
    pub fn workers_with_due_outputs(&self) -> BTreeSet<&WorkerName> {
        if !self.outputs.is_enabled {
            return BTreeSet::new();
        }
        let writing = self.writing_world().map_or(&[][..], |world| &world.ranks);
        let staying = BTreeSet::from_iter(writing.iter().map(|rank| &rank.location.worker));
        let is_script = self.spec.is_script();
        let mut due = BTreeSet::new();
        let worlds = self.ledger.iter().rev();
        for world in worlds.take_while(|world| world.generation > self.outputs.generation) {
            let is_resized = writing.len() != world.ranks.len() && staying.len() > 1;
            for (number, rank) in world.ranks.iter().enumerate() {
                let worker = &rank.location.worker;
                let has_stayed = if is_script {
                    !is_resized
                        && (writing.get(number)).is_some_and(|it| it.location.worker == *worker)
                } else {
                    staying.contains(worker)
                };
                if !has_stayed && world.generation > self.outputs.generation_of(worker.as_str()) {
                    due.insert(worker);
                }
            }
        }
        due
    }

    /// Whether a worker's archive after the world `generation` is new, and is still the state of its
    /// directory.
    pub(crate) fn accepts_outputs(&self, worker: &str, generation: Generation) -> bool {
        let is_current = generation == self.generation;
        let mut due = self.workers_with_due_outputs().into_iter();
        let is_new = generation > self.outputs.generation_of(worker)
            && generation <= self.generation
            && (is_current || due.any(|it| it.as_str() == worker));
        is_new || is_current && self.failed_outputs().any(|it| it.worker == worker)
    }

    /// Iterates over the failures to store any of the files with which a suspended script is to continue.
    pub fn failed_outputs(&self) -> impl Iterator<Item = &StoredOutputs> {
        let is_suspended = self.spec.is_script() && self.phase == Phase::Queued;
        let entries = is_suspended
            .then(|| self.last_outputs())
            .into_iter()
            .flatten();
        entries.filter(|it| it.file.is_none() && !it.problem.is_empty())
    }

    /// Returns the newest entry of each worker of the last world.
    pub fn last_outputs(&self) -> impl Iterator<Item = &StoredOutputs> {
        let last = self.ledger.last();
        let last = last.filter(|it| it.generation > self.outputs.discarded_generation);
        let ranks = last.into_iter().flat_map(|world| &world.ranks);
        let workers = BTreeSet::from_iter(ranks.map(|rank| rank.location.worker.as_str()));
        let entry = |worker| self.outputs.stored.iter().rfind(|it| it.worker == worker);
        workers.into_iter().filter_map(entry)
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
        let is_recorded = last.generation <= self.outputs.generation_of(worker.as_str());
        if !is_recorded && last.generation > self.last_ended_generation() {
            return WorkFolderState::InUse;
        }
        if !is_recorded && self.outputs.is_enabled {
            return WorkFolderState::Due;
        }
        let entries = || self.work_folder_entries(folder);
        match entries().rfind(|it| it.worker == worker.as_str()) {
            Some(entry) if entry.is_incomplete() => WorkFolderState::Unstored(entry),
            Some(entry) => match entry.generation() {
                Some(generation) if generation >= last.generation => WorkFolderState::Safe,
                Some(_) => WorkFolderState::Unrecorded,
                None => WorkFolderState::Unknown,
            },
            None if entries().next().is_some() => WorkFolderState::Unrecorded,
            None => WorkFolderState::Unknown,
        }
    }

    fn work_folder_entries(
        &self,
        folder: FolderId,
    ) -> impl DoubleEndedIterator<Item = &StoredOutputs> {
        let entries = self.outputs.stored.iter();
        entries.filter(move |it| it.is_in(folder) && !it.is_in_program_folder())
    }
}
