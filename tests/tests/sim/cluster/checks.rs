//! Shows the coordinators' state to the oracle, detects the end of a run, and enforces timeouts.

use std::sync::Arc;

use muster_cluster::ids::ProcessId;
use muster_cluster::job::spec::Partition;
use muster_cluster::state::{Job, OutcomeKind, Phase, World};

use super::Sim;
use crate::clients::job_name;
use crate::env::Failpoint;
use crate::net::{FollowUp, MS, Node, SECOND, Time, Timer};

/// Time allowed for the job to complete after the last fault. A partitioned model gets more time,
/// because its ranks communicate many times per step, and so does a queue of several jobs.
const COMPLETION_TIMEOUT: Time = 30 * SECOND;
const LONG_COMPLETION_TIMEOUT: Time = 90 * SECOND;

/// Time allowed for the processes of a finished job to exit.
const SHUTDOWN_TIMEOUT: Time = 15 * SECOND;

impl Sim {
    pub(super) fn job(&self) -> Option<Arc<Job>> {
        self.control.leader()?.state_machine.job(&job_name())
    }

    /// Checks a coordinator's state if it has applied more entries than any coordinator before.
    pub(crate) fn observe(&mut self, id: u64) {
        let Some(process) = self.control.process(id) else {
            return;
        };
        // Only log entries change a job, and inspecting a finished job decodes it each time.
        let applied = process.applied();
        if self.checked_indexes.insert(id, applied) == Some(applied) {
            return;
        }
        if self.queue.is_some() {
            return self.observe_queue(id);
        }
        let Some(job) = process.state_machine.job(&job_name()) else {
            return;
        };
        self.env.oracle.check_world(&job);
        if applied <= self.last_observed_index {
            return;
        }
        self.last_observed_index = applied;
        self.check_job(&job, id);
        if let Err(violation) = self.check_group_job(&job) {
            self.env.oracle.add_violation(violation);
        }
    }

    /// Checks a job in a state that coordinator `id` is the first to reach.
    pub(crate) fn check_job(&mut self, job: &Job, id: u64) {
        let Some(process) = self.control.process(id) else {
            return;
        };
        let find_survivor = |world: &World| {
            let ranks = world.ranks.iter().find_map(|placement| {
                let mut ranks = self.ranks.values();
                ranks.find(|rank| {
                    let worker = self.workers.get(&rank.host);
                    rank.key.job == job.spec.name.as_str()
                        && rank.key.process == placement.process.0
                        && worker.is_some_and(|worker| {
                            let incarnation = placement.location.incarnation.0;
                            worker.incarnation == rank.worker_incarnation
                                && worker.incarnation == incarnation
                        })
                        && rank
                            .step()
                            .is_some_and(|step| step > job.committed_step().0)
                })
            });
            ranks.map(|rank| format!("p{} at step {:?}", rank.pid, rank.step()))
        };
        let oracle = &mut self.env.oracle;
        if oracle.observe(job, process.events(), find_survivor) {
            let node = process.node();
            self.env.hit_failpoint(Failpoint::Committed, node);
        }
    }

    /// Detects from the leader's state that the job has ended.
    pub(super) fn check_job_end(&mut self) {
        if self.completed_at.is_some() || self.queue.is_some() {
            return;
        }
        let Some(job) = self.job() else { return };
        let outcome_kind = match &job.phase {
            Phase::Ended(outcome) => Some(outcome.kind),
            _ => None,
        };
        match outcome_kind {
            Some(OutcomeKind::Completed) => {
                self.completed_at = Some(self.env.net.now);
                self.check_segments(job_name().as_str());
                self.stop_faults();
            }
            Some(_) if !self.is_submitting => {
                self.is_submitting = true;
                let delay = (10 * MS, 2 * SECOND);
                let timer = Timer::FollowUp(FollowUp::Submit);
                self.env.net.set_random_timer(Node::Simulator, delay, timer);
            }
            _ => {}
        }
    }

    /// Checks that every rank holds its assigned segments (slices of the optimizer state) when the
    /// job completes.
    pub(crate) fn check_segments(&mut self, job: &str) {
        let Some(world) = self.env.oracle.last_world(job).cloned() else {
            return;
        };
        if world.segments.is_empty() {
            return;
        }
        for rank in self.ranks.values().filter(|rank| rank.key.job == job) {
            let process = ProcessId(rank.key.process);
            let oracle = &mut self.env.oracle;
            let violation =
                oracle
                    .segments(job)
                    .check_final_segments(process, rank.segments(), &world);
            if let Some(violation) = violation {
                oracle.add_violation(violation);
            }
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        let is_idle = self.ranks.is_empty() && self.requests.is_empty();
        self.completed_at.is_some() && is_idle && self.is_group_healthy()
    }

    pub(super) fn check_timeouts(&mut self) {
        let now = self.env.net.now;
        let Some(stopped_at) = self.faults_stopped_at else {
            return;
        };
        let timeout = match self.profile.partition {
            Partition::Unpartitioned if self.queue.is_none() => COMPLETION_TIMEOUT,
            _ => LONG_COMPLETION_TIMEOUT,
        };
        if self.completed_at.is_none() && now > stopped_at + timeout {
            if let Some(deadlock) = self.find_deadlock() {
                self.env.oracle.add_violation(deadlock);
            }
            let phase = self.job().map(|job| job.phase.clone());
            self.env.oracle.add_violation(format!(
                "the job has not completed {} s after the last fault: {phase:?}",
                timeout / SECOND
            ));
        }
        if self
            .completed_at
            .is_some_and(|time| now > time.max(stopped_at) + SHUTDOWN_TIMEOUT)
        {
            let pids = self.ranks.keys().collect::<Vec<_>>();
            let requests = self.requests.keys().collect::<Vec<_>>();
            let group = self.control.describe();
            let violation = format!(
                "the job has completed, but processes {pids:?} are still running, requests \
                 {requests:?} are unanswered, or the coordinator group is unhealthy: {group}"
            );
            self.env.oracle.add_violation(violation);
        }
    }
}
