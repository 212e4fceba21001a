//! The contents of a rank's snapshot: checksums of some ranges of the state, and then copies of
//! others. For a state on a device, the Python module `_state.snapshot` produces the same bytes.

use std::io;
use std::ops::Range;

use memmap2::{Advice, MmapMut};
use muster_training::checkpoint::{num_checksums, sum_and_copy};
use muster_training::{DeviceError, Error, SharedValues};
use serde::Serialize;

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
        num_checksums(&self.summed)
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
        sum_and_copy(state, &self.summed, &self.copied, words);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_allocation_gives_the_error_that_skips_the_checkpoint() {
        // No address space is this large.
        let plan = SnapshotPlan {
            summed: Vec::new(),
            copied: vec![0..1, 1..1 << 60],
        };
        let Err(Error::Device(DeviceError(reason))) = plan.read(&[]) else {
            panic!("any other error would end the rank");
        };
        assert!(reason.contains("program.copy_state"), "{reason}");
    }
}
