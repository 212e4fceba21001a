//! The leader's handling of worker messages. The reports that workers forward from ranks and
//! standbys are handled in `rank_reports`.
//!
//! A report is counted as stale and ignored if it comes from the wrong worker. Reports from an
//! earlier world (process group, numbered by its generation) are also ignored. A few kinds of
//! report, such as a durable checkpoint file, are exceptions and stay valid until the next
//! rollback.

use muster_cluster::apply::Refusal;
use muster_cluster::ids::{Generation, JobName, ProcessId, RankId, Step, WorkerName};
use muster_cluster::policy::Retention;
use muster_cluster::state::ProgramFailure;
use muster_proto::{convert, v1};
use v1::from_worker::Message as FromWorker;
use v1::to_worker::Message as ToWorker;

use super::io::refusal_message;
use super::process_role::ProcessRole;
use super::reconciler::terminate_directive;
use super::records::Loss;
use super::{Coordinator, Now, Output};
use crate::links::{Link, Session};
use crate::ranks::WorldTracker;

/// The maximum length of a stored exit reason. The reason ends with a line of the rank's log, which
/// may be long.
const MAX_REASON_BYTES: usize = 4 << 10;

impl Coordinator {
    /// Handles the first message on a worker's stream, which identifies the worker and its ranks.
    /// The worker is refused if a newer incarnation (run of the daemon) has registered the same
    /// name.
    pub(super) fn handle_hello(
        &mut self,
        session: Session,
        hello: v1::WorkerHello,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let parsed = hello
            .worker
            .ok_or_else(|| "the hello message does not identify a worker".to_owned())
            .and_then(|registration| {
                let worker = convert::worker_name(&registration.worker)
                    .map_err(|error| error.to_string())?;
                let node = convert::node(registration).map_err(|error| error.to_string())?;
                Ok((worker, node))
            });
        let (worker, node) = match parsed {
            Ok(parsed) => parsed,
            Err(reason) => {
                let message = refusal_message(reason);
                outputs.push(Output::ToWorker { session, message });
                return;
            }
        };
        if let Some(conflict) = self.concurrent_name_conflict(&worker, &node, now) {
            let message = refusal_message(conflict.error_message(worker.as_str()));
            outputs.push(Output::ToWorker { session, message });
            return;
        }
        let previous_stream = self.leader.links.get_by_worker(&worker);
        let connected_incarnation = previous_stream.map(|(_, link)| link.node.incarnation);
        let previous_stream = previous_stream.map(|(session, _)| session);
        let registered = self.state.nodes.get(&worker).map(|node| node.incarnation);
        let newest_incarnation = connected_incarnation.max(registered);
        if let Some(newest_incarnation) =
            newest_incarnation.filter(|newest_incarnation| *newest_incarnation > node.incarnation)
        {
            let reason = Refusal::OlderIncarnation {
                worker: worker.to_string(),
            };
            let message = ToWorker::Refused(v1::Refused {
                reason: reason.to_string(),
                // If no other worker with this name is connected, this worker's clock moved
                // backwards.
                newer_incarnation: if connected_incarnation.is_none() {
                    newest_incarnation.0
                } else {
                    0
                },
                ..v1::Refused::default()
            });
            outputs.push(Output::ToWorker { session, message });
            return;
        }
        if let Some(previous_stream) = previous_stream {
            self.leader.links.remove(previous_stream);
            // The hellos of two streams can arrive in either order, so the stream closed here may
            // be the newer one.
            let message = ToWorker::Refused(v1::Refused {
                reason: format!("worker {worker} opened another stream"),
                superseded: true,
                ..v1::Refused::default()
            });
            outputs.push(Output::ToWorker {
                session: previous_stream,
                message,
            });
        }
        if registered.is_none_or(|registered| registered < node.incarnation) {
            for world in self.leader.worlds.values_mut() {
                world.clear_host_failures(&node.host);
            }
        }
        let mut link = Link::new(worker, node, hello.version, now.monotonic_ms);
        link.health = hello.health;
        self.leader.links.insert(session, link);
        // The worker stores the cluster's ID, so its welcome waits until that ID is committed.
        if !self.is_id_pending() {
            outputs.push(self.welcome(session));
        }
        if self.state.policy.retention != Retention::default() {
            outputs.push(self.log_retention_message(session));
        }
        for running in hello.ranks {
            self.on_process_running(session, running);
        }
    }

    /// Returns the message that tells a worker which cluster it has joined.
    pub(super) fn welcome(&self, session: Session) -> Output {
        let message = ToWorker::Welcome(v1::Welcome {
            cluster_id: self.cluster_id().to_vec(),
            heartbeat_ms: self.timeouts.heartbeat_ms(),
            // A worker of 0.6.0 relies on this flag.
            reads_health: true,
            coordinators: (self.members.iter().map(|(_, it)| it.address.clone())).collect(),
        });
        Output::ToWorker { session, message }
    }

    /// Handles a worker's message. Returns whether it requires a new leader decision.
    pub(super) fn handle_worker_message(
        &mut self,
        session: Session,
        message: FromWorker,
        now: Now,
        outputs: &mut Vec<Output>,
    ) -> bool {
        let Some(link) = self.leader.links.get_mut(session) else {
            return false;
        };
        link.last_seen_ms = now.monotonic_ms;
        match message {
            // A hello is valid only as the first message on a stream. The IO layer tracks the logs.
            FromWorker::Hello(_) | FromWorker::LogOpened(_) => return false,
            FromWorker::Heartbeat(heartbeat) => {
                if let Some(machine) = heartbeat.machine {
                    let limit = self.state.policy.idle_gpus;
                    let max_idle = limit.map_or(0.0, |limit| limit.max_utilization);
                    link.gpus.record(&machine.gpus, max_idle, now.monotonic_ms);
                    let heard_ms = now.wall_ms;
                    link.machine = Some(v1::MachineUse {
                        heard_ms,
                        ..machine
                    });
                    self.check_idle_gpus(outputs);
                }
                return false;
            }
            FromWorker::ShuttingDown(_) => {
                link.is_leaving = true;
                return false;
            }
            FromWorker::GpuFaults(report) => link.set_gpu_faults(report),
            FromWorker::Health(health) => link.health = Some(health),
            FromWorker::Started(started) => {
                let running = v1::RunningRank {
                    key: started.key,
                    pid: started.pid,
                    ..v1::RunningRank::default()
                };
                self.on_process_running(session, running);
            }
            FromWorker::Report(report) => self.on_process_report(session, report, now, outputs),
            FromWorker::Exited(exited) => self.on_process_exited(session, exited, now, outputs),
        }
        true
    }

    fn on_process_running(&mut self, session: Session, running: v1::RunningRank) {
        let Some(key) = running.key else { return };
        let Ok(job) = convert::job_name(&key.job) else {
            return;
        };
        let process = ProcessId(key.process);
        if let Some(link) = self.leader.links.get_mut(session) {
            link.sent_directives(&job, process).assigned = Some(Generation(key.generation));
        }
        let Some((job, worker, role)) = self.resolve_role(session, &key) else {
            return;
        };
        let tracker = self.tracker_mut(&job);
        tracker.pids.insert(process, running.pid);
        if !running.address.is_empty() {
            let ready = v1::Ready {
                address: running.address,
                replication_address: running.replication_address,
                generation: running.ready_generation,
            };
            tracker.record_ready(process, ready, role == ProcessRole::Standby);
        }
        if let ProcessRole::Rank(rank) = role {
            self.check_for_lost_orders(&job, rank, &key, running.pid);
            let key = v1::RankKey {
                rank: rank.0,
                ..key
            };
            self.queue_rank_event(key, worker.to_string(), running.pid);
        }
    }

    /// Marks a process as gone because its machine cannot run any process of this job.
    pub(super) fn on_host_failure(
        &mut self,
        job: &JobName,
        worker: &WorkerName,
        role: ProcessRole,
        key: v1::RankKey,
        reason: String,
        now: Now,
    ) {
        let node = self.state.nodes.get(worker);
        if let Some((host, incarnation)) = node.map(|node| (node.host.clone(), node.incarnation)) {
            let process = ProcessId(key.process);
            let tracker = self.tracker_mut(job);
            let last_failure = tracker.observed.failures.get(worker);
            let last_failure =
                last_failure.filter(|last_failure| last_failure.incarnation == incarnation);
            let is_standby = role == ProcessRole::Standby;
            let is_repeat = is_standby
                && last_failure.is_some_and(|last_failure| last_failure.process < process);
            tracker.record_host_failure(&host, with_worker(&reason, worker), is_repeat);
        }
        match role {
            ProcessRole::Rank(rank) => self.on_rank_lost(job, worker, rank, key, reason),
            ProcessRole::Standby => self.on_standby_lost(job, ProcessId(key.process), reason, now),
        }
    }

    /// Marks a process as gone because its worker had no room for its files.
    pub(super) fn on_disk_full(
        &mut self,
        job: &JobName,
        worker: &WorkerName,
        role: ProcessRole,
        key: v1::RankKey,
        reason: String,
    ) {
        let now = self.now;
        let ProcessRole::Rank(rank) = role else {
            return self.on_standby_lost(job, ProcessId(key.process), reason, now);
        };
        let observed = &mut self.tracker_mut(job).observed;
        observed
            .full_disks
            .record(worker, observed.generation, now.monotonic_ms);
        self.on_rank_lost(job, worker, rank, key, reason);
    }

    fn on_process_exited(
        &mut self,
        session: Session,
        exited: v1::RankExited,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let Some(key) = exited.key else { return };
        let Some((job, worker, role)) = self.resolve_role(session, &key) else {
            return self.terminate_unknown_process(session, &key, outputs);
        };
        let last_line = exited
            .log_tail
            .lines()
            .rev()
            .find(|line| !line.trim().is_empty());
        let is_leaving = (self.leader.links.get(session)).is_some_and(|link| link.is_leaving);
        let is_planned = is_leaving && exited.exit_code == 0 && exited.signal == 0;
        let reason = match last_line.filter(|_| exited.signal == 0) {
            Some(line) => format!("{}; last log line: {line}", exited.reason),
            None => exited.reason,
        };
        let reason = reason[..reason.floor_char_boundary(MAX_REASON_BYTES)].to_owned();
        if exited.is_disk_full {
            return self.on_disk_full(&job, &worker, role, key, reason);
        }
        if !exited.permanent_failure_reason.is_empty() {
            return self.on_host_failure(
                &job,
                &worker,
                role,
                key,
                exited.permanent_failure_reason,
                now,
            );
        }
        if !exited.log_tail.trim().is_empty() {
            self.tracker_mut(&job).observed.log_tail = exited.log_tail;
        }
        match role {
            ProcessRole::Rank(rank) => {
                // Codes up to 128 mean that the rank itself failed, not the user's program.
                let exit_code = Some(exited.exit_code).filter(|code| *code > 128);
                let observed = &mut self.tracker_mut(&job).observed;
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
                self.on_rank_ended(&job, &worker, rank, key, &loss);
            }
            ProcessRole::Standby => self.on_standby_lost(&job, ProcessId(key.process), reason, now),
        }
    }

    /// Records that a rank of a job's latest world has failed.
    pub(super) fn on_rank_lost(
        &mut self,
        job: &JobName,
        worker: &WorkerName,
        rank: RankId,
        key: v1::RankKey,
        reason: String,
    ) {
        self.on_rank_ended(job, worker, rank, key, &Loss::Failure(reason));
    }

    fn on_rank_ended(
        &mut self,
        job: &JobName,
        worker: &WorkerName,
        rank: RankId,
        key: v1::RankKey,
        loss: &Loss,
    ) {
        let observed = &mut self.tracker_mut(job).observed;
        // Any gradients that the rank reported were lost when it exited.
        observed.close_reports.remove(&rank);
        let is_new = observed
            .exits
            .insert(rank, loss.reason().to_owned())
            .is_none();
        if is_new && let Some(job) = self.state.jobs.get(job) {
            let key = v1::RankKey {
                rank: rank.0,
                generation: job.generation.0,
                ..key
            };
            self.queue_loss_event(key, worker.to_string(), loss);
        }
    }

    /// Instructs a worker to forget a process that does not belong to any job.
    fn terminate_unknown_process(
        &mut self,
        session: Session,
        key: &v1::RankKey,
        outputs: &mut Vec<Output>,
    ) {
        let Ok(name) = convert::job_name(&key.job) else {
            return;
        };
        let job = self.state.jobs.get(&name);
        if job.is_none_or(|job| !job.has_process(ProcessId(key.process))) {
            let message = terminate_directive(&name, ProcessId(key.process), false);
            outputs.push(Output::ToWorker { session, message });
        }
    }

    /// Records that one of a job's standbys is gone.
    pub(super) fn on_standby_lost(
        &mut self,
        job: &JobName,
        process: ProcessId,
        reason: String,
        now: Now,
    ) {
        let locations = self.state.jobs.get(job).map(|job| &job.standbys);
        if let Some(location) = locations
            .and_then(|locations| locations.get(&process))
            .cloned()
        {
            let observed = &mut self.tracker_mut(job).observed;
            observed.record_standby_exit(process, &location, reason, now.monotonic_ms);
        }
    }

    /// Updates the latest world's progress and speed from a step or evaluation record.
    pub(super) fn observe_record(
        &mut self,
        job: &JobName,
        key: &v1::RankKey,
        record: &v1::step_record::Record,
    ) {
        let world = self.state.jobs.get(job).and_then(|job| job.world.as_ref());
        let (
            Some(world),
            Some(WorldTracker {
                observed, timings, ..
            }),
        ) = (world, self.leader.worlds.get_mut(job))
        else {
            return;
        };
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

    /// Returns the observations of a job's latest world. A new leader starts with none.
    pub(super) fn tracker_mut(&mut self, job: &JobName) -> &mut WorldTracker {
        let generation = self
            .state
            .jobs
            .get(job)
            .map(|job| job.generation)
            .unwrap_or_default();
        let tracker = self
            .leader
            .worlds
            .entry(job.clone())
            .or_insert_with(|| WorldTracker::new(generation));
        if tracker.observed.generation != generation {
            *tracker = WorldTracker::new(generation);
        }
        tracker
    }
}

/// Adds a worker's name to a reason that may concern only its machine, such as a missing file.
pub(super) fn with_worker(reason: &str, worker: &WorkerName) -> String {
    format!("{reason} (worker {worker})")
}
