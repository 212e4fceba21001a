//! Sums the gradients that one rank computes, before the all-reduce. Each logical shard yields one
//! gradient vector, called its *contribution*.
//!
//! The caller decides which shards a rank computes, and which it recomputes after a peer is lost.

use std::sync::Arc;

use muster_cluster::ShardId;
use muster_cluster::tree::{self, IndexRange};

use crate::values::{Pool, Subtree, Summand, add_to};

/// Sums a rank's shards along the canonical tree: the binary tree over `0..num_shards` that fixes
/// the order of additions. Keeps one partial sum for each largest complete subtree.
///
/// Shards may be pushed in any order, with gaps. Two sums are added (right into left) as soon as
/// they are the two children of one node, so the result depends only on the tree, not on the
/// arrival order. If shards are pushed in ascending order, only about `log2(num_shards)` vectors
/// are live at a time instead of one per shard.
///
/// The partial sums survive a failed all-reduce. When a rank fails, the surviving ranks push the
/// missing shards and repeat the all-reduce in a new process group.
///
/// Vectors are in host memory unless the caller supplies a different [`Summand`].
#[derive(Debug)]
pub struct Accumulator<V = Vec<f32>> {
    num_shards: u32,
    num_elements: usize,
    pool: Pool,
    /// The partial sums in shard order. No two are siblings.
    sums: Vec<Subtree<V>>,
}

/// The reason why the accumulator rejected a contribution.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// The shard is out of range for this step.
    #[error("shard {shard} is out of range: expected 0..{num_shards}")]
    OutOfRange {
        /// The shard that was pushed.
        shard: ShardId,
        /// The number of shards in the step.
        num_shards: u32,
    },
    /// The shard was already pushed, so adding it again would count it twice.
    #[error("shard {shard} is already included in the sum of {subtree}")]
    Duplicate {
        /// The shard that was pushed.
        shard: ShardId,
        /// The subtree that includes the shard.
        subtree: IndexRange,
    },
    /// The contribution's length differs from the number of parameters.
    #[error("the contribution of shard {shard} has {len} elements: expected {expected}")]
    Length {
        /// The shard that was pushed.
        shard: ShardId,
        /// The length of the contribution.
        len: usize,
        /// The number of parameters.
        expected: usize,
    },
}

impl Accumulator {
    /// Returns a buffer for the next contribution. It may contain stale values from an earlier
    /// step.
    #[must_use]
    pub fn buffer(&self) -> Vec<f32> {
        self.pool.take(self.num_elements)
    }

    /// Returns whether the sum of `node` would be added to an existing sum immediately, instead of
    /// being stored separately.
    #[must_use]
    pub fn holds_sibling_of(&self, node: IndexRange) -> bool {
        self.sibling_index(node).is_some()
    }

    /// Like [`Self::push`], for the sum of any `node` of the tree. Copies `values` only if they
    /// cannot be added to a sum in place.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::push`].
    pub fn push_slice(&mut self, node: IndexRange, values: &[f32]) -> Result<(), PushError> {
        let insertion_index = self.check(node, values.len())?;
        if let Some(index) = self.sibling_index(node)
            && let Subtree { range, values: sum } = &mut self.sums[index]
            && let Some(sum) = Arc::get_mut(sum)
        {
            // Addition is commutative, so it does not matter which child is the left one.
            add_to(sum, values);
            *range = IndexRange::new(range.start.min(node.start), range.end.max(node.end));
            self.merge_siblings(index);
            return Ok(());
        }
        let mut copy = self.buffer();
        copy.copy_from_slice(values);
        self.insert(insertion_index, node, copy);
        Ok(())
    }

    fn sibling_index(&self, node: IndexRange) -> Option<usize> {
        self.sums.iter().position(|sum| {
            let left = node.min(sum.range);
            let right = node.max(sum.range);
            self.are_children_of_one_node(left, right)
        })
    }
}

impl<V: Summand> Accumulator<V> {
    /// Creates an empty accumulator for one step. Vectors are taken from and returned to `pool`.
    #[must_use]
    pub fn new(num_shards: u32, num_elements: usize, pool: Pool) -> Self {
        Self {
            num_shards,
            num_elements,
            pool,
            sums: Vec::new(),
        }
    }

    /// Returns the length of a contribution.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        self.num_elements
    }

    /// Adds the contribution of `shard`.
    ///
    /// # Errors
    /// Returns an error, and adds nothing, if the shard is out of range or was already pushed, or
    /// if `values` has the wrong length.
    pub fn push(&mut self, shard: ShardId, values: V) -> Result<(), PushError> {
        let leaf = IndexRange::new(shard.0, shard.0.saturating_add(1));
        let index = self.check(leaf, values.num_elements())?;
        self.insert(index, leaf, values);
        Ok(())
    }

    fn insert(&mut self, index: usize, range: IndexRange, values: V) {
        let values = Arc::new(values);
        self.sums.insert(index, Subtree { range, values });
        self.merge_siblings(index);
    }

    /// Validates a sum of `len` values, and returns the index at which to insert it.
    fn check(&self, node: IndexRange, len: usize) -> Result<usize, PushError> {
        let num_shards = self.num_shards;
        let expected = self.num_elements;
        let shard = ShardId(node.start);
        if node.start >= num_shards || node.end > num_shards {
            let shard = ShardId(node.start.max(num_shards));
            return Err(PushError::OutOfRange { shard, num_shards });
        }
        let index = self.insertion_index(node).map_err(|index| {
            let subtree = self.sums[index].range;
            let shard = ShardId(node.start.max(subtree.start));
            PushError::Duplicate { shard, subtree }
        })?;
        if len != expected {
            return Err(PushError::Length {
                shard,
                len,
                expected,
            });
        }
        Ok(index)
    }

    /// Returns whether the contribution of `shard` is included in the sums.
    #[must_use]
    pub fn holds(&self, shard: ShardId) -> bool {
        let leaf = IndexRange::new(shard.0, shard.0.saturating_add(1));
        self.insertion_index(leaf).is_err()
    }

    /// Returns the pushed shards as a minimal, sorted list of ranges.
    #[must_use]
    pub fn shards(&self) -> Vec<IndexRange> {
        let ranges: Vec<IndexRange> = self.sums.iter().map(|subtree| subtree.range).collect();
        tree::union(&ranges)
    }

    /// Returns the sums in shard order, one per node in the [`tree::cover`] of the pushed shards.
    ///
    /// The returned subtrees share their vectors with the accumulator, which keeps them too. A
    /// later push does not modify a shared vector; it writes the sum to a new one.
    #[must_use]
    pub fn subtrees(&self) -> Vec<Subtree<V>> {
        self.sums.clone()
    }

    /// Removes all shards in preparation for the next step. Vectors with no other reference are
    /// returned to the pool.
    pub fn clear(&mut self) {
        for subtree in self.sums.drain(..) {
            V::recycle(subtree.values, &self.pool);
        }
    }

    /// Returns the index at which `node` would be inserted, or `Err` with the index of a sum that
    /// overlaps it.
    fn insertion_index(&self, node: IndexRange) -> Result<usize, usize> {
        let index = self.sums.partition_point(|sum| sum.range.end <= node.start);
        match self.sums.get(index) {
            Some(sum) if sum.range.start < node.end => Err(index),
            _ => Ok(index),
        }
    }

    /// Merges the sum at `index` with its sibling, and repeats up the tree while the sibling is
    /// present.
    fn merge_siblings(&mut self, mut index: usize) {
        // The sum may be either child, so look for its sibling on both sides.
        while let Some(left_index) = [Some(index), index.checked_sub(1)]
            .into_iter()
            .flatten()
            .find(|index| self.are_siblings(*index))
        {
            let right = self.sums.remove(left_index + 1);
            let left = self.sums.remove(left_index);
            let sum = Subtree {
                range: IndexRange::new(left.range.start, right.range.end),
                values: V::sum(left.values, right.values, &self.pool),
            };
            self.sums.insert(left_index, sum);
            index = left_index;
        }
    }

    /// Returns whether the sums at `index` and `index + 1` are the two children of one node.
    fn are_siblings(&self, index: usize) -> bool {
        let Some([left, right]) = self.sums.get(index..index + 2) else {
            return false;
        };
        self.are_children_of_one_node(left.range, right.range)
    }

    fn are_children_of_one_node(&self, left: IndexRange, right: IndexRange) -> bool {
        let parent = IndexRange::new(left.start, right.end);
        parent.end <= self.num_shards
            && tree::split(parent) == Some((left, right))
            && tree::subtrees(self.num_shards, parent) == [parent]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{bits, shard_values, tree_sum};
    use proptest::prelude::*;

    fn push_shard(accumulator: &mut Accumulator, shard: u32) {
        let mut values = accumulator.buffer();
        values.copy_from_slice(&shard_values(shard, accumulator.num_elements));
        let result = accumulator.push(ShardId(shard), values);
        result.expect("the shard is in range and not yet pushed");
    }

    /// Returns each subtree's shard range and the bit patterns of its sum.
    fn snapshots(subtrees: &[Subtree]) -> Vec<(IndexRange, Vec<u32>)> {
        let snapshot = |subtree: &Subtree| (subtree.range, bits(&subtree.values));
        subtrees.iter().map(snapshot).collect()
    }

    fn expected(
        num_shards: u32,
        shards: &[IndexRange],
        num_elements: usize,
    ) -> Vec<(IndexRange, Vec<u32>)> {
        let sum = |node: IndexRange| (node, bits(&tree_sum(node, num_elements)));
        tree::cover(num_shards, shards)
            .into_iter()
            .map(sum)
            .collect()
    }

    proptest! {
        #[test]
        fn any_push_order_gives_canonical_sums_and_preserves_shared_subtrees(
            num_shards in 1u32..40,
            order in Just((0u32..40).collect::<Vec<_>>()).prop_shuffle(),
            num_pushes in 0usize..40,
            num_elements in 0usize..50,
            shared_after in any::<u64>(),
            returned_after in any::<u64>(),
            as_slice in any::<u64>(),
        ) {
            let shards = order.into_iter().filter(|shard| *shard < num_shards);
            let mut accumulator = Accumulator::new(num_shards, num_elements, Pool::default());
            let mut held_ranges = Vec::new();
            let mut shared = Vec::new();
            for shard in shards.take(num_pushes) {
                let num_sums = accumulator.sums.len();
                let leaf = IndexRange::new(shard, shard + 1);
                let has_sibling = accumulator.holds_sibling_of(leaf);
                if as_slice >> shard & 1 == 1 {
                    let values = shard_values(shard, num_elements);
                    prop_assert_eq!(accumulator.push_slice(leaf, &values), Ok(()));
                } else {
                    push_shard(&mut accumulator, shard);
                }
                prop_assert_eq!(accumulator.sums.len() <= num_sums, has_sibling);
                held_ranges = tree::union(&[held_ranges, vec![IndexRange::new(shard, shard + 1)]].concat());
                prop_assert_eq!(&accumulator.shards(), &held_ranges);
                for shard in 0..num_shards {
                    let is_held = held_ranges.iter().any(|range| range.contains(IndexRange::new(shard, shard + 1)));
                    prop_assert_eq!(accumulator.holds(ShardId(shard)), is_held);
                }
                if returned_after >> shard & 1 == 1 {
                    shared.pop();
                }
                if shared_after >> shard & 1 == 1 {
                    shared.push((accumulator.subtrees(), held_ranges.clone()));
                }
                let current = accumulator.subtrees();
                prop_assert_eq!(snapshots(&current), expected(num_shards, &held_ranges, num_elements));
            }
            for (subtrees, held_ranges) in &shared {
                prop_assert_eq!(snapshots(subtrees), expected(num_shards, held_ranges, num_elements));
            }
            accumulator.clear();
            prop_assert_eq!(accumulator.shards(), vec![]);
            for (subtrees, held_ranges) in &shared {
                prop_assert_eq!(snapshots(subtrees), expected(num_shards, held_ranges, num_elements));
            }
        }

        #[test]
        fn ascending_push_order_keeps_few_vectors_live(
            num_shards in 1u32..40, a in 0u32..40, b in 0u32..40,
        ) {
            let range = IndexRange::new(a.min(b).min(num_shards), a.max(b).min(num_shards));
            let mut accumulator = Accumulator::new(num_shards, 1, Pool::default());
            for shard in range.shards() {
                push_shard(&mut accumulator, shard);
                prop_assert!(accumulator.sums.len() <= 2 * (num_shards.ilog2() as usize + 1));
            }
        }
    }

    #[test]
    fn duplicate_out_of_range_or_wrong_length_shard_is_rejected() {
        let mut accumulator = Accumulator::new(5, 2, Pool::default());
        for shard in [3, 2] {
            push_shard(&mut accumulator, shard);
        }
        let before = snapshots(&accumulator.subtrees());
        let mut try_push = |shard, len| accumulator.push(ShardId(shard), vec![1.0; len]);
        for shard in [2, 3].map(ShardId) {
            let subtree = IndexRange::new(2, 4);
            assert_eq!(
                try_push(shard.0, 2),
                Err(PushError::Duplicate { shard, subtree })
            );
        }
        for shard in [5, u32::MAX].map(ShardId) {
            let num_shards = 5;
            let out_of_range = PushError::OutOfRange { shard, num_shards };
            assert_eq!(try_push(shard.0, 2), Err(out_of_range));
        }
        let shard = ShardId(1);
        let len = 3;
        let expected = 2;
        let length = PushError::Length {
            shard,
            len,
            expected,
        };
        assert_eq!(try_push(1, 3), Err(length));
        assert_eq!(snapshots(&accumulator.subtrees()), before);
        assert!(!accumulator.holds(ShardId(u32::MAX)));
    }

    #[test]
    fn sum_of_a_node_is_pushed_like_its_shards() {
        let node = IndexRange::new(2, 4);
        let all = IndexRange::new(0, 4);
        let sum = tree_sum(node, 9);
        for before in [0, 1, 2] {
            let mut accumulator = Accumulator::new(4, 9, Pool::default());
            (0..before).for_each(|shard| push_shard(&mut accumulator, shard));
            assert_eq!(accumulator.push_slice(node, &sum), Ok(()));
            (before..2).for_each(|shard| push_shard(&mut accumulator, shard));
            assert_eq!(snapshots(&accumulator.subtrees()), expected(4, &[all], 9));
        }
        let mut accumulator = Accumulator::new(4, 9, Pool::default());
        push_shard(&mut accumulator, 3);
        let shard = ShardId(3);
        let subtree = IndexRange::new(3, 4);
        let duplicate = PushError::Duplicate { shard, subtree };
        assert_eq!(accumulator.push_slice(node, &sum), Err(duplicate));
    }

    #[test]
    fn vector_returns_to_pool_only_when_unshared() {
        let mut accumulator = Accumulator::new(4, 8, Pool::default());
        push_shard(&mut accumulator, 0);
        let retained = accumulator.subtrees();
        let address = retained[0].values.as_ptr();
        accumulator.clear();
        let other = accumulator.buffer();
        assert_ne!(other.as_ptr(), address);

        push_shard(&mut accumulator, 2);
        let address = accumulator.subtrees()[0].values.as_ptr();
        accumulator.clear();
        let reused = accumulator.buffer();
        assert_eq!(reused.as_ptr(), address);
    }
}
