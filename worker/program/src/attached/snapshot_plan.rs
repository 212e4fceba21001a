//! The contents of a rank's snapshot: checksums of some ranges of the state, and then copies of
//! others. For a state on a device, the Python module `_state.snapshot` produces the same bytes.

use std::io;
use std::ops::Range;

use memmap2::{Advice, MmapMut};
use muster_trainer::{DeviceError, Error, SharedValues};
use serde::Serialize;

/// The number of values in a checksum, which is the wrapping sum of their bits. With an even
/// number, negating all of them would not change it.
const BLOCK_LEN: usize = 1023;

/// The ranges of the state that a snapshot reads.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct SnapshotPlan {
    pub(super) summed: Vec<Range<usize>>,
    pub(super) copied: Vec<Range<usize>>,
}

/// Values in private pages, which return to the system when they are dropped.
struct PrivateCopy(MmapMut);

impl SnapshotPlan {
    pub(super) fn num_checksums(&self) -> usize {
        self.summed
            .iter()
            .map(|range| range.len().div_ceil(BLOCK_LEN))
            .sum()
    }

    pub(super) fn num_values(&self) -> usize {
        self.num_checksums() + self.copied.iter().map(Range::len).sum::<usize>()
    }

    /// Takes the snapshot of a state in host memory.
    pub(super) fn read(&self, state: &[f32]) -> Result<SharedValues, Error> {
        let memory = MmapMut::map_anon(self.num_values() * size_of::<f32>());
        let mut memory = memory.map_err(|error| allocation_error(&error))?;
        // With small pages, the page faults take longer than the copy.
        let _ = memory.advise(Advice::HugePage);
        let state: &[u32] = bytemuck::cast_slice(state);
        let words: &mut [u32] = bytemuck::cast_slice_mut(&mut memory[..]);
        let blocks = self
            .summed
            .iter()
            .flat_map(|range| state[range.clone()].chunks(BLOCK_LEN));
        for (checksum, block) in words.iter_mut().zip(blocks) {
            *checksum = block.iter().copied().fold(0, u32::wrapping_add);
        }
        let mut position = self.num_checksums();
        for range in &self.copied {
            words[position..][..range.len()].copy_from_slice(&state[range.clone()]);
            position += range.len();
        }
        Ok(SharedValues::new(PrivateCopy(memory)))
    }
}

impl AsRef<[f32]> for PrivateCopy {
    fn as_ref(&self) -> &[f32] {
        bytemuck::cast_slice(&self.0)
    }
}

/// Returns the error after which the rank skips the checkpoint.
pub(super) fn allocation_error(error: &io::Error) -> Error {
    Error::Device(DeviceError(format!(
        "cannot allocate memory for a snapshot: {error}; set program.copy_state to \"never\""
    )))
}
