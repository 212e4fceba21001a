//! An optimizer's state in host memory, stored by [segment](crate::segments), and its hashes.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::segments::optimizer_hash;

use crate::segments;

/// The optimizer state, or the segments of it that a rank holds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// The names of the state vectors, such as Adam's `exp_avg` and `exp_avg_sq`. Each vector has
    /// one value per parameter. The values for buffers (untrained tensors) are zero.
    pub vector_names: &'static [&'static str],
    /// The state values, keyed by segment index. Each entry stores that segment's slice of every
    /// state vector, one after another. Entries are copy-on-write: an update copies a segment only
    /// if a checkpoint or a state transfer is still reading it.
    pub segments: BTreeMap<u32, Arc<Vec<f32>>>,
}

impl State {
    /// Returns the BLAKE3 digest of a segment, or `None` if this rank does not hold it. The digest
    /// covers each vector's name and its values in the segment, both prefixed with their length.
    #[must_use]
    pub fn digest(&self, segment: u32) -> Option<[u8; 32]> {
        Some(digest(self.vector_names, self.segments.get(&segment)?))
    }

    /// Returns the BLAKE3 hash of the entire state in hex, or `None` if this rank holds only part
    /// of it.
    #[must_use]
    pub fn hash(&self) -> Option<String> {
        let digests: Option<Vec<_>> = segments::all()
            .map(|segment| self.digest(segment))
            .collect();
        Some(optimizer_hash(&digests?))
    }

    /// The number of state values that this rank holds.
    #[must_use]
    pub fn num_values(&self) -> usize {
        self.segments.values().map(|values| values.len()).sum()
    }
}

/// Hashes the values of a segment as described in [`State::digest`].
#[must_use]
pub fn digest(vector_names: &[&str], values: &[f32]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    let len = values.len() / vector_names.len().max(1);
    for (name, slice) in vector_names.iter().zip(values.chunks(len.max(1))) {
        hasher.update(&(name.len() as u64).to_le_bytes());
        hasher.update(name.as_bytes());
        hasher.update(&(slice.len() as u64).to_le_bytes());
        hasher.update(bytemuck::cast_slice(slice));
    }
    hasher.finalize().into()
}
