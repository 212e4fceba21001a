//! Agreement on an arrangement, the parallel layout of a partitioned model (ADR 25). The ranks of a
//! world exchange offers, which describe their resources, and take any missing measurements. Each
//! rank then runs the planner on the same input.

use std::cmp::Reverse;

use muster_cluster::ids::RankId;
use muster_cluster::partition::{
    self, Arrangement, Choice, Link, MemoryEstimate, MemoryLimit, Model, Timings, WorldResources,
};
use muster_proto::v1;
use v1::rank_report::Report;

use super::assignment::WorldPlan;
use crate::control::ActivityKind;
use crate::error::{RankError, rank_error};
use crate::machine::{Cause, RankMachine};
use crate::offer::{self, Offer};
use crate::process::Process;
use crate::routes::Routes;
use crate::segments::SegmentPlan;
use crate::training_loop::TrainingLoop;

/// The memory utilization above which a rank returns freed memory to the system immediately, at the
/// cost of allocating it again.
const TIGHT_MEMORY_FRACTION: f64 = 0.6;

/// The agreed arrangement, from the point of view of one rank.
#[derive(Debug)]
pub(super) struct ParallelPlan {
    pub(super) segments: SegmentPlan,
    pub(super) arrangement: Arrangement,
    pub(super) routes: Routes,
    /// This rank's share of the time that the whole model takes to compute one shard.
    pub(super) share: f64,
    pub(super) waits_for_checkpoints: bool,
    /// Whether memory is too scarce for the allocator to retain freed buffers between the phases of
    /// a step.
    pub(super) is_memory_tight: bool,
    /// Whether some ranks hold extra optimizer state that they release after the first step.
    pub(super) is_temporary: bool,
}

impl<P: Process> TrainingLoop<P> {
    /// Agrees on an arrangement with the other ranks. Returns `None` if the model is not
    /// partitioned.
    pub(super) async fn arrange(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<Option<ParallelPlan>, RankError> {
        let Some(segments) = world.segments.clone().filter(SegmentPlan::is_partitioned) else {
            return Ok(None);
        };
        self.begin(ActivityKind::Connecting);
        let mut offers = self.offers(links).await?;
        let model = self.model()?.sizes().map_err(|error| rank_error(&error))?;
        let mut resources = WorldResources {
            ranks: offer::ranks(&offers, &world.steady_shards.concat()),
            holders: segments.holders().to_vec(),
            link: Link::FREE,
        };
        let min_ranks = self.min_ranks_for_memory(&model, &resources, &offers);
        // After a recovery, giving up would lose steps, so try to run with the available memory.
        if world.plan.recovery_evaluated.is_none()
            && let Some(reason) =
                partition::explain_memory_shortage(&model, &resources, &self.spec.workers)
        {
            return Err(self.out_of_memory(world, min_ranks, reason));
        }
        let timings = self.timings(links, &segments, &offers, &model).await?;
        if world.plan.size > 1 {
            let known_links: Option<Vec<Link>> = offers.iter().map(|offer| offer.link).collect();
            resources.link = match known_links {
                Some(known_links) => known_links[0],
                None => self.probe_links(links, world).await?,
            };
            self.measurements.link = Some(resources.link);
        }
        let min_ranks =
            min_ranks.map_or(world.plan.size, |min_ranks| min_ranks.min(world.plan.size));
        let partition = self.spec.workers.partition;
        let mut choice = partition::choose(&model, &timings, &resources, partition);
        if choice.best.utilization > MemoryEstimate::SAFE_UTILIZATION
            && world.plan.recovery_evaluated.is_some()
        {
            let mut final_resources = resources.clone();
            for (rank_id, rank) in segments.ranks().zip(&mut final_resources.ranks) {
                rank.num_segments = final_resources
                    .holders
                    .iter()
                    .map(|item| u32::from(item.has(rank_id)))
                    .sum();
            }
            let final_choice = partition::choose(&model, &timings, &final_resources, partition);
            if world.plan.size == min_ranks
                || !self.rejects_joiners(&model, &final_choice, &final_resources, &offers, world)?
            {
                // Every rank has sent its offer, so all copied state has arrived. Release the old
                // copies now, since there is no memory to keep them for one more step.
                self.run_after_step(links, &segments).await?;
                for (rank, offer) in segments.ranks().zip(&mut offers) {
                    offer
                        .segments
                        .retain(|segment| final_resources.holders[*segment as usize].has(rank));
                }
                choice = final_choice;
                resources = final_resources;
            }
        }
        if !choice.best.fits() && offers.iter().any(|offer| offer.is_stopped) {
            // A checkpoint may fit in memory even if a step does not.
            self.machine(RankMachine::stop);
        }
        let proto = match world.plan.rank {
            0 => arrangement_to_proto(&choice, &model, &timings, &resources, min_ranks),
            _ => min_ranks_report(min_ranks),
        };
        report_arrangement(&self.process, world.plan.generation, proto);

        let plan = self.plan_for_rank(choice, segments, &resources, &offers, &timings);
        plan.map(Some)
    }

    /// Describes the chosen arrangement from the point of view of this rank.
    fn plan_for_rank(
        &self,
        choice: Choice,
        segments: SegmentPlan,
        resources: &WorldResources,
        offers: &[Offer],
        timings: &Timings,
    ) -> Result<ParallelPlan, RankError> {
        let best = choice.best;
        let local_rank = segments.rank();
        let sequential = self.model()?.as_sequential();
        let sequential = sequential.map_err(|error| rank_error(&error))?;
        let held_segments: Vec<_> = offers.iter().map(|offer| &offer.segments).collect();
        let is_surplus = |rank, segment: &u32| !resources.holders[*segment as usize].has(rank);
        let estimate = &best.memory_estimates[local_rank.0 as usize];
        let memory_limit = resources.ranks[local_rank.0 as usize].memory_limit;
        Ok(ParallelPlan {
            routes: Routes::new(
                sequential,
                &best.arrangement,
                self.spec.num_shards,
                &resources.holders,
                &held_segments,
            ),
            share: timings.share(&best.arrangement.workload(local_rank).sections),
            waits_for_checkpoints: estimate.waits_for_checkpoints,
            is_memory_tight: estimate.utilization(memory_limit) > TIGHT_MEMORY_FRACTION,
            is_temporary: segments
                .ranks()
                .zip(&held_segments)
                .any(|(rank, held_segments)| {
                    held_segments.iter().any(|item| is_surplus(rank, item))
                }),
            arrangement: best.arrangement,
            segments,
        })
    }

    async fn offers(&self, links: &mut P::Links) -> Result<Vec<Offer>, RankError> {
        // State received in a closed world was never reported, so it must not be offered.
        self.process.update(|control| control.check())?;
        let local_offer = Offer {
            resources: self.process.resources(),
            segments: self.local_segments()?,
            is_stopped: self.process.update(|control| control.is_stopped()),
            has_timings: self.measurements.timings.is_some(),
            link: self.measurements.link,
        };
        let gathered = self.all_gather_words(links, &local_offer.encode()).await?;
        let offers = (0u32..).map(RankId).zip(&gathered);
        offers
            .map(|(rank, words)| {
                Offer::decode(words)
                    .ok_or_else(|| self.protocol_error(rank, "it sent an invalid resource offer"))
            })
            .collect()
    }

    /// Returns the minimum number of ranks with enough memory for the model. Uses the largest ranks
    /// first, and assumes that additional ranks have as much memory as the smallest.
    fn min_ranks_for_memory(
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
                limit.host_bytes =
                    limit.host_bytes.saturating_mul(limits.len() as u64) / num_present as u64;
            }
            limit
        })
    }

    /// Returns true if a newly joined rank has too little memory for its part of the model. Such a
    /// rank fails here, before the other ranks release the state that they copied to it.
    fn rejects_joiners(
        &self,
        model: &Model,
        choice: &Choice,
        resources: &WorldResources,
        offers: &[Offer],
        world: &WorldPlan,
    ) -> Result<bool, RankError> {
        let has_existing_ranks = offers.iter().any(|offer| offer.has_timings);
        let is_too_small = |rank: usize| {
            has_existing_ranks
                && !offers[rank].has_timings
                && choice.best.memory_estimates[rank]
                    .utilization(resources.ranks[rank].memory_limit)
                    > 1.0
        };
        if is_too_small(world.plan.rank as usize) {
            let reason = partition::explain_memory_shortage(model, resources, &self.spec.workers);
            return Err(RankError::Fault(reason.unwrap_or_else(|| {
                "this rank does not have enough memory for its part of the model".to_owned()
            })));
        }
        Ok((0..offers.len()).any(is_too_small))
    }

    /// Ends a new world that has too little memory. The job waits for more ranks if `workers.max`
    /// allows enough of them, and fails otherwise.
    fn out_of_memory(
        &self,
        world: &WorldPlan,
        min_ranks: Option<u32>,
        reason: String,
    ) -> RankError {
        let min_ranks = match min_ranks {
            Some(min_ranks) if min_ranks < world.plan.size => {
                let hint =
                    format!("; or run {min_ranks} of these ranks, with --workers or workers.max");
                return RankError::Failed(reason + &hint);
            }
            Some(min_ranks)
                if min_ranks > world.plan.size && min_ranks <= self.spec.workers.max =>
            {
                min_ranks
            }
            _ => return RankError::Failed(reason),
        };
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

/// Reports an arrangement to the coordinator, unless a newer world has been assigned.
pub(crate) fn report_arrangement<P: Process>(
    process: &P,
    generation: u64,
    arrangement: v1::Arrangement,
) {
    process.update(|control| {
        if control.key().generation == generation {
            control.report(Report::Arrangement(arrangement));
        }
    });
}

/// Builds the minimal report that every rank sends, since any of them may be the only survivor.
pub(crate) fn min_ranks_report(fewest_ranks: u32) -> v1::Arrangement {
    v1::Arrangement {
        fewest_ranks,
        ..v1::Arrangement::default()
    }
}

fn arrangement_to_proto(
    choice: &Choice,
    model: &Model,
    timings: &Timings,
    resources: &WorldResources,
    fewest_ranks: u32,
) -> v1::Arrangement {
    let best = &choice.best;
    let workloads = best
        .arrangement
        .workloads
        .iter()
        .zip(&best.memory_estimates)
        .zip(&resources.ranks);
    let workloads = workloads.map(|((workload, estimate), rank)| v1::Field {
        sections: model.names(&workload.sections),
        shards_start: workload.shards.start,
        shards_end: workload.shards.end,
        share: timings.share(&workload.sections),
        need_bytes: estimate.host_bytes,
        room_bytes: rank.memory_limit.host_bytes,
    });
    v1::Arrangement {
        name: best.arrangement.to_string(),
        reason: choice.reason(resources),
        fields: workloads.collect(),
        fewest_ranks,
        step_ms: best.step_s * 1e3,
    }
}
