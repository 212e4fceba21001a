//! Divides a program's state among the files of a sliced checkpoint, and copies a rank's part.
//!
//! A file's content does not depend on the number of ranks, so files from different worlds can
//! complete one checkpoint.

use std::ops::Range;

use muster_cluster::segments::NUM_SEGMENTS;
use muster_trainer::checkpoint::{FileKind, StateSlice};
use muster_trainer::resident::ResidentState as _;
use muster_trainer::{Error, SharedValues, Snapshot};

use super::{ProgramTrainer, unavailable};

/// The number of values of each model tensor that all writers hash, to detect diverged ranks.
const NUM_COMPARED: usize = 1024;

impl ProgramTrainer {
    /// Copies a sample of the model, the Python objects, and the ranges of `segments`.
    pub(super) fn copy_slices(&mut self, segments: &[u32]) -> Result<Snapshot, Error> {
        let entries = self.layout.entries();
        let objects = entries.last().map_or(0, |entry| entry.offset)..self.layout.len();
        let mut slices = Vec::new();
        for entry in entries.iter().take(self.hello.num_of_model) {
            let Range { start, end } = entry.range();
            let margin = (end - start).saturating_sub(NUM_COMPARED) / 2;
            slices.push(StateSlice {
                file: None,
                range: start + margin..end - margin,
            });
        }
        let num_sampled: usize = slices.iter().map(|slice| slice.range.len()).sum();
        slices.push(StateSlice {
            file: Some(FileKind::Head),
            range: objects.clone(),
        });
        let mut replicated = self.part_ranges(None);
        for range in &mut replicated {
            range.end = range.end.min(objects.start);
        }
        for &segment in segments {
            let file = Some(FileKind::Partitioned(segment));
            let ranges = [share(&replicated, segment), self.part_ranges(Some(segment))].concat();
            slices.extend(ranges.into_iter().map(|range| StateSlice { file, range }));
        }
        let ranges: Vec<_> = slices.iter().map(|slice| slice.range.clone()).collect();
        let values = self.copy_ranges(&ranges)?;
        let snapshot =
            Snapshot::from_shared_values(self.progress, self.layout.clone(), Some(values));
        let hashed_len = num_sampled + self.compared_len() - objects.start;
        Ok(snapshot.with_slices(slices).with_hashed_len(hashed_len))
    }

    fn copy_ranges(&mut self, ranges: &[Range<usize>]) -> Result<SharedValues, Error> {
        if let Some(values) = self.copy_from_device(ranges)? {
            return Ok(values);
        }
        self.copy_to_host()?;
        let ranges: Vec<_> = ranges
            .iter()
            .map(|range| self.state_range(range.clone()))
            .collect();
        self.memory
            .copy_ranges(&ranges)
            .map_err(|error| allocation_error(&error))
    }
}

pub(super) fn allocation_error(error: &std::io::Error) -> Error {
    unavailable(format!(
        "cannot allocate memory for a checkpoint: {error}; set program.copy_state to \"never\""
    ))
}

/// Returns a segment's equal share of `ranges`.
fn share(ranges: &[Range<usize>], segment: u32) -> Vec<Range<usize>> {
    let total: usize = ranges.iter().map(Range::len).sum();
    let bounds = [segment, segment + 1].map(|index| total * index as usize / NUM_SEGMENTS as usize);
    let (mut parts, mut position) = (Vec::new(), 0);
    for range in ranges {
        let [start, end] =
            bounds.map(|bound| range.start + bound.saturating_sub(position).min(range.len()));
        parts.extend((start < end).then_some(start..end));
        position += range.len();
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_equal_and_cover_the_ranges_once() {
        let ranges = [0..50, 60..61, 70..70, 80..129];
        let mut covered = Vec::new();
        for segment in 0..NUM_SEGMENTS {
            let indices: Vec<usize> = share(&ranges, segment).into_iter().flatten().collect();
            assert!(matches!(indices.len(), 3 | 4));
            covered.extend(indices);
        }
        assert!(ranges.into_iter().flatten().eq(covered));
    }
}
