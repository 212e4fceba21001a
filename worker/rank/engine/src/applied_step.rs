//! The last step that a rank applied, as it sends it to those that are one step behind: to ranks of its
//! next world, and to processes that follow.

use muster_proto::v1;
use muster_trainer::{ShardNote, Training};
use v1::step_record::Record;

use crate::held::Reduced;
use crate::trouble::{Trouble, trouble};

/// All that another rank or a follower needs to apply the same step.
#[derive(Clone, Debug)]
pub struct AppliedStep {
    /// The step that it completed.
    pub step: u64,
    /// The sum over all shards.
    pub vector: Reduced,
    /// The notes of all shards, in their order.
    pub notes: Vec<ShardNote>,
    /// For the records of those that follow, which keep them as the ranks do.
    pub context: StepContext,
}

/// What a step's records need to know of it beside its result.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StepContext {
    /// The generation of the world that computed the step.
    pub generation: u64,
    /// The newest record that was known to be durable: its step, and whether it is of an evaluation.
    pub acked: (u64, bool),
    /// The record of the evaluation before it, if there was one.
    pub evaluation: Option<v1::StepRecord>,
}

impl StepContext {
    /// Tells a state that is about to apply the step what was evaluated before it elsewhere.
    pub(crate) fn learn(&self, trainer: &mut dyn Training) -> Result<(), Trouble> {
        let record = self.evaluation.as_ref();
        match record.and_then(|record| record.record.as_ref()) {
            // A rank that was sent a step may pass on the evaluation before it with the next one.
            Some(Record::Evaluated(evaluated)) if evaluated.step == trainer.step().0 => trainer
                .evaluated(&evaluated.metrics)
                .map_err(|error| trouble(&error)),
            _ => Ok(()),
        }
    }
}
