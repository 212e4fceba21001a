//! Agreement on an arrangement, which assigns the work of a partitioned model to ranks (ADR 25).
//! The ranks exchange their resources, profile whatever is unknown, and each runs the planner on
//! the same input.

use std::cmp::Reverse;

use muster_cluster::ids::RankId;
use muster_cluster::partition::{
    self, Arrangement, Choice, Link, MemoryLimit, Model, Need, Setting, Timings,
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
use crate::work::Work;

/// A rank that uses more than this fraction of its memory returns freed memory to the system
/// immediately, at the cost of allocating it again.
const TIGHT: f64 = 0.6;

/// The agreed arrangement, from the point of view of one rank.
#[derive(Debug)]
pub(super) struct Arranged {
    pub(super) segments: SegmentPlan,
    pub(super) arrangement: Arrangement,
    pub(super) routes: Routes,
    /// This rank's fraction of the time that one shard takes in the whole model.
    pub(super) share: f64,
    pub(super) waits_for_checkpoints: bool,
    /// Whether memory is too short for the allocator to retain freed buffers between the phases of
    /// a step.
    pub(super) is_tight: bool,
    /// Whether some ranks hold segments that they release after the first step, which frees memory.
    pub(super) is_for_one_step: bool,
}

impl<P: Process> Work<P> {
    /// Agrees on an arrangement with the other ranks. Returns `None` if the model is not
    /// partitioned.
    pub(super) async fn arrange(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<Option<Arranged>, RankError> {
        let Some(segments) = world.segments.clone().filter(SegmentPlan::is_partitioned) else {
            return Ok(None);
        };
        self.begin(ActivityKind::Meets);
        let mut offers = self.offers(links).await?;
        let model = self.trainer.sizes().map_err(|error| rank_error(&error))?;
        let mut setting = Setting {
            ranks: offer::ranks(&offers, &world.then.concat()),
            holders: segments.holders().to_vec(),
            link: Link::FREE,
        };
        let fewest = self.fewest_ranks(&model, &setting, &offers);
        // A recovered world has steps to lose, so it tries to run with the available memory.
        if world.plan.healed.is_none()
            && let Some(why) = partition::shortage(&model, &setting, &self.spec.workers)
        {
            return Err(self.out_of_memory(world, fewest, why));
        }
        let timings = self.timings(links, &segments, &offers, &model).await?;
        if world.plan.size > 1 {
            let known: Option<Vec<Link>> = offers.iter().map(|offer| offer.link).collect();
            setting.link = match known {
                Some(known) => known[0],
                None => self.probe_links(links, world).await?,
            };
            self.measurements.link = Some(setting.link);
        }
        let fewest = fewest.map_or(world.plan.size, |fewest| fewest.min(world.plan.size));
        let partition = self.spec.workers.partition;
        let mut choice = partition::choose(&model, &timings, &setting, partition);
        if choice.best.fill > Need::SAFE && world.plan.healed.is_some() {
            let mut settled = setting.clone();
            for (number, rank) in segments.ranks().zip(&mut settled.ranks) {
                rank.num_kept = settled
                    .holders
                    .iter()
                    .map(|one| u32::from(one.has(number)))
                    .sum();
            }
            let later = partition::choose(&model, &timings, &settled, partition);
            if world.plan.size == fewest
                || !self.rejects_joiners(&model, &later, &settled, &offers, world)?
            {
                // The offers prove that all copies have arrived, and there is no memory to keep a
                // third copy for one step.
                self.run_actions(links, segments.after_step(&self.local_segments()))
                    .await?;
                for (rank, offer) in segments.ranks().zip(&mut offers) {
                    offer
                        .kept
                        .retain(|segment| settled.holders[*segment as usize].has(rank));
                }
                (choice, setting) = (later, settled);
            }
        }
        if !choice.best.fits() && offers.iter().any(|offer| offer.is_stopped) {
            // A checkpoint may fit in memory even if a step does not.
            self.machine(RankMachine::stop);
        }
        let reported = match world.plan.rank {
            0 => message(&choice, &model, &timings, &setting, fewest),
            _ => needing(fewest),
        };
        report(&self.process, world.plan.generation, reported);

        let (best, own) = (choice.best, segments.rank());
        let chain = self.trainer.chain().map_err(|error| rank_error(&error))?;
        let kept: Vec<_> = offers.iter().map(|offer| &offer.kept).collect();
        let is_surplus = |rank, segment: &u32| !setting.holders[*segment as usize].has(rank);
        Ok(Some(Arranged {
            routes: Routes::new(
                chain,
                &best.arrangement,
                model.num_shards,
                &setting.holders,
                &kept,
            ),
            share: timings.share(&best.arrangement.field(own).sections),
            waits_for_checkpoints: best.needs[own.0 as usize].waits_for_checkpoints,
            is_tight: best.needs[own.0 as usize].fill(setting.ranks[own.0 as usize].room) > TIGHT,
            is_for_one_step: segments
                .ranks()
                .zip(&kept)
                .any(|(rank, kept)| kept.iter().any(|one| is_surplus(rank, one))),
            arrangement: best.arrangement,
            segments,
        }))
    }

    async fn offers(&self, links: &mut P::Links) -> Result<Vec<Offer>, RankError> {
        // Segments received in a closed world were never reported, so they must not be offered.
        self.process.update(|control| control.check())?;
        let mine = Offer {
            resources: self.process.resources(),
            kept: self.local_segments(),
            is_stopped: self.process.update(|control| control.is_stopped()),
            has_timings: self.measurements.timings.is_some(),
            link: self.measurements.link,
        };
        let all = self.all_gather_words(links, &mine.encode()).await?;
        let offers = (0u32..).map(RankId).zip(&all);
        offers
            .map(|(rank, words)| {
                Offer::decode(words)
                    .ok_or_else(|| self.protocol_error(rank, "it sent an invalid resource offer"))
            })
            .collect()
    }

    /// Returns the minimum number of ranks with enough memory for the model. Uses the largest ranks
    /// first, and assumes that additional ones are like the smallest.
    fn fewest_ranks(&self, model: &Model, setting: &Setting, offers: &[Offer]) -> Option<u32> {
        let mut rooms: Vec<MemoryLimit> = setting.ranks.iter().map(|rank| rank.room).collect();
        rooms.sort_by_key(|room| Reverse((room.device_bytes, room.host_bytes)));
        let is_one_pool = offers
            .iter()
            .all(|offer| offer.resources.host.pool == offers[0].resources.host.pool);
        model.fewest_ranks(&self.spec.workers, |size| {
            let num_here = rooms.len().min(size as usize);
            let mut room = rooms[num_here - 1];
            if is_one_pool {
                // A removed rank leaves its memory to the others; an added rank is assumed to bring
                // its own.
                room.host_bytes =
                    room.host_bytes.saturating_mul(rooms.len() as u64) / num_here as u64;
            }
            room
        })
    }

    /// Whether some newly joined ranks have too little memory for their fields. Those ranks fail
    /// here, while the others still hold everything that they sent them.
    fn rejects_joiners(
        &self,
        model: &Model,
        choice: &Choice,
        setting: &Setting,
        offers: &[Offer],
        world: &WorldPlan,
    ) -> Result<bool, RankError> {
        let has_worked = offers.iter().any(|offer| offer.has_timings);
        let is_too_small = |rank: usize| {
            has_worked
                && !offers[rank].has_timings
                && choice.best.needs[rank].fill(setting.ranks[rank].room) > 1.0
        };
        if is_too_small(world.plan.rank as usize) {
            let why = partition::shortage(model, setting, &self.spec.workers);
            return Err(RankError::Fault(why.unwrap_or_else(|| {
                "this rank does not have enough memory for its part of the model".to_owned()
            })));
        }
        Ok((0..offers.len()).any(is_too_small))
    }

    /// Ends a new world that has too little memory. The job waits for more ranks if it is allowed
    /// to have them, and fails otherwise.
    fn out_of_memory(&self, world: &WorldPlan, fewest: Option<u32>, reason: String) -> RankError {
        let fewest = match fewest {
            Some(fewest) if fewest < world.plan.size => {
                let advice =
                    format!("; or run {fewest} of these ranks, with --workers or workers.max");
                return RankError::Failed(reason + &advice);
            }
            Some(fewest) if fewest > world.plan.size && fewest <= self.spec.workers.max => fewest,
            _ => return RankError::Failed(reason),
        };
        report(&self.process, world.plan.generation, needing(fewest));
        // Every rank reaches this decision independently, and none may be ordered to close before
        // it has.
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
pub(crate) fn report<P: Process>(process: &P, generation: u64, arrangement: v1::Arrangement) {
    process.update(|control| {
        if control.key().generation == generation {
            control.report(Report::Arranged(arrangement));
        }
    });
}

/// Builds the minimal report that every rank sends, since any of them may be the only survivor.
pub(crate) fn needing(fewest_ranks: u32) -> v1::Arrangement {
    v1::Arrangement {
        fewest_ranks,
        ..v1::Arrangement::default()
    }
}

fn message(
    choice: &Choice,
    model: &Model,
    timings: &Timings,
    setting: &Setting,
    fewest_ranks: u32,
) -> v1::Arrangement {
    let best = &choice.best;
    let fields = best
        .arrangement
        .fields
        .iter()
        .zip(&best.needs)
        .zip(&setting.ranks);
    let fields = fields.map(|((field, need), rank)| v1::Field {
        sections: model.names(&field.sections),
        shards_start: field.shards.start,
        shards_end: field.shards.end,
        share: timings.share(&field.sections),
        need_bytes: need.host_bytes,
        room_bytes: rank.room.host_bytes,
    });
    v1::Arrangement {
        name: best.arrangement.to_string(),
        reason: choice.reason(setting),
        fields: fields.collect(),
        fewest_ranks,
        step_ms: best.step_s * 1e3,
    }
}
