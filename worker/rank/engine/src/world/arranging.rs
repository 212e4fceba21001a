//! How the ranks of a divided model agree on who computes what (ADR 25): they tell each other what they have, measure
//! what nobody knows yet, and each asks the planner the same question.

use std::cmp::Reverse;

use muster_cluster::ids::RankId;
use muster_cluster::partition::{
    self, Arrangement, Choice, Link, Model, Need, Room, Setting, Timings,
};
use muster_proto::v1;
use v1::rank_report::Report;

use super::assignment::WorldPlan;
use crate::control::Doing;
use crate::machine::{Cause, RankMachine};
use crate::offer::{self, Offer};
use crate::process::Process;
use crate::routes::Routes;
use crate::segments::SegmentPlan;
use crate::trouble::{Trouble, trouble};
use crate::work::Work;

/// A rank that fills more of its room gives freed memory back at once, and takes the time to get it anew.
const TIGHT: f64 = 0.6;

/// What the ranks of a world have agreed on, as one of them carries it out.
#[derive(Debug)]
pub(super) struct Arranged {
    pub(super) segments: SegmentPlan,
    pub(super) arrangement: Arrangement,
    pub(super) routes: Routes,
    /// This rank's part of a shard's time in the whole model.
    pub(super) share: f64,
    pub(super) waits_for_checkpoints: bool,
    /// This rank has no room for what an allocator keeps of one part of a step during the next.
    pub(super) is_tight: bool,
    /// Some ranks keep segments that they give up behind the first step: then there is more room.
    pub(super) is_for_one_step: bool,
}

impl<P: Process> Work<P> {
    /// Agrees with the others; `None` where the model is not divided.
    pub(super) async fn arrange(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<Option<Arranged>, Trouble> {
        let Some(segments) = world.segments.clone().filter(SegmentPlan::is_divided) else {
            return Ok(None);
        };
        self.begin(Doing::Meets);
        let mut offers = self.offers(links).await?;
        let model = self.trainer.sizes().map_err(|error| trouble(&error))?;
        let mut setting = Setting {
            ranks: offer::ranks(&offers, &world.then.concat()),
            holders: segments.holders().to_vec(),
            link: Link::FREE,
        };
        let fewest = self.fewest_ranks(&model, &setting, &offers);
        // A world that has steps to lose tries with what there is.
        if world.plan.healed.is_none()
            && let Some(why) = partition::shortage(&model, &setting, &self.spec.workers)
        {
            return Err(self.lacks_room(world, fewest, why));
        }
        let timings = self.timings(links, &segments, &offers, &model).await?;
        if world.plan.size > 1 {
            let known: Option<Vec<Link>> = offers.iter().map(|offer| offer.link).collect();
            setting.link = match known {
                Some(known) => known[0],
                None => self.try_links(links, world).await?,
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
                || !self.turns_away(&model, &later, &settled, &offers, world)?
            {
                // The offers prove that all copies have arrived, and there is no room to keep a third for a step.
                self.carry_out(links, segments.behind_step(&self.segments_here()))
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
            // A checkpoint may fit where a step does not.
            self.machine(RankMachine::stop);
        }
        let told = match world.plan.rank {
            0 => message(&choice, &model, &timings, &setting, fewest),
            _ => needing(fewest),
        };
        report(&self.process, world.plan.generation, told);

        let (best, own) = (choice.best, segments.rank());
        let chain = self.trainer.chain().map_err(|error| trouble(&error))?;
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

    async fn offers(&self, links: &mut P::Links) -> Result<Vec<Offer>, Trouble> {
        // Segments that a rank takes in a closed world are in no report, so it must not offer them.
        self.process.tell(|control| control.check())?;
        let mine = Offer {
            resources: self.process.resources(),
            kept: self.segments_here(),
            is_stopped: self.process.tell(|control| control.is_stopped()),
            has_timings: self.measurements.timings.is_some(),
            link: self.measurements.link,
        };
        let all = self.tell_all(links, &mine.encode()).await?;
        let offers = (0u32..).map(RankId).zip(&all);
        offers
            .map(|(rank, words)| {
                Offer::decode(words).ok_or_else(|| self.broke_a_rule(rank, "no offer"))
            })
            .collect()
    }

    /// The fewest of these ranks that have room for the model, the largest first; and of more like the smallest.
    fn fewest_ranks(&self, model: &Model, setting: &Setting, offers: &[Offer]) -> Option<u32> {
        let mut rooms: Vec<Room> = setting.ranks.iter().map(|rank| rank.room).collect();
        rooms.sort_by_key(|room| Reverse((room.device_bytes, room.host_bytes)));
        let is_one_pool = offers
            .iter()
            .all(|offer| offer.resources.host.pool == offers[0].resources.host.pool);
        model.fewest_ranks(&self.spec.workers, |size| {
            let num_here = rooms.len().min(size as usize);
            let mut room = rooms[num_here - 1];
            if is_one_pool {
                // A rank that goes leaves its memory to the others; one that comes is hoped to bring its own.
                room.host_bytes =
                    room.host_bytes.saturating_mul(rooms.len() as u64) / num_here as u64;
            }
            room
        })
    }

    /// Whether some ranks that have just entered have no room for their fields. These end here, while the others still
    /// have all that they gave them.
    fn turns_away(
        &self,
        model: &Model,
        choice: &Choice,
        setting: &Setting,
        offers: &[Offer],
        world: &WorldPlan,
    ) -> Result<bool, Trouble> {
        let has_worked = offers.iter().any(|offer| offer.has_timings);
        let is_too_small = |rank: usize| {
            has_worked
                && !offers[rank].has_timings
                && choice.best.needs[rank].fill(setting.ranks[rank].room) > 1.0
        };
        if is_too_small(world.plan.rank as usize) {
            let why = partition::shortage(model, setting, &self.spec.workers);
            return Err(Trouble::Fault(why.unwrap_or_else(|| {
                "this rank has no room for its part of the model".to_owned()
            })));
        }
        Ok((0..offers.len()).any(is_too_small))
    }

    /// Ends a new world that is too small: the job waits for more ranks where it may have them, and else fails.
    fn lacks_room(&self, world: &WorldPlan, fewest: Option<u32>, reason: String) -> Trouble {
        let fewest = match fewest {
            Some(fewest) if fewest < world.plan.size => {
                let advice =
                    format!("; or run {fewest} of these ranks, with --workers or workers.max");
                return Trouble::Failed(reason + &advice);
            }
            Some(fewest) if fewest > world.plan.size && fewest <= self.spec.workers.max => fewest,
            _ => return Trouble::Failed(reason),
        };
        report(&self.process, world.plan.generation, needing(fewest));
        // All ranks come to this by themselves, and none is to be told to close before it has.
        let cause = Cause {
            reason,
            paused: true,
            ..Cause::default()
        };
        self.machine(|machine| machine.close(world.plan.generation, cause));
        Trouble::Closed
    }
}

/// Tells the coordinator, unless that has made another world since.
pub(crate) fn report<P: Process>(process: &P, generation: u64, arrangement: v1::Arrangement) {
    process.tell(|control| {
        if control.key().generation == generation {
            control.report(Report::Arranged(arrangement));
        }
    });
}

/// What every rank tells, since any may be the one that is left.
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
