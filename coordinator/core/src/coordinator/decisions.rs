//! Commands that the leader proposes to the Raft log: starting a world (a job's process group,
//! numbered by its generation), committing checkpoints, ending jobs and registering workers.
//!
//! Each command is derived from the replicated state and the leader's observations. A command is
//! not proposed again while its previous proposal is in flight. This file has the order of the
//! steps, and the `leader` module has their rules.

use std::sync::Arc;

use muster_cluster::apply::Refusal;
use muster_cluster::command::{Command, RecoveryCommand};
use muster_cluster::ids::JobName;
use muster_cluster::state::ClusterState;
use muster_planner::Plan;
use muster_proto::convert::LogEntry;
use muster_proto::v1;

use super::Coordinator;
use crate::io::Output;
use crate::leader::pending::ProposalKind;
use crate::leader::planner_input::{
    avoid_failing_workers, enforce_budgets, observe, observe_worlds,
};
use crate::leader::{outcomes, plans};
use crate::steady_clock::STAMP_INTERVAL_MS;

impl Coordinator {
    /// Proposes the commands that the current state requires. The planner does not run until its
    /// previous commands have been applied, because two plans could otherwise claim the same
    /// devices.
    pub(super) fn decide(&mut self, outputs: &mut Vec<Output>) {
        let now = self.now;
        self.identify_cluster(outputs);
        self.maintain_group(outputs);
        self.observe();
        self.yield_to_reachable_member(outputs);
        let stamp_ms = self.stamp_ms(now);
        let drain = avoid_failing_workers(&mut self.leader, &self.replicated.state, stamp_ms);
        self.propose_once(drain.map(|it| (ProposalKind::AutoDrain, it)), outputs);
        enforce_budgets(&mut self.leader, &self.replicated, self.timeouts, now);
        let proposals = outcomes::registrations(&self.leader.links, &self.replicated.state);
        self.propose_once(proposals, outputs);
        let awaiting_health_checks = self.reports().review_rank_failures();
        let proposals = outcomes::from_reports(&mut self.leader, &self.replicated);
        self.propose_once(proposals, outputs);
        // The two steps above add to the observations of a world.
        observe_worlds(&mut self.leader, &self.replicated);
        let state = &self.replicated.state;
        if self.leader.is_plan_in_flight() || !self.pacing.may_plan(state, &self.leader.observed) {
            return self.pacing.note_change();
        }
        let plan = self.plan(state);
        let deadline = plan.deadline;
        let mut deferred = plans::defer_jobs(&mut self.leader, &self.replicated, &plan, now);
        deferred.extend(awaiting_health_checks);
        plans::record_timers(&mut self.leader.worlds, state, &plan, &deferred, now);
        let proposals = plans::idle_changes(&self.leader, state, &plan.idle);
        self.propose_once(proposals, outputs);
        let proposals = plans::adopt_plan(&mut self.leader, plan, &deferred);
        self.propose_once(proposals, outputs);
        let membership = &self.replica.snapshot_meta().membership;
        self.pacing.record_plan(deadline, &self.leader, membership);
    }

    /// Returns a refusal unless giving up a job's state would change the plan.
    pub(super) fn check_abandon(&mut self, job: &JobName) -> Option<Refusal> {
        let mut new_state = self.replicated.state.clone();
        let target_job = new_state.jobs.get_mut(job).map(Arc::make_mut)?;
        target_job.abandoned = Some(target_job.generation);
        self.observe();
        let is_plan_unchanged = self.plan(&self.replicated.state) == self.plan(&new_state);
        is_plan_unchanged.then(|| Refusal::NothingToAbandon(job.clone()))
    }

    fn observe(&mut self) {
        let stamp_ms = self.stamp_ms(self.now);
        let leader = &mut self.leader;
        observe(leader, &self.replicated, self.timeouts, self.now, stamp_ms);
    }

    fn plan(&self, state: &ClusterState) -> Plan {
        let now_ms = self.now.monotonic_ms;
        muster_planner::plan(state, &self.leader.observed, self.timeouts, now_ms)
    }

    /// Updates the clock. The leader also commits a jump, or a timestamp if the log has been idle.
    pub(super) fn keep_time(&mut self, outputs: &mut Vec<Output>) {
        let is_following = self.leader_id.is_some_and(|it| it != self.options.id);
        (self.clock).follow_log(self.replicated.state.stamp_ms, is_following, self.now);
        if !self.is_leader || self.leader.in_flight.contains_key(&ProposalKind::SetClock) {
            return;
        }
        if let Some(step) = self.clock.lead(&self.replicated.state.wall_clock, self.now) {
            return self.propose_once([(ProposalKind::SetClock, Command::SetClock(step))], outputs);
        }
        let stamp_ms = self.stamp_ms(self.now);
        let is_due = !self.replicated.state.wall_clock.has_regular_stamps
            || stamp_ms.saturating_sub(self.replicated.state.stamp_ms) >= STAMP_INTERVAL_MS;
        if is_due {
            let records = v1::Records {
                stamp_ms,
                observed: Vec::new(),
            };
            self.propose_entry_once(ProposalKind::Stamp, LogEntry::Records(records), outputs);
        }
    }

    /// Gives a new cluster a random ID: that of this member's disk. An existing cluster keeps its
    /// derived ID, which its jobs' folders are named after.
    fn identify_cluster(&mut self, outputs: &mut Vec<Output>) {
        if self.needs_random_id() {
            let command =
                Command::Recovery(RecoveryCommand::IdentifyCluster(self.options.store_id));
            self.propose_once([(ProposalKind::Identify, command)], outputs);
        }
    }

    /// Whether the cluster's ID is about to change.
    #[must_use]
    pub fn is_id_pending(&self) -> bool {
        self.needs_random_id() || self.leader.in_flight.contains_key(&ProposalKind::Identify)
    }

    fn needs_random_id(&self) -> bool {
        self.options.is_id_derived && self.replicated.is_unused()
    }
}
