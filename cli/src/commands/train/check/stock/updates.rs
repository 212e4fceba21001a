//! Compares the updates of two steps that have trained on the same samples.

use super::observed::ObservedStep;
use crate::commands::train::check::observation::TensorUpdate;
use crate::commands::train::check::report::Problem;
use crate::commands::train::check::split::{distance, norm};
use crate::step_values::{Stage, Value};

/// The relative differences that count as rounding.
struct Tolerances {
    gradient: f64,
    change: f64,
}

/// The gradients are added in another order. An adaptive optimizer amplifies that difference.
const FLOAT32: Tolerances = Tolerances {
    gradient: 2e-3,
    change: 2e-2,
};

/// 16-bit types have as few as 8 significant bits, and the runs scale a loss at different points.
const LOW_PRECISION: Tolerances = Tolerances {
    gradient: 0.1,
    change: 0.25,
};

/// The initial weights are not sums, but an initialization may depend on the number of threads.
const WEIGHTS_TOLERANCE: f64 = 1e-3;

/// The losses of equal batches are computed alike, as long as the weights are nearly equal.
const LOSS_TOLERANCE: f64 = 1e-4;

/// A tensor's difference is measured against at least this fraction of the norm of all tensors. A
/// gradient that should be zero consists only of rounding errors.
const MIN_NORM_FRACTION: f64 = 0.1;

#[derive(Debug)]
pub(super) enum Update {
    Equal,
    Different(Problem),
    Unknown,
}

/// One quantity of a parameter in both runs.
struct Pair<'a> {
    name: &'a str,
    expected: Vec<f64>,
    actual: Vec<f64>,
    /// The distance that rounding can cause, however small the values are.
    resolution: f64,
}

/// Compares a step of the stock run, which is `expected`, with that of another run.
pub(super) fn compare(step: u64, expected: &ObservedStep, actual: &ObservedStep) -> Update {
    let is_shared = |tensor: &TensorUpdate| find(actual, &tensor.name).is_some();
    if !expected.tensors.iter().any(is_shared) {
        return Update::Unknown;
    }
    let tolerances = if expected.has_low_precision {
        LOW_PRECISION
    } else {
        FLOAT32
    };
    let problem = compare_initial_weights(step, expected, actual)
        .or_else(|| compare_gradients(step, expected, actual, tolerances.gradient))
        .or_else(|| compare_changes(step, expected, actual, tolerances.change));
    problem.map_or(Update::Equal, Update::Different)
}

fn compare_initial_weights(
    step: u64,
    expected: &ObservedStep,
    actual: &ObservedStep,
) -> Option<Problem> {
    if step > 1 {
        return None;
    }
    let mut pairs = pair_up(expected, actual, |tensor| &tensor.weights);
    pairs.retain(|pair| {
        find(expected, pair.name)
            .and(find(actual, pair.name))
            .is_some()
    });
    let (pair, _) = worst(&pairs, WEIGHTS_TOLERANCE)?;
    let message = format!("the tensor {} differs from the stock command's", pair.name);
    let cause = "the model's initialization depends on the rank or the number of processes, or on \
        a checkpoint that the script loads itself";
    Some(problem(0, Stage::Weights, pair, message, cause.to_owned()))
}

fn compare_gradients(
    step: u64,
    expected: &ObservedStep,
    actual: &ObservedStep,
    tolerance: f64,
) -> Option<Problem> {
    let pairs = pair_up(expected, actual, |tensor| &tensor.gradient);
    let (pair, error) = worst(&pairs, tolerance)?;
    let mut message = format!(
        "for the same samples, the gradient of {} differs by about {:.1} % from the stock command's",
        pair.name,
        error * 100.0
    );
    let losses = mean(&actual.losses).zip(mean(&expected.losses));
    if let Some((actual, expected)) = losses {
        message += &format!("; the loss is {actual:.6} instead of {expected:.6}");
    }
    let has_same_loss = losses.is_some_and(|(actual, expected)| {
        (actual - expected).abs() <= LOSS_TOLERANCE * expected.abs()
    });
    let cause = if let Some(factor) = common_factor(&pairs, tolerance) {
        format!(
            "the loss or the gradient is scaled by the number of processes, since the stock \
             gradient is {factor:.2} times as large; leave the averaging to the trainer"
        )
    } else if has_same_loss {
        "a hook changes the gradients depending on its process, since the losses are equal; make \
         it act alike in every process, or run the script without --adapt"
            .to_owned()
    } else {
        "the loss depends on the rank or on other processes, as when it gathers negatives if \
         torch.distributed is initialized; compute it from one batch alone, or run the script \
         without --adapt"
            .to_owned()
    };
    Some(problem(step, Stage::Gradient, pair, message, cause))
}

fn compare_changes(
    step: u64,
    expected: &ObservedStep,
    actual: &ObservedStep,
    tolerance: f64,
) -> Option<Problem> {
    let mut pairs = pair_up(expected, actual, |tensor| &tensor.change);
    for pair in &mut pairs {
        pair.resolution = find(expected, pair.name).map_or(0.0, |tensor| tensor.resolution);
    }
    let (pair, error) = worst(&pairs, tolerance)?;
    let message = format!(
        "for the same gradient, the update of {} differs by about {:.1} % from the stock command's",
        pair.name,
        error * 100.0
    );
    let cause = match common_factor(&pairs, tolerance) {
        Some(factor) => format!(
            "the learning rate or its schedule depends on the number of processes, since the stock \
             update is {factor:.2} times as large; derive it from the trainer's world_size"
        ),
        None => "the optimizer or its settings depend on the processes".to_owned(),
    };
    Some(problem(step, Stage::Weights, pair, message, cause))
}

fn find<'a>(step: &'a ObservedStep, name: &str) -> Option<&'a TensorUpdate> {
    step.tensors.iter().find(|tensor| tensor.name == name)
}

/// Matches the tensors by name. One that has no gradient in a run counts as zero there.
fn pair_up<'a>(
    expected: &'a ObservedStep,
    actual: &'a ObservedStep,
    sketch: fn(&TensorUpdate) -> &Vec<f64>,
) -> Vec<Pair<'a>> {
    let added = actual.tensors.iter();
    let added = added.filter(|tensor| find(expected, &tensor.name).is_none());
    let pair = |tensor: &'a TensorUpdate| {
        let values = |step: &ObservedStep| match find(step, &tensor.name) {
            Some(found) => sketch(found).clone(),
            None => vec![0.0; sketch(tensor).len()],
        };
        Pair {
            name: &tensor.name,
            expected: values(expected),
            actual: values(actual),
            resolution: 0.0,
        }
    };
    expected.tensors.iter().chain(added).map(pair).collect()
}

/// Returns the pair with the largest relative difference, if that exceeds `tolerance`.
fn worst<'a>(pairs: &'a [Pair<'a>], tolerance: f64) -> Option<(&'a Pair<'a>, f64)> {
    let (expected, actual) = concatenate(pairs);
    let min_norm = MIN_NORM_FRACTION * norm(&expected).max(norm(&actual));
    let errors = pairs.iter().filter_map(|pair| {
        let difference = distance(&pair.expected, &pair.actual, 1.0);
        let scale = norm(&pair.expected).max(min_norm);
        let is_different = difference > tolerance * scale + pair.resolution;
        is_different.then(|| (pair, difference / scale))
    });
    errors.max_by(|a, b| a.1.total_cmp(&b.1))
}

/// Returns the factor that turns all actual values into the expected ones, if there is one.
fn common_factor(pairs: &[Pair<'_>], tolerance: f64) -> Option<f64> {
    let (expected, actual) = concatenate(pairs);
    let factor = norm(&expected) / norm(&actual);
    let limit = tolerance * norm(&expected);
    let is_scaled = distance(&expected, &actual, factor) <= limit;
    (is_scaled && (factor - 1.0).abs() > tolerance).then_some(factor)
}

fn concatenate(pairs: &[Pair<'_>]) -> (Vec<f64>, Vec<f64>) {
    let values = pairs
        .iter()
        .flat_map(|pair| pair.expected.iter().zip(&pair.actual));
    values.unzip()
}

fn mean(values: &[f64]) -> Option<f64> {
    let count = u32::try_from(values.len())
        .ok()
        .filter(|count| *count > 0)?;
    Some(values.iter().sum::<f64>() / f64::from(count))
}

fn problem(step: u64, kind: Stage, pair: &Pair<'_>, message: String, cause: String) -> Problem {
    Problem {
        step,
        message,
        cause,
        value: Some(Value {
            step,
            kind,
            name: pair.name.to_owned(),
            expected: format!("norm about {:.3e}", norm(&pair.expected)),
            actual: format!("norm about {:.3e}", norm(&pair.actual)),
        }),
        variables: Vec::new(),
    }
}
