//! Splits the flat parameter buffer, and the optimizer state with it, into a fixed number of
//! contiguous segments.
//!
//! The split is independent of the ranks; segments are assigned to ranks elsewhere.

use std::ops::Range;

use muster_cluster::segments::NUM_SEGMENTS;

/// Segments start at a multiple of this many elements (4 KiB).
const ALIGNMENT: usize = 1024;

/// The split of a parameter buffer of length `num_elements` into segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentLayout {
    num_elements: usize,
}

impl SegmentLayout {
    /// Creates the split for a parameter buffer of length `num_elements`.
    #[must_use]
    pub fn new(num_elements: usize) -> Self {
        Self { num_elements }
    }

    /// Returns a segment's element range. It is empty for some segments of a small parameter
    /// buffer, and for indices past the last segment.
    #[must_use]
    pub fn range(self, segment: u32) -> Range<usize> {
        let num_blocks = self.num_elements.div_ceil(ALIGNMENT) as u128;
        let bound = |segment: u32| {
            let segment = u128::from(segment.min(NUM_SEGMENTS));
            let block = num_blocks * segment / u128::from(NUM_SEGMENTS);
            let block = usize::try_from(block).expect("a fraction of a usize fits in a usize");
            block.saturating_mul(ALIGNMENT).min(self.num_elements)
        };
        bound(segment)..bound(segment.saturating_add(1))
    }

    /// Returns the segments that overlap `elements`, each with the overlapping range.
    pub fn parts(self, elements: Range<usize>) -> impl Iterator<Item = (u32, Range<usize>)> {
        all().filter_map(move |segment| {
            let segment_range = self.range(segment);
            let overlap =
                segment_range.start.max(elements.start)..segment_range.end.min(elements.end);
            (!overlap.is_empty()).then_some((segment, overlap))
        })
    }
}

/// Returns the indices of all segments.
pub fn all() -> impl Iterator<Item = u32> {
    0..NUM_SEGMENTS
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn segments_tile_the_buffer_in_order(num_elements in 0usize..300_000) {
            let segment_layout = SegmentLayout::new(num_elements);
            let mut next = 0;
            for segment in all() {
                let range = segment_layout.range(segment);
                prop_assert_eq!(range.start, next);
                prop_assert!(range.end >= next);
                prop_assert!(range.end == num_elements || range.end.is_multiple_of(ALIGNMENT));
                next = range.end;
            }
            prop_assert_eq!(next, num_elements);
            prop_assert!(segment_layout.range(NUM_SEGMENTS).is_empty() && segment_layout.range(u32::MAX).is_empty());
        }
    }
}
