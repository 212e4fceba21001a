//! The schedule of a device all-reduce: chunk ownership, the order of transfers, and the order of
//! additions.
//!
//! The schedule depends only on values that all ranks know, so every rank derives the same one.
//! This module performs no IO and allocates no device memory. The flat parameter vector is split
//! into buckets, and each bucket into one chunk per rank. That rank is the chunk's *owner*:
//!
//! ```text
//! params  |-------- bucket 0 --------|-------- bucket 1 --------|-- bucket 2 --|
//! owners  | rank 0 | rank 1 | rank 2 | rank 0 | rank 1 | rank 2 | 0  |  1 |  2 |
//! ```
//!
//! 1. *Scatter:* every rank sends each chunk of its partial sums to the chunk's owner.
//! 2. *Sum:* the owner adds them along the canonical tree, the binary tree over the shards that
//!    fixes the order of additions ([`Add`]). Each partial sum covers one subtree and is called a
//!    *leaf*.
//! 3. *Gather:* the owner sends the total to all ranks.
//!
//! A chunk consists of whole blocks, because the global gradient norm is computed block by block.
//! The partitioning does not affect the results: every element is summed in tree order.

use std::ops::Range;

use muster_cluster::RankId;
use muster_cluster::tree::{self, IndexRange};

use crate::chunks::{PIECE_ELEMENTS, aligned_chunk};
use crate::reduction::holders;

/// Buckets and chunks begin at a multiple of this many elements.
pub const BLOCK_ELEMENTS: usize = PIECE_ELEMENTS;

/// The number of buckets in flight: one is summed while the next one's parts are transferred. This
/// determines the scratch memory size and must be the same on all ranks.
pub const MAX_IN_FLIGHT: usize = 2;

/// The summation order of an all-reduce over device memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Sums along the canonical tree. Results are bitwise identical for any number of ranks, and
    /// match the host all-reduce.
    #[default]
    Canonical,
    /// Sums locally, then uses the library's all-reduce across ranks. This transfers fewer bytes,
    /// but the results depend on the number of ranks.
    Fast,
}

/// One addition in a tree sum: `values[into] += values[from]`.
///
/// A list of additions starts with one value per part, in order, and leaves the sum in `values[0]`.
/// Each addition consumes its `from`, and `into` is always less than `from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Add {
    /// The index of the left operand, which receives the sum.
    pub into: usize,
    /// The index of the right operand.
    pub from: usize,
}

/// The vector from which a [`Move`] takes its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A subtree sum, identified by its index among the leaves.
    Leaf(usize),
    /// The sum over all shards.
    TotalSum,
}

/// A transfer of an element range from one rank to another. Sends and receives are matched by
/// position, so both ranks list their moves in the same order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The sender.
    pub from: RankId,
    /// The receiver, never the sender.
    pub to: RankId,
    /// The vector that the range is taken from.
    pub payload: Payload,
    /// The range of elements, never empty.
    pub range: Range<usize>,
}

/// The schedule of one all-reduce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    size: u32,
    num_elements: usize,
    bucket_elements: usize,
    /// Every rank's subtrees in tree order, each with the rank that holds it.
    leaves: Vec<(IndexRange, RankId)>,
    adds: Vec<Add>,
}

impl Schedule {
    /// Computes the schedule for a parameter buffer of `num_elements` across `size` ranks, in
    /// buckets of about `bucket_elements`. `holdings` lists the subtrees that each rank holds.
    ///
    /// # Errors
    /// Returns a description of the problem if the holdings do not partition the tree, the bucket
    /// size is zero, or the parameter buffer is too large.
    pub fn new(
        size: u32,
        num_shards: u32,
        num_elements: usize,
        bucket_elements: usize,
        holdings: &[Vec<IndexRange>],
    ) -> Result<Self, String> {
        let leaves = holders(size, num_shards, holdings)?;
        if bucket_elements == 0 {
            return Err("the bucket size is zero: expected at least one element".to_owned());
        }
        if num_elements > isize::MAX as usize / size_of::<f32>() {
            return Err(format!("{num_elements} elements exceed the address space"));
        }
        let bucket_elements = bucket_elements
            .checked_next_multiple_of(BLOCK_ELEMENTS)
            .unwrap_or(usize::MAX - usize::MAX % BLOCK_ELEMENTS);
        Ok(Self {
            adds: adds(num_shards, &leaves),
            size,
            num_elements,
            bucket_elements,
            leaves,
        })
    }

    /// Returns the number of buckets, which is zero for an empty parameter buffer.
    #[must_use]
    pub fn num_buckets(&self) -> usize {
        self.num_elements.div_ceil(self.bucket_elements)
    }

    /// Returns the element range of a bucket, which is empty past the last bucket.
    #[must_use]
    pub fn bucket(&self, bucket: usize) -> Range<usize> {
        let bound = |bucket: usize| {
            let start = bucket.saturating_mul(self.bucket_elements);
            start.min(self.num_elements)
        };
        bound(bucket)..bound(bucket.saturating_add(1))
    }

    /// Returns the elements of a bucket that `owner` sums. The range may be empty in a small
    /// bucket.
    #[must_use]
    pub fn chunk(&self, bucket: usize, owner: RankId) -> Range<usize> {
        let index = owner.0 as usize;
        let count = self.size as usize;
        aligned_chunk(&self.bucket(bucket), index, count, BLOCK_ELEMENTS)
    }

    /// Returns the subtrees to be summed and their holders, in tree order.
    #[must_use]
    pub fn leaves(&self) -> &[(IndexRange, RankId)] {
        &self.leaves
    }

    /// Returns the additions that an owner applies to a chunk, with one part per leaf.
    #[must_use]
    pub fn adds(&self) -> &[Add] {
        &self.adds
    }

    /// Returns the indices of the leaves that `rank` holds.
    pub fn leaves_held_by(&self, rank: RankId) -> impl Iterator<Item = usize> + '_ {
        let indexed_leaves = self.leaves.iter().enumerate();
        indexed_leaves.filter_map(move |(leaf, (_, holder))| (*holder == rank).then_some(leaf))
    }

    /// Returns the additions that sum a rank's own leaves from left to right, with one part per
    /// leaf. This is not the tree order, so only [`Mode::Fast`] uses it.
    #[must_use]
    pub fn local_adds(&self, rank: RankId) -> Vec<Add> {
        let num_leaves = self.leaves_held_by(rank).count();
        (1..num_leaves).map(|from| Add { into: 0, from }).collect()
    }

    /// Returns the moves from and to `rank` that precede the summation of a bucket.
    #[must_use]
    pub fn scatter(&self, bucket: usize, rank: RankId) -> Vec<Move> {
        let mut moves = Vec::new();
        for to in self.peers(rank) {
            let range = self.chunk(bucket, to);
            moves.extend(self.leaves_held_by(rank).map(|leaf| Move {
                from: rank,
                to,
                payload: Payload::Leaf(leaf),
                range: range.clone(),
            }));
        }
        let range = self.chunk(bucket, rank);
        let received = self.leaves.iter().enumerate();
        let received = received.filter(|(_, (_, holder))| *holder != rank);
        moves.extend(received.map(|(leaf, (_, holder))| Move {
            from: *holder,
            to: rank,
            payload: Payload::Leaf(leaf),
            range: range.clone(),
        }));
        moves.retain(|movement| !movement.range.is_empty());
        moves
    }

    /// Returns the moves from and to `rank` that follow the summation of a bucket.
    #[must_use]
    pub fn gather(&self, bucket: usize, rank: RankId) -> Vec<Move> {
        let total = |from: RankId, to: RankId| Move {
            from,
            to,
            payload: Payload::TotalSum,
            range: self.chunk(bucket, from),
        };
        let sent = self.peers(rank).map(|to| total(rank, to));
        let received = self.peers(rank).map(|from| total(from, rank));
        let moves = sent.chain(received);
        moves
            .filter(|movement| !movement.range.is_empty())
            .collect()
    }

    /// Returns the scratch memory that `rank` needs, in elements.
    #[must_use]
    pub fn scratch_elements(&self, rank: RankId, mode: Mode) -> usize {
        MAX_IN_FLIGHT * self.slot_elements(rank, mode)
    }

    /// Returns the scratch memory that one bucket uses, in elements.
    pub(crate) fn slot_elements(&self, rank: RankId, mode: Mode) -> usize {
        let num_local = self.leaves_held_by(rank).count();
        match mode {
            _ if self.size == 1 => 0,
            Mode::Canonical => (self.leaves.len() - num_local) * self.part_elements(rank),
            // A rank with a single sum sends it in place.
            Mode::Fast if num_local == 1 => 0,
            Mode::Fast => self.bucket_elements.min(self.num_elements),
        }
    }

    /// Returns the space for one received part, in elements: the length of `rank`'s longest chunk.
    pub(crate) fn part_elements(&self, rank: RankId) -> usize {
        // All buckets except the last are split identically. The last is shorter, but may still
        // give this rank one more block, because the remainder is distributed differently.
        let last = self.num_buckets().saturating_sub(1);
        self.chunk(0, rank).len().max(self.chunk(last, rank).len())
    }

    /// Returns all other ranks, starting after `rank` so that they do not all send to rank 0 first.
    fn peers(&self, rank: RankId) -> impl Iterator<Item = RankId> + use<> {
        let start = rank.0;
        let size = self.size;
        (start + 1..size).chain(0..start.min(size)).map(RankId)
    }
}

/// Returns the additions of the canonical tree over `leaves`. Each node's sum is stored at the
/// index of its leftmost leaf.
fn adds(num_shards: u32, leaves: &[(IndexRange, RankId)]) -> Vec<Add> {
    let mut adds = Vec::new();
    let mut leaf = |node: IndexRange| leaves.binary_search_by_key(&node, |(range, _)| *range).ok();
    let mut add = |into: usize, from: usize| {
        adds.push(Add { into, from });
        into
    };
    let root = tree::fold(IndexRange::new(0, num_shards), &mut leaf, &mut add);
    debug_assert_eq!(root, Some(0), "the holdings were checked to cover the tree");
    adds
}

#[cfg(test)]
mod tests;
