//! The error type of the metrics store.

use std::io;
use std::path::PathBuf;

/// Why there are no curves.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store cannot be read or written.
    #[error("the history of jobs and machines cannot be used: {0}")]
    Store(String),
    /// The events of a job cannot be read.
    #[error("{}: the events cannot be read", .path.display())]
    Events {
        /// Their file.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// What is stored makes no sense.
    #[error("the history is damaged")]
    Damaged,
}

impl From<sled::Error> for Error {
    fn from(error: sled::Error) -> Self {
        match error {
            sled::Error::Corruption { .. } => Self::Damaged,
            other => Self::Store(other.to_string()),
        }
    }
}
