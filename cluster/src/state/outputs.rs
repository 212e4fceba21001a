//! The stored copies of the files that a job's program wrote on its workers.

use std::collections::{BTreeMap, BTreeSet};

use super::manifest::FileRef;
use crate::ids::{FolderId, Generation};

/// The start of the name of every archive of outputs.
pub const OUTPUTS_PREFIX: &str = "outputs-";

/// The reason that users see while a job is storing its outputs.
pub const STORING_OUTPUTS: &str = "storing outputs";

/// The number of replaced archives that are remembered for holders that are offline.
const MAX_REPLACED: usize = 256;

/// The stored outputs of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobOutputs {
    /// Whether the outputs of the latest submission are stored when it ends.
    pub is_enabled: bool,
    /// Whether the job ends only once they are recorded.
    pub is_awaited: bool,
    /// The newest world that the records of all workers cover.
    pub generation: Generation,
    /// The workers whose records cover a later world, each with that world.
    pub ahead: BTreeMap<String, Generation>,
    /// The last world whose working directories `--fresh` or a rewind has discarded.
    pub discarded_generation: Generation,
    /// The archives to keep, and the failures to store one, oldest first.
    pub stored: Vec<StoredOutputs>,
    /// The archives that later ones have retired, oldest first.
    pub replaced: Vec<StoredOutputs>,
}

/// The files that a job's program wrote on one worker, as one archive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredOutputs {
    /// The worker that has or had the originals.
    pub worker: String,
    /// The job's checkpoint folder at the time.
    pub folder: String,
    /// The archive, if any. Without holders, it is in the bucket `folder`.
    pub file: Option<FileRef>,
    /// The reason why the archive is missing or incomplete; otherwise empty.
    pub problem: String,
    /// Identifies the working directory. A reinstalled worker has another one.
    pub directory_id: u64,
    /// Names the outputs of a worker that stores none; otherwise empty.
    pub skipped: String,
    /// If the worker has no working directory, identifies the program's folder there. Only clients
    /// interpret this.
    pub program_folder: String,
    /// The tar archives with the contents that `file` only lists. Other entries may share them.
    pub parts: Vec<FileRef>,
    /// The last world for which the directory was prepared. Earlier releases did not record it.
    pub last_world: Option<Generation>,
    /// Set once another worker's archive has all files of this one, to its [`Self::generation`].
    pub superseded: Option<Generation>,
    /// The number of files in the archive and its parts. Earlier releases did not record it.
    pub num_files: u64,
    /// The sizes of those that [`Self::largest`] has chosen, by name.
    pub largest_files: BTreeMap<String, u64>,
}

/// The result of storing a job's outputs on one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerOutputs {
    /// The newest world that the worker has finished with.
    pub generation: Generation,
    /// The entry with its new parts. `None` if no worker is left to ask.
    pub stored: Option<StoredOutputs>,
    /// The names of the stored parts that the entry has too.
    pub reused: Vec<String>,
    /// The names of the archives whose files it has taken over.
    pub superseded: Vec<String>,
    /// The names of the archives that the worker's interrupted attempts have left.
    pub abandoned: Vec<String>,
}

/// The result of storing a job's outputs on all of its workers, as earlier releases recorded it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputsRecord {
    /// The newest world that had ended.
    pub generation: Generation,
    /// One entry for each worker that has a working directory or a problem.
    pub stored: Vec<StoredOutputs>,
}

/// Returns the world after which an archive was made, given the start of its name.
#[must_use]
pub fn generation_of_archive(name: &str) -> Option<Generation> {
    let name = name.strip_prefix(OUTPUTS_PREFIX)?;
    let (number, _) = name.strip_prefix('g')?.split_once('-')?;
    number.parse().ok().map(Generation)
}

impl StoredOutputs {
    /// Returns the few files that an entry names, given the name and the size of each.
    #[must_use]
    pub fn largest(files: impl IntoIterator<Item = (String, u64)>) -> BTreeMap<String, u64> {
        const MAX_FILES: usize = 20;
        const MAX_NAME_BYTES: usize = 256;
        let mut files = Vec::from_iter(files);
        files.retain(|(name, _)| name.len() <= MAX_NAME_BYTES);
        files.sort_by_key(|(_, num_bytes)| std::cmp::Reverse(*num_bytes));
        files.into_iter().take(MAX_FILES).collect()
    }

    /// Whether the entry belongs to the folder with this id.
    #[must_use]
    pub fn is_in(&self, folder: FolderId) -> bool {
        FolderId::of_folder(&self.folder) == Some(folder)
    }

    /// Whether the job has run in the program's own folder, so that there was nothing to store.
    #[must_use]
    pub fn is_in_program_folder(&self) -> bool {
        !self.program_folder.is_empty()
    }

    /// Returns the world after which the archive was made, which its name records.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        (self.superseded).or_else(|| generation_of_archive(&self.file.as_ref()?.name))
    }

    /// Iterates over the archive and its parts.
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.file.iter().chain(&self.parts)
    }

    /// Whether the worker has outputs that the entry lacks.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        !self.problem.is_empty() || !self.skipped.is_empty()
    }

    /// Whether the entry has an archive, all of which is in a bucket or on another machine.
    fn outlives_worker(&self) -> bool {
        let own = std::slice::from_ref(&self.worker);
        self.file.is_some() && self.files().all(|it| it.holders != own)
    }

    /// Whether the worker has reported a directory or a problem. A directory without outputs is
    /// recorded too, to show that nothing is missing.
    fn is_informative(&self) -> bool {
        self.file.is_some()
            || self.is_incomplete()
            || self.directory_id != 0
            || self.is_in_program_folder()
    }

    /// Whether this entry makes an older one unnecessary. `is_run_complete` says that no worker had
    /// a problem in this entry's run.
    fn replaces(&self, old: &Self, is_run_complete: bool) -> bool {
        let is_same_folder = FolderId::of_folder(&old.folder) == FolderId::of_folder(&self.folder);
        match (&old.file, &self.file) {
            (None, _) => !is_same_folder || old.worker == self.worker,
            (_, None) => false,
            // `--fresh` or a rewind has discarded the old run.
            _ if !is_same_folder => is_run_complete || !old.problem.is_empty(),
            _ => {
                self.problem.is_empty()
                    && old.worker == self.worker
                    && old.directory_id == self.directory_id
            }
        }
    }
}

impl JobOutputs {
    /// Iterates over the archives to keep.
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.stored.iter().flat_map(StoredOutputs::files)
    }

    /// Iterates over the archives to keep in one folder.
    pub fn files_in(&self, folder: FolderId) -> impl Iterator<Item = &FileRef> {
        let stored = self.stored.iter().filter(move |it| it.is_in(folder));
        stored.flat_map(StoredOutputs::files)
    }

    /// Returns the newest world that the records of a worker cover.
    #[must_use]
    pub fn generation_of(&self, worker: &str) -> Generation {
        let ahead = self.ahead.get(worker).copied();
        ahead.unwrap_or_default().max(self.generation)
    }

    /// Adds a worker's entry. If a part that it reuses was retired meanwhile, the worker stays due.
    /// `kept` names the worker's archives that only a successor may retire.
    pub(crate) fn add(&mut self, record: WorkerOutputs, kept: &BTreeSet<String>) {
        let Some(mut new) = record.stored else { return };
        let reused = (record.reused.iter()).map(|name| self.files().find(|it| it.name == *name));
        let Some(reused) = reused
            .map(Option::<&FileRef>::cloned)
            .collect::<Option<Vec<_>>>()
        else {
            return;
        };
        let abandoned = record.abandoned.into_iter().map(|name| FileRef {
            name,
            ..FileRef::default()
        });
        self.retire(StoredOutputs {
            folder: new.folder.clone(),
            parts: abandoned.collect(),
            ..StoredOutputs::default()
        });
        if new.file.is_none() {
            // These parts were stored before a failure.
            self.retire(new.clone());
            new.parts.clear();
        }
        new.parts.extend(reused);
        self.ahead.insert(new.worker.clone(), record.generation);
        // A worker that is about to vanish must not take the last version with it.
        let is_safe = new.outlives_worker();
        let folder = FolderId::of_folder(&new.folder);
        for old in std::mem::take(&mut self.stored) {
            let is_same_folder = FolderId::of_folder(&old.folder) == folder;
            let is_superseded = (old.file.iter()).any(|it| record.superseded.contains(&it.name));
            let is_failure = old.file.is_none() && !old.problem.is_empty();
            let is_replaced = (new.is_informative() || is_failure)
                && new.replaces(&old, false)
                && !old.file.iter().any(|it| kept.contains(&it.name));
            if is_same_folder && is_replaced && (is_safe || !old.outlives_worker()) {
                self.retire(old);
            } else if is_superseded && is_safe {
                self.stored.push(StoredOutputs {
                    superseded: old.generation(),
                    file: None,
                    parts: Vec::new(),
                    ..old.clone()
                });
                self.retire(old);
            } else {
                self.stored.push(old);
            }
        }
        self.stored.extend(new.is_informative().then_some(new));
    }

    /// Records that no worker has outputs due up to the world `ended`. `current` is the job's
    /// generation. A run that has ended retires the archives of discarded runs.
    pub(crate) fn advance(&mut self, ended: Generation, current: Generation) {
        self.generation = ended.max(self.generation);
        self.ahead.retain(|_, generation| *generation > ended);
        let Some(newest) = self.stored.last().filter(|_| ended == current) else {
            return;
        };
        let folder = FolderId::of_folder(&newest.folder);
        let entries = std::mem::take(&mut self.stored).into_iter();
        let (run, discarded): (Vec<_>, Vec<_>) =
            entries.partition(|it| FolderId::of_folder(&it.folder) == folder);
        let is_complete = run.iter().all(|it| it.problem.is_empty());
        for old in discarded {
            if run.iter().any(|new| new.replaces(&old, is_complete)) {
                self.retire(old);
            } else {
                self.stored.push(old);
            }
        }
        self.stored.extend(run);
    }

    /// Allows the deletion of an entry's files, unless another entry lists them.
    pub(crate) fn retire(&mut self, mut entry: StoredOutputs) {
        for part in &mut entry.parts {
            part.hash.clear();
            part.holders.clear();
        }
        if entry.files().next().is_some() {
            self.replaced.push(entry);
        }
        let excess = self.replaced.len().saturating_sub(MAX_REPLACED);
        self.replaced.drain(..excess);
    }

    /// Adds a record of an earlier release, unless a newer one is there. `current` is the job's generation.
    pub(crate) fn record(&mut self, record: OutputsRecord, current: Generation) {
        if record.generation <= self.generation {
            return;
        }
        self.generation = record.generation;
        // A later run may have changed the files while they were being packed.
        let is_settled = record.generation == current;
        let is_complete = record.stored.iter().all(|new| new.problem.is_empty());
        let archived = self.stored.iter().filter(|it| it.file.is_some());
        let archived: BTreeSet<String> = archived.map(|it| it.worker.clone()).collect();
        for old in std::mem::take(&mut self.stored) {
            let mut entries = record.stored.iter();
            if is_settled && entries.any(|new| new.replaces(&old, is_complete)) {
                self.replaced.extend(old.file.is_some().then_some(old));
            } else if archived.contains(&old.worker) || old.is_in_program_folder() {
                // An earlier failure matters only as the sign that an archive is outdated.
                self.stored.push(old);
            }
        }
        self.stored.extend(record.stored);
        let excess = self.replaced.len().saturating_sub(MAX_REPLACED);
        self.replaced.drain(..excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the record of one worker. The start of `name` says how the storing went.
    fn record(generation: u64, worker: &str, folder: &str, name: &str) -> OutputsRecord {
        let file = (name != "failed").then(|| FileRef {
            name: name.to_owned(),
            bytes: 1,
            hash: String::new(),
            holders: Vec::new(),
        });
        let has_problem = file.is_none() || name.starts_with("part");
        let stored = vec![StoredOutputs {
            worker: worker.to_owned(),
            folder: folder.to_owned(),
            file,
            problem: if has_problem { "problem" } else { "" }.to_owned(),
            directory_id: u64::from(name.starts_with("reinstalled")),
            ..StoredOutputs::default()
        }];
        let generation = Generation(generation);
        OutputsRecord { generation, stored }
    }

    fn names(entries: &[StoredOutputs]) -> String {
        let files = entries.iter().map(|it| it.file.as_ref());
        let names = files.map(|file| file.map_or("failed", |it| it.name.as_str()));
        names.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_a_complete_archive_retires_a_complete_one() {
        let mut outputs = JobOutputs::default();
        for (generation, worker, folder, name, kept, replaced) in [
            (1, "a", "job-01", "a1", "a1", ""),
            (2, "a", "job-01", "failed", "a1 failed", ""),
            (3, "b", "job-01", "b3", "a1 failed b3", ""),
            (4, "a", "job-01", "part4", "a1 b3 part4", ""),
            (5, "a", "job-01", "a5", "b3 a5", "a1 part4"),
            (5, "a", "job-01", "duplicate", "b3 a5", ""),
            (6, "a", "job-01", "reinstalled", "b3 a5 reinstalled", ""),
            (7, "c", "job-02", "c7", "c7", "b3 a5 reinstalled"),
            (8, "c", "job-03", "part8", "c7 part8", ""),
            (9, "c", "job-04", "part9", "c7 part9", "part8"),
        ] {
            let record = record(generation, worker, folder, name);
            outputs.record(record, Generation(generation));
            assert_eq!(names(&outputs.stored), kept);
            assert_eq!(names(&std::mem::take(&mut outputs.replaced)), replaced);
        }
    }

    #[test]
    fn archive_that_overlaps_with_the_next_run_retires_nothing() {
        let mut outputs = JobOutputs::default();
        outputs.record(record(1, "a", "job-01", "a1"), Generation(1));
        outputs.record(record(2, "a", "job-01", "a2"), Generation(3));
        assert_eq!(names(&outputs.stored), "a1 a2");
    }
}
