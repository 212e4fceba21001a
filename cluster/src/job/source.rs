//! The source of a job: the project that submitted it, and the code that its program runs. The
//! submitter describes both with a few values, which the job's table stores. See ADR 55.

use std::collections::BTreeMap;

use super::{Affects, Error, JobSpec, Table};

/// The start of the keys in a table.
pub const PREFIX: &str = "source.";

/// The path of the project's folder.
pub const FOLDER: &str = "folder";
/// An id of that folder which a move preserves, and a copy does not.
pub const FOLDER_ID: &str = "folder_id";
/// The digest of the program's code and configuration files.
pub const CODE: &str = "code";
/// The files that differ from those of the job's previous revision, as text for people.
pub const EDITED: &str = "edited";
/// The seed that the program's code has set. A job without it has the seed 0.
pub const SEED: &str = "seed";
/// `false` if the job trains without master weights by default. A job without it has them.
pub const MASTER_WEIGHTS: &str = "master_weights";
/// Present if an adapted job shows its program one process for each shard. See ADR 75.
pub const SHOWS_PROCESSES: &str = "shows_processes";
/// The number of shards of a program that names none: one for each rank or replica group of the
/// job's first submission. A job without it has eight. See ADR 77.
pub const DEFAULT_SHARDS: &str = "default_shards";
/// Present if the job only holds resources for `muster shell`.
pub const SHELL: &str = "shell";
/// The folder in which the program records what it reads during this submission. See ADR 74.
pub const INPUT_RECORD: &str = "input_record";
/// Present if the job had finished, and only the code after its loop is expected to run.
pub const RERUN: &str = "rerun";
/// Present with [`RERUN`] if the job has steps left, but has finished by leaving its loop.
pub const LEFT_LOOP: &str = "left_loop";

/// The name of the sweep with which the job was submitted.
pub const SWEEP: &str = "sweep";
/// The default name of a job that has another one, because that name was taken.
pub const ALIAS: &str = "alias";

/// The size limit of all keys and values together.
const MAX_BYTES: usize = 32 << 10;

/// The values that describe a source, by key without [`PREFIX`].
pub type Source = BTreeMap<String, String>;

impl Table {
    /// Returns one value of the source.
    #[must_use]
    pub fn source_value(&self, key: &str) -> Option<&str> {
        self.get(format!("{PREFIX}{key}"))
    }

    /// Returns the source. It is empty if an earlier release has submitted the job.
    #[must_use]
    pub fn source(&self) -> Source {
        let entries = self.iter().filter_map(|(key, entry)| {
            let key = key.strip_prefix(PREFIX)?;
            Some((key.to_owned(), entry.text.clone()))
        });
        entries.collect()
    }

    /// Returns the table with another source.
    #[must_use]
    pub fn with_source(mut self, source: &Source) -> Self {
        for key in self.source().keys() {
            self.remove(format!("{PREFIX}{key}"));
        }
        for (key, text) in source {
            self.set(format!("{PREFIX}{key}"), text, Affects::Nothing);
        }
        self
    }

    /// Whether both tables name a project's folder, and neither its path nor its id is the same.
    #[must_use]
    pub fn has_other_folder(&self, other: &Self) -> bool {
        let is_equal = |key| Some(self.source_value(key)? == other.source_value(key)?);
        is_equal(FOLDER) == Some(false) && is_equal(FOLDER_ID) != Some(true)
    }
}

impl JobSpec {
    /// Sets or removes one value of the source.
    #[must_use]
    pub fn with_source_value(mut self, key: &str, value: Option<&str>) -> Self {
        let key = format!("{PREFIX}{key}");
        self.work.table.remove(&key);
        if let Some(value) = value {
            self.work.table.set(&key, value, Affects::Nothing);
        }
        self
    }

    /// Adds a source. It does not change the job's identity.
    ///
    /// # Errors
    /// Returns an error if the source is too large.
    pub fn with_source(mut self, source: &Source) -> Result<Self, Error> {
        let sizes = source.iter().map(|(key, text)| key.len() + text.len());
        if sizes.sum::<usize>() > MAX_BYTES {
            let message = format!("expected at most {MAX_BYTES} bytes");
            return Err(Error::new("the job's source", message));
        }
        self.work.table = self.work.table.with_source(source);
        Ok(self)
    }
}
