//! The sum of a step as a rank has it that keeps some segments of the model. It comes part by part and in any order: the
//! rank keeps what moves its own segments, and counts all of the norm, or some blocks of it while others count the rest.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::arena::Layout;
use crate::clip::{BLOCK, block_squares};
use crate::finite::{NoNumber, NotFinite, VectorFacts};
use crate::segments::Cut;

/// The sum over all shards of a step, while it comes.
#[derive(Debug)]
pub struct IncomingSums {
    layout: Layout,
    cut: Cut,
    divisor: f32,
    kept: BTreeMap<u32, Vec<f32>>,
    /// By the number of a block of the norm: the sum of its squares.
    squares: BTreeMap<usize, f64>,
    /// The values of blocks that came in part, and how many of each are there.
    partial: BTreeMap<usize, (Vec<f32>, usize)>,
    not_finite: Option<NotFinite>,
}

/// What a rank needs of a step's sum.
#[derive(Clone, Debug)]
pub struct SegmentSums {
    /// By the numbers of the segments that are kept.
    pub(crate) segments: BTreeMap<u32, Vec<f32>>,
    /// Those of the whole sum.
    pub(crate) facts: VectorFacts,
}

impl IncomingSums {
    /// Of these segments the sums are kept. The norm is that of the sum divided by `num_shards`.
    #[must_use]
    pub fn new(layout: &Layout, kept: impl IntoIterator<Item = u32>, num_shards: u32) -> Self {
        let cut = Cut::new(layout.len());
        let zeros = |segment| (segment, vec![0.0; cut.range(segment).len()]);
        Self {
            layout: layout.clone(),
            cut,
            divisor: num_shards as f32,
            kept: kept.into_iter().map(zeros).collect(),
            squares: BTreeMap::new(),
            partial: BTreeMap::new(),
            not_finite: None,
        }
    }

    /// Keeps the elements of the sum from `start` on, as far as they lie in its segments.
    pub fn keep(&mut self, start: usize, values: &[f32]) {
        let range = start..start + values.len();
        for (segment, kept) in &mut self.kept {
            let own = self.cut.range(*segment);
            let inside = own.start.max(range.start)..own.end.min(range.end);
            if !inside.is_empty() {
                kept[inside.start - own.start..inside.end - own.start]
                    .copy_from_slice(&values[inside.start - start..inside.end - start]);
            }
        }
    }

    /// Counts these elements into the norm. A block of the norm is counted by one rank, each element once.
    pub fn count(&mut self, start: usize, values: &[f32]) {
        let range = start..start + values.len();
        self.not_finite = NotFinite::find_beside(self.not_finite, start, values);
        for block in range.start / BLOCK..range.end.div_ceil(BLOCK) {
            let whole = block * BLOCK..((block + 1) * BLOCK).min(self.layout.len());
            let inside = whole.start.max(range.start)..whole.end.min(range.end);
            self.add_to_block(
                block,
                &whole,
                &inside,
                &values[inside.start - start..inside.end - start],
            );
        }
    }

    /// The norm sums each block in one order, whatever the order is in which its parts come.
    fn add_to_block(
        &mut self,
        block: usize,
        whole: &Range<usize>,
        inside: &Range<usize>,
        values: &[f32],
    ) {
        if inside == whole {
            let squares = block_squares(&self.layout, whole.start, values, self.divisor);
            self.squares.insert(block, squares);
            return;
        }
        let partial = self.partial.entry(block);
        let (all, count) = partial.or_insert_with(|| (vec![0.0; whole.len()], 0));
        all[inside.start - whole.start..inside.end - whole.start].copy_from_slice(values);
        *count += values.len();
        if *count == whole.len() {
            let squares = block_squares(&self.layout, whole.start, all, self.divisor);
            self.squares.insert(block, squares);
            self.partial.remove(&block);
        }
    }

    /// What was counted here, for the other ranks: the first value that is no number (place, kind from 1), and then
    /// each block (number, bits of its squares).
    #[must_use]
    pub fn counted(&self) -> Vec<u64> {
        let found = self
            .not_finite
            .map_or([0, 0], |found| [found.at, found.value as u64 + 1]);
        let blocks = self
            .squares
            .iter()
            .flat_map(|(block, squares)| [*block as u64, squares.to_bits()]);
        found.into_iter().chain(blocks).collect()
    }

    /// Takes what another rank has counted.
    pub fn learn(&mut self, counted: &[u64]) {
        let Some(([at, kind], blocks)) = counted.as_chunks().0.split_first() else {
            return;
        };
        let mut kinds = [
            NoNumber::Nan,
            NoNumber::Infinity,
            NoNumber::NegativeInfinity,
        ]
        .into_iter();
        let value = kinds.find(|value| *value as u64 + 1 == *kind);
        self.not_finite = NotFinite::first([
            self.not_finite,
            value.map(|value| NotFinite { at: *at, value }),
        ]);
        self.squares.extend(
            blocks
                .iter()
                .map(|[block, squares]| (*block as usize, f64::from_bits(*squares))),
        );
    }

    /// The sums, once all of the norm is counted; else `None`.
    #[must_use]
    pub fn finish(self) -> Option<SegmentSums> {
        let is_whole = self
            .squares
            .keys()
            .copied()
            .eq(0..self.layout.len().div_ceil(BLOCK));
        is_whole.then(|| SegmentSums {
            segments: self.kept,
            facts: VectorFacts {
                norm: self
                    .squares
                    .values()
                    .fold(0.0, |sum, squares| sum + squares)
                    .sqrt(),
                not_finite: self.not_finite,
            },
        })
    }
}

/// `left + right`, in the memory of one that is not borrowed.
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
    use crate::arena::Group;
    use crate::clip::global_norm;

    #[test]
    fn a_sum_that_comes_in_parts_has_the_norm_of_the_whole() {
        let mut layout = Layout::default();
        layout.push("a", [3, 40_000], Group::Weight);
        layout.push("mean", [7], Group::Buffer);
        layout.push("b", [90_000], Group::Bias);
        let value = |i: usize| ((i * 37 % 101) as f32 - 50.0) / 7.0;
        let mut sum: Vec<f32> = (0..layout.len()).map(value).collect();
        let cut = Cut::new(layout.len());
        let bounds = [0, 100, 70_000, 120_007, 2 * BLOCK, 150_000, layout.len()];
        for last in [1.0, f32::NAN] {
            sum[149_999] = last;
            let mut sums = IncomingSums::new(&layout, [3, 20], 8);
            let mut other = IncomingSums::new(&layout, [], 8);
            for part in bounds.windows(2).rev() {
                sums.keep(part[0], &sum[part[0]..part[1]]);
                let counter = if part[0] < 2 * BLOCK {
                    &mut sums
                } else {
                    &mut other
                };
                counter.count(part[0], &sum[part[0]..part[1]]);
            }
            sums.learn(&other.counted());
            assert!(other.finish().is_none());
            let sums = sums.finish().unwrap();
            let norm = global_norm(&layout, &sum, 8.0);
            assert_eq!(sums.facts.norm.to_bits(), norm.to_bits());
            assert_eq!(sums.facts.not_finite, NotFinite::find(&sum));
            for segment in [3, 20] {
                assert_eq!(sums.segments[&segment], sum[cut.range(segment)]);
            }
        }
    }
}
