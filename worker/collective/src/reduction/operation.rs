//! A rank's input to an all-reduce, and its validation.

use std::sync::Arc;

use muster_cluster::tree::{self, IndexRange};
use muster_cluster::{RankId, Step};

use crate::chunks::PIECE_ELEMENTS;
use crate::membership::Membership;
use crate::values::{Subtree, Values};

/// The maximum length of a rank's metadata for an operation, in bytes.
pub const MAX_METADATA_BYTES: usize = 1 << 30;

/// One rank's input to an all-reduce.
#[derive(Clone, Debug, Default)]
pub struct Operation {
    /// The step being reduced. Must be the same on all ranks.
    pub step: Step,
    /// The number of logical shards in the step.
    pub num_shards: u32,
    /// The length of each vector: the number of model parameters.
    pub num_elements: usize,
    /// For each rank, the shard ranges whose partial sums it holds. Each range is a subtree of the
    /// canonical tree, which fixes the order of additions. The ranges must be disjoint and cover
    /// `0..num_shards`. Must be the same on all ranks.
    pub holdings: Arc<[Vec<IndexRange>]>,
    /// This rank's partial sums, in any order: one for each of its entries in `holdings`.
    pub local_sums: Vec<Subtree>,
    /// Opaque bytes to send to every rank, at most [`MAX_METADATA_BYTES`].
    pub metadata: Vec<u8>,
}

impl Operation {
    /// Creates an operation that exchanges only metadata.
    #[must_use]
    pub fn exchange(metadata: Vec<u8>) -> Self {
        Self {
            metadata,
            ..Self::default()
        }
    }
}

/// Validates the fields that all ranks share. Returns the subtrees and their holders in tree order.
pub(super) fn leaves(
    membership: &Membership,
    operation: &Operation,
) -> Result<Vec<(IndexRange, RankId)>, String> {
    let Operation {
        num_shards,
        num_elements,
        holdings,
        ..
    } = operation;
    if num_elements.div_ceil(PIECE_ELEMENTS) + membership.len() > u32::MAX as usize {
        return Err(format!(
            "{num_elements} elements exceed the maximum number of pieces"
        ));
    }
    if *num_shards == 0 && *num_elements == 0 && holdings.is_empty() {
        return Ok(Vec::new());
    }
    holders(membership.size, *num_shards, holdings)
}

/// Validates this rank's metadata, and checks that its sums are exactly those of `held_ranges`.
pub(super) fn check_local_input(
    operation: &Operation,
    local_sums: &[(IndexRange, Values)],
    held_ranges: &[IndexRange],
) -> Result<(), String> {
    let Operation {
        num_elements,
        metadata,
        ..
    } = operation;
    if metadata.len() > MAX_METADATA_BYTES {
        return Err(format!(
            "the metadata has {} bytes: expected at most {MAX_METADATA_BYTES}",
            metadata.len()
        ));
    }
    let mut supplied: Vec<IndexRange> = local_sums.iter().map(|(range, _)| *range).collect();
    supplied.sort_unstable();
    if held_ranges != supplied {
        return Err(format!(
            "this rank supplied the sums of {supplied:?}: expected its holdings {held_ranges:?}"
        ));
    }
    if let Some((range, values)) = local_sums
        .iter()
        .find(|(_, values)| values.len() != *num_elements)
    {
        let len = values.len();
        return Err(format!(
            "the sum of {range} has {len} elements: expected {num_elements}"
        ));
    }
    Ok(())
}

/// Validates the holdings of `size` ranks. Returns the subtrees and their holders in tree order.
pub(crate) fn holders(
    size: u32,
    num_shards: u32,
    holdings: &[Vec<IndexRange>],
) -> Result<Vec<(IndexRange, RankId)>, String> {
    if num_shards == 0 || holdings.len() != size as usize {
        let num_holders = holdings.len();
        return Err(format!(
            "{num_shards} shards held by {num_holders} ranks: expected at least one shard, and \
             holdings for each of the {size} ranks"
        ));
    }
    let mut leaves: Vec<(IndexRange, RankId)> = Vec::with_capacity(holdings.len());
    for (rank, ranges) in (0..size).map(RankId).zip(holdings) {
        leaves.extend(ranges.iter().map(|range| (*range, rank)));
    }
    leaves.sort_unstable();
    let mut next = 0;
    for (range, rank) in &leaves {
        if !tree::is_node(num_shards, *range) {
            return Err(format!(
                "rank {rank} holds {range}, which is not a node of the tree over {num_shards} \
                 shards"
            ));
        }
        if range.start != next {
            return Err(format!(
                "the holdings continue with {range} (rank {rank}) instead of shard {next}: \
                 expected each shard once"
            ));
        }
        next = range.end;
    }
    if next != num_shards {
        return Err(format!("no rank holds shards {next}..{num_shards}"));
    }
    Ok(leaves)
}
