//! Reductions directly over device memory, with results bitwise identical to those on the host.
//!
//! Device memory is represented as an address and a length. The caller owns it and supplies the
//! code that computes on it ([`Kernels`]). This module does not depend on any tensor library or
//! device driver. Suggested reading order:
//!
//! 1. [`schedule`]: chunk ownership, the order of transfers and the order of additions. The
//!    schedule is pure and identical on every rank.
//! 2. [`transport`]: the traits for moving data between devices and for computing on them.
//! 3. [`group`]: a rank's handle. Metadata and failure detection use TCP; vectors use a
//!    [`DeviceTransport`].
//! 4. [`check`]: a self-test that works with any kind of device.
//!
//! The production [`DeviceTransport`] uses NCCL (crate `muster-nccl`). `host.rs` (feature
//! `host-devices`) replaces it when CPUs act as devices. In both cases, the thread in
//! `communicator_thread.rs` owns the communicator. This crate's tests use the fake in `memory.rs`,
//! whose devices are host buffers.

pub mod check;
pub mod communicator_thread;
pub mod group;
#[cfg(any(test, feature = "host-devices"))]
pub mod host;
#[cfg(test)]
pub mod memory;
pub mod schedule;
pub mod transport;

use std::ops::Range;

use muster_cluster::Step;
use muster_cluster::tree::IndexRange;

pub use group::{DeviceGroup, RunningReduction};
pub use schedule::{Add, Mode, Schedule};
pub use transport::{DeviceTransport, DeviceTransportError, Kernels, P2pOp, Transfer, TransferId};

/// A vector of `f32` in the memory of this rank's device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Region {
    /// The address of the first element: a `CUdeviceptr`, aligned for `f32`.
    pub address: u64,
    /// The length, in elements of `f32`.
    pub num_elements: usize,
}

impl Region {
    /// Returns the subregion for `range`, which must be in bounds.
    #[must_use]
    pub fn slice(self, range: Range<usize>) -> Self {
        debug_assert!(
            range.start <= range.end && range.end <= self.num_elements,
            "the slice is within the region"
        );
        Self {
            address: self.address + (range.start * size_of::<f32>()) as u64,
            num_elements: range.len(),
        }
    }

    /// Returns whether the two regions share any element.
    #[must_use]
    pub fn overlaps(self, other: Region) -> bool {
        let end = |region: Region| region.address + (region.num_elements * size_of::<f32>()) as u64;
        self.address < end(other) && other.address < end(self)
    }
}

/// The sum of the gradients of a range of shards, in device memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceSubtree {
    /// The summed shards. They form one node of the canonical tree, the binary tree that fixes the
    /// order of additions.
    pub range: IndexRange,
    /// The sum, with one value per model parameter. The operation does not modify it.
    pub values: Region,
}

/// One rank's input to an all-reduce over device memory.
///
/// The caller owns the regions and must not access them from [`DeviceGroup::begin`] until the
/// operation has succeeded or failed. The regions must not overlap.
#[derive(Clone, Debug)]
pub struct DeviceOperation {
    /// The step being reduced. Must be the same on all ranks.
    pub step: Step,
    /// The summation order. Must be the same on all ranks.
    pub mode: Mode,
    /// The number of logical shards in the step.
    pub num_shards: u32,
    /// The length of each vector: the number of model parameters.
    pub num_elements: usize,
    /// The number of elements reduced at a time, so that the transfers of consecutive buckets
    /// overlap. Rounded up to a multiple of [`schedule::BLOCK_ELEMENTS`]. Must be the same on all
    /// ranks.
    pub bucket_elements: usize,
    /// The subtrees that each rank holds: disjoint nodes of the canonical tree that together cover
    /// `0..num_shards`. Must be the same on all ranks.
    pub holdings: Vec<Vec<IndexRange>>,
    /// This rank's subtree sums, in any order: one for each of its entries in `holdings`.
    pub local_sums: Vec<DeviceSubtree>,
    /// The output buffer for the sum over all shards, of length `num_elements`.
    pub output: Region,
    /// Scratch space for in-flight data, of at least [`Schedule::scratch_elements`] elements.
    pub scratch: Region,
}
