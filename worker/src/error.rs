//! The errors of a worker.

use std::io;
use std::path::PathBuf;

/// Why a worker cannot start, or go on.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The program for ranks does not answer `--probe`.
    #[error("{} rank --probe: {reason}", .program.display())]
    Probe {
        /// The name by which the program was started.
        program: PathBuf,
        /// Why there is no answer.
        reason: String,
    },
    /// The coordinator refuses this worker, for this reason.
    #[error("the coordinator refuses this worker: {0}")]
    Refused(String),
    /// The worker is to lend a GPU that it cannot lend.
    #[error("--gpus: {0}")]
    Gpus(String),
    /// The address of a coordinator makes no sense.
    #[error("--join {0}")]
    BadAddress(String),
    /// Other machines cannot reach this one at the given address.
    #[error("--host: {0}")]
    Host(String),
    /// The given interface has no address for ranks.
    #[error("--interface: {0}")]
    Interface(String),
    /// Another daemon keeps the state folder.
    #[error(
        "{}: {reason}; give this one a name of its own with --name, and a folder of its own if you say --state",
        .folder.display()
    )]
    InUse {
        /// The state folder.
        folder: PathBuf,
        /// Which process uses it, as far as that is known.
        reason: String,
    },
    /// The operating system failed.
    #[error("{what}: {source}")]
    Io {
        /// What cannot be done, in words.
        what: String,
        /// The system's error.
        source: io::Error,
    },
}
