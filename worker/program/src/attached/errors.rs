//! The errors of the connection to a program.

use std::io;

use muster_training::Error;
use muster_training::checkpoint::CheckpointError;

pub(crate) fn invalid_message(error: &io::Error) -> Error {
    Error::Incompatible(format!("invalid message from the program: {error}"))
}

pub(crate) fn unavailable(reason: impl std::fmt::Display) -> Error {
    Error::Unavailable(reason.to_string())
}

/// The error for a program that has not loaded a checkpoint.
pub(super) fn load_error(error: &Error) -> CheckpointError {
    let reason = error.to_string();
    match error {
        Error::Unavailable(_) => CheckpointError::Interrupted { reason },
        _ => CheckpointError::Rejected { reason },
    }
}
