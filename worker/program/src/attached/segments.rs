//! The segments of a program's sharded optimizer state: where they are in the state, and which of
//! them this rank holds. A segment has a range in each of the optimizer's tensors that it covers.

use std::collections::BTreeSet;
use std::ops::Range;

use muster_cluster::segments::NUM_SEGMENTS;

/// The layout and the held segments. Sets of segments are bit masks.
#[derive(Debug)]
pub(super) struct Segments {
    /// The nonempty ranges of the state in order, each with its segment, or `None` if all ranks
    /// hold it.
    ranges: Vec<(Range<usize>, Option<u32>)>,
    held: u32,
    /// The held segments that the program knows of.
    announced: u32,
}

impl Default for Segments {
    fn default() -> Self {
        Self {
            ranges: Vec::new(),
            held: u32::MAX,
            announced: u32::MAX,
        }
    }
}

impl Segments {
    /// Takes the start and the end of each segment's ranges. Returns `None` unless they are
    /// disjoint and lie within a state of `len` values.
    pub(super) fn new(by_segment: Vec<Vec<(usize, usize)>>, len: usize) -> Option<Self> {
        if by_segment.len() != NUM_SEGMENTS as usize {
            return None;
        }
        let mut sharded = Vec::new();
        for (segment, ranges) in (0u32..).zip(by_segment) {
            sharded.extend(ranges.into_iter().map(|range| (range, Some(segment))));
        }
        sharded.sort_unstable();
        let mut ranges = Vec::new();
        let mut position = 0;
        for ((start, end), segment) in sharded.into_iter().chain([((len, len), None)]) {
            if start < position || end < start {
                return None;
            }
            ranges.extend([(position..start, None), (start..end, segment)]);
            position = end;
        }
        ranges.retain(|(range, _)| !range.is_empty());
        Some(Self {
            ranges,
            ..Self::default()
        })
    }

    /// Returns the ranges of a segment, or with `None`, those that all ranks hold.
    pub(super) fn ranges_of(&self, part: Option<u32>) -> Vec<Range<usize>> {
        let ranges = self.ranges.iter().filter(|(_, segment)| *segment == part);
        ranges.map(|(range, _)| range.clone()).collect()
    }

    /// Returns the pieces of `range` that this rank holds.
    pub(super) fn held_within(&self, range: &Range<usize>) -> Vec<Range<usize>> {
        let first = (self.ranges).partition_point(|(other, _)| other.end <= range.start);
        self.ranges[first..]
            .iter()
            .take_while(|(other, _)| other.start < range.end)
            .filter(|(_, segment)| segment.is_none_or(|segment| self.holds(segment)))
            .map(|(other, _)| other.start.max(range.start)..other.end.min(range.end))
            .collect()
    }

    pub(super) fn holds(&self, segment: u32) -> bool {
        self.held >> segment & 1 == 1
    }

    pub(super) fn insert(&mut self, segment: u32) {
        self.held |= 1 << segment;
    }

    pub(super) fn retain(&mut self, retained: &BTreeSet<u32>) {
        self.held &= retained.iter().map(|segment| 1 << segment).sum::<u32>();
    }

    pub(super) fn is_announced(&self) -> bool {
        self.held == self.announced
    }

    /// Returns the held segments, for a message to the program.
    pub(super) fn announce(&mut self) -> u32 {
        self.announced = self.held;
        self.held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segments(first: &[(usize, usize)], second: &[(usize, usize)]) -> Option<Segments> {
        let mut ranges = vec![first.to_vec(), second.to_vec()];
        ranges.resize(NUM_SEGMENTS as usize, Vec::new());
        Segments::new(ranges, 20)
    }

    #[test]
    fn rank_holds_the_replicated_ranges_and_those_of_its_segments() {
        let mut segments = segments(&[(4, 6), (10, 12)], &[(6, 10), (12, 16)]).unwrap();
        assert_eq!(segments.ranges_of(None), [0..4, 16..20]);
        assert_eq!(segments.ranges_of(Some(1)), [6..10, 12..16]);
        segments.retain(&[0, 31].into());
        assert_eq!(segments.held_within(&(5..18)), [5..6, 10..12, 16..18]);
        assert!(!segments.is_announced());
        assert_eq!(segments.announce(), 1 | 1 << 31);
    }

    #[test]
    fn overlapping_reversed_or_outlying_ranges_are_rejected() {
        for range in [(5, 7), (9, 8), (18, 21), (21, 22)] {
            assert!(segments(&[(4, 6)], &[range]).is_none(), "{range:?}");
        }
    }
}
