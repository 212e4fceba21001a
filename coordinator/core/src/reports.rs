//! The leader's handling of worker messages. Those about a rank or a standby are passed on to
//! `world`, which can change only that job's observations.
//!
//! A report is counted as stale and ignored if it comes from the wrong worker. Reports from an
//! earlier world (process group, numbered by its generation) are also ignored. A few kinds of
//! report, such as a durable checkpoint file, are exceptions and stay valid until the next
//! rollback.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::Timeouts;
use muster_cluster::apply::Refusal;
use muster_cluster::ids::{Generation, JobName, ProcessId, WorkerName};
use muster_cluster::policy::Retention;
use muster_proto::{convert, v1};
use v1::from_worker::Message as FromWorker;
use v1::observation::Kind as ObservationKind;
use v1::rank_report::Report;
use v1::to_worker::Message as ToWorker;

use crate::io::{Now, Output};
use crate::leader::observations::PendingObservations;
use crate::leader::tracker_mut;
use crate::links::{Link, Links, Session};
use crate::messages::{log_retention_message, refusal_message, terminate_directive, welcome};
use crate::name_conflict::NameConflict;
use crate::ranks::WorldTracker;
use crate::replicated::Replicated;
use crate::replicated::records::record_ack;
use process_role::{ProcessRole, find_role};
use world::WorldReports;

mod process_role;
mod rank_failures;
mod rank_reports;
mod stalls;
mod world;

/// The parts of the leader's state that workers' messages change.
pub(crate) struct Reports<'a> {
    pub(crate) replicated: &'a Replicated,
    pub(crate) links: &'a mut Links,
    pub(crate) worlds: &'a mut BTreeMap<JobName, WorldTracker>,
    pub(crate) observations: &'a mut PendingObservations,
    pub(crate) num_stale: &'a mut u64,
    pub(crate) now: Now,
}

/// The leader's next action after a worker's message.
pub(crate) enum FollowUp {
    Nothing,
    CheckIdleGpus,
    Decide,
}

impl Reports<'_> {
    /// Handles the first message on a worker's stream, which identifies the worker and its ranks.
    /// The worker is refused if a newer incarnation (run of the daemon) has registered the same
    /// name.
    pub(crate) fn handle_hello(
        &mut self,
        session: Session,
        hello: v1::WorkerHello,
        timeouts: Timeouts,
        is_id_pending: bool,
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
        if let Some(conflict) =
            NameConflict::concurrent(self.links, &worker, &node, timeouts, self.now)
        {
            let message = refusal_message(conflict.error_message(worker.as_str()));
            outputs.push(Output::ToWorker { session, message });
            return;
        }
        let previous_stream = self.links.get_by_worker(&worker);
        let connected_incarnation = previous_stream.map(|(_, link)| link.node.incarnation);
        let previous_stream = previous_stream.map(|(session, _)| session);
        let state = &self.replicated.state;
        let registered = state.nodes.get(&worker).map(|node| node.incarnation);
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
            self.links.remove(previous_stream);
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
            for world in self.worlds.values_mut() {
                world.clear_host_failures(&node.host);
            }
        }
        let mut link = Link::new(worker, node, hello.version, self.now.monotonic_ms);
        link.health = hello.health;
        self.links.insert(session, link);
        // The worker stores the cluster's ID, so its welcome waits until that ID is committed.
        if !is_id_pending {
            outputs.push(welcome(self.replicated, timeouts, session));
        }
        let retention = &state.policy.retention;
        if *retention != Retention::default() {
            outputs.push(log_retention_message(retention, session));
        }
        for running in hello.ranks {
            self.on_process_running(session, running);
        }
    }

    /// Handles a worker's message.
    pub(crate) fn handle_worker_message(
        &mut self,
        session: Session,
        message: FromWorker,
        outputs: &mut Vec<Output>,
    ) -> FollowUp {
        let Some(link) = self.links.get_mut(session) else {
            return FollowUp::Nothing;
        };
        link.last_seen_ms = self.now.monotonic_ms;
        match message {
            // A hello is valid only as the first message on a stream. The IO layer tracks the logs.
            FromWorker::Hello(_) | FromWorker::LogOpened(_) => return FollowUp::Nothing,
            FromWorker::Heartbeat(heartbeat) => {
                if let Some(machine) = heartbeat.machine {
                    let limit = self.replicated.state.policy.idle_gpus;
                    let max_idle = limit.map_or(0.0, |limit| limit.max_utilization);
                    link.gpus
                        .record(&machine.gpus, max_idle, self.now.monotonic_ms);
                    let heard_ms = self.now.wall_ms;
                    link.machine = Some(v1::MachineUse {
                        heard_ms,
                        ..machine
                    });
                    return FollowUp::CheckIdleGpus;
                }
                return FollowUp::Nothing;
            }
            FromWorker::ShuttingDown(_) => {
                link.is_leaving = true;
                return FollowUp::Nothing;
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
            FromWorker::Report(report) => self.on_process_report(session, report, outputs),
            FromWorker::Exited(exited) => self.on_process_exited(session, exited, outputs),
        }
        FollowUp::Decide
    }

    /// Handles a step or evaluation record from rank 0. The rank keeps each record until it is
    /// acknowledged, so duplicates and outdated records are acknowledged immediately.
    pub(crate) fn handle_record(&mut self, mut record: v1::StepRecord, outputs: &mut Vec<Output>) {
        let Some((job, event)) = self.replicated.record_to_event(&record) else {
            outputs.extend(record_ack(&record).map(Output::Ack));
            return;
        };
        if let (Some(key), Some(body)) = (&record.key, &record.record) {
            self.world(&job).observe_record(key, body);
        }
        let progress = self.replicated.job_progress(&job);
        if progress.is_some_and(|progress| progress.has_published(&event)) {
            outputs.extend(record_ack(&record).map(Output::Ack));
            return;
        }
        // Per-rank timings are used only by the leader and are not stored in the log.
        if let Some(v1::step_record::Record::Applied(applied)) = &mut record.record {
            applied.rank_timings.clear();
        }
        self.observations.push(ObservationKind::Record(record));
    }

    /// Handles the failures whose health checks have ended. Returns the jobs that still wait for one.
    pub(crate) fn review_rank_failures(&mut self) -> BTreeSet<JobName> {
        let mut failures = Vec::new();
        for (job, tracker) in &mut *self.worlds {
            let unchecked = tracker.unchecked_failures.drain(..);
            failures.extend(unchecked.map(|failure| (job.clone(), failure)));
        }
        let mut waiting = BTreeSet::new();
        for (job, failure) in failures {
            if (self.replicated.state.jobs.get(&job)).is_some_and(|job| job.has_world()) {
                let mut world = self.world(&job);
                world.on_rank_failed(failure);
                if !world.tracker.unchecked_failures.is_empty() {
                    waiting.insert(job);
                }
            }
        }
        waiting
    }

    fn on_process_running(&mut self, session: Session, running: v1::RunningRank) {
        let Some(key) = running.key else { return };
        let Ok(job) = convert::job_name(&key.job) else {
            return;
        };
        let process = ProcessId(key.process);
        if let Some(link) = self.links.get_mut(session) {
            link.sent_directives(&job, process).assigned = Some(Generation(key.generation));
        }
        let Some((job, worker, role)) = self.resolve_role(session, &key) else {
            return;
        };
        let ready = v1::Ready {
            address: running.address,
            replication_address: running.replication_address,
            generation: running.ready_generation,
        };
        self.world(&job)
            .on_running(&worker, role, key, running.pid, ready);
    }

    fn on_process_report(
        &mut self,
        session: Session,
        report: v1::RankReport,
        outputs: &mut Vec<Output>,
    ) {
        let (Some(key), Some(report)) = (report.key, report.report) else {
            return;
        };
        let Some((job, worker, role)) = self.resolve_role(session, &key) else {
            return;
        };
        if let (ProcessRole::Rank(rank), Report::CheckpointWriteFailed(write_failure)) =
            (role, &report)
        {
            let key = v1::RankKey {
                rank: rank.0,
                ..key
            };
            let worker = worker.to_string();
            let failure = write_failure.clone();
            return (self.observations).queue_write_failure_event(self.now, key, worker, failure);
        }
        self.world(&job)
            .on_report(session, worker, role, key, report, outputs);
    }

    fn on_process_exited(
        &mut self,
        session: Session,
        mut exited: v1::RankExited,
        outputs: &mut Vec<Output>,
    ) {
        let Some(key) = exited.key.take() else { return };
        let Some((job, worker, role)) = self.resolve_role(session, &key) else {
            return self.terminate_unknown_process(session, &key, outputs);
        };
        (self.world(&job)).on_exited(session, &worker, role, key, exited);
    }

    /// Instructs a worker to forget a process that does not belong to any job.
    fn terminate_unknown_process(
        &self,
        session: Session,
        key: &v1::RankKey,
        outputs: &mut Vec<Output>,
    ) {
        let Ok(name) = convert::job_name(&key.job) else {
            return;
        };
        let job = self.replicated.state.jobs.get(&name);
        if job.is_none_or(|job| !job.has_process(ProcessId(key.process))) {
            let message = terminate_directive(&name, ProcessId(key.process), false);
            outputs.push(Output::ToWorker { session, message });
        }
    }

    /// Returns the job, worker and role of the process that a message refers to. Counts a stale
    /// report and returns `None` if the process is not part of the job, or if the stream belongs to
    /// another worker.
    fn resolve_role(
        &mut self,
        session: Session,
        key: &v1::RankKey,
    ) -> Option<(JobName, WorkerName, ProcessRole)> {
        let role = find_role(&self.replicated.state, self.links, session, key);
        if role.is_none() {
            *self.num_stale += 1;
        }
        role
    }

    /// Returns the handler for the reports of a job that is in the state.
    fn world<'a>(&'a mut self, name: &'a JobName) -> WorldReports<'a> {
        let job = &self.replicated.state.jobs[name];
        WorldReports {
            name,
            job,
            replicated: self.replicated,
            links: self.links,
            tracker: tracker_mut(self.worlds, name, job.generation),
            observations: self.observations,
            num_stale: self.num_stale,
            now: self.now,
        }
    }
}
