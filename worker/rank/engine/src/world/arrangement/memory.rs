//! Finds the number of ranks that a partitioned model needs, and handles worlds and joining ranks
//! that have too little memory.

use std::cmp::Reverse;

use muster_cluster::partition::{self, Choice, MemoryLimit, Model, WorldResources};

use super::report::{min_ranks_report, report_arrangement};
use crate::error::RankError;
use crate::machine::Cause;
use crate::offer::Offer;
use crate::process::Process;
use crate::training_loop::TrainingLoop;
use crate::world::assignment::WorldPlan;

impl<P: Process> TrainingLoop<P> {
    /// Returns the minimum number of ranks with enough memory for the model. Uses the largest ranks
    /// first, and assumes that additional ranks have as much memory as the smallest.
    pub(super) fn min_ranks_for_memory(
        &self,
        model: &Model,
        resources: &WorldResources,
        offers: &[Offer],
    ) -> Option<u32> {
        let mut limits: Vec<MemoryLimit> = resources
            .ranks
            .iter()
            .map(|rank| rank.memory_limit)
            .collect();
        limits.sort_by_key(|limit| Reverse((limit.device_bytes, limit.host_bytes)));
        let is_one_pool = offers
            .iter()
            .all(|offer| offer.resources.host.pool == offers[0].resources.host.pool);
        model.required_ranks(&self.spec.workers, |size| {
            let num_present = limits.len().min(size as usize);
            let mut limit = limits[num_present - 1];
            if is_one_pool {
                // Removing a rank frees its memory for the others. An added rank is assumed to come
                // with additional memory.
                let pool_bytes = limit.host_bytes.saturating_mul(limits.len() as u64);
                limit.host_bytes = pool_bytes / num_present as u64;
            }
            limit
        })
    }

    /// Returns true if a newly joined rank has too little memory for its part of the model. Such a
    /// rank fails here, before the other ranks release the state that they copied to it.
    pub(super) fn rejects_joiners(
        &self,
        model: &Model,
        choice: &Choice,
        resources: &WorldResources,
        offers: &[Offer],
        world: &WorldPlan,
    ) -> Result<bool, RankError> {
        let is_rejected = |rank: usize| {
            if !is_joining(offers, rank) {
                return false;
            }
            let estimate = &choice.best.memory_estimates[rank];
            let limit = resources.ranks[rank].memory_limit;
            estimate.utilization(limit) > 1.0
        };
        if is_rejected(world.plan.rank as usize) {
            let reason = partition::explain_memory_shortage(model, resources, &self.spec.workers);
            let reason = reason.unwrap_or_else(|| {
                "this rank does not have enough memory for its part of the model".to_owned()
            });
            return Err(RankError::Fault(reason));
        }
        Ok((0..offers.len()).any(is_rejected))
    }

    /// Ends a new world that has too little memory. The job waits for more ranks if `workers.max`
    /// allows enough of them, and fails otherwise.
    pub(super) fn out_of_memory(
        &self,
        world: &WorldPlan,
        min_ranks: Option<u32>,
        reason: String,
    ) -> RankError {
        let Some(min_ranks) = min_ranks else {
            return RankError::Failed(reason);
        };
        if min_ranks < world.plan.size {
            let hint = format!("; or run {min_ranks} of these ranks, with --nproc or workers.max");
            return RankError::Failed(reason + &hint);
        }
        let can_grow_to_fit = min_ranks > world.plan.size && min_ranks <= self.spec.workers.max;
        if !can_grow_to_fit {
            return RankError::Failed(reason);
        }

        report_arrangement(
            &self.process,
            world.plan.generation,
            min_ranks_report(min_ranks),
        );
        // Every rank reaches this decision independently. Mark the close as a pause, so that no
        // rank is ordered to close before it has decided.
        let cause = Cause {
            reason,
            paused: true,
            ..Cause::default()
        };
        self.machine(|machine| machine.close(world.plan.generation, cause));
        RankError::Closed
    }
}

/// Whether `rank` is new in a job that other ranks were already running. Every rank keeps the
/// model's timings from its first arrangement, so only a new rank has none.
fn is_joining(offers: &[Offer], rank: usize) -> bool {
    let has_existing_ranks = offers.iter().any(|offer| offer.has_timings);
    let is_new = !offers[rank].has_timings;
    has_existing_ranks && is_new
}
