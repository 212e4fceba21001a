//! The all-reduce of programs with a host copy, if it starts during their backward passes (ADR 72).
//!
//! No other operation can run once it has started. The ranks therefore learn only with its result
//! whether all shards were computed, and whether a program has changed a gradient that was already
//! sent. A second operation then commits the step, or repeats the all-reduce.

use super::assignment::WorldPlan;
use super::mode::StepMode;
use super::step::{Computed, Reduced};
use crate::error::RankError;
use crate::process::{Links as _, Process};
use crate::training_loop::TrainingLoop;

/// The index of the word that follows a rank's shard outcome.
const HAS_CHANGED: usize = 2;

impl<P: Process> TrainingLoop<P> {
    /// Whether the next step reduces in this way. All ranks get the same answer.
    pub(super) fn overlaps_program(&self, world: &WorldPlan) -> bool {
        let program = self.trainer.as_program();
        // An audit must precede the all-reduce.
        let is_audited = program.is_some_and(|program| program.audit_checksums().is_some());
        world.overlaps_program && world.mode == StepMode::Replicated && !is_audited
    }

    /// Completes the all-reduce. Returns `None` if a program did not compute its shards.
    pub(super) async fn reduce_overlapped(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
        computed: &Computed,
    ) -> Result<Option<Reduced>, RankError> {
        let mut words = self.shard_outcome().to_vec();
        words.push(self.program().has_changed_early_parts().into());
        let sum = self.step_sum(world, bytemuck::cast_slice(&words).to_vec());
        let reduced = links.reduce(sum).await;
        let (vector, words) = reduced.map_err(|error| self.on_collective_error(world, &error))?;
        self.time_spent.straggler = links.straggler();
        let outcomes = words
            .iter()
            .map(|bytes| bytemuck::pod_collect_to_vec(bytes));
        let outcomes: Vec<Vec<u64>> = outcomes.collect();
        if !self.are_all_shards_computed(&outcomes)? {
            return Ok(None);
        }
        let has_changed = |words: &Vec<u64>| words.get(HAS_CHANGED) == Some(&1);
        if outcomes.iter().any(has_changed) {
            drop(vector);
            return self
                .reduce_replicated(links, world, computed)
                .await
                .map(Some);
        }
        let confirmed = self.confirm_sums(links, world, computed).await?;
        Ok(Some(Reduced {
            vector,
            ..confirmed
        }))
    }
}
