//! The files of a checkpoint: what is in them ([`format`], `reader`) and how they reach and leave a folder
//! (`files`).
//!
//! Files are named by their content and not by the rank that wrote them: `params`, the arena, and
//! `optimizer`, the optimizer's state, or a file for each segment of it, `optimizer.00` and so on,
//! where ranks keep segments. A divided model has a `head` without tensors, and `segment.00` and so on, each with
//! parameters and state: no rank has more than its own. All are safetensors files, which PyTorch reads. Beside them lies the
//! checkpoint's description (`description`), by which another machine finds it. Not here: which files
//! belong to a committed checkpoint, and which rank writes which file; the coordinator and `rank` decide
//! that.
//!
//! A checkpoint says what model it has (`card`), so that the model can be taken out of it (`saved`).

mod card;
mod description;
mod files;
mod format;
mod reader;
mod saved;
mod tensors;

use std::path::PathBuf;
use std::{fmt, io};

pub use bytes::Bytes;
pub use card::Card;
pub use description::{Description, describe, newest};
pub use files::{
    File, check_writable, file_ref, publish, read_part, read_verified, remove_retired,
};
pub use format::{Meta, encode};
pub use muster_cluster::state::FileRef;
pub(crate) use reader::Reader;
pub use saved::{SavedError, SavedModel, Stored, Which, export};
pub use tensors::Named;

use std::collections::BTreeMap;

use muster_cluster::segments::NUM_SEGMENTS;

use crate::arena::Layout;
use crate::trainer::Head;

/// The bytes of a checkpoint's files, by their logical names.
pub type Files = BTreeMap<String, Bytes>;

/// The content of a checkpoint file. [`Display`](fmt::Display) gives the file's logical name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The arena.
    Params,
    /// The optimizer's state.
    Optimizer,
    /// The segment of the optimizer's state with this number.
    Segment(u32),
    /// Of a divided model: what [`Content::Params`] says beside the arena.
    Head,
    /// Of a divided model: the parameters of this segment, and their optimizer's state.
    Divided(u32),
}

impl Content {
    /// The contents of all files of a checkpoint. `is_shared` tells whether ranks keep segments of the
    /// optimizer's state, so that each segment has a file of its own.
    #[must_use]
    pub fn all(is_shared: bool) -> Vec<Self> {
        let mut all = vec![Content::Params];
        if is_shared {
            all.extend((0..NUM_SEGMENTS).map(Content::Segment));
        } else {
            all.push(Content::Optimizer);
        }
        all
    }

    /// The contents of all files of a divided model's checkpoint.
    #[must_use]
    pub fn all_divided() -> Vec<Self> {
        let segments = (0..NUM_SEGMENTS).map(Content::Divided);
        std::iter::once(Content::Head).chain(segments).collect()
    }

    /// The content of the file with this logical name.
    #[must_use]
    pub fn of_logical(name: &str) -> Option<Self> {
        match name {
            "params" => Some(Content::Params),
            "optimizer" => Some(Content::Optimizer),
            "head" => Some(Content::Head),
            _ => {
                let (_, number) = name.split_once('.')?;
                let segment = number
                    .parse()
                    .ok()
                    .filter(|segment| *segment < NUM_SEGMENTS)?;
                let mut contents =
                    [Content::Segment(segment), Content::Divided(segment)].into_iter();
                contents.find(|content| content.to_string() == name)
            }
        }
    }

    /// The content of a published file, by its name.
    #[must_use]
    pub fn of_file(name: &str) -> Option<Self> {
        files::parse(name).map(|(_, content)| content)
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Content::Params => f.write_str("params"),
            Content::Optimizer => f.write_str("optimizer"),
            Content::Segment(segment) => write!(f, "optimizer.{segment:02}"),
            Content::Head => f.write_str("head"),
            Content::Divided(segment) => write!(f, "segment.{segment:02}"),
        }
    }
}

/// The bytes of one tensor in the file of a checkpoint's parameters.
///
/// # Errors
/// Where the file is none, or has no such tensor.
pub fn tensor(params: &[u8], name: &str) -> Result<Vec<u8>, CheckpointError> {
    reader::tensor(params, name)
}

/// Reads a state that is all in one vector, as [`Snapshot::of_arena`](crate::Snapshot::of_arena) has it.
///
/// # Errors
/// As those of [`Trainer::restore`](crate::Trainer::restore).
pub fn restore_arena(
    files: &Files,
    layout: &Layout,
    identity: &str,
) -> Result<(Head, Vec<f32>), CheckpointError> {
    let reader = Reader::new(files, layout, identity)?;
    Ok((reader.head(), reader.parameters(0..layout.len())?))
}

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

#[cfg(test)]
mod tests;
