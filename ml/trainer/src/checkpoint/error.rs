//! Errors from writing, reading and restoring checkpoint files.

use std::io;
use std::path::PathBuf;

/// Why a file of a checkpoint could not be written, read or used.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The file system refused.
    #[error("could not {action} {}", path.display())]
    Io {
        /// The action that failed, as a verb phrase.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The size is not the one that was recorded.
    #[error(
        "checkpoint file {} has {found} bytes and was written with {expected}; it is damaged and not used",
        path.display()
    )]
    WrongSize {
        /// The damaged file.
        path: PathBuf,
        /// The size with which the file was written, in bytes.
        expected: u64,
        /// The size that it has now, in bytes.
        found: u64,
    },
    /// The content is not the one that was recorded.
    #[error(
        "checkpoint file {} has BLAKE3 {found} and was written with {expected}; it is damaged and not used",
        path.display()
    )]
    WrongHash {
        /// The damaged file.
        path: PathBuf,
        /// BLAKE3 of the bytes that were written, in hex.
        expected: String,
        /// BLAKE3 of the bytes that are there now, in hex.
        found: String,
    },
    /// The file is not there, although other files of its checkpoint are.
    #[error(
        "checkpoint file {} is gone, and other files of its checkpoint are there",
        path.display()
    )]
    Gone {
        /// The missing file.
        path: PathBuf,
    },
    /// A name that no checkpoint file has.
    #[error(
        "{name:?} is no name of a checkpoint file; expected step-<number>-<params, optimizer, optimizer.NN, head or segment.NN>-<16 hex digits>.safetensors"
    )]
    BadName {
        /// The name that was given.
        name: String,
    },
    /// A file that is needed is not there.
    #[error("the checkpoint has no {file} file")]
    Missing {
        /// The missing file's logical name.
        file: String,
    },
    /// The bytes are no checkpoint file.
    #[error("the {file} file is no checkpoint of ours: {reason}")]
    Malformed {
        /// The file's logical name.
        file: String,
        /// The fault, in words.
        reason: String,
    },
    /// A checkpoint file of another job, model, optimizer or step.
    #[error(
        "the {file} file does not belong to this state: {what} is {found}, expected {expected}"
    )]
    Mismatch {
        /// The file's logical name.
        file: String,
        /// The property that differs, in words.
        what: String,
        /// Its value in the state that is restored.
        expected: String,
        /// Its value in the file.
        found: String,
    },
}

impl CheckpointError {
    /// Whether the file itself is damaged, so that no machine can read it. Any other error may be a fault of
    /// this machine, and another one may read the file.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::WrongSize { .. } | Self::WrongHash { .. } | Self::Gone { .. }
        )
    }
}
