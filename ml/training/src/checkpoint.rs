//! Checkpoint files: their format ([`format`], `reader`, `load`) and their durable storage in a folder
//! or bucket (`files`, `streamed`, `removal`).
//!
//! Files are named after their content, not after the rank that wrote them:
//!
//! - `params` holds all parameters.
//! - `optimizer` holds the optimizer state. If that state is sharded across ranks, each segment
//!   (one of 32 slices of the state) has a separate file instead: `optimizer.00` and so on.
//! - A partitioned model has a metadata-only `head` file, plus the files `segment.00` and so on.
//!   Each holds one segment's parameters and optimizer state, because a rank has only its own
//!   segments.
//! - A program's periodic checkpoints may use the same names for slices of its state (`sliced`).
//! - A replica group has one file per member, `position.000` and so on, which its program encodes.
//!
//! All are safetensors files that PyTorch can read. A JSON manifest next to them (`description`)
//! lets another machine discover the checkpoint (`search`). The coordinator and the ranks decide
//! which files belong to a committed checkpoint and which rank writes each file. A rank without a
//! coordinator lists its files in a `receipt`.
//!
//! The checkpoint of a built-in model includes a model card, which is opaque here.
//! `muster_trainer::checkpoint` uses it to load or export the model without its job.

mod branch;
mod checksums;
mod content;
mod description;
mod error;
mod files;
mod format;
mod load;
mod parallel;
mod reader;
mod receipt;
mod removal;
mod search;
mod sliced;
mod streamed;
mod tensors;

pub use branch::{copy_files, mark_abandoned};
pub use bytes::Bytes;
pub use checksums::{num_checksums, sum_and_copy};
pub use content::FileKind;
pub use description::{Description, describe, descriptions};
pub use error::CheckpointError;
pub use files::{
    File, check_writable, file_ref, is_bucket, map_download, map_verified, publish, read_verified,
};
pub use format::{Meta, encode};
pub use load::{Content, Files, Located, load};
pub use muster_cluster::state::FileRef;
pub use reader::{Reader, tensor, tensor_len};
pub use receipt::{Receipt, Receipts};
pub use removal::{
    Commit, DeletionRecord, inspect_folder, remove_folder, remove_replaced, remove_retired,
};
pub use search::{newer_than, newest};
pub use sliced::StateSlice;
pub use streamed::StreamedFile;
pub use tensors::NamedTensor;

use crate::flat_params::Layout;
use crate::snapshot::Progress;
pub use crate::snapshot::StoredTableStats;

/// The parts of the file format, for code that reads or writes a model's files without its job.
pub mod raw {
    pub use super::files::{map_file, parse as parse_file_name, replace as replace_file};
    pub use super::format::{BEST_VECTOR, CARD_KEY, Header, METADATA_KEY};
    pub use super::sliced::{FoundSlices, Shapes, stored_shapes};
    pub use super::tensors::file as encode_tensors;
}

/// Reads training state that is stored as a single vector, as in
/// [`Snapshot::from_shared_values`](crate::Snapshot::from_shared_values). Passes the vector to
/// `write` in small parts, each with its offset, in any order.
///
/// # Errors
/// Returns the same errors as `muster_trainer::Trainer::restore`, possibly after some
/// parts have been written. Those parts may be corrupt.
pub fn restore_flat_params_in_parts(
    files: &Files,
    layout: &Layout,
    identity: &str,
    write: impl FnMut(usize, &[f32]) + Send,
) -> Result<Progress, CheckpointError> {
    let reader = Reader::new(files, layout, identity)?;
    load::load_in_parts(files, &reader.flat_state()?, write)?;
    Ok(reader.progress())
}

#[cfg(test)]
mod tests;
