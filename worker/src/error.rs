//! The worker's error type.

use std::io;
use std::path::{Path, PathBuf};

/// The reason a worker cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Running the rank executable with `--probe` failed.
    #[error("{} rank --probe: {reason}", .program.display())]
    Probe {
        /// The name that the executable was invoked with.
        program: PathBuf,
        /// The cause of the failure.
        reason: String,
    },
    /// The coordinator rejected this worker for the given reason.
    #[error("the coordinator rejected this worker: {0}")]
    Refused(String),
    /// A requested GPU cannot be offered.
    #[error("--gpus: {0}")]
    Gpus(String),
    /// A coordinator address is invalid.
    #[error("--join {0}")]
    BadAddress(String),
    /// Other machines cannot reach this one at the given address.
    #[error("--host: {0}")]
    Host(String),
    /// The given interface has no address for ranks.
    #[error("--interface: {0}")]
    Interface(String),
    /// Jobs cannot run under the requested account.
    #[error("--run-as: {0}")]
    RunAs(String),
    /// The control group for jobs does not exist.
    #[error("--cgroup: {0}")]
    Cgroup(String),
    /// Another daemon holds the lock on the state directory.
    #[error(
        "{}: {reason}; give this worker a different name with --name, and a different \
         directory if you pass --state",
        .folder.display()
    )]
    InUse {
        /// The state directory.
        folder: PathBuf,
        /// A description of the process that holds the lock, if known.
        reason: String,
    },
    /// No leader confirmed in time that other machines have the worker's stored files.
    #[error(
        "some checkpoints or outputs on this worker may have no other copy; keep its disk, or start \
         it again and run `muster drain NAME --wait`"
    )]
    HandOver,
    /// An operating system call failed.
    #[error("{context}: {source}")]
    Io {
        /// A description of the failed operation.
        context: String,
        source: io::Error,
    },
}

impl Error {
    /// Returns a function that adds `context` to an IO error.
    pub(crate) fn io(context: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            context: context.into(),
            source,
        }
    }

    /// Returns a function that attributes an IO error to the state directory.
    pub(crate) fn state_folder(folder: &Path) -> impl FnOnce(io::Error) -> Self {
        Self::io(format!("cannot use {}", folder.display()))
    }
}
