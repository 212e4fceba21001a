//! The status of each rank of a running world, as far as the leader can tell: death is proof,
//! silence is not. What becomes of the world is decided elsewhere.

use std::collections::BTreeSet;

use super::distrust;
use super::observed::Observed;
use super::observed_world::{Closed, ObservedWorld, Standby};
use super::timeouts::Timeouts;
use crate::ids::{JobName, ProcessId, RankId, WorkerName};
use crate::state::{ClusterState, Job, Placement, ProgramFailure, Seat, World};

/// A job that has a world, with all that its next decision follows from.
pub(super) struct RunningJob<'a> {
    pub(super) name: &'a JobName,
    pub(super) job: &'a Job,
    /// The observations of the job's world; `None` where there are none of its generation.
    pub(super) observed_world: Option<&'a ObservedWorld>,
    pub(super) state: &'a ClusterState,
    pub(super) observed: &'a Observed,
    pub(super) timeouts: Timeouts,
    pub(super) now_ms: u64,
}

/// The status of one rank of a world.
pub(super) enum RankStatus<'a> {
    /// Nothing is known against the rank, and it has not closed.
    Alive,
    Closed(&'a Closed),
    /// The rank's worker is not connected, which proves nothing yet.
    Silent,
    /// The others need not wait for the rank where they have a state without it; but it may come
    /// back with the state that it holds.
    Missed(String),
    /// The rank is known to be no more, or is given up.
    Gone(String),
}

/// Whether a worker is connected, in the life that a process was started in.
enum Presence {
    Connected,
    Restarted,
    SilentForMs(u64),
}

impl<'a> RunningJob<'a> {
    /// Returns the first program failure in the job's current world.
    pub(super) fn program_failure(&self) -> Option<ProgramFailure> {
        self.observed_world?.program_failure
    }

    /// The fewest ranks that have room for the job's model, as far as that is known.
    pub(super) fn fewest_ranks(&self) -> usize {
        let fewest = self.observed_world.map_or(0, |seen| seen.fewest_ranks);
        fewest.min(self.job.spec.num_shards) as usize
    }

    /// The fewest and the most ranks that the job is to have: a world without room for the model would lose its state.
    pub(super) fn bounds(&self) -> (usize, usize) {
        let (workers, fewest) = (self.job.spec.workers, self.fewest_ranks());
        (
            fewest.max(workers.min as usize),
            fewest.max(workers.max as usize),
        )
    }

    /// The status of each rank of the world, by rank.
    pub(super) fn statuses(&self, world: &World) -> Vec<RankStatus<'a>> {
        let ranks = (0u32..).map(RankId).zip(&world.ranks);
        let is_given_up = self.job.abandoned == Some(world.generation);
        ranks
            .map(|(rank, placement)| match self.status(rank, placement) {
                RankStatus::Silent | RankStatus::Missed(_) if is_given_up => {
                    RankStatus::Gone("an operator said that it will not come back".to_owned())
                }
                status => status,
            })
            .collect()
    }

    fn status(&self, rank: RankId, placement: &Placement) -> RankStatus<'a> {
        let (worker, observed_world) = (&placement.seat.worker, self.observed_world);
        if let Some(how) = observed_world.and_then(|seen| seen.gone.get(&rank)) {
            return RankStatus::Gone(how.clone());
        }
        if let Some(why) = distrust::left_out(self.job, worker) {
            return RankStatus::Gone(why);
        }
        let anyone_closed = observed_world.is_some_and(|seen| !seen.closed.is_empty());
        let closed = observed_world.and_then(|seen| seen.closed.get(&rank));
        match (self.presence(&placement.seat), closed) {
            (Presence::Restarted, _) => {
                RankStatus::Gone(format!("worker {worker} came back as a new process"))
            }
            (Presence::SilentForMs(ms), _) if ms > self.timeouts.fallback_after_ms => {
                RankStatus::Gone(format!("worker {worker} is silent for {} s", ms / 1000))
            }
            // A rank of a world that others have closed can complete nothing in it, and is fenced
            // when it comes back.
            (Presence::SilentForMs(ms), _)
                if anyone_closed && self.counted_ms(rank, ms) > self.timeouts.detect_ms =>
            {
                RankStatus::Missed(format!(
                    "worker {worker} is silent, and the world is closed"
                ))
            }
            (_, Some(closed)) => RankStatus::Closed(closed),
            (Presence::SilentForMs(_), None) => RankStatus::Silent,
            (Presence::Connected, None) => self.unanswered(placement.process, anyone_closed),
        }
    }

    /// How much of a silence of `ms` counts against a rank of a world that others have closed: all
    /// of it where one of them misses the rank, too. Else the rank worked with them until then, and
    /// only its worker was silent, which may be back in a moment.
    fn counted_ms(&self, rank: RankId, ms: u64) -> u64 {
        let Some(observed_world) = self.observed_world else {
            return ms;
        };
        let mut closed = observed_world.closed.values();
        if closed.any(|closed| closed.lost.contains(&rank)) {
            return ms;
        }
        let since = observed_world.closing_since_ms;
        since.map_or(ms, |since| ms.min(self.now_ms.saturating_sub(since)))
    }

    /// The status of a rank whose worker is connected, and that has not reported what it holds.
    fn unanswered(&self, process: ProcessId, anyone_closed: bool) -> RankStatus<'a> {
        let since = self.observed_world.and_then(|seen| seen.closing_since_ms);
        let waited_ms = since.map_or(0, |since| self.now_ms.saturating_sub(since));
        let pace = self
            .observed_world
            .and_then(|seen| seen.speed.paces.get(&process));
        let pace = pace.copied().unwrap_or_default();
        if waited_ms > self.timeouts.fallback_after_ms {
            RankStatus::Gone(format!("it does not answer for {} s", waited_ms / 1000))
        } else if anyone_closed && waited_ms > self.timeouts.answer_ms(pace.updating_us) {
            RankStatus::Missed("it does not answer".to_owned())
        } else {
            RankStatus::Alive
        }
    }

    fn presence(&self, seat: &Seat) -> Presence {
        match self.observed.connected.get(&seat.worker) {
            Some(life) if *life == seat.incarnation => Presence::Connected,
            Some(_) => Presence::Restarted,
            None => {
                let since = self.observed.silent_since_ms.get(&seat.worker).copied();
                let since = since.unwrap_or(self.now_ms);
                Presence::SilentForMs(self.now_ms.saturating_sub(since))
            }
        }
    }

    /// Whether the worker that runs a process is connected, so that it could end the process.
    pub(super) fn is_in_reach(&self, placement: &Placement) -> bool {
        matches!(self.presence(&placement.seat), Presence::Connected)
    }

    /// Why a process cannot be counted on, if so: its worker is not connected.
    pub(super) fn why_away(&self, seat: &Seat) -> Option<String> {
        let worker = &seat.worker;
        match self.presence(seat) {
            Presence::Restarted => Some(format!("worker {worker} came back as a new process")),
            Presence::SilentForMs(ms) if ms > self.timeouts.detect_ms => {
                Some(format!("worker {worker} is silent"))
            }
            Presence::Connected | Presence::SilentForMs(_) => None,
        }
    }

    /// Whether the process of a rank is proved to have ended, so that its device is free again.
    pub(super) fn has_ended(&self, rank: RankId, placement: &Placement) -> bool {
        let is_gone = |seen: &ObservedWorld| seen.gone.contains_key(&rank);
        self.observed_world.is_some_and(is_gone)
            || matches!(self.presence(&placement.seat), Presence::Restarted)
    }

    /// The processes that are prepared to enter a world, oldest first.
    pub(super) fn prepared(&self) -> Vec<ProcessId> {
        let waiting = self.waiting();
        waiting.map(|(process, _)| process).collect()
    }

    /// The prepared processes that do not follow yet, so that nothing is known of whom they reach.
    pub(super) fn not_following(&self) -> Vec<ProcessId> {
        let waiting = self.waiting();
        let ready = waiting.filter(|(_, standby)| **standby == Standby::Ready);
        ready.map(|(process, _)| process).collect()
    }

    /// The processes that may enter a world beside those that stay, without being waited for: they
    /// follow, and all of them reach each other. Oldest first.
    pub(super) fn entering(&self, staying: &BTreeSet<ProcessId>) -> Vec<ProcessId> {
        if !self.job.spec.standbys_follow() {
            return self.prepared();
        }
        let mut entering: Vec<(ProcessId, &BTreeSet<ProcessId>)> = Vec::new();
        for (process, standby) in self.waiting() {
            let Standby::Follows { reached } = standby else {
                continue;
            };
            // Of two processes that wait, one has called the other.
            let reaches = |(other, theirs): &(ProcessId, &BTreeSet<ProcessId>)| {
                reached.contains(other) || theirs.contains(&process)
            };
            if staying.is_subset(reached) && entering.iter().all(reaches) {
                entering.push((process, reached));
            }
        }
        entering.into_iter().map(|(process, _)| process).collect()
    }

    /// The standbys that can be counted on, and how far each is, oldest first.
    fn waiting(&self) -> impl Iterator<Item = (ProcessId, &'a Standby)> {
        let usable = self.job.standbys.iter().filter(|(_, seat)| {
            let is_connected = matches!(self.presence(seat), Presence::Connected);
            is_connected && !self.must_leave(&seat.worker)
        });
        usable.filter_map(|(process, _)| {
            let standby = self.observed_world?.standbys.get(process)?;
            (!matches!(standby, Standby::Gone(_))).then_some((*process, standby))
        })
    }

    /// Whether the job is to leave a worker: an operator drains it, or the job does not trust it.
    pub(super) fn must_leave(&self, worker: &WorkerName) -> bool {
        self.state.draining.contains(worker) || self.job.distrusted.contains_key(worker)
    }
}
