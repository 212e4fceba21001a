//! Compares the gradients of whole and split batches, which should differ only by rounding.

use super::recording::Gradient;
use super::report::Problem;
use crate::step_values::{Stage, Value};

/// The relative difference that counts as rounding. float32 has 24 significant bits, but the terms
/// of a gradient cancel, and a rounded input can switch a ReLU.
const TOLERANCE: f64 = 2e-3;

/// The same for 16-bit types, which have as few as 8 significant bits.
const LOW_PRECISION_TOLERANCE: f64 = 5e-2;

/// A tensor's difference is measured against at least this fraction of the whole gradient. A
/// gradient that should be zero consists only of rounding errors.
const MIN_NORM_FRACTION: f64 = 0.1;

/// The relative difference up to which two float64 sums count as those of the same data.
const DATA_TOLERANCE: f64 = 1e-9;

#[derive(Debug)]
pub(super) enum Comparison {
    Equal,
    Different(Problem),
    /// The gradients cannot be compared, for this reason.
    Unknown(&'static str),
}

/// Compares the steps of a run with one shard with those of a run with several.
pub(super) fn compare(whole: &[Gradient], split: &[Gradient]) -> Comparison {
    if whole.iter().all(|step| step.sketches.is_empty()) {
        return Comparison::Unknown("the first steps have no finite gradient");
    }
    let mut comparison = Comparison::Equal;
    for (whole, split) in whole.iter().zip(split) {
        let Some(problem) = compare_step(whole, split) else {
            continue;
        };
        let is_data_random = whole.is_data_random || split.is_data_random;
        comparison = if whole.is_loss_random || split.is_loss_random {
            Comparison::Unknown("the loss samples random numbers, which differ for each shard")
        } else if is_data_random && !is_close(whole.data_sum, split.data_sum, DATA_TOLERANCE) {
            Comparison::Unknown(
                "batches are collated with random numbers, which differ for each shard",
            )
        } else {
            return Comparison::Different(problem);
        };
    }
    comparison
}

fn compare_step(whole: &Gradient, split: &Gradient) -> Option<Problem> {
    let tolerance = if whole.has_low_precision {
        LOW_PRECISION_TOLERANCE
    } else {
        TOLERANCE
    };
    let tensors = whole.sketches.iter().filter_map(|(name, expected)| {
        let (_, actual) = split.sketches.iter().find(|(other, _)| other == name)?;
        Some((name, expected, actual))
    });
    let pairs = tensors
        .clone()
        .flat_map(|(_, expected, actual)| expected.iter().zip(actual));
    let (all_expected, all_actual): (Vec<f64>, Vec<f64>) = pairs.unzip();
    let whole_norm = norm(&all_expected);
    let split_norm = norm(&all_actual);
    let min_norm = (MIN_NORM_FRACTION * whole_norm.max(split_norm)).max(f64::MIN_POSITIVE);
    let errors = tensors.map(|tensor @ (_, expected, actual)| {
        (
            distance(expected, actual, 1.0) / norm(expected).max(min_norm),
            tensor,
        )
    });
    let (error, (name, expected, actual)) = errors
        .filter(|(error, _)| *error > tolerance)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))?;

    let mut message = format!(
        "the gradient of {name} differs by about {:.1} % between micro-batches of {} and {} samples",
        error * 100.0,
        split.max_samples,
        whole.max_samples
    );
    let losses = split.loss.zip(whole.loss);
    if let Some((split, whole)) = losses {
        message += &format!("; the losses are {split:.6} and {whole:.6}");
    }
    let factor = whole_norm / split_norm;
    let cause = if distance(&all_expected, &all_actual, factor) <= tolerance * whole_norm {
        format!(
            "the loss is a sum over samples, or is divided by a fixed number, since the whole \
             batch's gradient is {factor:.2} times as large; use the mean over the micro-batch"
        )
    } else if losses.is_some_and(|(split, whole)| is_close(whole, split, tolerance * tolerance)) {
        "gradients are clipped or changed for each micro-batch, since the losses are equal; change \
         them after the inner loop"
            .to_owned()
    } else {
        "the loss is not a mean over independent samples. If it combines samples, as in-batch \
         negatives and batch statistics do, use one shard per batch; if it is a mean over tokens \
         or has class weights, pass its divisor to step.weigh"
            .to_owned()
    };
    let value = Value {
        step: whole.step,
        kind: Stage::Gradient,
        name: name.clone(),
        expected: format!("norm about {:.3e}", norm(expected)),
        actual: format!("norm about {:.3e}", norm(actual)),
    };
    Some(Problem {
        step: whole.step,
        message,
        cause,
        value: Some(value),
        variables: Vec::new(),
    })
}

fn is_close(expected: f64, actual: f64, tolerance: f64) -> bool {
    (expected - actual).abs() <= tolerance * expected.abs()
}

pub(super) fn norm(values: &[f64]) -> f64 {
    values.iter().map(|value| value * value).sum::<f64>().sqrt()
}

/// Returns the norm of `expected - factor * actual`.
pub(super) fn distance(expected: &[f64], actual: &[f64], factor: f64) -> f64 {
    let squares = expected
        .iter()
        .zip(actual)
        .map(|(a, b)| (a - factor * b).powi(2));
    squares.sum::<f64>().sqrt()
}
