//! The linear path of a forecast: a ridge regression of a target on its own past values.
//!
//! A network needs many rows to learn what least squares finds in a few. Its label is therefore
//! only the error of this regression. The fit uses f64 in a fixed order, so every machine gets the
//! same weights.

use serde::{Deserialize, Serialize};

/// The maximum number of past values, which covers the longest default window.
pub(crate) const MAX_LAGS: usize = 65;

/// The penalties that are tried, relative to the mean sum of squares of an input.
const PENALTIES: [f64; 14] = [
    1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 3e-4, 1e-3, 3e-3, 1e-2, 3e-2, 0.1, 0.3, 1.0, 10.0,
];

/// An autoregressive forecast of one target, in the units of the data.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinearPath {
    intercept: f64,
    /// The weights of the window's values, newest first.
    weights: Vec<f64>,
}

/// A value to forecast, and the inputs for it, newest first.
pub(crate) struct Example {
    pub(crate) past: Vec<f64>,
    pub(crate) future: f64,
}

impl LinearPath {
    /// Fits the levels, which suits a series that returns to its mean, and the changes, which suits
    /// a trend. Returns the fit with the lower error on `validation`, or else the last value.
    pub(crate) fn fit(training: &[Example], validation: &[Example]) -> Self {
        let changes: Vec<Example> = training.iter().map(Example::to_changes).collect();
        let fits = [ridge(&changes).map(Self::into_levels), ridge(training)];
        let error = |fit: &Self| fit.squared_error(validation);
        let best = fits
            .into_iter()
            .flatten()
            .min_by(|a, b| error(a).total_cmp(&error(b)));
        best.unwrap_or_else(|| Self {
            intercept: 0.0,
            weights: vec![1.0],
        })
    }

    /// Returns the forecast, unless a value is missing. `past` takes a number of rows back.
    pub(crate) fn predict(&self, past: impl Fn(usize) -> Option<f64>) -> Option<f64> {
        let mut weights = self.weights.iter().enumerate();
        weights.try_fold(self.intercept, |sum, (lag, weight)| {
            Some(sum + weight * past(lag)?)
        })
    }

    /// Converts a fit of [`Example::to_changes`] to the same forecast from levels.
    fn into_levels(self) -> Self {
        let mut weights = vec![1.0];
        for (lag, weight) in self.weights.iter().enumerate() {
            weights[lag] += weight;
            weights.push(-weight);
        }
        Self { weights, ..self }
    }

    fn squared_error(&self, examples: &[Example]) -> f64 {
        let errors = examples
            .iter()
            .map(|example| self.intercept + dot(&self.weights, &example.past) - example.future);
        errors.map(|error| error * error).sum()
    }
}

impl Example {
    fn to_changes(&self) -> Self {
        Self {
            past: self.past.windows(2).map(|pair| pair[0] - pair[1]).collect(),
            future: self.future - self.past[0],
        }
    }
}

/// Fits a ridge regression, with the penalty that generalized cross-validation prefers (Golub, Heath
/// and Wahba 1979). Returns `None` if there are too few examples.
fn ridge(examples: &[Example]) -> Option<LinearPath> {
    let len = examples.first()?.past.len();
    let count = examples.len() as f64;
    let mean = |value: &dyn Fn(&Example) -> f64| examples.iter().map(value).sum::<f64>() / count;
    let means = Vec::from_iter((0..len).map(|lag| mean(&|example| example.past[lag])));
    let future_mean = mean(&|example| example.future);
    let mut gram = vec![vec![0.0; len]; len];
    let mut moments = vec![0.0; len];
    for example in examples {
        let mut centered = example.past.clone();
        add_scaled(&mut centered, -1.0, &means);
        add_scaled(&mut moments, example.future - future_mean, &centered);
        for (row, value) in gram.iter_mut().zip(&centered) {
            add_scaled(row, *value, &centered);
        }
    }
    let scale = Some(trace(&gram) / len as f64).filter(|scale| scale.is_normal());
    let fits = PENALTIES.into_iter().filter_map(|relative| {
        let penalty = relative * scale.unwrap_or(1.0);
        let inverse = invert(gram.clone(), penalty);
        let weights = Vec::from_iter(inverse.iter().map(|row| dot(row, &moments)));
        let intercept = future_mean - dot(&weights, &means);
        let fit = LinearPath { intercept, weights };
        let freedom = count - 1.0 - len as f64 + penalty * trace(&inverse);
        let score = fit.squared_error(examples) / (freedom * freedom);
        (freedom >= 1.0 && score.is_finite()).then_some((score, fit))
    });
    fits.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, fit)| fit)
}

/// Inverts `matrix + penalty * I` by Gauss-Jordan elimination. It is positive definite, so no rows
/// need to be swapped.
fn invert(mut matrix: Vec<Vec<f64>>, penalty: f64) -> Vec<Vec<f64>> {
    for index in 0..matrix.len() {
        let mut pivot_row = matrix[index].clone();
        let pivot = std::mem::replace(&mut pivot_row[index], 1.0) + penalty;
        pivot_row.iter_mut().for_each(|value| *value /= pivot);
        for row in &mut matrix {
            let factor = std::mem::take(&mut row[index]);
            add_scaled(row, -factor, &pivot_row);
        }
        matrix[index] = pivot_row;
    }
    matrix
}

fn trace(matrix: &[Vec<f64>]) -> f64 {
    matrix
        .iter()
        .enumerate()
        .map(|(index, row)| row[index])
        .sum()
}

fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn add_scaled(sums: &mut [f64], factor: f64, values: &[f64]) {
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum += factor * value;
    }
}
