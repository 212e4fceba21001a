//! The stored copies of the files that a job's program wrote on its workers.

use super::manifest::FileRef;
use crate::ids::{FolderId, Generation};

/// The start of the name of every archive of outputs.
pub const OUTPUTS_PREFIX: &str = "outputs-";

/// The number of replaced archives that are remembered for holders that are offline.
const MAX_REPLACED: usize = 256;

/// The stored outputs of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobOutputs {
    /// Whether the outputs of the latest submission are stored when it ends.
    pub is_enabled: bool,
    /// The newest world that a record covers.
    pub generation: Generation,
    /// At most one entry for each worker and folder.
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
    /// The reason why the archive is missing, incomplete or outdated; otherwise empty.
    pub problem: String,
}

/// The result of storing a job's outputs after one of its runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputsRecord {
    /// The world with which the run ended.
    pub generation: Generation,
    /// One entry for each worker that has an archive or a problem.
    pub stored: Vec<StoredOutputs>,
}

impl StoredOutputs {
    /// Whether the entry belongs to the folder with this id.
    #[must_use]
    pub fn is_in(&self, folder: FolderId) -> bool {
        FolderId::of_folder(&self.folder) == Some(folder)
    }
}

impl JobOutputs {
    /// Iterates over the archives to keep.
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.stored.iter().filter_map(|it| it.file.as_ref())
    }

    /// Iterates over the archives to keep in one folder.
    pub fn files_in(&self, folder: FolderId) -> impl Iterator<Item = &FileRef> {
        let stored = self.stored.iter().filter(move |it| it.is_in(folder));
        stored.filter_map(|it| it.file.as_ref())
    }

    /// Adds a record, unless a newer one is there. Only a new archive retires older ones: that of
    /// its worker, and those of a run that `--fresh` or a rewind has replaced.
    pub(crate) fn record(&mut self, record: OutputsRecord) {
        if record.generation <= self.generation {
            return;
        }
        self.generation = record.generation;
        self.stored.retain(|old| old.file.is_some());
        for new in record.stored {
            let folder = FolderId::of_folder(&new.folder);
            let is_current = |old: &StoredOutputs| FolderId::of_folder(&old.folder) == folder;
            if new.file.is_some() {
                let entries = std::mem::take(&mut self.stored).into_iter();
                let (kept, retired): (Vec<_>, Vec<_>) =
                    entries.partition(|old| is_current(old) && old.worker != new.worker);
                self.stored = kept;
                self.replaced.extend(retired);
            }
            let mut entries = self.stored.iter_mut();
            match entries.find(|old| is_current(old) && old.worker == new.worker) {
                Some(old) => old.problem = new.problem,
                None => self.stored.push(new),
            }
        }
        let excess = self.replaced.len().saturating_sub(MAX_REPLACED);
        self.replaced.drain(..excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_archive_retires_an_old_one() {
        let mut outputs = JobOutputs::default();
        for (generation, worker, folder, name, kept, replaced) in [
            (1, "a", "job-01", Some("a1"), "a1", ""),
            (2, "b", "job-01", Some("b2"), "a1 b2", ""),
            (3, "a", "job-01", None, "a1 b2", ""),
            (4, "a", "job-01", Some("a4"), "b2 a4", "a1"),
            (4, "a", "job-01", Some("duplicate"), "b2 a4", "a1"),
            (5, "a", "job-02", None, "b2 a4", "a1"),
            (6, "c", "job-02", Some("c6"), "c6", "a1 b2 a4"),
        ] {
            let file = name.map(|name| FileRef {
                name: name.to_owned(),
                bytes: 1,
                hash: String::new(),
                holders: Vec::new(),
            });
            let stored = vec![StoredOutputs {
                worker: worker.to_owned(),
                folder: folder.to_owned(),
                file,
                problem: String::new(),
            }];
            let generation = Generation(generation);
            outputs.record(OutputsRecord { generation, stored });
            let names = |entries: &[StoredOutputs]| {
                let names = entries.iter().filter_map(|it| Some(it.file.clone()?.name));
                names.collect::<Vec<_>>().join(" ")
            };
            assert_eq!(names(&outputs.stored), kept);
            assert_eq!(names(&outputs.replaced), replaced);
        }
    }
}
