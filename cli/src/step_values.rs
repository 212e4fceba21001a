//! The values that a process records in each step, and their comparison between two runs. Both
//! `muster check` and `muster diff` use it. Step 0 is the initial state.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

/// Names and descriptions of values, by step and stage. Equal values have equal descriptions.
pub(crate) type StepValues = BTreeMap<(u64, Stage), Vec<(String, String)>>;

/// The kinds of values, in the order in which a step produces them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    Data,
    Gradient,
    Metrics,
    Weights,
    /// The optimizer's tensors.
    Optimizer,
    Evaluation,
    /// `run.state`, and the settings of optimizers and schedulers.
    Settings,
    /// The script's own variables, which may differ without affecting training.
    Variables,
}

/// A value that differs between two runs.
#[derive(Debug, Serialize)]
pub(crate) struct Value {
    pub(crate) step: u64,
    pub(crate) kind: Stage,
    pub(crate) name: String,
    pub(crate) expected: String,
    pub(crate) actual: String,
}

impl Value {
    pub(crate) fn describe(&self) -> String {
        let Self {
            name,
            expected,
            actual,
            ..
        } = self;
        let kind = match self.kind {
            Stage::Data | Stage::Settings => "",
            Stage::Gradient => "the gradient of ",
            Stage::Metrics => "the metric ",
            Stage::Weights | Stage::Optimizer => "the tensor ",
            Stage::Evaluation => "the validation metric ",
            Stage::Variables => "the variable ",
        };
        format!("{kind}{name} differs: {actual} instead of {expected}")
    }
}

/// Iterates over the values that both runs have and that differ, in the order of their computation.
pub(crate) fn differences(reference: &StepValues, run: &StepValues) -> impl Iterator<Item = Value> {
    run.iter().flat_map(move |(&(step, kind), values)| {
        let expected = values_at(reference, step, kind);
        values.iter().filter_map(move |(name, actual)| {
            let expected = *expected.get(name.as_str())?;
            (expected != actual).then(|| Value {
                step,
                kind,
                name: name.clone(),
                expected: expected.to_owned(),
                actual: actual.clone(),
            })
        })
    })
}

/// Returns the descriptions of one stage's values, by name.
pub(crate) fn values_at(run: &StepValues, step: u64, stage: Stage) -> HashMap<&str, &str> {
    let values = run.get(&(step, stage)).into_iter().flatten();
    values
        .map(|(name, text)| (name.as_str(), text.as_str()))
        .collect()
}
