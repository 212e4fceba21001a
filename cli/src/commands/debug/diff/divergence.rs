//! The first difference between two runs, and its search in the values of replayed steps.

use serde::Serialize;

use crate::step_values::{Stage, StepValues, Value, differences, values_at};

/// The first difference between two runs.
#[derive(Debug, Serialize)]
pub(super) struct Divergence {
    pub(super) step: u64,
    pub(super) kind: Kind,
    /// The names of the values that differ; empty if they are unknown.
    pub(super) tensors: Vec<String>,
    /// The number of values of that kind that were compared.
    pub(super) num_tensors: usize,
    /// The hyperparameters and values of `run.state` that differed by then.
    pub(super) values: Vec<Change>,
}

/// The part of a step that differs, in the order of computation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    InitialState,
    SampleIndices,
    SampleContents,
    Gradient,
    Update,
    /// The state after the step, because of this update or an earlier one.
    State,
}

/// A named value in both runs. It is `None` in a run that does not have it.
#[derive(Debug, Serialize)]
pub(super) struct Change {
    pub(super) name: String,
    pub(super) a: Option<String>,
    pub(super) b: Option<String>,
}

impl Divergence {
    pub(super) fn new(step: u64, kind: Kind) -> Self {
        Self {
            step,
            kind,
            tensors: Vec::new(),
            num_tensors: 0,
            values: Vec::new(),
        }
    }

    /// Compares two replays that recorded the steps from `first_step`, and the state before it.
    /// Batches and settings count only once a tensor differs, because they may hold paths or times.
    pub(super) fn between(a: &StepValues, b: &StepValues, first_step: u64) -> Option<Self> {
        let is_tensor = |value: &Value| {
            matches!(
                value.kind,
                Stage::Gradient | Stage::Weights | Stage::Optimizer
            )
        };
        let Value { step, kind, .. } = differences(a, b).find(is_tensor)?;
        let at = |step: u64, stage: Stage| {
            let values = differences(a, b).take_while(|value| value.step <= step);
            without_summaries(
                values
                    .filter(|it| (it.step, it.kind) == (step, stage))
                    .collect(),
            )
        };
        let (stage, kind) = match kind {
            Stage::Gradient if at(step, Stage::Data).is_empty() => (kind, Kind::Gradient),
            Stage::Gradient => (Stage::Data, Kind::SampleContents),
            _ if step == 0 => (kind, Kind::InitialState),
            _ if step < first_step => (kind, Kind::State),
            _ => (kind, Kind::Update),
        };
        // A setting that differs only after the step may be an effect, so prefer earlier ones.
        let mut settings = at(step.saturating_sub(1), Stage::Settings);
        if settings.is_empty() && kind >= Kind::Update {
            settings = at(step, Stage::Settings);
        }
        let changes = settings.into_iter().map(|value| Change {
            name: value.name,
            a: Some(value.expected),
            b: Some(value.actual),
        });
        Some(Self {
            step,
            kind,
            tensors: at(step, stage).into_iter().map(|it| it.name).collect(),
            num_tensors: values_at(b, step, stage).len(),
            values: changes.collect(),
        })
    }
}

/// Removes the checksum of a container, such as `batch`, if it follows an item, such as `batch[0]`.
fn without_summaries(mut values: Vec<Value>) -> Vec<Value> {
    values.dedup_by(|container, item| {
        let (name, place) = container
            .name
            .split_once(" of ")
            .unwrap_or((&container.name, ""));
        item.name.starts_with(&format!("{name}[")) && item.name.ends_with(place)
    });
    values
}

/// Returns the names of the model's tensors that `run` has after a step, and `other` does not.
pub(super) fn unmatched<'a>(run: &'a StepValues, other: &StepValues, step: u64) -> Vec<&'a str> {
    let known = values_at(other, step, Stage::Weights);
    let all = run.get(&(step, Stage::Weights)).into_iter().flatten();
    let names = all.map(|(name, _)| name.as_str());
    names.filter(|name| !known.contains_key(name)).collect()
}
