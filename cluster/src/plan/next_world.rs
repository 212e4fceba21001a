//! Decides on the world that heals a closed one: which ranks are in it, or why it has to wait. What
//! each of its ranks does first is decided elsewhere.

use std::collections::BTreeSet;

use super::finish::{finish, holdings, kept};
use super::observed_world::Closed;
use super::rank_status::{RankStatus, RunningJob};
use super::segments::{self, RankSegments};
use super::verdict::{Verdict, closing};
use super::{balance, poison};
use crate::command::Command;
use crate::ids::{ProcessId, RankId, Step};
use crate::job::spec::Redundancy;
use crate::state::{Phase, Placement, Seat, World};
use crate::tree::Run;

/// A state of this size crosses between machines in some tenths of a second.
const SMALL_STATE_BYTES: u64 = 256 << 20;

/// The next world of a job in the making: it follows from what the ranks of the closed one have
/// reported.
pub(super) struct NextWorld<'a> {
    pub(super) running: &'a RunningJob<'a>,
    /// The world that is to be healed.
    pub(super) closed_world: &'a World,
    /// The status of each rank of the closed world, by rank.
    pub(super) statuses: Vec<RankStatus<'a>>,
    /// The ranks that may go on, by rank; at least one has a state.
    pub(super) survivors: Vec<Survivor<'a>>,
    /// The newest step that any survivor is at.
    pub(super) step: Step,
    /// Why the world was closed.
    pub(super) reason: String,
}

/// A rank that may go on in the next world.
#[derive(Clone, Copy)]
pub(super) struct Survivor<'a> {
    rank: RankId,
    placement: &'a Placement,
    pub(super) closed: &'a Closed,
}

/// The members of the next world.
struct Members<'a> {
    /// The ranks that go on, those without a state behind the others.
    survivors: Vec<Survivor<'a>>,
    /// The standbys that enter the world.
    entering: Vec<ProcessId>,
    /// The survivors that are left out, since not all others reach them.
    cut: Vec<Survivor<'a>>,
    /// The survivors that stay for one more world only, to hand over the state that nobody else
    /// has.
    leaving: Vec<RankId>,
}

/// The ranks that have reported what they hold.
pub(super) fn survivors<'a>(world: &'a World, statuses: &[RankStatus<'a>]) -> Vec<Survivor<'a>> {
    let ranks = (0u32..).map(RankId).zip(&world.ranks).zip(statuses);
    let survivors = ranks.filter_map(|((rank, placement), status)| match status {
        RankStatus::Closed(closed) => Some(Survivor {
            rank,
            placement,
            closed,
        }),
        _ => None,
    });
    survivors.collect()
}

impl<'a> NextWorld<'a> {
    /// Decides on the world that goes on with the survivors' state, on the end of a job that cannot
    /// go on, or on a wait.
    pub(super) fn decide(self) -> Verdict {
        let running = self.running;
        let num_fruitless = self.num_fruitless();
        let restarts = running.job.spec.restarts;
        if restarts.is_some_and(|most| num_fruitless > most) {
            return self.fail(num_fruitless);
        }
        if restarts.is_none()
            && let Some(wait) = self.back_off(num_fruitless)
        {
            return wait;
        }
        let Members {
            survivors,
            entering,
            cut,
            leaving,
        } = match self.choose_members(num_fruitless) {
            Ok(members) => members,
            Err(wait) => return self.wait(wait),
        };
        let num_shards = running.job.spec.num_shards;
        let held = self.survivors.iter();
        let held = held.flat_map(|one| holdings(one.closed, self.step, num_shards));
        let held: Vec<Run> = held.collect();
        let poison = poison::next(running, self.closed_world, &self.statuses, self.step, &held);
        if let Some(outcome) = poison::end(
            running.job,
            running.observed_world,
            poison.as_ref(),
            &self.reason,
        ) {
            return Verdict::Heal(Command::Finish {
                job: running.name.clone(),
                generation: running.job.generation,
                outcome,
            });
        }
        let mut reason = match restarts {
            Some(_) => format!("{}; all ranks begin anew", self.reason),
            None => format!("{}; goes on at step {}", self.reason, self.step),
        };
        for one in cut {
            let (rank, worker) = (one.rank, &one.placement.seat.worker);
            reason += &format!("; without rank {rank} on {worker}, which not all others reach");
        }
        for process in &entering {
            reason += &format!("; {} enters", running.job.standbys[process].worker);
        }
        Verdict::Heal(Command::StartWorld {
            job: running.name.clone(),
            world: self.world(&survivors, &entering, &leaving),
            reason,
            predecessor_progressed: self.progressed() || self.is_planned(),
            poison,
        })
    }

    /// Ends a job whose ranks began anew as often as they may.
    fn fail(&self, num_worlds: u32) -> Verdict {
        let reason = last_failure(&self.reason, num_worlds);
        let program_failure = self.running.program_failure();
        Verdict::Heal(Command::Finish {
            job: self.running.name.clone(),
            generation: self.running.job.generation,
            outcome: self.running.job.failed(reason, program_failure),
        })
    }

    fn world(
        &self,
        survivors: &[Survivor<'_>],
        entering: &[ProcessId],
        leaving: &[RankId],
    ) -> World {
        let job = self.running.job;
        let staying = survivors.iter().map(|one| one.placement);
        let staying = staying.map(|placement| (placement.process, &placement.seat));
        let joining = entering.iter();
        let joining = joining.map(|process| (*process, &job.standbys[process]));
        let seats: Vec<(ProcessId, &Seat)> = staying.chain(joining).collect();
        let processes = seats.iter().map(|(process, _)| *process);
        let speeds = balance::speeds(self.running, processes);
        let runs = balance::divide(job.spec.num_shards, &speeds);
        let ranks = seats.into_iter().zip(runs);
        let ranks = ranks.map(|((process, seat), shards)| Placement {
            process,
            seat: seat.clone(),
            shards,
        });
        let closed: Vec<&Closed> = survivors.iter().map(|one| one.closed).collect();
        let mut finish = finish(&closed, entering.len(), self.step, &job.spec);
        // Too few ranks make a world only to stop a job: they need their room for its checkpoint, and not for shadows.
        let redundancy = match finish.parts.len() < self.running.fewest_ranks() {
            true => Redundancy::None,
            false => job.spec.workers.redundancy,
        };
        let mut holders = Vec::new();
        if redundancy.is_shared() {
            let has = kept(&closed, self.step).into_iter().zip(survivors);
            let mut by_rank: Vec<RankSegments> = has
                .map(|(has, one)| RankSegments {
                    has: has.to_vec(),
                    leaves: leaving.contains(&one.rank),
                })
                .collect();
            by_rank.resize(finish.parts.len(), RankSegments::default());
            let division = segments::divide(redundancy, job.spec.workers.partition, &by_rank);
            holders = division.holders;
            finish.moves = division.moves;
        }
        World {
            history: self.closed_world.history,
            generation: self.closed_world.generation.next(),
            first_step: self.step,
            ranks: ranks.collect(),
            finish: Some(finish),
            segments: holders,
        }
    }

    /// The members of the next world, or why there is none yet.
    fn choose_members(&self, num_fruitless: u32) -> Result<Members<'a>, String> {
        let (min, max) = self.bounds();
        let mut survivors = self.survivors.clone();
        let mut entering = self.entering(min);
        let cut = if num_fruitless > 0 {
            self.cut_bad_links(&mut survivors, min.saturating_sub(entering.len()))
        } else {
            Vec::new()
        };
        let max = max.max(self.let_drain(&mut survivors, min.saturating_sub(entering.len())));
        // Ranks at the step are the last to leave. Among those that go on the order of ranks stays:
        // the lowest one has records that the coordinator has not acknowledged yet.
        let leaves = |one: &Survivor<'_>| self.running.must_leave(&one.placement.seat.worker);
        survivors.sort_by_key(|one| (!self.is_at_step(one), leaves(one)));
        survivors.truncate(max);
        let leaving = self.hand_over(&mut survivors, entering.len());
        survivors.sort_by_key(|one| (one.closed.step.is_none(), one.rank));
        let num_shards = self.running.job.spec.num_shards as usize;
        let room = (max + leaving.len()).min(num_shards);
        entering.truncate(room.saturating_sub(survivors.len()));
        let size = survivors.len() + entering.len();
        if size < min {
            let why = match size < self.running.fewest_ranks() {
                true => "; fewer have no room for the model",
                false => "",
            };
            return Err(format!(
                "{}; waits for workers: {size} of at least {min} are there, and keep their state{why}",
                self.reason
            ));
        }
        Ok(Members {
            survivors,
            entering,
            cut,
            leaving,
        })
    }

    /// Adds the survivors that alone have a segment of the optimizer's state, for one more world.
    /// Returns all that are in it only to hand segments over.
    fn hand_over(&self, chosen: &mut Vec<Survivor<'a>>, num_entering: usize) -> Vec<RankId> {
        if !self.running.job.spec.workers.redundancy.is_shared() {
            return Vec::new();
        }
        let leaves = |one: &Survivor<'_>| self.running.must_leave(&one.placement.seat.worker);
        let stays = |one: &Survivor<'_>| !leaves(one) && self.is_at_step(one);
        let mut leaving: Vec<RankId> = Vec::new();
        let num_keeping = chosen.iter().filter(|one| !leaves(one)).count() + num_entering;
        if chosen.iter().any(stays) && num_keeping >= self.running.fewest_ranks() {
            leaving.extend(chosen.iter().filter(|one| leaves(one)).map(|one| one.rank));
        }
        let num_lost = |ranks: &[Survivor<'_>]| {
            let closed: Vec<&Closed> = ranks.iter().map(|one| one.closed).collect();
            segments::lost(kept(&closed, self.step).into_iter()).len()
        };
        let mut lost = num_lost(chosen);
        let others = self.survivors.iter();
        let mut others: Vec<Survivor<'a>> = others
            .filter(|one| chosen.iter().all(|other| other.rank != one.rank))
            .copied()
            .collect();
        // Ranks at the step come first, since they may have the vector that moves others on.
        others.sort_by_key(|one| (!self.is_at_step(one), one.rank));
        for one in others {
            chosen.push(one);
            let left = num_lost(chosen);
            if left < lost || (lost > 0 && self.is_at_step(&one)) {
                lost = left;
                leaving.push(one.rank);
            } else {
                chosen.pop();
            }
        }
        leaving
    }

    /// The standbys that may enter: those that follow. Where these are too few for a world, or
    /// where a rank died and the state is small, also those that still have to take the state, for
    /// which the others wait: where deaths come faster than a process can begin to follow, a world
    /// would wane.
    fn entering(&self, min: usize) -> Vec<ProcessId> {
        if !matches!(self.running.job.phase, Phase::Running) {
            return Vec::new();
        }
        let staying = self.survivors.iter();
        let staying = staying.filter(|one| !self.running.must_leave(&one.placement.seat.worker));
        let staying: BTreeSet<ProcessId> = staying.map(|one| one.placement.process).collect();
        let mut entering = self.running.entering(&staying);
        if self.is_death() && self.has_small_state() {
            let mut others = self.running.not_following();
            others.retain(|process| !entering.contains(process));
            entering.extend(others);
        }
        // Standbys that do not reach all others are the last choice.
        let num_missing = min.saturating_sub(staying.len() + entering.len());
        let mut others = self.running.prepared();
        others.retain(|process| !entering.contains(process));
        entering.extend(others.into_iter().take(num_missing));
        entering
    }

    /// Whether the world was closed since a rank is lost, and not to change its ranks.
    fn is_death(&self) -> bool {
        !self.is_planned() && self.survivors.len() < self.closed_world.ranks.len()
    }

    /// Whether the transfer of a state takes less time than a death costs anyway. Before the first
    /// checkpoint its size is not known, and little can be lost by a wrong guess.
    fn has_small_state(&self) -> bool {
        let newest = self.running.job.latest_manifest();
        newest.is_none_or(|manifest| manifest.bytes() <= SMALL_STATE_BYTES)
    }

    /// Takes out the survivors whose workers the job is to leave, where at least `min` others stay.
    /// Returns how many ranks the next world needs room for in any case.
    fn let_drain(&self, survivors: &mut Vec<Survivor<'a>>, min: usize) -> usize {
        let stays = |one: &Survivor<'_>| !self.running.must_leave(&one.placement.seat.worker);
        if survivors.iter().filter(|one| stays(one)).count() < min {
            return 0;
        }
        if survivors
            .iter()
            .any(|one| stays(one) && self.is_at_step(one))
        {
            survivors.retain(stays);
            return 0;
        }
        // All ranks at the step are to leave: one stays for another world, to give its state.
        let last = survivors.iter().find(|one| self.is_at_step(one));
        let last = last.map(|one| one.rank);
        survivors.retain(|one| stays(one) || Some(one.rank) == last);
        2.min(self.running.job.spec.num_shards as usize)
    }

    /// The fewest and the most ranks of the next world. A job that stops needs one to do so.
    fn bounds(&self) -> (usize, usize) {
        let job = self.running.job;
        let min = match job.phase {
            // A user may ask for more ranks than there are while a world runs: the job does not
            // stop for that.
            Phase::Running => {
                let asked = (job.spec.workers.min as usize).min(self.closed_world.ranks.len());
                asked.max(self.running.fewest_ranks())
            }
            _ => 1,
        };
        (min, self.running.bounds().1)
    }

    /// Takes out the survivors that miss most of the others, or are missed by them, until all that
    /// are left reach each other, or are only `min`.
    fn cut_bad_links(&self, survivors: &mut Vec<Survivor<'a>>, min: usize) -> Vec<Survivor<'a>> {
        let mut cut = Vec::new();
        while survivors.len() > min
            && let Some(worst) = self.worst_connected(survivors)
        {
            cut.push(survivors.remove(worst));
        }
        cut
    }

    /// The index of the first survivor to leave out for its bad links; the only one at the step
    /// never is.
    fn worst_connected(&self, survivors: &[Survivor<'_>]) -> Option<usize> {
        let misses =
            |one: &Survivor<'_>, other: &Survivor<'_>| one.closed.lost.contains(&other.rank);
        let num_bad = |one: &Survivor<'_>| {
            let others = survivors.iter().filter(|other| other.rank != one.rank);
            let bad = others.filter(|other| misses(one, other) || misses(other, one));
            bad.count()
        };
        let num_at_step = survivors.iter().filter(|one| self.is_at_step(one)).count();
        let is_spared = |one: &Survivor<'_>| num_at_step == 1 && self.is_at_step(one);
        let candidates = survivors.iter().enumerate();
        let candidates = candidates.filter(|(_, one)| num_bad(one) > 0 && !is_spared(one));
        let worst =
            candidates.max_by_key(|(_, one)| (num_bad(one), one.closed.step.is_none(), one.rank));
        worst.map(|(index, _)| index)
    }

    fn is_at_step(&self, one: &Survivor<'_>) -> bool {
        one.closed.step == Some(self.step)
    }

    fn progressed(&self) -> bool {
        self.running
            .observed_world
            .is_some_and(|seen| seen.progressed)
            || self.step > self.closed_world.first_step
    }

    fn is_planned(&self) -> bool {
        self.survivors.iter().all(|one| one.closed.paused)
    }

    /// How many worlds in a row, this one included, ended without a step and without a loss that
    /// would explain it.
    fn num_fruitless(&self) -> u32 {
        let all_are_there = self.survivors.len() == self.closed_world.ranks.len();
        if self.progressed() || self.is_planned() || !all_are_there {
            0
        } else {
            self.running.job.num_fruitless_worlds + 1
        }
    }

    /// The wait before the next world, where several in a row ended without a step: its ranks would
    /// only close again. Each wait is twice as long as the one before, until the job fails.
    fn back_off(&self, num_fruitless: u32) -> Option<Verdict> {
        let running = self.running;
        let doublings = num_fruitless.checked_sub(2)?;
        let pause_ms = running
            .timeouts
            .detect_ms
            .saturating_mul(1u64.checked_shl(doublings).unwrap_or(u64::MAX));
        if pause_ms > running.timeouts.fallback_after_ms {
            let poison = running.job.poison.clone();
            return Some(Verdict::FallBack(self.reason.clone(), poison));
        }
        let since = running
            .observed_world
            .and_then(|seen| seen.closing_since_ms);
        let waited_ms = running
            .now_ms
            .saturating_sub(since.unwrap_or(running.now_ms));
        (waited_ms < pause_ms).then(|| {
            self.wait(format!(
                "{}; waits for {pause_ms} ms before it tries again: {num_fruitless} worlds in a row \
                 applied no step",
                self.reason
            ))
        })
    }

    fn wait(&self, why: String) -> Verdict {
        // A worker that is connected can end the process of a missed rank, which frees its device.
        let ranks = self.closed_world.ranks.iter().zip(&self.statuses);
        let stuck = ranks.filter(|(placement, status)| {
            matches!(status, RankStatus::Missed(_)) && self.running.is_in_reach(placement)
        });
        Verdict::Wait {
            closing: closing(&self.statuses, self.reason.clone()),
            why,
            stuck: stuck.map(|(placement, _)| placement.process).collect(),
        }
    }
}

/// Returns the reason why a program failed permanently: the failure of its last world, with the
/// number of consecutive attempts.
pub(super) fn last_failure(why: &str, num_worlds: u32) -> String {
    match num_worlds {
        1 => why.to_owned(),
        num => format!("{why} (the last of {num} starts)"),
    }
}
