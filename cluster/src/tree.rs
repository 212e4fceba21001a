//! The canonical reduction tree, which fixes the order in which the gradients of a step are summed.
//!
//! The tree over the logical shards `0..L` depends on `L` alone. A node over `[a, b)` with more
//! than one shard splits at `a` plus the largest power of two below `b - a`, so that every left
//! child is a full binary tree. Floating-point addition is not associative; summing along one fixed
//! tree is what makes the result independent of which rank holds which shards.

use std::fmt;

/// A half-open range `[start, end)` of logical shards, or of optimizer state segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IndexRange {
    /// The first shard of the range.
    pub start: u32,
    /// One past the last shard of the range.
    pub end: u32,
}

impl IndexRange {
    /// Creates the range `[start, end)`.
    #[must_use]
    pub fn new(start: u32, end: u32) -> Self {
        debug_assert!(start <= end, "a range must not end before it starts");
        Self { start, end }
    }

    /// Returns the number of shards in the range.
    #[must_use]
    pub fn num_shards(self) -> u32 {
        self.end - self.start
    }

    /// Iterates over the shards of the range, in order.
    pub fn shards(self) -> impl Iterator<Item = u32> {
        self.start..self.end
    }

    /// Returns whether `other` is entirely inside this range.
    #[must_use]
    pub fn contains(self, other: IndexRange) -> bool {
        self.start <= other.start && other.end <= self.end
    }
}

impl fmt::Display for IndexRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", self.start, self.end)
    }
}

/// Returns the two children of the node over `range`, or `None` for a single shard.
#[must_use]
pub fn split(range: IndexRange) -> Option<(IndexRange, IndexRange)> {
    let num_shards = range.num_shards();
    if num_shards < 2 {
        return None;
    }
    let left = 1u32 << (31 - (num_shards - 1).leading_zeros());
    let middle = range.start + left;
    Some((
        IndexRange::new(range.start, middle),
        IndexRange::new(middle, range.end),
    ))
}

/// Returns whether `range` is a node of the tree over `0..num_shards`. Each node is an aligned block
/// of a power of two, cut off at the last shard.
#[must_use]
pub fn is_node(num_shards: u32, range: IndexRange) -> bool {
    let start = u64::from(range.start);
    let end = u64::from(range.end);
    let block = end.saturating_sub(start).next_power_of_two();
    start < end && start & (block - 1) == 0 && end == (start + block).min(num_shards.into())
}

/// Returns the fewest nodes of the tree over `0..num_shards` that exactly cover `range`, in order.
///
/// A rank that holds `range` sends one vector per node.
#[must_use]
pub fn subtrees(num_shards: u32, range: IndexRange) -> Vec<IndexRange> {
    fn cover(node: IndexRange, range: IndexRange, out: &mut Vec<IndexRange>) {
        if range.contains(node) {
            out.push(node);
        } else if let Some((left, right)) = split(node)
            && node.start < range.end
            && range.start < node.end
        {
            cover(left, range, out);
            cover(right, range, out);
        }
    }
    let mut out = Vec::new();
    if range.num_shards() > 0 {
        cover(IndexRange::new(0, num_shards), range, &mut out);
    }
    out
}

/// Returns the fewest nodes of the tree over `0..num_shards` that exactly cover `shards`, in order.
/// These are the partial sums that a rank with those shards can form.
#[must_use]
pub fn cover(num_shards: u32, shards: &[IndexRange]) -> Vec<IndexRange> {
    // Every rank covers the shards of every other rank in each step, and this is the usual case.
    if matches!(shards, [range] if is_node(num_shards, *range)) {
        return shards.to_vec();
    }
    let shards = union(shards);
    let nodes = shards.iter().flat_map(|range| subtrees(num_shards, *range));
    nodes.collect()
}

/// Merges `shards` into the fewest ranges, in order.
#[must_use]
pub fn union(shards: &[IndexRange]) -> Vec<IndexRange> {
    let mut ranges: Vec<IndexRange> = shards.to_vec();
    ranges.sort_unstable();
    let mut merged: Vec<IndexRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => merged.push(range),
        }
    }
    merged
}

/// Returns the shards that are in both sets, as the fewest ranges, in order.
#[must_use]
pub fn intersection(first: &[IndexRange], second: &[IndexRange]) -> Vec<IndexRange> {
    let common = first.iter().flat_map(|a| {
        second.iter().filter_map(move |b| {
            let start = a.start.max(b.start);
            let end = a.end.min(b.end);
            (start < end).then_some(IndexRange { start, end })
        })
    });
    union(&common.collect::<Vec<_>>())
}

/// Returns the shards of `first` that are not in `second`, as the fewest ranges, in order.
#[must_use]
pub fn difference(first: &[IndexRange], second: &[IndexRange]) -> Vec<IndexRange> {
    let mut rest = union(first);
    for b in second {
        let subtract = |range: IndexRange| {
            let left = (range.start, range.end.min(b.start));
            let right = (range.start.max(b.end), range.end);
            [left, right]
                .into_iter()
                .filter(|(start, end)| start < end)
                .map(|(start, end)| IndexRange { start, end })
        };
        rest = rest.into_iter().flat_map(subtract).collect();
    }
    rest
}

/// Sums the leaves under `node` along the canonical tree. `leaf` returns `Some` for a shard or
/// subtree whose sum is already available. `add` adds the right child to the left one. Returns
/// `None` if a leaf is missing.
pub fn fold<T>(
    node: IndexRange,
    leaf: &mut impl FnMut(IndexRange) -> Option<T>,
    add: &mut impl FnMut(T, T) -> T,
) -> Option<T> {
    if let Some(sum) = leaf(node) {
        return Some(sum);
    }
    let (left, right) = split(node)?;
    let left = fold(left, leaf, add)?;
    let right = fold(right, leaf, add)?;
    Some(add(left, right))
}

/// Splits `0..num_shards` into `num_ranks` contiguous ranges whose lengths differ by at most one,
/// the longer ones first. Every rank gets at least one shard.
///
/// Returns `None` if `num_ranks` is zero or exceeds the number of shards.
#[must_use]
pub fn split_evenly(num_shards: u32, num_ranks: u32) -> Option<Vec<IndexRange>> {
    if num_ranks == 0 || num_ranks > num_shards {
        return None;
    }
    let base = num_shards / num_ranks;
    let num_longer = num_shards % num_ranks;
    let mut start = 0;
    let ranges = (0..num_ranks).map(|rank| {
        let end = start + base + u32::from(rank < num_longer);
        let range = IndexRange::new(start, end);
        start = end;
        range
    });
    Some(ranges.collect())
}

/// Returns whether `ranges` partitions `0..num_shards` into non-empty contiguous ranges, in order.
#[must_use]
pub fn is_partition(num_shards: u32, ranges: &[IndexRange]) -> bool {
    let mut next = 0;
    let is_contiguous = ranges.iter().all(|range| {
        let follows = range.start == next && range.start < range.end;
        next = range.end;
        follows
    });
    is_contiguous && next == num_shards && !ranges.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn format_subtrees(num_shards: u32, start: u32, end: u32) -> String {
        let parts = subtrees(num_shards, IndexRange::new(start, end));
        parts
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn aligned_range_is_one_subtree_and_unaligned_range_is_few() {
        assert_eq!(format_subtrees(8, 0, 4), "0..4");
        assert_eq!(format_subtrees(8, 0, 3), "0..2 2..3");
        assert_eq!(format_subtrees(8, 3, 6), "3..4 4..6");
        assert_eq!(format_subtrees(6, 0, 6), "0..6");
        assert_eq!(format_subtrees(6, 4, 6), "4..6");
    }

    #[test]
    fn range_is_a_node_if_it_is_its_own_only_subtree() {
        for num_shards in 1..35 {
            for (start, end) in (0..37).flat_map(|start| (0..37).map(move |end| (start, end))) {
                let range = IndexRange { start, end };
                let expected = start < end && subtrees(num_shards, range) == [range];
                assert_eq!(is_node(num_shards, range), expected, "{range}");
            }
        }
    }

    #[test]
    fn partition_covers_all_shards_with_no_empty_range() {
        let ranges = |ends: &[(u32, u32)]| -> Vec<IndexRange> {
            ends.iter()
                .map(|(start, end)| IndexRange {
                    start: *start,
                    end: *end,
                })
                .collect()
        };
        assert!(is_partition(8, &ranges(&[(0, 6), (6, 7), (7, 8)])));
        for bad in [
            &[][..],
            &[(0, 7)],
            &[(0, 9)],
            &[(1, 8)],
            &[(0, 4), (4, 4), (4, 8)],
            &[(0, 4), (3, 8)],
            &[(0, 4), (5, 8)],
            &[(4, 8), (0, 4)],
            &[(0, 8), (8, 4), (4, 8)],
        ] {
            assert!(!is_partition(8, &ranges(bad)), "{bad:?}");
        }
    }

    /// Returns one range for each shard whose bit is set.
    fn from_bits(bits: u32) -> Vec<IndexRange> {
        let ranges = (0..32).filter(|shard| bits >> shard & 1 == 1);
        ranges
            .map(|shard| IndexRange::new(shard, shard + 1))
            .collect()
    }

    proptest! {
        #[test]
        fn range_operations_match_bit_set_operations(a in any::<u32>(), b in any::<u32>()) {
            let left = from_bits(a);
            let right = from_bits(b);
            let both = [left.clone(), right.clone()].concat();
            prop_assert_eq!(union(&both), union(&from_bits(a | b)));
            prop_assert_eq!(intersection(&left, &right), union(&from_bits(a & b)));
            prop_assert_eq!(difference(&left, &right), union(&from_bits(a & !b)));
            let covered: u32 = cover(32, &left).iter().flat_map(|range| range.shards()).map(|s| 1 << s).sum();
            prop_assert_eq!(covered, a);
            for node in cover(32, &left) {
                prop_assert_eq!(subtrees(32, node), vec![node]);
            }
        }

        #[test]
        fn summation_order_is_independent_of_the_number_of_ranks(num_shards in 1u32..65, num_ranks in 1u32..65) {
            prop_assume!(num_ranks <= num_shards);
            // The sum is a parenthesized string, so equal strings imply bitwise-identical sums.
            let mut add = |a: String, b: String| format!("({a}+{b})");
            let mut single = |node: IndexRange| (node.num_shards() == 1).then(|| node.start.to_string());
            let root = IndexRange::new(0, num_shards);
            let expected = fold(root, &mut single, &mut add).expect("all shards are present");

            let partial_sums: Vec<IndexRange> = split_evenly(num_shards, num_ranks)
                .expect("no more ranks than shards")
                .into_iter()
                .flat_map(|range| subtrees(num_shards, range))
                .collect();
            let mut from_ranks = |node: IndexRange| {
                partial_sums.contains(&node).then(|| {
                    fold(node, &mut single, &mut add).expect("a rank's subtree is complete")
                })
            };
            let mut add = |a: String, b: String| format!("({a}+{b})");
            prop_assert_eq!(fold(root, &mut from_ranks, &mut add), Some(expected));
        }
    }
}
