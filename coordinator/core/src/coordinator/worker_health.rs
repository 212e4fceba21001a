//! The leader's response to workers that fail every job, and to workers that cannot reach it.

use muster_cluster::command::Outcome;
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::state::Job;
use muster_consensus::ReplicaId;

use super::{Coordinator, Output, ProposalKind};

impl Coordinator {
    /// Returns the workers that reach other members but not this leader.
    #[must_use]
    pub fn stranded_workers(&self) -> Vec<String> {
        self.leader
            .stranded
            .names()
            .map(ToString::to_string)
            .collect()
    }

    /// Returns the reason why the leader drained a worker; empty unless it did.
    pub(crate) fn drain_reason(&self, worker: &WorkerName) -> String {
        let drain = self.state.auto_drains.get(worker);
        drain.map(|drain| drain.reason.clone()).unwrap_or_default()
    }

    /// Returns the reason that an operator gave for draining a worker; empty if there is none.
    pub(crate) fn operator_reason(&self, worker: &WorkerName) -> String {
        let reason = self.state.drain_reasons.get(worker);
        reason.cloned().unwrap_or_default()
    }

    /// Returns a clause about a worker that a waiting job cannot use because other jobs fail there.
    pub(crate) fn failing_worker_note(&self) -> Option<String> {
        let worker = self.failing_workers.first()?;
        Some(format!(
            "{worker} gets no jobs for a few minutes, because those of several users failed there"
        ))
    }

    pub(super) fn on_worker_call(&mut self, worker: WorkerName, member: ReplicaId) {
        if member == self.options.id {
            self.leader.stranded.record_arrival(&worker);
        } else if self.is_leader {
            (self.leader.stranded).record_redirect(worker, member, self.now.monotonic_ms);
        }
    }

    /// Transfers leadership if more workers reach another member than this one.
    pub(super) fn yield_to_reachable_member(&mut self, outputs: &mut Vec<Output>) {
        let connected = &self.leader.observed.connected;
        let now_ms = self.now.monotonic_ms;
        (self.leader.stranded).expire(|worker| connected.contains_key(worker), now_ms);
        let can_lead = |member: ReplicaId| {
            let status = self.replica.status();
            status.membership.voters.contains(&member)
                && (status.peers.iter()).any(|peer| peer.id == member && peer.is_active)
        };
        if let Some(to) = (self.leader.stranded).choose_leader(connected.len(), can_lead, now_ms) {
            self.transfer_leadership(Some(to), outputs);
        }
    }

    /// Records the end of a job. `job` is its state before the end.
    pub(super) fn record_job_end(&mut self, name: &JobName, job: &Job, outcome: &Outcome) {
        let has_steps = (self.job_progress(name)).is_some_and(|progress| progress.steps_run > 0);
        (self.leader.start_failures).record_end(job, outcome, has_steps, self.state.stamp_ms);
    }

    /// Keeps new processes off the workers on which jobs fail at their start, and drains them.
    pub(super) fn avoid_failing_workers(&mut self, outputs: &mut Vec<Output>) {
        let now_ms = self.stamp_ms(self.now);
        let suspects =
            (self.leader.start_failures).decide(&self.state, &self.leader.observed, now_ms);
        self.leader.observed.leaving.extend(suspects.avoided);
        let last_failure_ms = self.leader.start_failures.last_failure_ms();
        (self.leader.observed.last_failure_ms).clone_from(last_failure_ms);
        self.failing_workers = suspects.failing_for_several_users;
        if let Some(command) = suspects.command {
            self.propose_once(ProposalKind::AutoDrain, command, outputs);
        }
    }
}
