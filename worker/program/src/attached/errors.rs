//! The errors of the connection to a program.

use std::io;

use muster_trainer::Error;

pub(crate) fn invalid_message(error: &io::Error) -> Error {
    Error::Incompatible(format!("invalid message from the program: {error}"))
}

pub(crate) fn unavailable(reason: impl std::fmt::Display) -> Error {
    Error::Unavailable(reason.to_string())
}
