//! The error type of the metrics store.

use std::io;
use std::path::PathBuf;

/// An error from reading or updating curves.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store cannot be read or written.
    #[error("cannot access the metrics store: {0}")]
    Store(String),
    /// A job's event log cannot be read.
    #[error("{}: cannot read the event log", .path.display())]
    Events {
        /// The path of the event log.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The stored data is corrupt.
    #[error("the metrics store is corrupt")]
    Corrupt,
}

impl From<sled::Error> for Error {
    fn from(error: sled::Error) -> Self {
        match error {
            sled::Error::Corruption { .. } => Self::Corrupt,
            other => Self::Store(other.to_string()),
        }
    }
}
