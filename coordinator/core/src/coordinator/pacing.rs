//! Decides when the leader plans again although no input has required it. Most ticks of a stable
//! cluster change nothing, and a planning pass reads every open job.

use muster_proto::v1::from_worker::Message as FromWorker;

use super::{Coordinator, Input, TICK_MS};

/// Every additional `JOBS_PER_TICK` open jobs add one tick to the interval between the leader's
/// periodic decisions. An open job is one that has not ended.
const JOBS_PER_TICK: u64 = 1_000;

/// The maximum number of ticks that open jobs can add to that interval.
const MAX_EXTRA_TICKS: u64 = 8;

/// The interval on a stable cluster. It is the precision of the coarse deadlines, such as time
/// limits, and the delay of a response to step timings.
const STABLE_INTERVAL_TICKS: u64 = 500 / TICK_MS;

/// The state from which the next periodic decision is scheduled.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The number of ticks since the last periodic decision.
    num_ticks: u64,
    /// Whether the last decision left no transition in progress, and nothing has changed since.
    is_stable: bool,
}

impl Pacing {
    /// Counts a tick, or notes an input that may change the next decision.
    pub(super) fn observe(&mut self, input: &Input) {
        match input {
            Input::Tick => self.num_ticks += 1,
            // These change a decision only through the entries that they cause to be applied.
            Input::Persisted { .. }
            | Input::Peer { .. }
            | Input::Unreachable(_)
            | Input::Read { .. }
            | Input::Record(_)
            | Input::Printed(_)
            | Input::FromWorker {
                message: FromWorker::Heartbeat(_),
                ..
            } => {}
            _ => self.note_change(),
        }
    }

    pub(super) fn note_change(&mut self) {
        self.is_stable = false;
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
        let is_due = !self.pacing.is_stable
            || num_ticks >= STABLE_INTERVAL_TICKS
            || self.has_changed_connectivity();
        if is_due {
            self.pacing.num_ticks = 0;
        }
        is_due
    }

    /// Records whether the decision that was just made involves a short timeout: a world that is
    /// closing or gathering ranks, or a proposal that has not been applied.
    pub(super) fn record_decision(&mut self) {
        let is_gathering = self.waits.values().any(|wait| wait.waits_for_more_ranks);
        self.pacing.is_stable = self.in_flight.is_empty()
            && !self.is_deferred
            && self.closing.is_empty()
            && !is_gathering;
    }

    /// Whether a worker has missed its heartbeats, or sends them again, since the last decision.
    fn has_changed_connectivity(&self) -> bool {
        self.links.iter().any(|(_, link)| {
            let silent_ms = self.now.monotonic_ms.saturating_sub(link.last_seen_ms);
            let is_responsive = silent_ms <= self.timeouts.detect_ms;
            is_responsive != self.observed.connected.contains_key(&link.worker)
        })
    }
}
