//! Keeps the log's timestamps steady, and records the jumps of the leader's wall clock.

use std::sync::Arc;

use muster_cluster::command::Command;
use muster_cluster::state::ClockStep;
use muster_proto::convert::LogEntry;
use muster_proto::v1;

use super::{Coordinator, Now, Output, ProposalKind, ms_to_seconds};
use crate::steady_clock::STAMP_INTERVAL_MS;

impl Coordinator {
    /// Returns the current log timestamp, by which durations are measured.
    #[must_use]
    pub fn stamp_ms(&self, now: Now) -> u64 {
        self.clock.stamp_ms(now)
    }

    /// Returns the cluster's wall-clock time, by which tokens expire.
    #[must_use]
    pub fn wall_ms(&self, now: Now) -> u64 {
        self.clock.wall_ms(&self.state.wall_clock, now)
    }

    /// Updates the clock. The leader also commits a jump, or a timestamp if the log has been idle.
    pub(super) fn keep_time(&mut self, outputs: &mut Vec<Output>) {
        let is_following = self
            .leader_id
            .is_some_and(|leader| leader != self.options.id);
        (self.clock).follow_log(self.state.stamp_ms, is_following, self.now);
        if !self.is_leader || self.leader.in_flight.contains_key(&ProposalKind::SetClock) {
            return;
        }
        if let Some(step) = self.clock.lead(&self.state.wall_clock, self.now) {
            return self.propose_once(ProposalKind::SetClock, Command::SetClock(step), outputs);
        }
        let stamp_ms = self.stamp_ms(self.now);
        let is_due = !self.state.wall_clock.has_regular_stamps
            || stamp_ms.saturating_sub(self.state.stamp_ms) >= STAMP_INTERVAL_MS;
        if is_due && !self.leader.in_flight.contains_key(&ProposalKind::Stamp) {
            let proposal = self.next_proposal();
            self.leader.in_flight.insert(ProposalKind::Stamp, proposal);
            let records = v1::Records {
                stamp_ms,
                observed: Vec::new(),
            };
            self.propose_entry(proposal, LogEntry::Records(records), outputs);
        }
    }

    /// Applies an entry without observations, which only carries a timestamp.
    pub(super) fn apply_stamp(&mut self, stamp_ms: u64, request: Option<u64>) {
        self.leader
            .in_flight
            .retain(|_, proposal| Some(*proposal) != request);
        self.state.advance_clock(stamp_ms);
        self.state.wall_clock.has_regular_stamps = true;
    }

    /// Keeps a jump out of the open jobs' elapsed time and goodput. Call this before the step is
    /// applied.
    pub(super) fn shift_progress(&mut self, step: ClockStep) {
        let Some(shift) = self.state.wall_clock.shift(step) else {
            return;
        };
        let by_s = shift.by_ms as f64 / 1000.0;
        for progress in self.progress.values_mut() {
            if progress.submitted_s.max(0.0) >= ms_to_seconds(shift.since_ms) {
                let progress = Arc::make_mut(progress);
                progress.submitted_s += by_s;
                progress.goodput.shift(by_s);
            }
        }
    }
}
