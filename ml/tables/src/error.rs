//! The reasons that a table cannot be converted.

use std::fmt::Display;
use std::io;

/// An error from converting a table to CSV.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is truncated or corrupt.
    #[error("the file is damaged ({0}); download or save it again")]
    Damaged(String),
    /// The file is valid, but cannot be used. The message says what to do.
    #[error("{0}")]
    Unsuitable(String),
    /// Writing the CSV text failed.
    #[error(transparent)]
    Write(io::Error),
}

impl Error {
    pub(crate) fn damaged(reason: impl Display) -> Self {
        // The reason may quote arbitrary bytes of the file.
        let reason = reason.to_string().replace(char::is_control, " ");
        Self::Damaged(reason.chars().take(160).collect())
    }
}
