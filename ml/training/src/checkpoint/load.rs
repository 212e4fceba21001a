//! Copies the values that a [`Reader`](super::Reader) has located out of a checkpoint's files. One
//! call reads and verifies every streamed file exactly once.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::parallel::{self, PART_BYTES};
use super::{CheckpointError, FileKind, StreamedFile};

const VALUE_BYTES: usize = size_of::<f32>();

/// A checkpoint's files, keyed by logical name.
pub type Files = BTreeMap<String, Content>;

/// The content of a checkpoint file.
#[derive(Clone, Debug)]
pub enum Content {
    /// Verified bytes, in memory or mapped.
    Bytes(Bytes),
    /// A file that is verified while the state is loaded from it.
    Streamed(Arc<StreamedFile>),
}

impl From<Vec<u8>> for Content {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Bytes(bytes.into())
    }
}

/// The locations of a vector's values. Values that no file stores are zero.
#[derive(Debug)]
pub struct Located {
    pub(super) len: usize,
    /// Ordered by their place in the vector, and not overlapping.
    pub(super) extents: Vec<Extent>,
}

/// Consecutive values of a vector that are consecutive in a file.
#[derive(Debug)]
pub(super) struct Extent {
    pub(super) file: FileKind,
    /// The offset in the file, in bytes.
    pub(super) offset: usize,
    /// The indices in the vector.
    pub(super) values: Range<usize>,
}

/// Returns the values of each vector.
///
/// # Errors
/// Returns an error if a file cannot be read or is corrupt.
pub fn load(files: &Files, vectors: &[Located]) -> Result<Vec<Vec<f32>>, CheckpointError> {
    let mut loaded: Vec<Vec<f32>> = vectors.iter().map(|vector| vec![0.0; vector.len]).collect();
    let mut targets: Vec<(&Extent, &mut [u8])> = Vec::new();
    for (vector, values) in vectors.iter().zip(&mut loaded) {
        let mut rest = &mut values[..];
        let mut start = 0;
        for extent in &vector.extents {
            let (target, after) =
                rest[extent.values.start - start..].split_at_mut(extent.values.len());
            targets.push((extent, bytemuck::cast_slice_mut(target)));
            rest = after;
            start = extent.values.end;
        }
    }
    let mut copies = Vec::new();
    for (name, content) in files {
        let file = FileKind::from_logical_name(name);
        let mut own: Vec<_> =
            (targets.extract_if(.., |(extent, _)| Some(extent.file) == file)).collect();
        match content {
            Content::Bytes(bytes) => copies.extend(own.into_iter().flat_map(|(extent, target)| {
                (target.chunks_mut(PART_BYTES)).zip(bytes[extent.offset..].chunks(PART_BYTES))
            })),
            Content::Streamed(file) => file.read(|offset, part| {
                for (extent, target) in &mut own {
                    if let Some((start, bytes)) = extent.within(offset, part) {
                        target[start * VALUE_BYTES..][..bytes.len()].copy_from_slice(bytes);
                    }
                }
            })?,
        }
    }
    let num_bytes = copies.iter().map(|(target, _)| target.len()).sum();
    parallel::map(copies.into_iter(), num_bytes, |(target, source)| {
        target.copy_from_slice(&source[..target.len()]);
    });
    Ok(loaded)
}

/// Passes all values of a vector to `write` in small parts, each with its index, in any order.
pub(super) fn load_in_parts(
    files: &Files,
    vector: &Located,
    mut write: impl FnMut(usize, &[f32]) + Send,
) -> Result<(), CheckpointError> {
    let mut end = 0;
    let stored = vector.extents.iter().map(|extent| &extent.values);
    for next in stored.chain([&(vector.len..vector.len)]) {
        if end < next.start {
            write(end, &vec![0.0; next.start - end]);
        }
        end = next.end;
    }
    // The bytes of a file may not be aligned for f32.
    let mut aligned: Vec<f32> = Vec::new();
    for (name, content) in files {
        let file = FileKind::from_logical_name(name);
        let extents = vector.extents.iter();
        let own: Vec<_> = extents.filter(|extent| Some(extent.file) == file).collect();
        let mut receive = |offset: usize, part: &[u8]| {
            for extent in &own {
                let (start, bytes) = extent.within(offset, part).unwrap_or_default();
                let starts = (extent.values.start + start..).step_by(PART_BYTES / VALUE_BYTES);
                for (start, bytes) in starts.zip(bytes.chunks(PART_BYTES)) {
                    aligned.resize(bytes.len() / VALUE_BYTES, 0.0);
                    bytemuck::cast_slice_mut(&mut aligned).copy_from_slice(bytes);
                    write(start, &aligned);
                }
            }
        };
        match content {
            Content::Bytes(bytes) => receive(0, bytes),
            Content::Streamed(file) => file.read(receive)?,
        }
    }
    Ok(())
}

impl Extent {
    /// Returns the extent's bytes in the part of its file at `offset`, if there are any, and the
    /// number of its values before them.
    fn within<'a>(&self, offset: usize, part: &'a [u8]) -> Option<(usize, &'a [u8])> {
        let start = self.offset.max(offset);
        let end = (self.offset + self.values.len() * VALUE_BYTES).min(offset + part.len());
        (start < end).then(|| {
            (
                (start - self.offset) / VALUE_BYTES,
                &part[start - offset..end - offset],
            )
        })
    }
}
