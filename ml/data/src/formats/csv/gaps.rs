//! Fills the gaps of a time series with the previous value. Interpolation would reveal the future.

use std::collections::HashMap;

use super::cell::is_missing;
use super::records::Record;
use super::series_ids::SeriesIds;

/// The latest value of each target in each series.
pub(super) struct GapFiller {
    targets: Vec<usize>,
    ids: SeriesIds,
    latest: HashMap<(usize, usize), String>,
    pub(super) num_filled: u64,
}

impl GapFiller {
    pub(super) fn new(targets: Vec<usize>, series_columns: Vec<usize>) -> Self {
        Self {
            targets,
            ids: SeriesIds::new(series_columns),
            latest: HashMap::new(),
            num_filled: 0,
        }
    }

    /// Fills in a row's targets. Returns `false` if one of them has had no value yet.
    pub(super) fn fill(&mut self, record: &mut Record) -> bool {
        let id = self.ids.of(record);
        let width = record.len();
        let mut is_complete = true;
        for &target in self.targets.iter().filter(|target| **target < width) {
            if !is_missing(record.field(target)) {
                self.latest
                    .insert((id, target), record.field(target).to_owned());
            } else if let Some(previous) = self.latest.get(&(id, target)) {
                record.set_field(target, previous);
                self.num_filled += 1;
            } else {
                is_complete = false;
            }
        }
        is_complete
    }
}
