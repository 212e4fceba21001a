//! Agreement on an arrangement, the parallel layout of a partitioned model (ADR 25). The ranks of a
//! world exchange offers, which describe their resources, and take any missing measurements. Each
//! rank then runs the planner on the same input.

mod memory;
pub(crate) mod report;

use muster_cluster::ids::RankId;
use muster_cluster::partition::{self, Link, MemoryEstimate, WorldResources};

use super::assignment::WorldPlan;
use super::parallel_plan::ParallelPlan;
use crate::control::ActivityKind;
use crate::error::{RankError, rank_error};
use crate::machine::RankMachine;
use crate::offer::{self, Offer};
use crate::process::Process;
use crate::segments::SegmentPlan;
use crate::training_loop::TrainingLoop;
use report::{full_report, min_ranks_report, report_arrangement};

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

        // Learn the resources of all ranks.
        self.begin(ActivityKind::Connecting);
        let mut offers = self.exchange_offers(links).await?;
        let model = self.model()?.sizes().map_err(|error| rank_error(&error))?;
        let mut resources = WorldResources {
            ranks: offer::ranks(&offers, &world.steady_shards.concat()),
            holders: segments.holders().to_vec(),
            link: Link::FREE,
        };

        // Give up if the model does not fit. After a recovery, that would lose steps, so try to run
        // with the available memory.
        let is_recovery = world.plan.start.is_recovery();
        let min_ranks = self.min_ranks_for_memory(&model, &resources, &offers);
        if !is_recovery
            && let Some(reason) =
                partition::explain_memory_shortage(&model, &resources, &self.spec.workers)
        {
            return Err(self.out_of_memory(world, min_ranks, reason));
        }
        // The world runs, so it must not report that it needs more ranks than it has.
        let world_size = world.plan.size;
        let min_ranks = min_ranks.unwrap_or(world_size).min(world_size);

        // Take the missing measurements, and run the planner.
        let timings = self.timings(links, &segments, &offers, &model).await?;
        if world_size > 1 {
            resources.link = match known_link(&offers) {
                Some(link) => link,
                None => self.probe_links(links, world).await?,
            };
            self.measurements.link = Some(resources.link);
        }
        let partition = self.spec.workers.partition;
        let mut choice = partition::choose(&model, &timings, &resources, partition);

        // Ranks normally keep the segments that they handed over in a recovery for one more step.
        // If there is no memory for those surplus copies, plan without them.
        if is_recovery && choice.best.utilization > MemoryEstimate::SAFE_UTILIZATION {
            let final_resources = without_surplus_segments(&resources, &segments);
            let final_choice = partition::choose(&model, &timings, &final_resources, partition);
            let needs_every_rank = world_size == min_ranks;
            let keeps_every_rank = needs_every_rank
                || !self.rejects_joiners(
                    &model,
                    &final_choice,
                    &final_resources,
                    &offers,
                    world,
                )?;
            if keeps_every_rank {
                // Every rank has sent its offer, so all copied state has arrived, and the surplus
                // copies can be released now.
                self.run_after_step(links, &segments).await?;
                withdraw_surplus_segments(&mut offers, &segments);
                choice = final_choice;
                resources = final_resources;
            }
        }
        if !choice.best.fits() && offers.iter().any(|offer| offer.is_stopped) {
            // A checkpoint may fit in memory even if a step does not.
            self.machine(RankMachine::stop);
        }

        // Tell the coordinator.
        let report = if world.plan.rank == 0 {
            full_report(&choice, &model, &timings, &resources, min_ranks)
        } else {
            min_ranks_report(min_ranks)
        };
        report_arrangement(&self.process, world.plan.generation, report);

        let plan = self.plan_for_rank(choice, segments, &resources, &offers, &timings)?;
        Ok(Some(plan))
    }

    /// Sends this rank's offer, and returns the offers of all ranks in rank order.
    async fn exchange_offers(&self, links: &mut P::Links) -> Result<Vec<Offer>, RankError> {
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
}

/// Returns rank 0's earlier measurement of the network, unless a rank has yet to take part in one.
fn known_link(offers: &[Offer]) -> Option<Link> {
    if offers.iter().any(|offer| offer.link.is_none()) {
        return None;
    }
    offers[0].link
}

/// Returns the resources as they will be once each rank has only the segments assigned to it.
fn without_surplus_segments(resources: &WorldResources, segments: &SegmentPlan) -> WorldResources {
    let mut resources = resources.clone();
    for (id, rank) in segments.ranks().zip(&mut resources.ranks) {
        let assigned = segments.holders().iter().filter(|holders| holders.has(id));
        rank.num_segments = assigned.count() as u32;
    }
    resources
}

/// Removes from each offer the segments that are not assigned to its rank.
fn withdraw_surplus_segments(offers: &mut [Offer], segments: &SegmentPlan) {
    let holders = segments.holders();
    for (rank, offer) in segments.ranks().zip(offers) {
        offer
            .segments
            .retain(|segment| holders[*segment as usize].has(rank));
    }
}
