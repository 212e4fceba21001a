//! Compares the samples of a stock and an adapted step, in any order.

use muster_cluster::text::format_count;

use super::observed::{Observed, ObservedStep};
use crate::commands::train::check::observation::{Sample, Variation};
use crate::commands::train::check::report::Problem;
use crate::step_values::{Stage, Value};

/// The relative difference of a sample's numbers that counts as rounding. A transform may add
/// float32 values in another order with another number of threads.
const TOLERANCE: f64 = 1e-5;

const OTHER_SIZE: &str = "the script derives its batch size or its accumulation from a value that \
    --adapt does not reproduce, such as the variable WORLD_SIZE or the number of GPUs; use the \
    trainer's world_size, or fixed numbers";

const DIVIDED_DATA: &str = "the script divides its data by rank or process_index, so some of it is \
    never trained on; give every process the whole dataset, and let the trainer divide it";

const OTHER_DATA: &str = "the dataset, the sampler or the collator depends on its process, or on \
    the batches that it has read before; make a sample depend only on its index and the epoch";

#[derive(Debug)]
pub(super) enum Samples {
    Equal,
    /// The samples differ for a documented reason.
    Varied(Variation),
    /// A stream has ended, and its last batches are filled in another way.
    EndOfStream,
    OtherNumber(Problem),
    Different(Problem),
}

/// Compares step `step` of the `stock` run, which is `expected`, with that of the adapted run.
pub(super) fn compare(
    stock: &Observed,
    step: u64,
    expected: &ObservedStep,
    actual: &ObservedStep,
) -> Samples {
    let expected_samples = expected.samples();
    let actual_samples = actual.samples();
    let variation = stock.variation();
    if expected_samples.len() != actual_samples.len() {
        let has_random_sizes = stock.data.iter().any(|data| data.has_random_sizes);
        if variation == Some(Variation::Stream) && is_filled_up(expected, actual) {
            return Samples::EndOfStream;
        }
        if !has_random_sizes || expected.batches.len() != actual.batches.len() {
            return Samples::OtherNumber(other_number(step, expected, actual));
        }
    }
    let num_missing = count_missing(&expected_samples, &actual_samples);
    if num_missing == 0 && expected_samples.len() == actual_samples.len() {
        return Samples::Equal;
    }
    let is_divided = is_divided(stock);
    if let Some(variation) = variation.filter(|_| !is_divided) {
        return Samples::Varied(variation);
    }
    let num_samples = expected_samples.len();
    Samples::Different(problem(
        step,
        format!(
            "{num_missing} of the stock command's {num_samples} samples are replaced by others"
        ),
        if is_divided { DIVIDED_DATA } else { OTHER_DATA },
        format!("{num_samples} stock samples"),
        format!("{} stock samples", num_samples - num_missing),
    ))
}

/// Returns the note for samples that differ for a documented reason.
pub(super) fn explain(variation: Variation) -> &'static str {
    match variation {
        Variation::Stream => "a stream comes in the order in which one process reads it",
        Variation::Sampler => "the sampler draws random numbers, which come from Muster's seeds",
        Variation::Reading => {
            "augmentation or the collator draws random numbers, which come from Muster's seeds"
        }
        Variation::Unknown => {
            "the loader may draw random numbers; the check could not read from it to find out"
        }
    }
}

/// Returns whether the adapted step only has fuller batches at the end of an epoch.
fn is_filled_up(expected: &ObservedStep, actual: &ObservedStep) -> bool {
    let largest = |step: &ObservedStep| step.batches.iter().map(Vec::len).max();
    let is_short = |batch: &Vec<Sample>| Some(batch.len()) < largest(actual);
    actual.ends_epoch
        && expected.batches.len() == actual.batches.len()
        && expected.batches.iter().any(is_short)
}

/// Returns whether the stock processes have different datasets.
fn is_divided(stock: &Observed) -> bool {
    let items = stock.data.iter().map(|data| &data.first_item);
    let items: Vec<_> = items.filter(|item| !item.is_empty()).collect();
    items
        .windows(2)
        .any(|pair| count_missing(pair[0], pair[1]) > 0)
}

fn other_number(step: u64, expected: &ObservedStep, actual: &ObservedStep) -> Problem {
    let describe = |step: &ObservedStep| {
        let samples = format_count(step.samples().len() as u64, "sample");
        match step.batches.len() {
            1 => format!("{samples} in 1 batch"),
            num_batches => format!("{samples} in {num_batches} batches"),
        }
    };
    let expected = describe(expected);
    let actual = describe(actual);
    let message = format!("the step has {actual}, but the stock command's has {expected}");
    let cause = match step {
        1 => OTHER_SIZE,
        _ => {
            "the epochs have another length, because the dataset or the number of steps depends on \
             the processes; give every process the whole dataset, and let the trainer divide it"
        }
    };
    problem(step, message, cause, expected, actual)
}

fn problem(step: u64, message: String, cause: &str, expected: String, actual: String) -> Problem {
    Problem {
        step,
        message,
        cause: cause.to_owned(),
        value: Some(Value {
            step,
            kind: Stage::Data,
            name: "samples".to_owned(),
            expected,
            actual,
        }),
        variables: Vec::new(),
    }
}

/// Returns the number of `expected` samples without a partner of their own in `actual`.
fn count_missing(expected: &[Sample], actual: &[Sample]) -> usize {
    let mut unused = actual.to_vec();
    let mut num_missing = 0;
    for sample in expected {
        let distances = unused.iter().map(|other| distance(sample, other));
        let nearest = distances.enumerate().min_by(|a, b| a.1.total_cmp(&b.1));
        match nearest {
            Some((index, distance)) if distance <= TOLERANCE * sample.squares.sqrt() => {
                unused.swap_remove(index);
            }
            _ => num_missing += 1,
        }
    }
    num_missing
}

fn distance(a: &Sample, b: &Sample) -> f64 {
    if a.checksum != b.checksum {
        return f64::INFINITY;
    }
    let of_norms = (a.squares.sqrt() - b.squares.sqrt()).abs();
    of_norms.max((a.projection - b.projection).abs())
}
