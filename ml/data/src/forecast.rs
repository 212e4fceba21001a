//! Forecasts of changes, and the reference values that relate a regression label to the data.
//!
//! A network cannot extrapolate a trend. From parser version 3 on, its label is therefore the change
//! since the window's last row, and it sees slowly varying features as changes too.

use serde::{Deserialize, Serialize};

use crate::linear_path::LinearPath;
use crate::preprocessing::Field;
use crate::series::{MAX_WINDOW, Series};

/// The metric name and the description of each naive forecast, in the order of
/// [`Reference::baselines`].
pub const BASELINES: [(&str, &str); 2] = [
    ("last_value_rmse", "repeating the last value"),
    ("seasonal_rmse", "repeating the previous season"),
];

/// The settings of a model that forecasts changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Forecast {
    /// The columns that identify a series. Empty if the table is one series.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub series_columns: Vec<Field>,
    /// The number of rows in a season, for the seasonal baseline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub season: Option<u32>,
    /// The divisor of each feature's change from the previous row, or 0 if the model sees the
    /// feature's level. Empty if it sees only levels.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub change_scales: Vec<f32>,
    /// Whether a missing target takes the previous value of its series.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fills_gaps: bool,
    /// The autoregression of each target, if labels are relative to it instead of the last value.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub linear_paths: Vec<LinearPath>,
}

/// The reference values of one regression target of one sample, in the units of the data.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Reference {
    /// The value that the label and the model's prediction are relative to.
    pub origin: f64,
    /// The forecast of each of the [`BASELINES`], if it is available.
    pub baselines: [Option<f64>; 2],
}

impl Forecast {
    /// Whether the settings fit a table. They are loaded from files, so they must be checked.
    pub(crate) fn is_valid(&self, width: usize, row_features: usize) -> bool {
        self.series_columns
            .iter()
            .all(|column| column.index < width)
            && self
                .season
                .is_none_or(|season| (1..=MAX_WINDOW).contains(&season))
            && [0, row_features].contains(&self.change_scales.len())
    }

    /// Returns the distance from a window's last row back to the latest row that is a whole number
    /// of seasons before the forecast.
    pub(crate) fn seasonal_lag(&self, series: Series) -> Option<usize> {
        let distance = series.horizon.checked_next_multiple_of(self.season?)?;
        Some((distance - series.horizon) as usize)
    }

    /// Replaces the levels in a window by their changes, which are 0 in its first row.
    pub(crate) fn difference(&self, window: &mut [f32]) {
        let scales = self.change_scales.iter().enumerate();
        for (feature, scale) in scales.filter(|(_, scale)| **scale > 0.0) {
            let mut previous = window[feature];
            for value in window[feature..]
                .iter_mut()
                .step_by(self.change_scales.len())
            {
                let change = (*value - previous) / scale;
                previous = *value;
                *value = change;
            }
        }
    }
}

impl Reference {
    /// Returns the reference of a target in a table of independent rows.
    pub(crate) fn for_row(offset: Option<f64>) -> Self {
        Self {
            origin: offset.unwrap_or(0.0),
            ..Self::default()
        }
    }

    /// Returns the reference of a target in a window. Without `forecast`, labels are levels.
    /// `past` returns the target's value a number of rows before the window's last one.
    pub(crate) fn for_window(
        forecast: Option<&Forecast>,
        series: Series,
        target: usize,
        past: impl Fn(usize) -> Option<f64>,
    ) -> Self {
        let last = past(0);
        let lag = forecast.and_then(|forecast| forecast.seasonal_lag(series));
        let linear =
            forecast.and_then(|forecast| forecast.linear_paths.get(target)?.predict(&past));
        Self {
            origin: linear.or(forecast.and(last)).unwrap_or(0.0),
            baselines: [last, lag.and_then(past)],
        }
    }

    /// Converts a value in the units of the data to a label.
    pub(crate) fn label(&self, value: f64) -> f32 {
        (value - self.origin) as f32
    }

    /// Converts the values of all targets to label words.
    pub(crate) fn labels(references: &[Self], values: &[f64]) -> Vec<u32> {
        let pairs = references.iter().zip(values);
        pairs
            .map(|(reference, value)| reference.label(*value).to_bits())
            .collect()
    }

    /// Converts a label or a prediction to the units of the data.
    #[must_use]
    pub fn value(&self, relative: f32) -> f64 {
        self.origin + f64::from(relative)
    }
}

/// The summed squared errors of the [`BASELINES`] for one target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BaselineErrors {
    sums: [f64; 2],
    counts: [u64; 2],
}

impl BaselineErrors {
    /// Returns the errors for one sample.
    #[must_use]
    pub fn of(reference: &Reference, label: f32) -> Self {
        let error = |forecast: f64| (forecast - reference.value(label)).powi(2);
        Self {
            sums: reference.baselines.map(|value| value.map_or(0.0, error)),
            counts: reference.baselines.map(|value| value.is_some().into()),
        }
    }

    /// Adds the errors of other samples.
    pub fn merge(&mut self, other: Self) {
        self.sums = [0, 1].map(|index| self.sums[index] + other.sums[index]);
        self.counts = [0, 1].map(|index| self.counts[index] + other.counts[index]);
    }

    /// Returns the RMSE of each baseline, over the samples for which it is available.
    #[must_use]
    pub fn rmse(&self) -> [Option<f64>; 2] {
        [0, 1].map(|index| {
            let count = self.counts[index];
            (count > 0).then(|| (self.sums[index] / count as f64).sqrt())
        })
    }

    /// Returns the RMSE of each available baseline by metric name, averaged over the targets.
    pub fn metrics(targets: &[Self]) -> impl Iterator<Item = (String, f64)> {
        let baselines = BASELINES.into_iter().enumerate();
        baselines.filter_map(move |(index, (name, _))| {
            let sum = targets
                .iter()
                .map(|errors| errors.rmse()[index])
                .sum::<Option<f64>>()?;
            (!targets.is_empty()).then(|| (name.to_owned(), sum / targets.len() as f64))
        })
    }
}
