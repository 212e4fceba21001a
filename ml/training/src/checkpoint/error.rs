//! Errors from writing, reading and restoring checkpoint files.

use std::io;
use std::path::PathBuf;

/// An error from writing, reading or restoring a checkpoint file.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// An operation on a file system or a bucket failed.
    #[error("could not {action} {}", path.display())]
    Io {
        /// The action that failed, as a verb phrase.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The operating system error.
        #[source]
        source: io::Error,
    },
    /// The file size differs from the recorded size.
    #[error(
        "checkpoint file {} has {found} bytes, expected {expected}; it is corrupt and will \
         not be used",
        path.display()
    )]
    WrongSize {
        /// The corrupt file.
        path: PathBuf,
        /// The recorded size, in bytes.
        expected: u64,
        /// The actual size, in bytes.
        found: u64,
    },
    /// The file's hash differs from the recorded hash.
    #[error(
        "checkpoint file {} has BLAKE3 hash {found}, expected {expected}; it is corrupt and \
         will not be used",
        path.display()
    )]
    WrongHash {
        /// The corrupt file.
        path: PathBuf,
        /// The recorded BLAKE3 hash, in hex.
        expected: String,
        /// The actual BLAKE3 hash, in hex.
        found: String,
    },
    /// The file is missing, although other files of the same checkpoint exist.
    #[error(
        "checkpoint file {} is missing, although other files of the checkpoint exist",
        path.display()
    )]
    Deleted {
        /// The missing file.
        path: PathBuf,
    },
    /// The name is not a valid checkpoint file name.
    #[error(
        "{name:?} is not a valid checkpoint file name; expected step-<number>-<params, \
         optimizer, optimizer.NN, head, segment.NN or position.NNN>-<16 hex digits>.safetensors"
    )]
    BadName {
        /// The invalid name.
        name: String,
    },
    /// A required file is not part of the checkpoint.
    #[error("the checkpoint has no {file} file")]
    Missing {
        /// The missing file's logical name.
        file: String,
    },
    /// The bytes are not a valid checkpoint file.
    #[error("the {file} file is not a valid Muster checkpoint: {reason}")]
    Malformed {
        /// The file's logical name.
        file: String,
        /// A description of the problem.
        reason: String,
    },
    /// The files are intact, but the user's program has not accepted their state.
    #[error("{reason}")]
    Rejected {
        /// The program's error.
        reason: String,
    },
    /// The user's program was lost while it loaded the state. Another process may succeed.
    #[error("{reason}")]
    Interrupted {
        /// The cause of the loss.
        reason: String,
    },
    /// The file belongs to a different job, model, optimizer or step.
    #[error(
        "the {file} file does not match the state being restored: {property} is {found}, \
         expected {expected}"
    )]
    Mismatch {
        /// The file's logical name.
        file: String,
        /// The property that differs.
        property: String,
        /// The property's value in the state being restored.
        expected: String,
        /// The property's value in the file.
        found: String,
    },
}

impl From<muster_storage::Error> for CheckpointError {
    fn from(error: muster_storage::Error) -> Self {
        Self::Io {
            action: error.action,
            path: error.location.into(),
            source: error.cause,
        }
    }
}

impl CheckpointError {
    /// Whether the file itself is corrupt or lost, so that no machine can read it. Other errors may
    /// be local to this machine, and another machine may succeed.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        matches!(
            self,
            Self::WrongSize { .. } | Self::WrongHash { .. } | Self::Deleted { .. }
        )
    }
}
