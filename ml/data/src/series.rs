//! The layout of windows over a time series.
//!
//! In a single series, sample `k` has the rows `k..k + window` as its features, and the targets of
//! row `k + window - 1 + horizon` as its label.

mod index;
pub(crate) mod row_tail;

use serde::{Deserialize, Serialize};

pub(crate) use self::index::SeriesIndex;
use crate::holdout::Holdout;

/// The maximum of both `data.window` and `data.horizon`.
pub const MAX_WINDOW: u32 = 1 << 16;

/// The division of a table in time order into samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Series {
    /// The number of consecutive rows in a sample.
    pub window: u32,
    /// The distance in rows from the end of a window to the row whose targets are predicted.
    pub horizon: u32,
}

impl Series {
    /// Whether both lengths are in range. They are loaded from files, so they must be checked.
    pub(crate) fn is_valid(self) -> bool {
        let range = 1..=MAX_WINDOW;
        range.contains(&self.window) && range.contains(&self.horizon)
    }

    /// Returns the row that holds a sample's label.
    pub(crate) fn label_row(self, sample: u64) -> u64 {
        sample + (u64::from(self.window) + u64::from(self.horizon)).saturating_sub(1)
    }

    /// Returns the number of samples in a series of this length.
    pub(crate) fn num_samples(self, num_rows: u64) -> u64 {
        num_rows.saturating_sub(self.label_row(0))
    }

    /// Returns the rows of the validation period, which hold the labels of the validation samples.
    pub(crate) fn validation_rows(self, num_rows: u64, holdout: f64) -> Holdout {
        let samples = Holdout::new(self.num_samples(num_rows), holdout);
        Holdout::last(num_rows, samples.num_held_out())
    }
}
