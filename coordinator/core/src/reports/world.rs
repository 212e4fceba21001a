//! [`WorldReports`]: the starts, steps and ends of one job's processes.

use muster_cluster::ids::{JobName, ProcessId, RankId, Step, WorkerName};
use muster_cluster::state::{Job, ProgramFailure};
use muster_proto::v1;

use super::process_role::ProcessRole;
use crate::io::Now;
use crate::leader::observations::{Loss, PendingObservations};
use crate::links::{Links, Session};
use crate::ranks::WorldTracker;
use crate::replicated::Replicated;

/// The maximum length of a stored exit reason. The reason ends with a line of the rank's log, which
/// may be long.
const MAX_REASON_BYTES: usize = 4 << 10;

/// The handler for the reports of one job's ranks and standbys.
pub(super) struct WorldReports<'a> {
    pub(super) name: &'a JobName,
    pub(super) job: &'a Job,
    pub(super) replicated: &'a Replicated,
    pub(super) links: &'a Links,
    /// The observations of the job's latest world.
    pub(super) tracker: &'a mut WorldTracker,
    pub(super) observations: &'a mut PendingObservations,
    pub(super) num_stale: &'a mut u64,
    pub(super) now: Now,
}

impl WorldReports<'_> {
    /// Records a running process. `ready` has no address unless the process is listening.
    pub(super) fn on_running(
        &mut self,
        worker: &WorkerName,
        role: ProcessRole,
        key: v1::RankKey,
        pid: u32,
        ready: v1::Ready,
    ) {
        let process = ProcessId(key.process);
        self.tracker.pids.insert(process, pid);
        if !ready.address.is_empty() {
            (self.tracker).record_ready(process, ready, role == ProcessRole::Standby);
        }
        if let ProcessRole::Rank(rank) = role {
            self.check_for_lost_orders(rank, &key, pid);
            let key = v1::RankKey {
                rank: rank.0,
                ..key
            };
            (self.observations).queue_rank_event(self.now, key, worker.to_string(), pid);
        }
    }

    /// Checks a running process of the job's world for signs of orders that the log has lost: it is
    /// in a later world, or it has been started for the second time. See ADR 42.
    fn check_for_lost_orders(&mut self, rank: RankId, key: &v1::RankKey, pid: u32) {
        let job = self.job;
        let has_new_processes = job.world.as_ref().is_some_and(|it| it.recovery.is_none());
        let is_started_again = has_new_processes
            && pid != 0
            && (self.replicated.job_progress(self.name))
                .is_some_and(|it| it.has_other_process(rank.0, pid));
        if key.generation > job.generation.0 || is_started_again {
            self.tracker.is_outdated = true;
        }
    }

    /// Updates the latest world's progress and speed from a step or evaluation record.
    pub(super) fn observe_record(&mut self, key: &v1::RankKey, record: &v1::step_record::Record) {
        let Some(world) = &self.job.world else { return };
        let WorldTracker {
            observed, timings, ..
        } = &mut *self.tracker;
        let is_latest_generation = observed.generation.0 == key.generation;
        observed.progressed |= is_latest_generation;
        if let v1::step_record::Record::Applied(applied) = record {
            observed.applied_steps = observed.applied_steps.max(Some(Step(applied.step)));
            observed.total_steps = applied.total_steps;
            if is_latest_generation {
                timings.record(world, applied, &mut observed.speed);
            }
        }
    }

    pub(super) fn on_exited(
        &mut self,
        session: Session,
        worker: &WorkerName,
        role: ProcessRole,
        key: v1::RankKey,
        exited: v1::RankExited,
    ) {
        let last_line = exited
            .log_tail
            .lines()
            .rev()
            .find(|line| !line.trim().is_empty());
        let is_leaving = (self.links.get(session)).is_some_and(|link| link.is_leaving);
        let is_planned = is_leaving && exited.exit_code == 0 && exited.signal == 0;
        let reason = match last_line.filter(|_| exited.signal == 0) {
            Some(line) => format!("{}; last log line: {line}", exited.reason),
            None => exited.reason,
        };
        let reason = reason[..reason.floor_char_boundary(MAX_REASON_BYTES)].to_owned();
        if exited.is_disk_full {
            return self.on_disk_full(worker, role, key, reason);
        }
        if !exited.permanent_failure_reason.is_empty() {
            return self.on_host_failure(worker, role, key, exited.permanent_failure_reason);
        }
        if !exited.log_tail.trim().is_empty() {
            self.tracker.observed.log_tail = exited.log_tail;
        }
        match role {
            ProcessRole::Rank(rank) => {
                // Codes up to 128 mean that the rank itself failed, not the user's program.
                let exit_code = Some(exited.exit_code).filter(|code| *code > 128);
                let observed = &mut self.tracker.observed;
                if observed.exits.is_empty() {
                    // A lost rank is a more likely root cause than the programs that failed after
                    // losing it.
                    observed.program_failure = ProgramFailure::new(rank, exit_code.unwrap_or(0));
                }
                let loss = if is_planned {
                    Loss::Shutdown
                } else {
                    Loss::Failure(reason)
                };
                self.on_rank_ended(worker, rank, key, &loss);
            }
            ProcessRole::Standby => self.on_standby_lost(ProcessId(key.process), reason),
        }
    }

    /// Marks a process as gone because its machine cannot run any process of this job.
    pub(super) fn on_host_failure(
        &mut self,
        worker: &WorkerName,
        role: ProcessRole,
        key: v1::RankKey,
        reason: String,
    ) {
        if let Some(node) = self.replicated.state.nodes.get(worker) {
            let process = ProcessId(key.process);
            let tracker = &mut *self.tracker;
            let last_failure = tracker.observed.failures.get(worker);
            let last_failure =
                last_failure.filter(|last_failure| last_failure.incarnation == node.incarnation);
            let is_standby = role == ProcessRole::Standby;
            let is_repeat = is_standby
                && last_failure.is_some_and(|last_failure| last_failure.process < process);
            tracker.record_host_failure(&node.host, with_worker(&reason, worker), is_repeat);
        }
        match role {
            ProcessRole::Rank(rank) => self.on_rank_lost(worker, rank, key, reason),
            ProcessRole::Standby => self.on_standby_lost(ProcessId(key.process), reason),
        }
    }

    /// Marks a process as gone because its worker had no room for its files.
    pub(super) fn on_disk_full(
        &mut self,
        worker: &WorkerName,
        role: ProcessRole,
        key: v1::RankKey,
        reason: String,
    ) {
        let ProcessRole::Rank(rank) = role else {
            return self.on_standby_lost(ProcessId(key.process), reason);
        };
        let observed = &mut self.tracker.observed;
        observed
            .full_disks
            .record(worker, observed.generation, self.now.monotonic_ms);
        self.on_rank_lost(worker, rank, key, reason);
    }

    /// Records that a rank of a job's latest world has failed.
    pub(super) fn on_rank_lost(
        &mut self,
        worker: &WorkerName,
        rank: RankId,
        key: v1::RankKey,
        reason: String,
    ) {
        self.on_rank_ended(worker, rank, key, &Loss::Failure(reason));
    }

    fn on_rank_ended(&mut self, worker: &WorkerName, rank: RankId, key: v1::RankKey, loss: &Loss) {
        let observed = &mut self.tracker.observed;
        // Any gradients that the rank reported were lost when it exited.
        observed.close_reports.remove(&rank);
        let is_new = observed
            .exits
            .insert(rank, loss.reason().to_owned())
            .is_none();
        if is_new {
            let key = v1::RankKey {
                rank: rank.0,
                generation: self.job.generation.0,
                ..key
            };
            self.observations
                .queue_loss_event(self.now, key, worker.to_string(), loss);
        }
    }

    /// Records that one of a job's standbys is gone.
    pub(super) fn on_standby_lost(&mut self, process: ProcessId, reason: String) {
        if let Some(location) = self.job.standbys.get(&process) {
            let observed = &mut self.tracker.observed;
            observed.record_standby_exit(process, location, reason, self.now.monotonic_ms);
        }
    }
}

/// Adds a worker's name to a reason that may concern only its machine, such as a missing file.
pub(super) fn with_worker(reason: &str, worker: &WorkerName) -> String {
    format!("{reason} (worker {worker})")
}
