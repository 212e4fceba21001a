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
mod content;
mod description;
mod error;
mod files;
mod format;
mod reader;
mod saved;
mod tensors;

pub use bytes::Bytes;
pub use card::Card;
pub use content::{Content, Files};
pub use description::{Description, describe, newest};
pub use error::CheckpointError;
pub use files::{
    File, check_writable, file_ref, publish, read_part, read_verified, remove_retired,
};
pub use format::{Meta, encode};
pub use muster_cluster::state::FileRef;
pub(crate) use reader::Reader;
pub use saved::{SavedError, SavedModel, Stored, Which, export};
pub use tensors::Named;

use crate::arena::Layout;
use crate::snapshot::Head;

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

#[cfg(test)]
mod tests;
