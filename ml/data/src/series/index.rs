//! Locates the windows of a table with several series, whose rows may be interleaved.

use super::Series;
use crate::holdout::Holdout;

/// The windows of all series. Samples are numbered in the file order of their windows' last rows.
#[derive(Debug)]
pub(crate) struct SeriesIndex {
    /// The rows of each series.
    pub(crate) rows: Vec<Vec<u64>>,
    /// The series of each sample, and the position in it of the window's last row.
    pub(crate) windows: Vec<(usize, usize)>,
    pub(crate) training: Vec<u64>,
    /// The last windows of each series.
    pub(crate) validation: Vec<u64>,
}

impl SeriesIndex {
    /// Builds the index from each row's series, which are numbered in order of first appearance.
    pub(crate) fn new(series: Series, ids: impl Iterator<Item = usize>, holdout: f64) -> Self {
        let mut rows = Vec::<Vec<u64>>::new();
        let mut windows = Vec::new();
        for (row, id) in (0..).zip(ids) {
            let id = id.min(rows.len());
            rows.resize_with(rows.len().max(id + 1), Vec::new);
            windows.push((id, rows[id].len()));
            rows[id].push(row);
        }
        let window = series.window as usize;
        let horizon = series.horizon as usize;
        windows.retain(|&(id, last)| last + 1 >= window && last + horizon < rows[id].len());
        let periods: Vec<Holdout> = (rows.iter())
            .map(|rows| series.validation_rows(rows.len() as u64, holdout))
            .collect();
        let (validation, training) = (0..windows.len() as u64).partition(|sample| {
            let (id, last) = windows[*sample as usize];
            periods[id].is_held_out((last + horizon) as u64)
        });
        Self {
            rows,
            windows,
            training,
            validation,
        }
    }

    /// Returns the rows that hold the labels of the validation samples.
    pub(crate) fn validation_rows(&self, series: Series) -> Holdout {
        let mut is_held_out = vec![false; self.rows.iter().map(Vec::len).sum()];
        for sample in &self.validation {
            let (id, last) = self.windows[*sample as usize];
            is_held_out[self.rows[id][last + series.horizon as usize] as usize] = true;
        }
        Holdout::from_mask(is_held_out)
    }
}
