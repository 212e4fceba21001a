//! Regression metrics. RMSE and R² are not means over samples, so shards exchange per-target sums,
//! and the metrics are derived once the sums are complete.

use std::collections::BTreeMap;

use muster_data::{BaselineErrors, Samples};
use muster_training::metrics::{SQUARED_ERROR, SQUARED_TARGET, TARGET};

use crate::learner::Metrics;

/// Sums the errors of `predictions` in f64 and in sample order. Both slices have the shape
/// `[samples, targets]` and the units of the data.
///
/// `scale` holds the mean and standard deviation of each target over the training set. The loss is
/// the squared error in units of these deviations, averaged over the targets.
#[must_use]
pub fn sums(predictions: &[f32], targets: &[f32], scale: &[(f32, f32)]) -> Metrics {
    let num_targets = scale.len().max(1);
    let mut sums = BTreeMap::new();
    let mut loss = 0.0;
    let mut absolute_error = 0.0;
    for (index, &(mean, deviation)) in scale.iter().enumerate() {
        let pairs = predictions.iter().zip(targets).skip(index);
        let mut squared_error = 0.0;
        let mut sum = 0.0;
        let mut squares = 0.0;
        for (&prediction, &target) in pairs.step_by(num_targets) {
            let error = f64::from(prediction) - f64::from(target);
            squared_error += error * error;
            absolute_error += error.abs();
            // Centering avoids cancellation when the variance is derived from these sums.
            let centered = f64::from(target) - f64::from(mean);
            sum += centered;
            squares += centered * centered;
        }
        loss += squared_error / (f64::from(deviation) * f64::from(deviation));
        sums.insert(format!("{SQUARED_ERROR}{index}"), squared_error);
        sums.insert(format!("{TARGET}{index}"), sum);
        sums.insert(format!("{SQUARED_TARGET}{index}"), squares);
    }
    sums.insert("loss".to_owned(), loss / num_targets as f64);
    sums.insert("mae".to_owned(), absolute_error / num_targets as f64);
    Metrics {
        num_samples: (targets.len() / num_targets) as u64,
        sums,
    }
}

/// Summarizes the validation set of a time series, and adds the RMSE of its baselines. R² refers to
/// the values of the series, even if the labels are changes.
pub(crate) fn summarize_forecasts(mut total: Metrics, samples: &Samples) -> BTreeMap<String, f64> {
    let num_targets = samples.table_stats().targets.len();
    let mut errors = vec![BaselineErrors::default(); num_targets];
    // The first value of each target, and the sums of the differences from it and of their squares.
    let mut moments = vec![(None, 0.0, 0.0); num_targets];
    for &sample in samples.validation() {
        for (index, (reference, label)) in samples.forecast_labels(sample).enumerate() {
            errors[index].merge(BaselineErrors::of(&reference, label));
            let (first, sum, squares) = &mut moments[index];
            let value = reference.value(label);
            let centered: f64 = value - *first.get_or_insert(value);
            *sum += centered;
            *squares += centered * centered;
        }
    }
    if samples.forecast().is_some() {
        for (index, (_, sum, squares)) in moments.into_iter().enumerate() {
            total.sums.insert(format!("{TARGET}{index}"), sum);
            total
                .sums
                .insert(format!("{SQUARED_TARGET}{index}"), squares);
        }
    }
    let mut summary = total.summary();
    summary.extend(BaselineErrors::metrics(&errors));
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_match_their_definitions_however_the_samples_are_split() {
        let targets = [1.0, 10.0, 2.0, 30.0, 3.0, 20.0];
        let predictions = [2.0, 10.0, 2.0, 20.0, 3.0, 20.0];
        let scale = [(0.5, 2.0), (15.0, 10.0)];
        let mut metrics = sums(&predictions[..2], &targets[..2], &scale);
        metrics.add(&sums(&predictions[2..], &targets[2..], &scale));
        let summary = metrics.summary();
        let expected = [
            ("loss", (0.25 + 1.0) / 6.0),
            ("mae", 11.0 / 6.0),
            ("r2", 0.5),
            ("rmse", 5.5 / 3.0_f64.sqrt()),
        ];
        assert_eq!(summary.len(), expected.len(), "{summary:?}");
        for (name, value) in expected {
            assert!((summary[name] - value).abs() < 1e-12, "{summary:?}");
        }
    }

    #[test]
    fn constant_target_has_no_r2() {
        let summary = sums(&[1.0, 2.0, 4.0], &[0.1; 3], &[(7.0, 1.0)]).summary();
        assert_eq!(Vec::from_iter(summary.keys()), ["loss", "mae", "rmse"]);
    }
}
