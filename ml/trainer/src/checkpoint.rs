//! Checkpoint files: their format ([`format`], `reader`) and their durable storage in a folder
//! or bucket (`files`).
//!
//! Files are named after their content, not after the rank that wrote them:
//!
//! - `params` holds all parameters.
//! - `optimizer` holds the optimizer state. If that state is sharded across ranks, each segment
//!   (one of 32 slices of the state) has a separate file instead: `optimizer.00` and so on.
//! - A partitioned model has a metadata-only `head` file, plus the files `segment.00` and so on.
//!   Each holds one segment's parameters and optimizer state, because a rank has only its own
//!   segments.
//!
//! All are safetensors files that PyTorch can read. A JSON manifest next to them (`description`)
//! lets another machine discover the checkpoint. The coordinator and the ranks decide which files
//! belong to a committed checkpoint and which rank writes each file.
//!
//! A checkpoint includes a model card (`card`), which describes the model's architecture and
//! inputs. The model can therefore be loaded or exported without its job (`saved`).

mod card;
mod content;
mod description;
mod error;
mod files;
mod format;
mod parallel;
mod reader;
mod saved;
mod tensors;

pub use bytes::Bytes;
pub use card::ModelCard;
pub use content::{FileKind, Files};
pub use description::{Description, describe, descriptions, newest};
pub use error::CheckpointError;
pub use files::{
    File, check_writable, file_ref, is_bucket, map_download, map_verified, publish, read_verified,
    remove_retired,
};
pub use format::{Meta, encode};
pub use muster_cluster::state::FileRef;
pub(crate) use reader::Reader;
pub use saved::{ParameterChoice, SavedError, SavedModel, StoredTensor, export};
pub use tensors::NamedTensor;

use crate::flat_params::Layout;
use crate::snapshot::Progress;

/// Returns the bytes of one tensor in a checkpoint's `params` file.
///
/// # Errors
/// Returns an error if the file is invalid or has no such tensor.
pub fn tensor(params: &[u8], name: &str) -> Result<Vec<u8>, CheckpointError> {
    reader::tensor(params, name)
}

/// Reads training state that is stored as a single vector, as in
/// [`Snapshot::from_flat_params`](crate::Snapshot::from_flat_params).
///
/// # Errors
/// Returns the same errors as [`Trainer::restore`](crate::Trainer::restore).
pub fn restore_flat_params(
    files: &Files,
    layout: &Layout,
    identity: &str,
) -> Result<(Progress, Vec<f32>), CheckpointError> {
    let reader = Reader::new(files, layout, identity)?;
    Ok((reader.progress(), reader.parameters(0..layout.len())?))
}

/// Like [`restore_flat_params`], but passes the vector to `write` in consecutive parts, each with
/// its offset. Only one part is in memory at a time.
///
/// # Errors
/// Returns the same errors as [`restore_flat_params`], possibly after some parts have been written.
pub fn restore_flat_params_in_parts(
    files: &Files,
    layout: &Layout,
    identity: &str,
    mut write: impl FnMut(usize, &[f32]),
) -> Result<Progress, CheckpointError> {
    const PART_LEN: usize = 1 << 22;
    let reader = Reader::new(files, layout, identity)?;
    for start in (0..layout.len()).step_by(PART_LEN) {
        write(
            start,
            &reader.parameters(start..layout.len().min(start + PART_LEN))?,
        );
    }
    Ok(reader.progress())
}

#[cfg(test)]
mod tests;
