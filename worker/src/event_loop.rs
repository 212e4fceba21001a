//! The worker's event loop, which is its main task. It passes events from the other tasks to the
//! agent (the worker's state machine) and executes the agent's outputs. It also buffers
//! unacknowledged step records and updates the process registry (the on-disk list of processes).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use muster_proto::v1;
use muster_telemetry::Trace;
use muster_worker_core::agent::records::Unacked;
use muster_worker_core::agent::{Agent, Input, Output, ProcessKey, process_key};
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use v1::from_worker::Message as ToCoordinator;
use v1::to_worker::Message as FromCoordinator;

use crate::child::{self, LaunchOptions, Supervisor};
use crate::error::Error;
use crate::exec::ExecServer;
use crate::host;
use crate::log_forwarder::OpenLog;
use crate::log_retention::LogSweeper;
use crate::machine::UsageReporter;
use crate::masking::Masker;
use crate::process_handle::ProcessHandle;
use crate::registry::Entry;
use crate::secrets::{JobInputs, Secrets};
use crate::shutdown::{GracefulShutdown, Shutdown};
use crate::state_folder::set_ready;
use crate::task_event::{EventSender, LogSender, TaskEvent};

mod exec;
mod exits;
mod gpu_faults;
mod health;
mod job_output;
mod open_logs;
mod rank_connections;
mod registration;
mod shutdown;
mod start;

use registration::Registration;
use start::ProbeBackoff;

/// The heartbeat interval, until the coordinator requests a different one.
const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The time to wait for adopted processes to reconnect before registering with the
/// coordinator.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The event loop's state for one process.
struct Process {
    /// The key from the process's latest assignment, with its generation and rank.
    key: watch::Sender<v1::RankKey>,
    token: String,
    leave: CancellationToken,
    kill: CancellationToken,
    control: Option<mpsc::UnboundedSender<v1::to_rank::Message>>,
    bulk: Option<mpsc::UnboundedSender<v1::to_rank::Message>>,
    /// Whether an earlier daemon started the process and it has not reconnected yet.
    is_awaiting_reconnect: bool,
    pid: Option<u32>,
    /// The indices of the process's GPUs. If they are unknown, all of the worker's GPUs are listed.
    gpus: Vec<u32>,
    /// Masks the secrets of the process's job.
    masker: Masker,
    /// The task that measures the process's memory, if no control group limits it.
    memory_poller: Option<AbortOnDropHandle<()>>,
    /// The reason for killing the process, once that task has found one.
    memory_failure: Option<String>,
}

impl Process {
    fn new(key: v1::RankKey, token: String) -> Self {
        Self {
            key: watch::Sender::new(key),
            token,
            leave: CancellationToken::new(),
            kill: CancellationToken::new(),
            control: None,
            bulk: None,
            is_awaiting_reconnect: false,
            pid: None,
            gpus: Vec::new(),
            masker: Masker::default(),
            memory_poller: None,
            memory_failure: None,
        }
    }
}

/// The state of the event loop.
pub(crate) struct EventLoop {
    agent: Agent,
    launch: LaunchOptions,
    events: EventSender,
    processes: BTreeMap<ProcessKey, Process>,
    unacked: Unacked,
    control: Option<mpsc::UnboundedSender<ToCoordinator>>,
    records: Option<mpsc::UnboundedSender<v1::StepRecord>>,
    log_sender: watch::Sender<Option<LogSender>>,
    /// The tasks that send the last output of exited processes.
    final_output: TaskTracker,
    /// The tasks that end the processes that have outlived their ranks.
    cleanups: TaskTracker,
    open_logs: BTreeMap<ProcessKey, OpenLog>,
    heartbeat_interval: Duration,
    /// A token that is cancelled once the process list may be sent to the coordinator. If the list
    /// were sent earlier, the coordinator would treat processes that are still reconnecting as
    /// exited.
    ready_to_register: CancellationToken,
    /// The number of connections and messages that the rank listener has rejected.
    num_rejections: u64,
    registration: Registration,
    /// The machine's new address, if its address has changed. Takes effect once the running ranks
    /// have exited.
    next_host: Option<IpAddr>,
    /// Whether the rank executable is being probed again for its numerics class (build and hardware
    /// kind).
    is_probing: bool,
    /// The delay before retrying a failed probe.
    probe_backoff: ProbeBackoff,
    /// The reason the coordinator rejected this worker. The worker exits once this is set.
    rejection_reason: Option<String>,
    /// Set once the worker is asked to shut down.
    graceful_shutdown: Option<GracefulShutdown>,
    machine: UsageReporter,
    log_sweeper: LogSweeper,
    health: Option<health::Health>,
    pub(crate) exec: ExecServer,
    /// The OpenTelemetry trace for each job's local ranks.
    traces: BTreeMap<String, Trace>,
}

impl EventLoop {
    pub(crate) fn new(
        worker: v1::RegisterWorker,
        launch: LaunchOptions,
        machine: UsageReporter,
        events: EventSender,
    ) -> Self {
        Self {
            registration: Registration::new(&worker, launch.state_folder.clone()),
            agent: Agent::new(worker).with_version(v1::Version {
                number: muster_telemetry::version::NUMBER.to_owned(),
                commit: muster_telemetry::version::commit().to_owned(),
            }),
            launch,
            events,
            processes: BTreeMap::new(),
            unacked: Unacked::default(),
            control: None,
            records: None,
            log_sender: watch::Sender::new(None),
            final_output: TaskTracker::new(),
            cleanups: TaskTracker::new(),
            open_logs: BTreeMap::new(),
            heartbeat_interval: DEFAULT_HEARTBEAT_INTERVAL,
            ready_to_register: CancellationToken::new(),
            num_rejections: 0,
            next_host: None,
            is_probing: false,
            probe_backoff: ProbeBackoff::default(),
            rejection_reason: None,
            graceful_shutdown: None,
            machine,
            log_sweeper: LogSweeper::default(),
            health: None,
            exec: ExecServer::default(),
            traces: BTreeMap::new(),
        }
    }

    /// Returns a token that is cancelled once the process list may be sent to the coordinator.
    pub(crate) fn ready_to_register(&self) -> CancellationToken {
        self.ready_to_register.clone()
    }

    /// Adopts an earlier daemon's process. A missing handle means that it has exited.
    pub(crate) fn adopt(&mut self, entry: Entry, handle: Option<ProcessHandle>) {
        let Entry { key, token, .. } = entry;
        let pid = handle.as_ref().map(ProcessHandle::pid);
        // The registry must keep the processes that are adopted after this one.
        self.run_agent(Input::Adopted {
            key: key.clone(),
            pid: pid.unwrap_or_default(),
        });
        let mut process = Process::new(key.clone(), token);
        process.is_awaiting_reconnect = true;
        process.pid = pid;
        process.masker = Masker::new(&pid.map(Secrets::of_process).unwrap_or_default());
        process.gpus = (0..).take(self.launch.gpus.len()).collect();
        let adopted = child::adopt(
            self.supervisor(&process),
            self.launch.clone(),
            process.token.clone(),
            handle,
            entry.exit,
        );
        self.processes.insert(process_key(&key), process);
        self.poll_memory(&process_key(&key));
        crate::task::spawn(adopted);
    }

    fn supervisor(&self, process: &Process) -> Supervisor {
        Supervisor {
            key: process.key.subscribe(),
            leave: process.leave.clone(),
            kill: process.kill.clone(),
            log_sender: self.log_sender.subscribe(),
            final_output: self.final_output.clone(),
            cleanups: self.cleanups.clone(),
            heartbeat_interval: self.heartbeat_interval,
            events: self.events.clone(),
        }
    }

    /// Runs until `shutdown` or until the coordinator rejects the worker. All processes have exited
    /// when this returns.
    pub(crate) async fn run(
        mut self,
        mut events: mpsc::UnboundedReceiver<TaskEvent>,
        shutdown: Shutdown,
    ) -> Result<(), Error> {
        let mut heartbeat_timer = tokio::time::interval(self.heartbeat_interval);
        heartbeat_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reconnect_timeout = std::pin::pin!(tokio::time::sleep(RECONNECT_TIMEOUT));
        loop {
            if !self
                .processes
                .values()
                .any(|process| process.is_awaiting_reconnect)
            {
                self.ready_to_register.cancel();
            }
            if self.is_shutdown_complete() {
                break;
            }
            tokio::select! {
                () = shutdown.immediate.cancelled() => break,
                () = shutdown.graceful.cancelled(), if self.graceful_shutdown.is_none() => self.begin_shutdown(),
                () = &mut reconnect_timeout, if !self.ready_to_register.is_cancelled() => {
                    tracing::warn!("some ranks of the previous daemon have not reconnected yet");
                    self.ready_to_register.cancel();
                }
                _ = heartbeat_timer.tick() => {
                    self.send_heartbeat();
                    self.check_libraries();
                    self.poll_health();
                    self.check_memory_limits();
                    self.move_to_next_host();
                    self.log_sweeper.poll(&self.launch.logs, self.processes.keys());
                }
                Some(event) = events.recv() => self.handle(event),
            }
            if heartbeat_timer.period() != self.heartbeat_interval {
                heartbeat_timer = tokio::time::interval(self.heartbeat_interval);
                heartbeat_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
            }
            if self.rejection_reason.is_some() {
                break;
            }
        }
        self.report_unstarted_exits();
        self.handle_input(Input::Shutdown);
        while !self.processes.is_empty() {
            let Some(event) = events.recv().await else {
                break;
            };
            self.handle_while_exiting(event);
        }
        self.close_streams(&mut events, &shutdown.immediate).await;
        self.cleanups.close();
        self.cleanups.wait().await;
        self.launch.limiter.finish().await;
        self.rejection_reason
            .map_or(Ok(()), |reason| Err(Error::Refused(reason)))
    }

    fn send_heartbeat(&mut self) {
        if let Some(control) = &self.control {
            // A closed stream is reported by a separate event.
            let _ = control.send(ToCoordinator::Heartbeat(self.machine.heartbeat()));
        }
    }

    fn handle(&mut self, event: TaskEvent) {
        self.observe_for_health(&event);
        match event {
            TaskEvent::Connected { control, records } => {
                for record in self.unacked.iter() {
                    let _ = records.send(record.clone());
                }
                self.control = Some(control);
                self.records = Some(records);
                self.handle_input(Input::Connected);
                self.announce_shutdown();
            }
            TaskEvent::Connecting(address, connector) => self.exec.set_leader(address, connector),
            TaskEvent::HostAddress(host) => {
                // A machine may have several addresses, and its name may resolve to any of them.
                let is_unchanged = host == self.launch.host || host::is_local(self.launch.host);
                self.next_host = (!is_unchanged).then_some(host);
                self.move_to_next_host();
            }
            TaskEvent::AcceptsLogs(log_sender) => {
                self.log_sender.send_replace(Some(log_sender));
                self.close_ended_logs();
                set_ready(&self.launch.state_folder, true);
            }
            TaskEvent::Disconnected => {
                self.control = None;
                self.records = None;
                self.log_sweeper.set_limits(v1::LogRetention::default());
                self.log_sender.send_replace(None);
                set_ready(&self.launch.state_folder, false);
                self.handle_input(Input::Disconnected);
            }
            TaskEvent::ProbeFinished(probe_result) => self.on_probe_finished(*probe_result),
            TaskEvent::HealthChecked(result) => self.on_health_checked(result),
            TaskEvent::Revoked(reason) => self.rejection_reason = Some(reason),
            TaskEvent::PermissionDenied(reason) => {
                if self.processes.is_empty() {
                    self.rejection_reason = Some(reason);
                }
            }
            TaskEvent::GpuFault { index, fault } => self.on_gpu_fault(index, fault),
            TaskEvent::FromCoordinator(message) => self.on_coordinator_message(message),
            TaskEvent::Ack(ack) => self.on_ack(&ack),
            TaskEvent::RankHello {
                key,
                token,
                is_bulk,
                is_new,
                sender,
                admitted,
            } => {
                let is_admitted = self.authenticate(&key, &token, is_bulk, sender);
                let _ = admitted.send(is_admitted);
                if is_admitted && !is_bulk {
                    self.handle_input(if is_new {
                        Input::RankConnected(key)
                    } else {
                        Input::RankReconnected(key)
                    });
                }
            }
            TaskEvent::FromRank(report) => self.on_report(report),
            TaskEvent::Record(record) => {
                if self.unacked.insert(&record)
                    && let Some(records) = &self.records
                {
                    let _ = records.send(record);
                }
            }
            TaskEvent::ConnectionRejected => {
                self.num_rejections += 1;
                tracing::debug!(
                    "the rank listener has rejected {} connections or messages",
                    self.num_rejections
                );
            }
            TaskEvent::Started { key, pid } => {
                if let Some(process) = self.processes.get_mut(&process_key(&key)) {
                    process.pid = Some(pid);
                }
                self.poll_memory(&process_key(&key));
                self.handle_input(Input::Started { key, pid });
            }
            TaskEvent::Exited(exited) => self.on_exited(exited),
            TaskEvent::MemoryExceeded { key, reason } => self.on_memory_exceeded(&key, reason),
            TaskEvent::LogOpened(key) => self.on_log_opened(key),
            TaskEvent::LogEnded {
                key,
                num_dropped_lines,
            } => self.on_log_ended(key, num_dropped_lines),
        }
    }

    fn on_coordinator_message(&mut self, message: FromCoordinator) {
        match message {
            FromCoordinator::Refused(refused)
                if self.processes.is_empty() && self.registration.bump_incarnation(&refused) =>
            {
                // The stream closes next, and the worker opens a new one.
            }
            FromCoordinator::Stacks(directive) => self.send_stacks(&directive.job),
            FromCoordinator::OpenExec(order) => self.open_exec(order),
            FromCoordinator::ClearGpuFaults(_) => self.clear_gpu_faults(),
            FromCoordinator::LogRetention(limits) => self.log_sweeper.set_limits(limits),
            message => {
                if let FromCoordinator::Welcome(welcome) = &message {
                    self.heartbeat_interval = Duration::from_millis(welcome.heartbeat_ms.max(1));
                    (self.launch.cluster_id).send_replace(welcome.cluster_id.clone());
                }
                if let FromCoordinator::Assignment(assignment) = &message
                    && muster_telemetry::is_enabled()
                    && let Some(trace) = Trace::from_id(&assignment.trace)
                {
                    self.traces.insert(assignment.job.clone(), trace);
                }
                self.handle_input(Input::FromCoordinator(message));
            }
        }
    }

    /// Passes an input to the agent, and forgets the processes that the agent does not track.
    fn handle_input(&mut self, input: Input) {
        self.run_agent(input);
        self.launch
            .registry
            .retain(|key| self.agent.is_tracking(key));
    }

    fn run_agent(&mut self, mut input: Input) {
        // The agent stores and forwards assignments, so it must never see a secret.
        let job = match &mut input {
            Input::FromCoordinator(FromCoordinator::Assignment(assignment)) => {
                JobInputs::take_from(assignment)
            }
            _ => JobInputs::default(),
        };
        let mut outputs = Vec::new();
        let num_rejected = self.agent.num_rejected();
        self.agent.handle(input, &mut outputs);
        if self.agent.num_rejected() != num_rejected {
            let count = self.agent.num_rejected();
            tracing::warn!(
                "ignored a message to or from a rank that is not running here or is in \
                 another world; {count} so far"
            );
        }
        for output in outputs {
            self.execute(output, &job);
        }
    }

    /// Carries out an output. `job` comes from the assignment that caused it, if any.
    fn execute(&mut self, output: Output, job: &JobInputs) {
        match output {
            Output::Start(key, gpu_index) => self.start_rank(key, gpu_index, job.clone()),
            Output::Kill(key) => {
                if let Some(process) = self.processes.get(&process_key(&key)) {
                    process.kill.cancel();
                }
            }
            Output::ToRank(key, message) => {
                let process = self.processes.get(&process_key(&key));
                if let Some((process, control)) =
                    process.and_then(|process| Some((process, process.control.as_ref()?)))
                {
                    // Persist the key before sending. After a rollback, the next daemon must report
                    // this process's exit with the new key, or the exit would go unnoticed.
                    self.launch.registry.record_assignment(&key);
                    process.key.send_replace(key);
                    // If the rank has exited, a separate event reports that.
                    let _ = control.send(message);
                }
            }
            Output::ToCoordinator(mut message) => {
                if let ToCoordinator::Hello(hello) = &mut message
                    && let Some(worker) = &mut hello.worker
                {
                    // The agent's copy of the registration was made at startup and may be outdated.
                    self.registration.update(worker);
                    hello.open_logs = self.open_logs.values().map(|it| it.key.clone()).collect();
                    hello.health = self.health.as_ref().map(health::Health::report);
                }
                if let Some(control) = &self.control {
                    let _ = control.send(message);
                }
            }
            Output::Reconnect => self.reregister(),
            Output::Refused(reason) => self.rejection_reason = Some(reason),
        }
    }
}

#[cfg(test)]
mod tests;
