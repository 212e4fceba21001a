//! Decides when the leader runs a planning pass, which reads every open job. A stable cluster needs
//! none until a deadline, and a long queue gets at most one per tick.

use muster_cluster::Timeouts;
use muster_cluster::state::ClusterState;
use muster_consensus::Membership;
use muster_planner::{Deadline, Observed};
use muster_proto::v1;
use v1::from_worker::Message as FromWorker;

use crate::io::{Input, Now, TICK_MS};
use crate::leader::LeaderState;

/// Every additional `JOBS_PER_TICK` open jobs add one tick to the interval between the leader's
/// periodic decisions. An open job is one that has not ended.
const JOBS_PER_TICK: u64 = 1_000;

/// The maximum number of ticks that open jobs can add to that interval.
const MAX_EXTRA_TICKS: u64 = 8;

/// The interval of [`Deadline::Periodic`]. It is the precision of backoffs and grace periods, and
/// the delay of a response to step timings.
const PERIODIC_INTERVAL_TICKS: u64 = 500 / TICK_MS;

/// The number of open jobs from which routine changes share a planning pass.
const LONG_QUEUE_THRESHOLD: usize = 100;

/// The state from which the next periodic decision is scheduled.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The number of ticks since the last periodic decision.
    num_ticks: u64,
    /// The deadline of the last plan. `None` if it left a transition in progress, or if something
    /// has changed since.
    stable_until: Option<Deadline>,
    has_planned_in_tick: bool,
    pub(super) num_passes: u64,
}

impl Pacing {
    /// Counts a tick, or notes an input that may change the next decision.
    pub(super) fn note_input(&mut self, input: &Input) {
        match input {
            Input::Tick => {
                self.num_ticks += 1;
                self.has_planned_in_tick = false;
            }
            Input::Record(_) => self.stable_until = self.stable_until.and(Some(Deadline::Periodic)),
            // These change a decision only through the entries that they cause to be applied.
            Input::Persisted { .. }
            | Input::Peer { .. }
            | Input::Unreachable(_)
            | Input::Read { .. }
            | Input::Printed(_)
            | Input::FromWorker {
                message: FromWorker::Heartbeat(_),
                ..
            } => {}
            _ => self.note_change(),
        }
    }

    pub(super) fn note_change(&mut self) {
        self.stable_until = None;
    }

    /// Whether the last plan still holds, and left no transition in progress.
    pub(super) fn is_stable(&self) -> bool {
        self.stable_until.is_some()
    }

    /// Whether a periodic decision is due.
    pub(super) fn is_decision_due(
        &mut self,
        state: &ClusterState,
        leader: &LeaderState,
        timeouts: Timeouts,
        now: Now,
        stamp_ms: u64,
    ) -> bool {
        let num_open = state.num_open_jobs() as u64;
        let num_ticks = self.num_ticks;
        if num_ticks <= (num_open / JOBS_PER_TICK).min(MAX_EXTRA_TICKS) {
            return false;
        }
        let is_outdated = match self.stable_until {
            None => true,
            Some(Deadline::Periodic) => num_ticks >= PERIODIC_INTERVAL_TICKS,
            Some(Deadline::At(deadline_ms)) => stamp_ms >= deadline_ms,
            Some(Deadline::Never) => false,
        };
        let has_expired_report = || leader.pools.is_some() && leader.pools_report(now).is_none();
        let is_due =
            is_outdated || has_changed_connectivity(leader, timeouts, now) || has_expired_report();
        if is_due {
            self.num_ticks = 0;
        }
        is_due
    }

    /// Whether a pass may run before the next tick. The recovery of a world never waits for one.
    pub(super) fn may_plan(&self, state: &ClusterState, observed: &Observed) -> bool {
        let is_recovering = || {
            let mut worlds = observed.worlds.iter();
            worlds.any(|(name, world)| {
                let has_closed = !world.exits.is_empty() || !world.close_reports.is_empty();
                has_closed && state.jobs[name].has_world()
            })
        };
        !self.has_planned_in_tick || !has_long_queue(state) || is_recovering()
    }

    /// Schedules the next pass. It runs on the next tick if a short timeout is involved: a world
    /// that is closing or gathering ranks, or a proposal that has not been applied.
    pub(super) fn record_plan(
        &mut self,
        deadline: Deadline,
        leader: &LeaderState,
        membership: &Membership,
    ) {
        let is_gathering = leader.waits.values().any(|wait| wait.waits_for_more_ranks);
        let is_stable = leader.in_flight.is_empty()
            && !leader.is_deferred
            && leader.closing.is_empty()
            && !is_gathering;
        // The duties that the planner does not know about.
        let has_timer = leader.start_failures.has_suspects()
            || !leader.stranded.is_empty()
            || !membership.learners.is_empty();
        // A pass may change its own inputs, so the first one after a change is never the last.
        let follows_change = self.stable_until.is_none();
        let deadline = if has_timer || follows_change {
            Deadline::Periodic
        } else {
            deadline
        };
        self.stable_until = is_stable.then_some(deadline);
        self.has_planned_in_tick = true;
        self.num_passes += 1;
    }
}

pub(super) fn has_long_queue(state: &ClusterState) -> bool {
    state.num_open_jobs() >= LONG_QUEUE_THRESHOLD
}

/// Whether a worker has missed its heartbeats, or sends them again, since the last decision.
fn has_changed_connectivity(leader: &LeaderState, timeouts: Timeouts, now: Now) -> bool {
    leader.links.iter().any(|(_, link)| {
        let silent_ms = now.monotonic_ms.saturating_sub(link.last_seen_ms);
        let is_responsive = silent_ms <= timeouts.detect_ms;
        is_responsive != leader.observed.connected.contains_key(&link.worker)
    })
}
