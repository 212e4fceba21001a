//! Decides when the leader runs a planning pass, which reads every open job. A stable cluster needs
//! none until a deadline, and a long queue gets at most one per tick.

use muster_planner::Deadline;
use muster_proto::v1::from_worker::Message as FromWorker;

use super::{Coordinator, Input, TICK_MS};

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
    num_passes: u64,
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
}

impl Coordinator {
    /// Whether a periodic decision is due.
    pub(super) fn is_decision_due(&mut self) -> bool {
        let num_open = self.state.num_open_jobs() as u64;
        let num_ticks = self.pacing.num_ticks;
        if num_ticks <= (num_open / JOBS_PER_TICK).min(MAX_EXTRA_TICKS) {
            return false;
        }
        let is_outdated = match self.pacing.stable_until {
            None => true,
            Some(Deadline::Periodic) => num_ticks >= PERIODIC_INTERVAL_TICKS,
            Some(Deadline::At(stamp_ms)) => self.stamp_ms(self.now) >= stamp_ms,
            Some(Deadline::Never) => false,
        };
        let is_due =
            is_outdated || self.has_changed_connectivity() || self.has_expired_pools_report();
        if is_due {
            self.pacing.num_ticks = 0;
        }
        is_due
    }

    /// Returns the number of ticks that the IO layer may deliver together, at the time of the last.
    /// A stable leader has nothing to do between its heartbeats.
    #[must_use]
    pub fn ticks_until_due(&self) -> u32 {
        let num_ticks = self.replica.ticks_until_heartbeat();
        // A longer pause would look like a stall of this process.
        let is_short = u64::from(num_ticks) * TICK_MS <= self.timeouts.heartbeat_ms();
        let is_stable = self.pacing.stable_until.is_some() && !self.send_budget.has_backlog;
        if self.is_leader && is_stable && is_short {
            num_ticks
        } else {
            1
        }
    }

    pub(super) fn has_long_queue(&self) -> bool {
        self.state.num_open_jobs() >= LONG_QUEUE_THRESHOLD
    }

    /// Whether a pass may run before the next tick. The recovery of a world never waits for one.
    pub(super) fn may_plan(&self) -> bool {
        let is_recovering = || {
            let mut worlds = self.leader.observed.worlds.iter();
            worlds.any(|(name, world)| {
                let has_closed = !world.exits.is_empty() || !world.close_reports.is_empty();
                has_closed && self.state.jobs[name].has_world()
            })
        };
        !self.pacing.has_planned_in_tick || !self.has_long_queue() || is_recovering()
    }

    /// Schedules the next pass. It runs on the next tick if a short timeout is involved: a world
    /// that is closing or gathering ranks, or a proposal that has not been applied.
    pub(super) fn record_plan(&mut self, deadline: Deadline) {
        let is_gathering = self
            .leader
            .waits
            .values()
            .any(|wait| wait.waits_for_more_ranks);
        let is_stable = self.leader.in_flight.is_empty()
            && !self.is_deferred
            && self.leader.closing.is_empty()
            && !is_gathering;
        // The duties that the planner does not know about.
        let has_timer = self.leader.start_failures.has_suspects()
            || !self.leader.stranded.is_empty()
            || !self.replica.snapshot_meta().membership.learners.is_empty();
        // A pass may change its own inputs, so the first one after a change is never the last.
        let follows_change = self.pacing.stable_until.is_none();
        let deadline = if has_timer || follows_change {
            Deadline::Periodic
        } else {
            deadline
        };
        self.pacing.stable_until = is_stable.then_some(deadline);
        self.pacing.has_planned_in_tick = true;
        self.pacing.num_passes += 1;
    }

    /// Returns the number of planning passes that this coordinator has run.
    #[must_use]
    pub fn num_planning_passes(&self) -> u64 {
        self.pacing.num_passes
    }

    /// Whether a worker has missed its heartbeats, or sends them again, since the last decision.
    fn has_changed_connectivity(&self) -> bool {
        self.leader.links.iter().any(|(_, link)| {
            let silent_ms = self.now.monotonic_ms.saturating_sub(link.last_seen_ms);
            let is_responsive = silent_ms <= self.timeouts.detect_ms;
            is_responsive != self.leader.observed.connected.contains_key(&link.worker)
        })
    }
}
