//! The errors of reading a data file.

use std::io;
use std::path::{Path, PathBuf};

/// Why a data file has no samples for a job.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    /// The file system refused, or a compressed file is damaged.
    #[error("could not read data file {}", path.display())]
    Io {
        /// The data file.
        path: PathBuf,
        /// The system's error, or that of the decompression.
        #[source]
        source: io::Error,
    },
    /// The file is not the one that the job was submitted with.
    #[error(
        "data file {} has BLAKE3 {found}, and the job was submitted with {expected}; put the same \
         file here, or submit the job anew",
        path.display()
    )]
    WrongDigest {
        /// The data file.
        path: PathBuf,
        /// BLAKE3 of the file that was submitted, in hex.
        expected: String,
        /// BLAKE3 of the file that is there, in hex.
        found: String,
    },
    /// The file as a whole is not what the job needs.
    #[error("{}: {fault}", path.display())]
    Unfit {
        /// The data file.
        path: PathBuf,
        /// What the file is, what was expected, and what the user can do.
        fault: String,
    },
    /// The label column cannot be determined or used, and setting `data.label` may fix that.
    #[error("{}: {fault}", path.display())]
    BadLabel {
        /// The data file.
        path: PathBuf,
        /// A description of the problem that mentions `data.label`.
        fault: String,
    },
    /// A row is no sample.
    #[error("{}:{line}: {fault}", path.display())]
    BadRow {
        /// The data file.
        path: PathBuf,
        /// The line on which the row begins, from 1; of a compressed file, the line of the unpacked text.
        line: u64,
        /// What was found, and what was expected.
        fault: String,
    },
    /// A token is not in the vocabulary, or half a token is left at the end.
    #[error("{}: byte {byte}: {fault}", path.display())]
    BadToken {
        /// The data file.
        path: PathBuf,
        /// The place at which the token begins, in bytes from 0.
        byte: u64,
        /// What was found, and what was expected.
        fault: String,
    },
    /// The samples could not be written to the cache.
    #[error(
        "could not keep the samples of {} in {}; make room there, or name another folder with MUSTER_CACHE",
        path.display(),
        folder.display()
    )]
    Cache {
        /// The data file.
        path: PathBuf,
        /// The folder of the cache.
        folder: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

/// Makes the error for a failure to write the samples of a data file.
pub(crate) type OutError<'a> = &'a dyn Fn(io::Error) -> DataError;

impl DataError {
    /// Whether inspection failed in a way that setting `data.label` may fix. This is true for the
    /// errors of [`crate::look::find`] whose message mentions that key.
    #[must_use]
    pub fn concerns_label(&self) -> bool {
        matches!(self, Self::BadLabel { .. })
    }

    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        Self::Io { path, source }
    }

    pub(crate) fn unfit(path: &Path, fault: impl Into<String>) -> Self {
        let (path, fault) = (path.to_owned(), fault.into());
        Self::Unfit { path, fault }
    }

    pub(crate) fn label(path: &Path, fault: impl Into<String>) -> Self {
        let (path, fault) = (path.to_owned(), fault.into());
        Self::BadLabel { path, fault }
    }

    pub(crate) fn row(path: &Path, line: u64, fault: impl Into<String>) -> Self {
        let (path, fault) = (path.to_owned(), fault.into());
        Self::BadRow { path, line, fault }
    }
}

/// Text from a file, as a message shows it: its first characters in quotes, with control characters escaped.
pub(crate) fn quoted(text: &str) -> String {
    const MAX: usize = 32;
    let shown: String = text.chars().take(MAX).collect();
    let rest = if shown.len() < text.len() { "..." } else { "" };
    format!("{shown:?}{rest}")
}

/// The first of some texts from a file, as a message shows them.
#[must_use]
pub fn listed(texts: &[String]) -> String {
    const MAX: usize = 8;
    let shown: Vec<String> = texts.iter().take(MAX).map(|text| quoted(text)).collect();
    match texts.len() - shown.len() {
        0 => shown.join(", "),
        rest => format!("{} and {rest} more", shown.join(", ")),
    }
}
