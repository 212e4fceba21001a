//! Finds the first step in which an adapted run differs from the stock one.

use super::observed::{Observed, ObservedStep};
use super::samples::{self, Samples};
use super::updates::{self, Update};
use crate::commands::train::check::observation::Variation;
use crate::commands::train::check::report::Problem;
use crate::step_values::Stage;

#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) finding: Finding,
    /// A documented difference between the samples.
    pub(super) note: Option<String>,
}

#[derive(Debug)]
pub(super) enum Finding {
    Equal,
    /// The samples show no fault, but the updates cannot be compared, for this reason.
    UpdateUnknown(&'static str),
    /// A step has another number of samples, which no random numbers explain.
    OtherBatchSize(Problem),
    OtherValues(Problem),
}

/// Compares the samples of all steps, and the updates as long as the runs train on the same ones.
pub(super) fn compare(stock: &Observed, adapted: &Observed) -> Comparison {
    let mut comparison = Comparison {
        finding: Finding::Equal,
        note: None,
    };
    let missing = ObservedStep::default();
    let last_steps = [stock, adapted].map(|run| run.steps.keys().max().copied());
    for step in 1..=last_steps.into_iter().flatten().max().unwrap_or(0) {
        let expected = stock.steps.get(&step).unwrap_or(&missing);
        let actual = adapted.steps.get(&step).unwrap_or(&missing);
        let is_replaced = actual.num_replaced == expected.batches.len()
            && actual.num_replaced == actual.batches.len();
        let has_same_samples = match samples::compare(stock, step, expected, actual) {
            Samples::Equal => true,
            Samples::Varied(variation) => {
                comparison.note_variation(step, variation, is_replaced);
                is_replaced
            }
            Samples::EndOfStream => {
                comparison.note.get_or_insert(format!(
                    "step {step} has more samples than the stock command's, because the last \
                     batches of a stream are filled; later steps were not compared"
                ));
                if step == 1 {
                    comparison.finding = Finding::UpdateUnknown("the stream ends in step 1");
                }
                break;
            }
            Samples::OtherNumber(problem) => {
                comparison.finding = Finding::OtherBatchSize(problem);
                break;
            }
            Samples::Different(problem) => {
                comparison.finding = Finding::OtherValues(problem);
                break;
            }
        };
        // The weights differ after the first other update, and so do all later gradients.
        if matches!(comparison.finding, Finding::Equal) {
            comparison.finding = compare_update(step, expected, actual, has_same_samples);
        }
    }
    comparison
}

/// Returns whether any update differs between two stock runs on the same batches.
pub(super) fn has_other_update(stock: &Observed, again: &Observed) -> bool {
    let finding = compare(stock, again).finding;
    matches!(finding, Finding::OtherValues(problem) if !is_about_data(&problem))
}

/// Returns whether a problem concerns the samples, rather than the update.
pub(super) fn is_about_data(problem: &Problem) -> bool {
    let value = problem.value.as_ref();
    value.is_some_and(|value| value.kind == Stage::Data)
}

fn compare_update(
    step: u64,
    expected: &ObservedStep,
    actual: &ObservedStep,
    has_same_samples: bool,
) -> Finding {
    if !has_same_samples {
        return Finding::UpdateUnknown(
            "the samples differ, and the stock batches could not be passed to the adapted run",
        );
    }
    match updates::compare(step, expected, actual) {
        Update::Equal => Finding::Equal,
        Update::Different(problem) => Finding::OtherValues(problem),
        Update::Unknown => Finding::UpdateUnknown(
            "a gradient is not finite, or the optimizer does not work on the model's own parameters",
        ),
    }
}

impl Comparison {
    fn note_variation(&mut self, step: u64, variation: Variation, is_replaced: bool) {
        let reason = samples::explain(variation);
        let remedy = if is_replaced {
            "; the update was compared on the stock command's batches"
        } else {
            ""
        };
        self.note.get_or_insert(format!(
            "the samples of step {step} differ from the stock command's, because {reason}{remedy}"
        ));
    }
}
