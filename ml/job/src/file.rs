//! Reads and parses a job file.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use muster_cluster::job::{JobDraft, Override, TypedKey};
use muster_trainer::keys;

use crate::error::Error;
use crate::kind::Kind;

/// A parsed job: it has only known keys, with values of the right types.
#[derive(Clone, Debug)]
pub struct JobFile {
    pub(crate) draft: JobDraft,
    pub(crate) kind: Kind,
    /// The absolute directory against which relative paths in the job are resolved.
    pub(crate) base_dir: PathBuf,
}

impl JobFile {
    /// Reads and parses the job file at `path`. The job is called `default_name` unless the file
    /// or an override names it.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, and the errors of [`JobFile::parse`].
    pub fn read(path: &Path, default_name: &str, overrides: &[Override]) -> Result<Self, Error> {
        let absolute = std::path::absolute(path).map_err(Error::with_causes)?;
        let base_dir = absolute.parent().unwrap_or(Path::new("/"));
        let origin = path.display().to_string();
        Self::parse(
            &read_text(path)?,
            &origin,
            base_dir,
            default_name,
            overrides,
        )
    }

    /// Parses the text of a job. Error messages refer to the text as `origin`.
    ///
    /// # Errors
    /// Returns an error for invalid TOML, unknown keys, and values of the wrong type.
    pub fn parse(
        text: &str,
        origin: &str,
        base_dir: &Path,
        default_name: &str,
        overrides: &[Override],
    ) -> Result<Self, Error> {
        let mut kind = Kind::Model;
        let schema_for = |keys: &[&str]| {
            kind = Kind::from_keys(keys);
            kind.schema()
        };
        let draft = JobDraft::parse_with(schema_for, text, origin, default_name, overrides)?;
        let base_dir = base_dir.to_owned();
        Ok(Self {
            draft,
            kind,
            base_dir,
        })
    }

    /// Returns the name of the job, which has not been validated yet.
    #[must_use]
    pub fn name(&self) -> &str {
        self.draft.name()
    }

    /// Removes the keys of `[queue]` except `time_limit`, for a job that has a cluster to itself.
    pub fn ignore_queue(&mut self) {
        (self.draft)
            .remove_keys(|key| key.starts_with("queue.") && key != keys::queue::TIME_LIMIT.path());
    }

    pub(crate) fn merge(&mut self, overrides: &[Override]) -> Result<(), Error> {
        Ok(self.draft.merge(self.kind.schema(), overrides)?)
    }

    /// Overrides keys with numbers, as `--set` does.
    pub(crate) fn set_numbers(&mut self, numbers: [(TypedKey<u32>, u32); 2]) -> Result<(), Error> {
        let [a, b] = numbers.map(|(key, number)| Override::parse(&format!("{key}={number}")));
        self.merge(&[a?, b?])
    }
}

/// Reads the text of a job file, which is UTF-8 or has a byte-order mark.
///
/// # Errors
/// Returns an error if the file cannot be read, is too large, or is not text.
pub fn read_text(path: &Path) -> Result<String, Error> {
    let read_error = |error: std::io::Error| {
        Error(format!(
            "{}: {error}; expected a job file, such as examples/digits/job.toml",
            path.display()
        ))
    };
    let file = std::fs::File::open(path).map_err(read_error)?;
    let too_large = |size: &str| {
        Error(format!(
            "{}: the job file is too large ({size} bytes); expected at most {}",
            path.display(),
            JobDraft::MAX_BYTES
        ))
    };
    let max_bytes = JobDraft::MAX_BYTES as u64;
    let num_bytes = file.metadata().map_err(read_error)?.len();
    if num_bytes > max_bytes {
        return Err(too_large(&num_bytes.to_string()));
    }
    // A pipe or a device has no size.
    let mut bytes = Vec::new();
    let read = file.take(max_bytes + 1).read_to_end(&mut bytes);
    if read.map_err(read_error)? > JobDraft::MAX_BYTES {
        return Err(too_large(&format!("over {max_bytes}")));
    }
    let text = muster_data::decode_text(&bytes);
    text.map_err(|problem| Error(format!("{}: {problem}; expected TOML", path.display())))
}
