//! A step's gradient sum on a rank that holds only some segments of the model.
//!
//! The sum arrives in parts, in any order, and the rank stores the parts for its own segments. The
//! gradient norm is computed in blocks. A rank either computes all blocks, or computes some and
//! receives the rest from other ranks.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::clip::{BLOCK, block_squares};
use crate::digest::Method;
use crate::finite::{NonFiniteKind, NotFinite, VectorStats};
use crate::flat_params::Layout;
use crate::segments::SegmentLayout;

/// Collects the sum of the gradients of all shards as its parts arrive.
#[derive(Debug)]
pub struct IncomingSums {
    layout: Layout,
    segment_layout: SegmentLayout,
    divisor: f32,
    method: Method,
    segments: BTreeMap<u32, Vec<f32>>,
    /// The sum of squares and the checksum term of each block, by block index.
    blocks: BTreeMap<usize, (f64, u64)>,
    /// Partially received blocks: their values and the number received.
    partial: BTreeMap<usize, (Vec<f32>, usize)>,
    not_finite: Option<NotFinite>,
}

/// The part of a step's sum that a rank needs for its update.
#[derive(Clone, Debug)]
pub struct SegmentSums {
    /// The sums for this rank's segments, by segment index.
    pub(crate) segments: BTreeMap<u32, Vec<f32>>,
    /// The norm and first non-finite value of the entire sum.
    pub(crate) stats: VectorStats,
    pub(crate) checksum: u64,
}

impl IncomingSums {
    /// Creates a collector that stores the given `segments` and computes the norm of
    /// `sum / num_shards`.
    #[must_use]
    pub fn new(
        layout: &Layout,
        segments: impl IntoIterator<Item = u32>,
        num_shards: u32,
        method: Method,
    ) -> Self {
        let segment_layout = SegmentLayout::new(layout.len());
        let zeros = |segment| (segment, vec![0.0; segment_layout.range(segment).len()]);
        Self {
            layout: layout.clone(),
            segment_layout,
            divisor: num_shards as f32,
            segments: segments.into_iter().map(zeros).collect(),
            method,
            blocks: BTreeMap::new(),
            partial: BTreeMap::new(),
            not_finite: None,
        }
    }

    /// Stores the parts of `values`, which start at offset `start`, that overlap this rank's
    /// segments.
    pub fn store(&mut self, start: usize, values: &[f32]) {
        let range = start..start + values.len();
        for (segment, stored) in &mut self.segments {
            let segment_range = self.segment_layout.range(*segment);
            let overlap = segment_range.start.max(range.start)..segment_range.end.min(range.end);
            if !overlap.is_empty() {
                stored[overlap.start - segment_range.start..overlap.end - segment_range.start]
                    .copy_from_slice(&values[overlap.start - start..overlap.end - start]);
            }
        }
    }

    /// Adds `values`, which start at offset `start`, to the norm. Each block must be counted by a
    /// single rank, and each element exactly once.
    pub fn count(&mut self, start: usize, values: &[f32]) {
        let range = start..start + values.len();
        self.not_finite = NotFinite::find_in_part(self.not_finite, start, values);
        for block in range.start / BLOCK..range.end.div_ceil(BLOCK) {
            let block_range = block * BLOCK..((block + 1) * BLOCK).min(self.layout.len());
            let overlap = block_range.start.max(range.start)..block_range.end.min(range.end);
            self.add_to_block(
                block,
                &block_range,
                &overlap,
                &values[overlap.start - start..overlap.end - start],
            );
        }
    }

    /// Buffers a block until it is complete, so that the summation order is independent of the
    /// arrival order.
    fn add_to_block(
        &mut self,
        block: usize,
        block_range: &Range<usize>,
        overlap: &Range<usize>,
        values: &[f32],
    ) {
        let summarize = |values: &[f32]| {
            let squares = block_squares(&self.layout, block_range.start, values, self.divisor);
            (squares, self.method.block_term(block_range.start, values))
        };
        if overlap == block_range {
            self.blocks.insert(block, summarize(values));
            return;
        }
        let partial = self.partial.entry(block);
        let (buffer, count) = partial.or_insert_with(|| (vec![0.0; block_range.len()], 0));
        buffer[overlap.start - block_range.start..overlap.end - block_range.start]
            .copy_from_slice(values);
        *count += values.len();
        if *count == block_range.len() {
            self.blocks.insert(block, summarize(buffer));
            self.partial.remove(&block);
        }
    }

    /// Encodes this rank's partial results as words for other ranks. The first two are the
    /// index and kind of the first non-finite value; kind 0 means none. Each further triple is a
    /// block's index, the f64 bits of its sum of squares, and its checksum term.
    #[must_use]
    pub fn partial_norm(&self) -> Vec<u64> {
        let found = self
            .not_finite
            .map_or([0, 0], |found| [found.index, found.value as u64 + 1]);
        let blocks = self
            .blocks
            .iter()
            .flat_map(|(block, (squares, term))| [*block as u64, squares.to_bits(), *term]);
        found.into_iter().chain(blocks).collect()
    }

    /// Merges another rank's partial results from [`Self::partial_norm`].
    pub fn merge_partial_norm(&mut self, words: &[u64]) {
        let Some(([index, kind], blocks)) = words.split_first_chunk::<2>() else {
            return;
        };
        let mut kinds = [
            NonFiniteKind::Nan,
            NonFiniteKind::Infinity,
            NonFiniteKind::NegativeInfinity,
        ]
        .into_iter();
        let value = kinds.find(|value| *value as u64 + 1 == *kind);
        self.not_finite = NotFinite::first([
            self.not_finite,
            value.map(|value| NotFinite {
                index: *index,
                value,
            }),
        ]);
        let (blocks, _) = blocks.as_chunks::<3>();
        self.blocks.extend(
            blocks
                .iter()
                .map(|[block, squares, term]| (*block as usize, (f64::from_bits(*squares), *term))),
        );
    }

    /// Returns the sums, or `None` if any block of the norm is missing.
    #[must_use]
    pub fn finish(self) -> Option<SegmentSums> {
        let is_complete = self
            .blocks
            .keys()
            .copied()
            .eq(0..self.layout.len().div_ceil(BLOCK));
        let terms = self.blocks.values().map(|(_, term)| *term);
        let checksum = terms.fold(0, u64::wrapping_add);
        is_complete.then(|| SegmentSums {
            segments: self.segments,
            checksum,
            stats: VectorStats {
                norm: self
                    .blocks
                    .values()
                    .fold(0.0, |sum, (squares, _)| sum + squares)
                    .sqrt(),
                not_finite: self.not_finite,
            },
        })
    }
}

/// Returns `left + right`, reusing an owned operand's memory if there is one.
#[must_use]
pub fn add<'a>(left: Cow<'a, [f32]>, right: Cow<'a, [f32]>) -> Cow<'a, [f32]> {
    let (mut sum, other) = match left {
        Cow::Owned(left) => (left, right),
        Cow::Borrowed(_) => (right.into_owned(), left),
    };
    sum.iter_mut()
        .zip(other.iter())
        .for_each(|(sum, other)| *sum += other);
    Cow::Owned(sum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clip::global_norm;
    use crate::flat_params::Group;

    #[test]
    fn sum_received_in_parts_has_the_same_norm() {
        let mut layout = Layout::default();
        layout.push("a", [3, 40_000], Group::Weight);
        layout.push("mean", [7], Group::Buffer);
        layout.push("b", [90_000], Group::Bias);
        let value = |i: usize| ((i * 37 % 101) as f32 - 50.0) / 7.0;
        let mut sum: Vec<f32> = (0..layout.len()).map(value).collect();
        let segment_layout = SegmentLayout::new(layout.len());
        let bounds = [0, 100, 70_000, 120_007, 2 * BLOCK, 150_000, layout.len()];
        for last in [1.0, f32::NAN] {
            sum[149_999] = last;
            let mut sums = IncomingSums::new(&layout, [3, 20], 8, Method::WeightedSums);
            let mut other = IncomingSums::new(&layout, [], 8, Method::WeightedSums);
            for part in bounds.windows(2).rev() {
                sums.store(part[0], &sum[part[0]..part[1]]);
                let counter = if part[0] < 2 * BLOCK {
                    &mut sums
                } else {
                    &mut other
                };
                counter.count(part[0], &sum[part[0]..part[1]]);
            }
            sums.merge_partial_norm(&other.partial_norm());
            assert!(other.finish().is_none());
            let sums = sums.finish().unwrap();
            let norm = global_norm(&layout, &sum, 8.0);
            assert_eq!(sums.stats.norm.to_bits(), norm.to_bits());
            assert_eq!(sums.stats.not_finite, NotFinite::find(&sum));
            assert_eq!(sums.checksum, crate::digest::checksum(0, &sum));
            for segment in [3, 20] {
                assert_eq!(sums.segments[&segment], sum[segment_layout.range(segment)]);
            }
        }
    }
}
