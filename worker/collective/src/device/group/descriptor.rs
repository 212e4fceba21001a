//! The descriptor that all ranks exchange and compare before a device reduction starts.
//!
//! Transfers between devices have no headers. Without this check, ranks that run different
//! operations would deadlock or sum unrelated data.

use crate::error::Error;
use crate::membership::Membership;

use super::running::Plan;
use crate::device::Mode;

/// The description of an operation, which must be the same on all ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Descriptor {
    step: u64,
    num_elements: u64,
    bucket_elements: u64,
    num_shards: u32,
    mode: u8,
    /// A hash of the assignment of partial sums to ranks.
    holdings: [u8; 16],
}

const ENCODED_BYTES: usize = 8 + 8 + 8 + 4 + 1 + 16;

impl Descriptor {
    pub(super) fn from_plan(plan: &Plan) -> Self {
        let operation = plan.operation();
        let mut hasher = blake3::Hasher::new();
        for (range, holder) in plan.schedule().leaves() {
            for number in [range.start, range.end, holder.0] {
                hasher.update(&number.to_le_bytes());
            }
        }
        let mut holdings = [0; 16];
        hasher.finalize_xof().fill(&mut holdings);
        Self {
            step: operation.step.0,
            num_elements: operation.num_elements as u64,
            bucket_elements: operation.bucket_elements as u64,
            num_shards: operation.num_shards,
            mode: match operation.mode {
                Mode::Canonical => 0,
                Mode::Fast => 1,
            },
            holdings,
        }
    }

    pub(super) fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(ENCODED_BYTES);
        for number in [self.step, self.num_elements, self.bucket_elements] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.extend(self.num_shards.to_le_bytes());
        bytes.push(self.mode);
        bytes.extend(self.holdings);
        bytes
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (step, bytes) = bytes.split_first_chunk()?;
        let (num_elements, bytes) = bytes.split_first_chunk()?;
        let (bucket_elements, bytes) = bytes.split_first_chunk()?;
        let (num_shards, bytes) = bytes.split_first_chunk()?;
        let (mode, bytes) = bytes.split_first()?;
        Some(Self {
            step: u64::from_le_bytes(*step),
            num_elements: u64::from_le_bytes(*num_elements),
            bucket_elements: u64::from_le_bytes(*bucket_elements),
            num_shards: u32::from_le_bytes(*num_shards),
            mode: *mode,
            holdings: bytes.try_into().ok()?,
        })
    }

    /// Describes how `theirs` differs from this operation, or returns `None` if they are equal.
    fn difference(&self, theirs: &Self) -> Option<String> {
        let mismatch =
            |field: &str, theirs: &dyn std::fmt::Display, ours: &dyn std::fmt::Display| {
                format!("it is at {field} {theirs}, but this rank is at {field} {ours}")
            };
        let step = theirs.step;
        let num_elements = theirs.num_elements;
        if step != self.step {
            Some(mismatch("step", &step, &self.step))
        } else if num_elements != self.num_elements {
            let ours = self.num_elements;
            Some(format!(
                "it reduces {num_elements} elements, but this rank reduces {ours}"
            ))
        } else if theirs != self {
            Some(format!(
                "its reduction settings differ: {theirs:?}, but this rank has {self:?}"
            ))
        } else {
            None
        }
    }
}

/// Checks the descriptors of all ranks, given in rank order, against this rank's plan.
pub(super) fn check_all_equal(plan: &Plan, descriptors: &[Vec<u8>]) -> Result<(), Error> {
    let ours = Descriptor::from_plan(plan);
    for (rank, bytes) in plan.membership().ranks().zip(descriptors) {
        let detail = match Descriptor::from_bytes(bytes) {
            Some(theirs) => ours.difference(&theirs),
            None => Some(format!(
                "received {} bytes that are not a device reduction descriptor",
                bytes.len()
            )),
        };
        if let Some(detail) = detail {
            return Err(Error::Protocol { rank, detail });
        }
    }
    debug_assert_eq!(descriptors.len(), Membership::len(&plan.membership()));
    Ok(())
}
