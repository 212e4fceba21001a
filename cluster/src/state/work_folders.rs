//! Tells from a job's records which of its working directories have outputs that are not stored.

use std::collections::BTreeSet;

use super::{Job, LedgerEntry, StoredOutputs, World};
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

/// The stored files with which a script continues on a machine that lacks them.
#[derive(Debug, PartialEq, Eq)]
pub struct EarlierOutputs<'a> {
    /// The world before the current one.
    pub previous_generation: Generation,
    /// The world whose files `archives` have.
    pub generation: Generation,
    /// The archive of rank 0's worker is the last one.
    pub archives: Vec<&'a StoredOutputs>,
    /// The reasons why these are not all files of the previous world.
    pub problems: Vec<String>,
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
        for rank in self.writing_world().iter().flat_map(|world| &world.ranks) {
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
        let entries = || self.work_folder_entries(folder);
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

    /// Whether the rank of a script on `worker` must wait until the files of other workers are stored.
    #[must_use]
    pub fn awaits_earlier_outputs(&self, worker: &WorkerName) -> bool {
        self.spec.is_script()
            && self.outputs.is_enabled
            && (self.earlier_worlds().next())
                .is_some_and(|world| !workers_of(world).contains(&worker))
            && !self.workers_with_due_outputs().is_empty()
    }

    /// Returns the newest stored files of a script that has run before. `folder` is its current one.
    #[must_use]
    pub fn earlier_outputs(&self, folder: FolderId) -> Option<EarlierOutputs<'_>> {
        if !self.spec.is_script() || !self.outputs.is_enabled {
            return None;
        }
        let previous = self.earlier_worlds().next()?;
        let mut worlds = self.earlier_worlds();
        let stored = worlds.find_map(|world| {
            let archives = self.archives_of(folder, world);
            (!archives.is_empty()).then_some((world.generation, archives))
        });
        let (generation, archives) = stored.unwrap_or_default();
        let workers = workers_of(previous).into_iter();
        let problems = workers.filter_map(|worker| self.missing_outputs(folder, previous, worker));
        Some(EarlierOutputs {
            previous_generation: previous.generation,
            generation,
            archives,
            problems: problems.collect(),
        })
    }

    /// Iterates over the worlds before the current one that used its folders, newest first.
    fn earlier_worlds(&self) -> impl Iterator<Item = &LedgerEntry> {
        let worlds = self.ledger.iter().rev().skip(1);
        worlds.take_while(|it| it.history >= self.earlier_folders.first_history)
    }

    fn work_folder_entries(
        &self,
        folder: FolderId,
    ) -> impl DoubleEndedIterator<Item = &StoredOutputs> {
        let entries = self.outputs.stored.iter();
        entries.filter(move |it| it.is_in(folder) && !it.is_in_program_folder())
    }

    fn archives_of(&self, folder: FolderId, world: &LedgerEntry) -> Vec<&StoredOutputs> {
        let archive = |worker: &WorkerName| {
            self.work_folder_entries(folder).rfind(|it| {
                it.worker == worker.as_str() && it.generation() >= Some(world.generation)
            })
        };
        workers_of(world)
            .into_iter()
            .rev()
            .filter_map(archive)
            .collect()
    }

    /// Returns the reason why the files that a worker had in the `previous` world are not available.
    fn missing_outputs(
        &self,
        folder: FolderId,
        previous: &LedgerEntry,
        worker: &WorkerName,
    ) -> Option<String> {
        let mut entries = self.outputs.stored.iter();
        let entry = entries.rfind(|it| it.is_in(folder) && it.worker == worker.as_str());
        let is_outdated =
            |it: &&StoredOutputs| it.generation().is_some_and(|it| it < previous.generation);
        let location = previous
            .ranks
            .iter()
            .find(|it| it.location.worker == *worker)?;
        let has_stayed = self.world.iter().flat_map(|it| &it.ranks).any(|rank| {
            rank.location.worker == *worker
                && rank.location.incarnation == location.location.incarnation
        });
        let problem = match entry.filter(|it| !is_outdated(it)) {
            _ if has_stayed => return None,
            None => "they were not stored, for example because the worker was lost",
            Some(entry) if !entry.problem.is_empty() => &entry.problem,
            Some(entry) if !entry.skipped.is_empty() => "the worker has --max-stored-outputs 0",
            Some(_) => return None,
        };
        Some(format!("on {worker}, {problem}"))
    }
}

/// Returns the workers of a world, in the order of their first ranks.
fn workers_of(world: &LedgerEntry) -> Vec<&WorkerName> {
    let mut seen = BTreeSet::new();
    let workers = world.ranks.iter().map(|rank| &rank.location.worker);
    workers.filter(|worker| seen.insert(*worker)).collect()
}
