//! Finds the first value in which a run differs from the undisturbed one, and the likely cause.

use std::collections::BTreeSet;

use super::recording::Recording;
use super::report::{Problem, Scenario};
use crate::step_values::{Stage, Value, differences, values_at};

/// The maximum number of variables that are listed as possible causes.
const MAX_VARIABLES: usize = 5;

/// The undisturbed run.
pub(super) struct Reference {
    pub(super) recording: Recording,
    /// The values that differ between undisturbed runs without affecting training, such as timings.
    pub(super) unstable: BTreeSet<(Stage, String)>,
}

impl Reference {
    pub(super) fn new(recording: Recording) -> Self {
        Self {
            recording,
            unstable: BTreeSet::new(),
        }
    }

    /// Returns the first difference in the results of `run`, which may be its failure.
    pub(super) fn compare(&self, run: &Recording, scenario: Scenario) -> Option<Problem> {
        let value = self
            .differences(run)
            .find(|value| value.kind != Stage::Variables);
        let last = run.last_step();
        let expected = self.recording.last_step();
        let (step, message) = match (&value, &run.error) {
            (Some(value), _) => (value.step, value.describe()),
            (None, Some(error)) => (last, format!("after this step, {error}")),
            (None, None) if last != expected => (
                last.min(expected),
                format!("training ends after step {last} instead of {expected}"),
            ),
            (None, None) => return None,
        };
        // A variable that differs only after the step may be an effect, so prefer earlier ones.
        let mut variables = self.variables(run, |value| value.step < step);
        if variables.is_empty() {
            variables = self.variables(run, |value| value.step == step);
        }
        Some(Problem {
            step,
            message,
            cause: likely_cause(scenario, value.as_ref()).to_owned(),
            value,
            variables,
        })
    }

    /// Compares a second undisturbed run. If it trained the same weights, later comparisons ignore
    /// the values in which it differs.
    pub(super) fn compare_repeat(&mut self, run: &Recording) -> Option<Problem> {
        let differences = self.differences(run).map(|value| (value.kind, value.name));
        let unstable: BTreeSet<_> = differences.collect();
        let affects_training =
            |(stage, _): &(Stage, String)| matches!(stage, Stage::Gradient | Stage::Weights);
        if !unstable.iter().any(affects_training) {
            self.unstable = unstable;
        }
        self.compare(run, Scenario::Repeat)
    }

    /// Returns the variables that a restart has set back to their initial values.
    pub(super) fn reset_variables(&self, run: &Recording) -> Vec<Value> {
        let initial = values_at(&self.recording.values, 0, Stage::Variables);
        self.variables(run, |value| {
            run.starts.contains(&value.step)
                && initial.get(value.name.as_str()) == Some(&value.actual.as_str())
        })
    }

    /// Returns the earliest selected difference of each variable.
    fn variables(&self, run: &Recording, is_selected: impl Fn(&Value) -> bool) -> Vec<Value> {
        let mut names = BTreeSet::new();
        self.differences(run)
            .filter(|value| value.kind == Stage::Variables && is_selected(value))
            .filter(|value| names.insert(value.name.clone()))
            .take(MAX_VARIABLES)
            .collect()
    }

    /// Iterates over the values that differ, in the order in which they were computed.
    fn differences(&self, run: &Recording) -> impl Iterator<Item = Value> {
        let all = differences(&self.recording.values, &run.values);
        all.filter(move |value| !self.unstable.contains(&(value.kind, value.name.clone())))
    }
}

/// Names the usual mistake behind a first difference of this kind in this scenario.
fn likely_cause(scenario: Scenario, value: Option<&Value>) -> &'static str {
    let is_initial = value.is_some_and(|value| value.step == 0);
    match (scenario, value.map(|value| value.kind)) {
        (_, Some(_)) if is_initial => {
            "the initial state is not the same in every process; create it from a fixed seed, and \
             not from the clock, the rank, or a file that the program changes"
        }
        (Scenario::Repeat, Some(Stage::Data)) => {
            "the data is created, split or augmented with an unseeded generator; use the global \
             generators of torch, random or numpy, which Muster seeds"
        }
        (Scenario::Repeat, None) => {
            "the program depends on the clock, or on files that its previous run has written"
        }
        (Scenario::Repeat, _) => {
            "training depends on an unseeded generator, the clock, or a nondeterministic \
             operation; use the global generators of torch, random or numpy, which Muster seeds"
        }
        (_, Some(Stage::Data)) => {
            "the dataset or collator has a generator, counter or setting of its own that is not \
             saved or shared; use the global generators, and derive settings from the step number \
             in every step"
        }
        (Scenario::Ranks, Some(Stage::Gradient | Stage::Metrics)) => {
            "the loss uses a value that differs between ranks, such as a generator, counter or \
             queue that each micro-batch changes; use the global generators, and share values with \
             step.add or step.gather"
        }
        (Scenario::Ranks, Some(Stage::Evaluation)) => {
            "the evaluation keeps a value from one batch to the next, but each rank sees only some \
             batches; return per-batch results, and combine them in compute_metrics"
        }
        (Scenario::Ranks, _) => {
            "the update depends on the rank, or on that rank's last micro-batch; run the same code \
             on every rank, and use run.means instead of the last loss"
        }
        (_, Some(Stage::Settings)) => {
            "the value is set by a scheduler or from a variable that is not saved; pass every \
             scheduler to muster.Run, and keep variables in run.state"
        }
        _ => {
            "a value that changes during training is not saved, so a restart resets it; keep it in \
             run.state or a buffer, or pass its owner to muster.Run. With a trainer, make it an \
             attribute of a callback"
        }
    }
}
