//! The last step that a rank applied, in a form that another process can replay. It is sent to
//! ranks that are one step behind after a failure, and to followers (standby processes that
//! replicate the state).

use std::collections::BTreeMap;

use muster_proto::v1;
use muster_trainer::{ShardMetadata, Training};
use v1::step_record::Record;

use crate::error::{RankError, rank_error};
use crate::partial_sums::ReducedVector;

/// Everything that another rank or a follower needs to apply the same step.
#[derive(Clone, Debug)]
pub struct AppliedStep {
    pub step: u64,
    /// The sum of the gradients of all shards.
    pub vector: ReducedVector,
    /// The metadata of all shards, in shard order.
    pub metadata: Vec<ShardMetadata>,
    /// Lets followers build the same step records as the ranks.
    pub context: StepContext,
}

/// The data needed to build a step's records (its reported metrics), apart from the step's result.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StepContext {
    /// The generation of the process group that computed the step.
    pub generation: u64,
    /// The newest record known to be durable: its step, and whether it is an evaluation.
    pub acked: (u64, bool),
    /// The record of the evaluation that preceded the step, if any.
    pub evaluation: Option<v1::StepRecord>,
}

impl StepContext {
    /// Passes the result of the preceding evaluation to a trainer that is about to apply the step.
    /// The evaluation itself ran on other ranks.
    pub(crate) fn apply_evaluation(&self, trainer: &mut dyn Training) -> Result<(), RankError> {
        let record = self.evaluation.as_ref();
        match record.and_then(|record| record.record.as_ref()) {
            // A rank that received a step may forward that step's evaluation with the next step.
            Some(Record::Evaluated(evaluated)) if evaluated.step == trainer.step().0 => trainer
                .on_evaluation(&evaluated.metrics)
                .map_err(|error| rank_error(&error)),
            _ => Ok(()),
        }
    }
}

/// Takes the loss out of a step's metrics. One that is not finite also stays among them, because an
/// event has the same `null` for it as for a loss that was not logged.
pub(crate) fn take_loss(metrics: &mut BTreeMap<String, f64>) -> f64 {
    let loss = metrics.get("loss").copied().unwrap_or(f64::NAN);
    if loss.is_finite() {
        metrics.remove("loss");
    }
    loss
}
