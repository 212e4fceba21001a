//! Divides a program's state among the files of a sliced checkpoint, and copies a rank's part.
//!
//! A file's content does not depend on the number of ranks, so files from different worlds can
//! complete one checkpoint.

use std::ops::Range;

use muster_cluster::segments::NUM_SEGMENTS;
use muster_training::checkpoint::{FileKind, StateSlice};
use muster_training::resident::ResidentState as _;
use muster_training::{Error, SharedValues, Snapshot};

use super::ProgramTrainer;
use super::snapshot_plan::SnapshotPlan;

impl ProgramTrainer {
    /// Copies the Python objects and the ranges of `segments`. The hash covers all replicated
    /// values, so that the slices of ranks that have diverged are not combined.
    pub(super) fn copy_slices(&mut self, segments: &[u32]) -> Result<Snapshot, Error> {
        let entries = self.layout.entries();
        let objects = entries.last().map_or(0, |entry| entry.offset)..self.layout.len();
        let mut replicated = self.part_ranges(None);
        let mut summed = Vec::new();
        for range in &mut replicated {
            range.end = range.end.min(objects.start);
            summed.extend(self.layout.entries_in(range.clone()).map(|(_, part)| part));
        }
        let mut slices = vec![StateSlice {
            file: Some(FileKind::Head),
            range: objects.clone(),
        }];
        for &segment in segments {
            let file = Some(FileKind::Partitioned(segment));
            let ranges = [share(&replicated, segment), self.part_ranges(Some(segment))].concat();
            slices.extend(ranges.into_iter().map(|range| StateSlice { file, range }));
        }
        let copied = slices.iter().map(|slice| slice.range.clone()).collect();
        let plan = SnapshotPlan { summed, copied };
        let values = self.take_snapshot(&plan)?;
        // The checksums come first, and no file stores them.
        let range = 0..plan.num_checksums();
        slices.insert(0, StateSlice { file: None, range });
        let snapshot =
            Snapshot::from_shared_values(self.progress, self.layout.clone(), Some(values));
        let scope = self.hash_scope(objects.start).after(plan.num_checksums());
        Ok(snapshot.with_slices(slices).with_hash_scope(scope))
    }

    fn take_snapshot(&mut self, plan: &SnapshotPlan) -> Result<SharedValues, Error> {
        if let Some(values) = self.copy_from_device(plan)? {
            return Ok(values);
        }
        self.copy_to_host()?;
        let state = self.state_range(0..self.layout.len());
        plan.read(&self.memory.borrow_range(state))
    }
}

/// Returns a segment's equal share of `ranges`.
fn share(ranges: &[Range<usize>], segment: u32) -> Vec<Range<usize>> {
    let total: usize = ranges.iter().map(Range::len).sum();
    let bounds = [segment, segment + 1].map(|index| total * index as usize / NUM_SEGMENTS as usize);
    let mut parts = Vec::new();
    let mut position = 0;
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
