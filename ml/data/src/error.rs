//! Errors from reading a data file, and helpers for quoting file contents in messages.

use std::io;
use std::path::{Path, PathBuf};

/// An error that prevents a job from using a data file.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    /// Reading the file failed, or a compressed file is corrupt.
    #[error("could not read data file {}", describe_path(path))]
    Io {
        /// The data file.
        path: PathBuf,
        /// The IO or decompression error.
        #[source]
        source: io::Error,
    },
    /// The file differs from the one that the job was submitted with.
    #[error(
        "data file {} has BLAKE3 {found}, but the job was submitted with {expected}; \
         restore the original file, or submit the job again",
        path.display()
    )]
    WrongDigest {
        /// The data file.
        path: PathBuf,
        /// The BLAKE3 digest of the submitted file, in hex.
        expected: String,
        /// The BLAKE3 digest of the file on disk, in hex.
        found: String,
    },
    /// The file as a whole is unsuitable for the job.
    #[error("{}: {problem}", path.display())]
    Unsuitable {
        /// The data file.
        path: PathBuf,
        /// A description of what was found, what was expected, and how to fix it.
        problem: String,
    },
    /// The label column cannot be determined or used, and setting `data.label` may fix that.
    #[error("{}: {problem}", path.display())]
    BadLabel {
        /// The data file.
        path: PathBuf,
        /// A description of the problem that mentions `data.label`.
        problem: String,
    },
    /// A row is not a valid sample.
    #[error("{}:{line}: {problem}", path.display())]
    BadRow {
        /// The data file.
        path: PathBuf,
        /// The 1-based line on which the row starts, counted after decompression.
        line: u64,
        /// A description of what was found and what was expected.
        problem: String,
    },
    /// A token is outside the vocabulary, or the file ends with a partial token.
    #[error("{}: byte {byte}: {problem}", path.display())]
    BadToken {
        /// The data file.
        path: PathBuf,
        /// The byte offset of the token.
        byte: u64,
        /// A description of what was found and what was expected.
        problem: String,
    },
    /// The samples could not be written to the cache.
    #[error(
        "could not cache the samples of {} in {}; free up space there, or set MUSTER_CACHE \
         to another folder",
        path.display(),
        folder.display()
    )]
    Cache {
        /// The data file.
        path: PathBuf,
        /// The cache folder.
        folder: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Converts an IO error from writing samples into a [`DataError`].
pub(crate) type MapWriteError<'a> = &'a dyn Fn(io::Error) -> DataError;

impl DataError {
    /// Whether inspection failed in a way that setting `data.label` may fix. An error from
    /// [`crate::inspection::find`] is of this kind if its message mentions `data.label`.
    #[must_use]
    pub fn concerns_label(&self) -> bool {
        matches!(self, Self::BadLabel { .. })
    }

    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        Self::Io { path, source }
    }

    pub(crate) fn unsuitable(path: &Path, problem: impl Into<String>) -> Self {
        let path = path.to_owned();
        let problem = problem.into();
        Self::Unsuitable { path, problem }
    }

    pub(crate) fn label(path: &Path, problem: impl Into<String>) -> Self {
        let path = path.to_owned();
        let problem = problem.into();
        Self::BadLabel { path, problem }
    }

    pub(crate) fn row(path: &Path, line: u64, problem: impl Into<String>) -> Self {
        let path = path.to_owned();
        let problem = problem.into();
        Self::BadRow {
            path,
            line,
            problem,
        }
    }
}

/// Formats a path for a message, and names any character in it that the reader cannot see.
fn describe_path(path: &Path) -> String {
    let text = path.display().to_string();
    let is_invisible = |character: &char| {
        !character.is_ascii() && character.is_whitespace()
            || matches!(
                character,
                '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}'
            )
    };
    match text.chars().find(is_invisible) {
        Some(character) => format!(
            "{text:?}, whose name has the invisible character U+{:04X}",
            u32::from(character)
        ),
        None => text,
    }
}

/// Quotes text from a file for a message, truncating it and escaping control characters.
pub(crate) fn quoted(text: &str) -> String {
    const MAX_CHARS: usize = 32;
    let prefix: String = text.chars().take(MAX_CHARS).collect();
    let ellipsis = if prefix.len() < text.len() { "..." } else { "" };
    format!("{prefix:?}{ellipsis}")
}

/// Formats the first few strings as a quoted list for a message, with a count of the rest.
#[must_use]
pub fn quoted_list(strings: &[String]) -> String {
    const MAX_ITEMS: usize = 8;
    let items: Vec<String> = strings
        .iter()
        .take(MAX_ITEMS)
        .map(|text| quoted(text))
        .collect();
    match strings.len() - items.len() {
        0 => items.join(", "),
        num_omitted => format!("{} and {num_omitted} more", items.join(", ")),
    }
}
