//! Plans the world that replaces a closed world of replica groups.

use std::collections::BTreeSet;

use muster_cluster::ids::{ProcessId, RankId};
use muster_cluster::state::{
    CatchUp, DeviceLocation, Phase, Placement, RankRecovery, RecoveryPlan, World,
};
use muster_cluster::tree::IndexRange;

use super::members::Members;
use super::{NextWorld, Survivor, survivors};
use crate::groups::capacity::{Sizes, is_leaving};
use crate::groups::holdings::{SurvivingState, awaited_rank, highest_step};
use crate::groups::packing::pack;
use crate::groups::roster::{Candidate, Shape, arrange};
use crate::rank_status::{RankStatus, RunningJob};
use crate::suspect_shards;
use crate::verdict::{Verdict, closing};

/// The number of consecutive worlds without progress before the backoff begins. Each death of a
/// program closes a world, and the ranks themselves give up after five.
const NUM_IMMEDIATE_RETRIES: u32 = 5;

/// The number of worlds without progress after which lost connections count as broken links.
const BROKEN_LINK_WORLDS: u32 = 3;

/// The time that an elastic group waits for a device, such as that of a restarting worker, after the
/// time in which a frozen rank is detected.
const SHRINK_DELAY_MS: u64 = 2_000;

/// The time that a lone group waits for another machine before it tests a dead link again.
const RETEST_DELAY_MS: u64 = 30_000;

/// Decides what follows a world whose ranks have all reported, failed or become unreachable.
pub(crate) fn decide<'a>(
    running: &'a RunningJob<'a>,
    world: &'a World,
    statuses: Vec<RankStatus<'a>>,
    reason: String,
    sizes: Sizes,
) -> Verdict {
    if let Some(state) = SurvivingState::find(&statuses, sizes) {
        let next_world = NextWorld {
            running,
            closed_world: world,
            survivors: survivors(world, &statuses),
            statuses,
            step: state.step,
            reason,
        };
        return next_world.decide_groups(&state, sizes);
    }
    if let Some(rank) = awaited_rank(running, world, &statuses, sizes) {
        let message = format!(
            "{reason}; waiting for rank {rank} on {} because the reachable ranks have only a part \
             of the training state",
            world.ranks[rank].location.worker
        );
        return Verdict::Close(closing(&statuses, reason), Some(message));
    }
    let step = highest_step(&statuses).or_else(|| running.observed_world?.applied_steps);
    let step = step.unwrap_or(world.first_step);
    // The job may reach this step again and again, so a program's death counts like a rank's.
    let suspects = suspect_shards::after_lost_group(running.job, step);
    Verdict::FallBack(
        format!("{reason}; no complete copy of the state remains"),
        Some(suspects),
    )
}

impl<'a> NextWorld<'a> {
    fn decide_groups(&self, state: &SurvivingState, sizes: Sizes) -> Verdict {
        let job = self.running.job;
        let num_without_progress = self.num_without_progress();
        if let Some(wait) = self.back_off(num_without_progress, NUM_IMMEDIATE_RETRIES) {
            return wait;
        }
        let mut disconnected = Vec::new();
        if num_without_progress >= BROKEN_LINK_WORLDS && self.running.program_failure().is_none() {
            disconnected = self.remove_disconnected(&mut self.survivors.clone(), sizes.min);
        }
        let candidates = self.candidates(state, &disconnected, sizes);
        let ranks = match self.choose_ranks(candidates, sizes) {
            Ok(ranks) => ranks,
            Err(wait) => return self.wait(format!("{}; {wait}", self.reason)),
        };
        let processes: BTreeSet<ProcessId> = ranks.iter().map(|rank| rank.process).collect();
        let stays = |survivor: &Survivor<'_>| processes.contains(&survivor.placement.process);
        disconnected.retain(|survivor| !stays(survivor));
        let joining = ranks.iter().filter(|candidate| candidate.rank.is_none());
        let members = Members {
            survivors: self.survivors.iter().copied().filter(stays).collect(),
            joining: joining.map(|candidate| candidate.process).collect(),
            disconnected,
            leaving: Vec::new(),
        };
        let suspects = if state.active_groups.is_empty() && self.has_lost_a_rank() {
            Some(suspect_shards::after_lost_group(job, self.step))
        } else {
            job.suspect_shards.clone().filter(|it| it.step >= self.step)
        };
        self.start(self.group_world(&ranks), &members, suspects)
    }

    /// Returns the survivors in rank order, and then the standbys that may join.
    fn candidates(
        &self,
        state: &SurvivingState,
        disconnected: &[Survivor<'a>],
        sizes: Sizes,
    ) -> Vec<Candidate<'a>> {
        let running = self.running;
        let is_running = running.job.phase == Phase::Running;
        let leaving = self
            .survivors
            .iter()
            .filter(|it| is_leaving(running, it.placement));
        let leaving: BTreeSet<usize> = leaving
            .chain(disconnected)
            .map(|it| it.rank.0 as usize)
            .collect();
        // An elastic group restarts from copies of its state in order to grow.
        let has_shrunk = sizes.group < sizes.groups.size as usize;
        // A stopping job may need a whole group too, to repeat its last update from the copies.
        let needs_members = is_running || state.active_groups.is_empty();
        let may_join = needs_members && !(has_shrunk && state.shadow_holders.is_empty());
        let needed = self.needed_ranks(state, &leaving, sizes);
        let candidate = |process, location: &'a DeviceLocation, rank: Option<usize>| Candidate {
            process,
            location,
            host: running
                .state
                .nodes
                .get(&location.worker)
                .map(|node| node.host.as_str()),
            rank,
            is_needed: rank.is_some_and(|rank| !is_running || needed.contains(&rank)),
            is_active: rank.is_some_and(|rank| state.active_groups.contains(&(rank / sizes.group))),
            is_leaving: rank.is_some_and(|rank| leaving.contains(&rank)),
        };
        let survivors = self.survivors.iter().map(
            |Survivor {
                 rank, placement, ..
             }| {
                candidate(
                    placement.process,
                    &placement.location,
                    Some(rank.0 as usize),
                )
            },
        );
        let ready = running.ready_standbys().into_iter().filter(|_| may_join);
        let ready = ready.map(|process| {
            let location = &running.job.standbys[&process];
            (&location.worker, candidate(process, location, None))
        });
        let ready = pack(ready.collect(), sizes.groups.size as usize, running.state);
        survivors
            .chain(ready.into_iter().map(|(_, standby)| standby))
            .collect()
    }

    /// Chooses ranks that together have the state, avoiding those that are leaving.
    fn needed_ranks(
        &self,
        state: &SurvivingState,
        leaving: &BTreeSet<usize>,
        sizes: Sizes,
    ) -> BTreeSet<usize> {
        let groups = state.active_groups.iter();
        let groups = groups.map(|group| group * sizes.group..(group + 1) * sizes.group);
        let group = groups.min_by_key(|ranks| leaving.range(ranks.clone()).next().is_some());
        let mut needed: BTreeSet<usize> = group.into_iter().flatten().collect();
        let positions = state
            .shadow_holders
            .iter()
            .filter(|_| state.active_groups.is_empty());
        // Ranks that lag learn of the last commit from one that has made it.
        let up_to_date = self.survivors.iter().filter(|it| self.is_at_step(it));
        let up_to_date: BTreeSet<usize> = up_to_date.map(|it| it.rank.0 as usize).collect();
        for holders in positions.chain([&up_to_date]) {
            if needed.is_disjoint(holders) {
                needed.extend(holders.iter().min_by_key(|rank| leaving.contains(*rank)));
            }
        }
        needed
    }

    /// Returns the next world's ranks in order, or the reason for waiting.
    fn choose_ranks(
        &self,
        mut candidates: Vec<Candidate<'a>>,
        sizes: Sizes,
    ) -> Result<Vec<Candidate<'a>>, String> {
        // The job leaves a worker only if it keeps its minimum size.
        let stays = |candidate: &Candidate<'_>| candidate.is_needed || !candidate.is_leaving;
        let keeps_minimum = candidates.iter().copied().filter(stays).count() >= sizes.min;
        // A machine with a dead link is as useless as one that has failed.
        let has_active_group = candidates.iter().any(|candidate| candidate.is_active);
        let drops_bad_link = self.has_found_bad_link()
            && (has_active_group || self.expects_standbys(RETEST_DELAY_MS));
        if keeps_minimum || drops_bad_link {
            candidates.retain(stays);
        }
        let mut num_members = sizes.num_members(candidates.len());
        if candidates.iter().any(|candidate| candidate.is_active) {
            num_members = num_members.max(sizes.group);
        } else if self.running.job.phase == Phase::Running {
            let wanted = sizes.group.min(sizes.max);
            let required = if self.expects_standbys(SHRINK_DELAY_MS) {
                wanted
            } else {
                wanted.min(sizes.min)
            };
            if num_members < required {
                return Err(format!(
                    "waiting for workers: the replica group has {} of {required} members, which \
                     keep its state",
                    candidates.len()
                ));
            }
        }
        let size = sizes.groups.size_in(num_members as u32) as usize;
        let shape = Shape {
            old_size: sizes.group,
            size,
            num_groups: num_members / size,
        };
        let (mut ranks, mut idle) = arrange(&candidates, shape);
        // After a failure, the job has not had the time to start standbys.
        let num_joining = ranks
            .iter()
            .filter(|candidate| candidate.rank.is_none())
            .count();
        let expects_group = num_members < sizes.max
            && (!self.is_planned() || self.running.job.standbys.len() > num_joining);
        idle.retain(|it| it.is_needed || (expects_group && it.rank.is_some() && !it.is_leaving));
        ranks.extend(idle);
        Ok(ranks)
    }

    fn group_world(&self, ranks: &[Candidate<'_>]) -> World {
        let shards = IndexRange::new(0, self.running.job.spec.num_shards);
        let placements = ranks.iter().map(|candidate| Placement {
            process: candidate.process,
            location: candidate.location.clone(),
            shards,
        });
        // The ranks ignore these parts. They mark the newcomers, whose early exits count against
        // their workers.
        let parts = ranks.iter().map(|candidate| RankRecovery {
            shards: Vec::new(),
            catch_up: candidate.rank.is_none().then(|| CatchUp::State {
                from: vec![RankId(0)],
            }),
        });
        World {
            history: self.closed_world.history,
            generation: self.closed_world.generation.next(),
            first_step: self.step,
            ranks: placements.collect(),
            recovery: Some(RecoveryPlan {
                evaluated: false,
                parts: parts.collect(),
                moves: Vec::new(),
                gather: false,
            }),
            segments: Vec::new(),
        }
    }
}
