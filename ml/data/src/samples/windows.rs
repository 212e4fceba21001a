//! Assembles the windows of a time series from cached rows, and finds the [`Reference`] of each
//! regression label.
//!
//! A label is the difference between a target and an origin, such as the last value of a window. A
//! *reference* holds that origin, which turns a prediction back into the units of the data. It also
//! holds the baseline forecasts that the model is compared with.

use super::Samples;
use crate::forecast::{Forecast, Reference};
use crate::series::{Series, SeriesIndex, row_tail};

/// The location of a sample's window.
struct Window<'a> {
    /// The rows of the window's series, unless the table is one series.
    rows: Option<&'a [u64]>,
    /// The position of the window's last row in its series.
    last: usize,
}

impl Window<'_> {
    fn row(&self, position: usize) -> u64 {
        self.rows.map_or(position as u64, |rows| rows[position])
    }
}

impl Samples {
    /// Whether the samples are windows over a time series.
    #[must_use]
    pub fn is_series(&self) -> bool {
        self.metadata.series.is_some()
    }

    /// Returns the settings of the forecast, if the labels are changes.
    #[must_use]
    pub fn forecast(&self) -> Option<&Forecast> {
        self.metadata.forecast.as_ref()
    }

    /// Returns the 0-based row of a sample. A window has the number of its last row.
    #[must_use]
    pub fn last_row(&self, sample: u64) -> u64 {
        let window = self.locate(sample);
        window.row(window.last)
    }

    /// Returns the [`Reference`] of each regression target of a sample: the origin of its label,
    /// and its baseline forecasts.
    pub fn references(&self, sample: u64) -> impl Iterator<Item = Reference> {
        let window = self.locate(sample);
        let forecast = self.forecast();
        (0..self.metadata.stats.targets.len()).map(move |target| {
            let Some(series) = self.metadata.series else {
                let fields = self.preprocessing().map(|inputs| &inputs.targets);
                return Reference::for_row(fields.and_then(|fields| fields[target].offset));
            };
            let past = |lag| Some(self.target(window.row(window.last.checked_sub(lag)?), target));
            Reference::for_window(forecast, series, target, past)
        })
    }

    /// Returns the reference and the label of each target of a window over a time series.
    pub fn forecast_labels(&self, sample: u64) -> impl Iterator<Item = (Reference, f32)> {
        let window = self.locate(sample);
        let horizon = self.metadata.series.map_or(0, |series| series.horizon);
        let row = window.row(window.last + horizon as usize);
        let references = self.references(sample).enumerate();
        references
            .map(move |(target, reference)| (reference, reference.label(self.target(row, target))))
    }

    /// Indexes the windows, if the table has several series.
    pub(super) fn index_series(&self, holdout: f64) -> Option<SeriesIndex> {
        let has_several_series = self
            .forecast()
            .is_some_and(|forecast| !forecast.series_columns.is_empty());
        if !has_several_series {
            return None;
        }
        let ids = (0..self.metadata.count).map(|row| row_tail::series(self.stored_row(row).1));
        Some(SeriesIndex::new(self.metadata.series?, ids, holdout))
    }

    /// Appends a window's features and its label.
    pub(super) fn read_series(
        &self,
        series: Series,
        sample: u64,
        features: &mut Vec<f32>,
        labels: &mut Vec<u32>,
    ) {
        let window = self.locate(sample);
        let start = features.len();
        for position in window.last + 1 - series.window as usize..=window.last {
            features.extend_from_slice(self.stored_row(window.row(position)).0);
        }
        if let Some(forecast) = self.forecast() {
            forecast.difference(&mut features[start..]);
        }
        labels.extend(
            self.forecast_labels(sample)
                .map(|(_, label)| label.to_bits()),
        );
    }

    fn locate(&self, sample: u64) -> Window<'_> {
        if let Some(index) = &self.series_index {
            let (id, last) = index.windows[sample as usize];
            return Window {
                rows: Some(&index.rows[id]),
                last,
            };
        }
        let len = self.metadata.series.map_or(1, |series| series.window);
        Window {
            rows: None,
            last: sample as usize + len as usize - 1,
        }
    }

    fn target(&self, row: u64, index: usize) -> f64 {
        let (_, tail) = self.stored_row(row);
        match self.forecast() {
            Some(_) => row_tail::target(tail, index),
            None => tail[index].into(),
        }
    }
}
