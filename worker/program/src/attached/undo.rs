//! The copy that restores a program's state after an interrupted update.
//!
//! Most tensors are copied whole before each update. A *table* is too large for that, so the
//! program announces the rows that it is about to write, and only those are copied. Its optimizer
//! may write other rows too. A checksum that follows the announced writes reveals that, so an
//! update is undone exactly or not at all.

use std::io;
use std::ops::Range;

use muster_training::digest::additive_checksum;

use super::wire::Rows;

/// The number of updates after which a table's checksum is compared even without a sign of an
/// unannounced write. The first updates are compared too.
const COMPARISON_INTERVAL: u64 = 1024;
const NUM_FIRST_COMPARISONS: u64 = 2;

/// The number of evenly spaced values that show a write to the whole table after each update.
const NUM_SAMPLES: usize = 64;

/// The number of updates for which a table is copied whole after an unannounced write.
const NUM_WHOLE_COPIES: u32 = 16;

/// The values that the next update may overwrite.
#[derive(Debug)]
pub(super) struct UndoCopy {
    tables: Vec<Table>,
    /// The rest of the state.
    others: SavedRanges,
}

/// Ranges of the state, and their concatenated values.
#[derive(Debug, Default)]
struct SavedRanges {
    ranges: Vec<Range<usize>>,
    values: Vec<f32>,
}

#[derive(Debug, Default)]
struct Table {
    range: Range<usize>,
    /// The announced rows. Those of a later announcement may overlap those of an earlier one.
    announced: SavedRanges,
    /// The number of those ranges, and of their values, whose writes `checksum` includes.
    num_settled: (usize, usize),
    /// The checksum that the table has if all writes were announced.
    checksum: Option<u64>,
    samples: Vec<(usize, u32)>,
    num_updates: u64,
    /// The number of coming updates that need a `whole` copy.
    num_whole_copies: u32,
    whole: Option<Vec<f32>>,
}

impl UndoCopy {
    /// Creates an empty copy for a state with the sorted ranges `tables`.
    pub(super) fn new(tables: impl IntoIterator<Item = Range<usize>>) -> Self {
        Self {
            tables: tables.into_iter().map(Table::new).collect(),
            others: SavedRanges::default(),
        }
    }

    /// Frees the copy. Call this also when the state is replaced.
    pub(super) fn clear(&mut self) {
        self.others = SavedRanges::default();
        for table in &mut self.tables {
            *table = Table::new(table.range.clone());
        }
    }

    /// Makes `state` the one that [`Self::restore`] returns to.
    pub(super) fn save(&mut self, state: &[f32]) {
        self.others.clear();
        let mut start = 0;
        for table in &mut self.tables {
            self.others.push(state, start..table.range.start);
            table.begin_update(state);
            start = table.range.end;
        }
        self.others.push(state, start..state.len());
    }

    /// Copies rows that the program is about to write.
    pub(super) fn save_rows(&mut self, state: &[f32], mut rows: Rows) -> io::Result<()> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "rows outside a table");
        let table = self.tables.get_mut(rows.table).ok_or_else(invalid)?;
        rows.numbers.sort_unstable();
        rows.numbers.dedup();
        let num_rows = table.range.len().checked_div(rows.row_len).unwrap_or(0);
        if rows.numbers.last() >= Some(&(num_rows as u64)) {
            return Err(invalid());
        }
        table.settle(state);
        for row in rows.numbers {
            let start = table.range.start + row as usize * rows.row_len;
            table.announced.push(state, start..start + rows.row_len);
        }
        Ok(())
    }

    /// Undoes all changes since [`Self::save`]. Returns `false`, and changes nothing, if the
    /// program has written rows that were not copied.
    pub(super) fn restore(&mut self, state: &mut [f32]) -> bool {
        let is_covered = |table: &mut Table| table.whole.is_some() || table.is_as_announced(state);
        if !self.tables.iter_mut().all(is_covered) {
            return false;
        }
        self.others.restore(state);
        for table in &mut self.tables {
            table.restore(state);
        }
        true
    }
}

impl SavedRanges {
    fn push(&mut self, state: &[f32], range: Range<usize>) {
        self.values.extend_from_slice(&state[range.clone()]);
        self.ranges.push(range);
    }

    /// Forgets the ranges, and keeps enough memory for twice as many values.
    fn clear(&mut self) {
        if self.values.capacity() > 4 * self.values.len() {
            self.values.shrink_to(2 * self.values.len());
        }
        self.values.clear();
        self.ranges.clear();
    }

    /// Writes the values back. Where ranges overlap, the earliest counts.
    fn restore(&self, state: &mut [f32]) {
        let mut end = self.values.len();
        for range in self.ranges.iter().rev() {
            state[range.clone()].copy_from_slice(&self.values[end - range.len()..end]);
            end -= range.len();
        }
    }
}

impl Table {
    fn new(range: Range<usize>) -> Self {
        Self {
            range,
            ..Self::default()
        }
    }

    fn begin_update(&mut self, state: &[f32]) {
        let is_due = self.num_updates <= NUM_FIRST_COMPARISONS
            || self.num_updates.is_multiple_of(COMPARISON_INTERVAL)
            || self.whole.is_some()
            || self.has_unannounced_sample(state);
        self.settle(state);
        if is_due {
            let expected = self.checksum.replace(self.measure(state));
            if expected.is_some() && expected != self.checksum {
                self.num_whole_copies = NUM_WHOLE_COPIES;
            }
        }
        self.num_updates += 1;
        self.forget_rows();
        let positions = self
            .range
            .clone()
            .step_by(self.range.len() / NUM_SAMPLES + 1);
        self.samples = positions.map(|at| (at, state[at].to_bits())).collect();
        let spare = self.whole.take();
        if self.num_whole_copies > 0 {
            self.num_whole_copies -= 1;
            let whole = self.whole.insert(spare.unwrap_or_default());
            state[self.range.clone()].clone_into(whole);
        }
    }

    fn has_unannounced_sample(&self, state: &[f32]) -> bool {
        let is_announced = |at| self.announced.ranges.iter().any(|row| row.contains(at));
        let mut samples = self.samples.iter();
        samples.any(|(at, bits)| state[*at].to_bits() != *bits && !is_announced(at))
    }

    fn is_as_announced(&mut self, state: &[f32]) -> bool {
        self.settle(state);
        self.checksum == Some(self.measure(state))
    }

    /// Adds the writes to the announced rows to the checksum.
    fn settle(&mut self, state: &[f32]) {
        let (num_ranges, mut offset) = self.num_settled;
        let mut change = 0_u64;
        for range in &self.announced.ranges[num_ranges..] {
            let old = &self.announced.values[offset..offset + range.len()];
            change = change.wrapping_sub(additive_checksum(range.start, old));
            change = change.wrapping_add(additive_checksum(range.start, &state[range.clone()]));
            offset += range.len();
        }
        self.checksum = self.checksum.map(|sum| sum.wrapping_add(change));
        self.num_settled = (self.announced.ranges.len(), offset);
    }

    fn restore(&mut self, state: &mut [f32]) {
        match &self.whole {
            Some(whole) => state[self.range.clone()].copy_from_slice(whole),
            None => self.announced.restore(state),
        }
        self.forget_rows();
        self.checksum = Some(self.measure(state));
    }

    fn forget_rows(&mut self) {
        self.announced.clear();
        self.num_settled = (0, 0);
    }

    fn measure(&self, state: &[f32]) -> u64 {
        additive_checksum(self.range.start, &state[self.range.clone()])
    }
}

#[cfg(test)]
mod tests;
