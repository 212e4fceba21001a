//! The one task that owns the agent: it passes the events of the other tasks to the agent, and
//! carries out the agent's outputs. It also keeps the records that the coordinator has not
//! acknowledged, and the roster of the processes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use muster_proto::v1;
use muster_telemetry::Trace;
use muster_worker_core::agent::records::Unacked;
use muster_worker_core::agent::{Agent, Input, Output, Place, place};
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use v1::from_worker::Message as ToCoordinator;
use v1::to_worker::Message as FromCoordinator;

use crate::child::{self, LaunchOptions, Supervisor};
use crate::error::Error;
use crate::host;
use crate::machine::Meter;
use crate::process_handle::ProcessHandle;
use crate::roster::{Entry, Exit};
use crate::shutdown::{GracefulShutdown, Shutdown};
use crate::stacks;
use crate::task_event::{EventSender, LogSender, TaskEvent};

mod end;
mod registration;
mod start;

use registration::Registration;
use start::ProbeBackoff;

/// How often the worker sends a heartbeat, until the coordinator asks for another interval.
const HEARTBEAT: Duration = Duration::from_millis(250);

/// How long processes that an earlier daemon started may take to come back before the coordinator
/// hears of this one.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

/// One process, as the hub knows it.
struct Process {
    /// The world and rank that the process was told to enter last.
    key: watch::Sender<v1::RankKey>,
    token: String,
    leave: CancellationToken,
    kill: CancellationToken,
    control: Option<mpsc::UnboundedSender<v1::to_rank::Message>>,
    bulk: Option<mpsc::UnboundedSender<v1::to_rank::Message>>,
    /// Whether an earlier daemon started the process, and it has not connected to this one yet.
    is_away: bool,
    pid: Option<u32>,
    /// The indices of the process's GPUs: one at most, or all of the worker's where that is not known.
    gpus: Vec<u32>,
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
            is_away: false,
            pid: None,
            gpus: Vec::new(),
        }
    }
}

/// The state of the hub's task.
pub(crate) struct Hub {
    agent: Agent,
    launch: LaunchOptions,
    events: EventSender,
    processes: BTreeMap<Place, Process>,
    unacked: Unacked,
    control: Option<mpsc::UnboundedSender<ToCoordinator>>,
    records: Option<mpsc::UnboundedSender<v1::StepRecord>>,
    log_sender: watch::Sender<Option<LogSender>>,
    heartbeat: Duration,
    /// Cancelled when the coordinator may hear which processes run here. Before that, it would take
    /// a process that has not come back yet for one that has ended.
    is_complete: CancellationToken,
    /// How much the ranks' listener has refused.
    num_refusals: u64,
    registration: Registration,
    /// The new address of a machine that has lost its old one: ranks are to listen there once those
    /// that run have ended.
    next_host: Option<IpAddr>,
    /// Whether the program for ranks is being asked for its numerics class again.
    is_probing: bool,
    /// The pause until the program is asked again, where it did not answer.
    probe_backoff: ProbeBackoff,
    /// Why the coordinator refuses this worker, which then ends.
    refused: Option<String>,
    /// Set once the worker is told to end.
    leaving: Option<GracefulShutdown>,
    machine: Meter,
    /// By job: the trace that its ranks here are a part of.
    traces: BTreeMap<String, Trace>,
}

impl Hub {
    pub(crate) fn new(
        worker: v1::RegisterWorker,
        launch: LaunchOptions,
        machine: Meter,
        events: EventSender,
    ) -> Self {
        Self {
            registration: Registration::new(&worker, launch.state_folder.clone()),
            agent: Agent::new(worker),
            launch,
            events,
            processes: BTreeMap::new(),
            unacked: Unacked::default(),
            control: None,
            records: None,
            log_sender: watch::Sender::new(None),
            heartbeat: HEARTBEAT,
            is_complete: CancellationToken::new(),
            num_refusals: 0,
            next_host: None,
            is_probing: false,
            probe_backoff: ProbeBackoff::default(),
            refused: None,
            leaving: None,
            machine,
            traces: BTreeMap::new(),
        }
    }

    /// Cancelled when the coordinator may hear which processes run here.
    pub(crate) fn is_complete(&self) -> CancellationToken {
        self.is_complete.clone()
    }

    /// Takes over a process of an earlier daemon; one without a handle has ended.
    pub(crate) fn adopt(&mut self, entry: Entry, handle: Option<ProcessHandle>) {
        let Entry { key, token, .. } = entry;
        let pid = handle.as_ref().map(ProcessHandle::pid);
        self.input(Input::Adopted {
            key: key.clone(),
            pid: pid.unwrap_or_default(),
        });
        let mut process = Process::new(key.clone(), token);
        process.is_away = true;
        process.pid = pid;
        process.gpus = (0..).take(self.launch.gpus.len()).collect();
        let adopted = child::adopt(
            self.supervisor(&process),
            self.launch.clone(),
            handle,
            entry.exited,
        );
        self.processes.insert(place(&key), process);
        tokio::spawn(adopted);
    }

    fn supervisor(&self, process: &Process) -> Supervisor {
        Supervisor {
            key: process.key.subscribe(),
            leave: process.leave.clone(),
            kill: process.kill.clone(),
            log_sender: self.log_sender.subscribe(),
            events: self.events.clone(),
        }
    }

    /// Runs until `shutdown`, or until the coordinator refuses the worker; all processes have ended then.
    pub(crate) async fn run(
        mut self,
        mut events: mpsc::UnboundedReceiver<TaskEvent>,
        shutdown: Shutdown,
    ) -> Result<(), Error> {
        let mut beats = tokio::time::interval(self.heartbeat);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut return_timeout = std::pin::pin!(tokio::time::sleep(RETURN_TIMEOUT));
        loop {
            if !self.processes.values().any(|process| process.is_away) {
                self.is_complete.cancel();
            }
            if self.has_left() {
                break;
            }
            tokio::select! {
                () = shutdown.at_once.cancelled() => break,
                () = shutdown.asked.cancelled(), if self.leaving.is_none() => self.leave(),
                () = &mut return_timeout, if !self.is_complete.is_cancelled() => {
                    tracing::warn!("ranks of the daemon before this one did not come back yet");
                    self.is_complete.cancel();
                }
                _ = beats.tick() => {
                    self.send_heartbeat();
                    self.check_libraries();
                    self.move_to_next_host();
                }
                Some(event) = events.recv() => self.handle(event),
            }
            if beats.period() != self.heartbeat {
                beats = tokio::time::interval(self.heartbeat);
                beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
            }
            if self.refused.is_some() {
                break;
            }
        }
        self.give_up_unstarted();
        self.input(Input::Shutdown);
        while !self.processes.is_empty() {
            let Some(event) = events.recv().await else {
                break;
            };
            if matches!(event, TaskEvent::Exited(_) | TaskEvent::Disconnected) {
                self.handle(event);
            }
        }
        self.close_streams(&mut events).await;
        self.refused
            .map_or(Ok(()), |reason| Err(Error::Refused(reason)))
    }

    fn send_heartbeat(&mut self) {
        if let Some(control) = &self.control {
            // When the stream has ended, an event reports it.
            let _ = control.send(ToCoordinator::Heartbeat(self.machine.heartbeat()));
        }
    }

    fn handle(&mut self, event: TaskEvent) {
        match event {
            TaskEvent::Connected { control, records } => {
                for record in self.unacked.iter() {
                    let _ = records.send(record.clone());
                }
                self.control = Some(control);
                self.records = Some(records);
                self.input(Input::Connected);
                self.announce_leaving();
            }
            TaskEvent::HostAddress(host) => {
                // A machine may have several addresses, and its name may lead to any of them.
                let stays = host == self.launch.host || host::is_local(self.launch.host);
                self.next_host = (!stays).then_some(host);
                self.move_to_next_host();
            }
            TaskEvent::TakesLogs(log_sender) => {
                self.log_sender.send_replace(Some(log_sender));
            }
            TaskEvent::Disconnected => {
                self.control = None;
                self.records = None;
                self.log_sender.send_replace(None);
                self.input(Input::Disconnected);
            }
            TaskEvent::Probed(probed) => self.probed(*probed),
            TaskEvent::PermissionDenied(reason) => {
                if self.processes.is_empty() {
                    self.refused = Some(reason);
                }
            }
            TaskEvent::FromCoordinator(FromCoordinator::Refused(refused))
                if self.processes.is_empty() && self.registration.begin_above(&refused) =>
            {
                // The stream ends next, and the worker opens a new one.
            }
            TaskEvent::FromCoordinator(FromCoordinator::Stacks(order)) => {
                self.tell_stacks(&order.job);
            }
            TaskEvent::FromCoordinator(message) => {
                if let FromCoordinator::Welcome(welcome) = &message {
                    self.heartbeat = Duration::from_millis(welcome.heartbeat_ms.max(1));
                }
                if let FromCoordinator::Assignment(assignment) = &message
                    && muster_telemetry::is_on()
                    && let Some(trace) = Trace::of(&assignment.trace)
                {
                    self.traces.insert(assignment.job.clone(), trace);
                }
                self.input(Input::FromCoordinator(message));
            }
            TaskEvent::Ack(ack) => self.acknowledged(&ack),
            TaskEvent::RankHello {
                key,
                token,
                is_bulk,
                is_new,
                sender,
                admitted,
            } => {
                let is_known = self.admit(&key, &token, is_bulk, sender);
                let _ = admitted.send(is_known);
                if is_known && !is_bulk {
                    self.input(if is_new {
                        Input::RankConnected(key)
                    } else {
                        Input::RankReturned(key)
                    });
                }
            }
            TaskEvent::FromRank(report) => self.input(Input::FromRank(report)),
            TaskEvent::Record(record) => {
                if self.unacked.keep(&record)
                    && let Some(records) = &self.records
                {
                    let _ = records.send(record);
                }
            }
            TaskEvent::Refusal => {
                self.num_refusals += 1;
                tracing::debug!("{} were refused at the ranks' port", self.num_refusals);
            }
            TaskEvent::Started { key, pid } => {
                if let Some(process) = self.processes.get_mut(&place(&key)) {
                    process.pid = Some(pid);
                }
                self.input(Input::Started { key, pid });
            }
            TaskEvent::Exited(exited) => {
                let place = exited.key.as_ref().map(place);
                if let Some(process) = place.and_then(|place| self.processes.remove(&place)) {
                    let key = process.key.borrow();
                    let v1::RankKey { job, process, .. } = &*key;
                    tracing::info!(
                        "process {process} of job {job}, {}, ended: {}",
                        part(&key),
                        exited.reason
                    );
                    let exit = Exit {
                        signal: Some(exited.signal).filter(|signal| *signal > 0),
                        exit_code: Some(exited.exit_code).filter(|code| *code > 0),
                        reason: exited.reason.clone(),
                        log_tail: exited.log_tail.clone(),
                        repeats: exited.repeats.clone(),
                    };
                    self.launch
                        .roster
                        .ended(&(key.job.clone(), key.process), exit);
                }
                self.input(Input::Exited(exited));
            }
        }
    }

    fn input(&mut self, input: Input) {
        let mut outputs = Vec::new();
        let num_refused = self.agent.num_refused();
        self.agent.handle(input, &mut outputs);
        if self.agent.num_refused() != num_refused {
            let count = self.agent.num_refused();
            tracing::warn!(
                "ignored a message for or of a rank that does not run here, or is in another world; {count} so \
                 far"
            );
        }
        for output in outputs {
            self.carry_out(output);
        }
        self.launch.roster.keep(|place| self.agent.knows(place));
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Start(key, cuda) => self.start_rank(key, cuda),
            Output::Kill(key) => {
                if let Some(process) = self.processes.get(&place(&key)) {
                    process.kill.cancel();
                }
            }
            Output::ToRank(key, message) => {
                let process = self.processes.get(&place(&key));
                if let Some((process, control)) =
                    process.and_then(|process| Some((process, process.control.as_ref()?)))
                {
                    // Written down before the process hears of it: a history that the next daemon
                    // does not know would hide the end of this process.
                    self.launch.roster.told(&key);
                    process.key.send_replace(key);
                    // When the rank is gone, an event reports its exit.
                    let _ = control.send(message);
                }
            }
            Output::ToCoordinator(mut message) => {
                if let ToCoordinator::Hello(hello) = &mut message
                    && let Some(worker) = &mut hello.worker
                {
                    // The agent knows only the registration that the daemon began with.
                    self.registration.update(worker);
                }
                if let Some(control) = &self.control {
                    let _ = control.send(message);
                }
            }
            Output::Refused(reason) => self.refused = Some(reason),
        }
    }

    /// Writes into a job's log what its processes here are doing.
    fn tell_stacks(&self, job: &str) {
        let Some(sender) = self.log_sender.borrow().clone() else {
            return;
        };
        for process in self.processes.values() {
            let (key, pid) = (process.key.borrow().clone(), process.pid);
            if let Some(pid) = pid.filter(|_| key.job == job) {
                let sender = sender.clone();
                tokio::spawn(
                    async move { child::send_lines(&sender, &key, stacks::of(pid).await) },
                );
            }
        }
    }

    fn admit(
        &mut self,
        key: &v1::RankKey,
        token: &[u8],
        is_bulk: bool,
        sender: mpsc::UnboundedSender<v1::to_rank::Message>,
    ) -> bool {
        let process = self.processes.get_mut(&place(key));
        let Some(process) = process.filter(|process| process.token.as_bytes() == token) else {
            return false;
        };
        // Only the process itself knows its token, and it connects again only after its last
        // connection has ended.
        if is_bulk {
            process.bulk = Some(sender);
        } else {
            process.control = Some(sender);
            process.is_away = false;
            process.key.send_if_modified(|known| {
                let is_news = known != key;
                known.clone_from(key);
                is_news
            });
        }
        true
    }

    /// Passes an acknowledgement to every process of the history: each of them may become rank 0,
    /// which sends the records.
    fn acknowledged(&mut self, ack: &v1::RecordAck) {
        self.unacked.acknowledged(ack);
        let of_history = |process: &&Process| {
            let key = process.key.borrow();
            key.job == ack.job && key.history == ack.history
        };
        for process in self.processes.values().filter(of_history) {
            if let Some(bulk) = &process.bulk {
                let _ = bulk.send(v1::to_rank::Message::Ack(ack.clone()));
            }
        }
    }
}

/// The part that a process has in its job, as a part of a sentence.
fn part(key: &v1::RankKey) -> String {
    match key.generation {
        0 => "which waited to enter a world".to_owned(),
        generation => format!("rank {} of world {generation}", key.rank),
    }
}

#[cfg(test)]
mod tests;
