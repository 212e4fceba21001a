//! The worker's agent: a state machine that tracks this worker's job processes and routes messages
//! between them and the coordinator. It stores reports so that it can resend them after a
//! reconnect. The agent makes no decisions about jobs, and performs no IO.
//!
//! A process can outlive a world: an assignment from the coordinator makes the process a rank of
//! the next world. A [`v1::RankKey`] names a process together with its history, generation and
//! rank.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use muster_proto::v1;
use v1::from_worker::Message as ToCoordinator;
use v1::rank_directive::Directive;
use v1::rank_report::Report;
use v1::to_rank::Message as ToRank;
use v1::to_worker::Message as FromCoordinator;

use process::Process;

mod process;
pub mod records;

/// An event that a worker reacts to.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// A stream to a coordinator is open.
    Connected,
    /// The stream to the coordinator has ended.
    Disconnected,
    /// A message has arrived from the coordinator.
    FromCoordinator(FromCoordinator),
    /// A process has started.
    Started {
        /// The key that the process was started with.
        key: v1::RankKey,
        /// Its process id.
        pid: u32,
    },
    /// The daemon has adopted a process that an earlier daemon of this worker started.
    Adopted {
        /// The key of the last assignment that is known to have been sent to the process.
        key: v1::RankKey,
        /// Its process id.
        pid: u32,
    },
    /// A new process has connected and authenticated. It has not received an assignment yet.
    RankConnected(v1::RankKey),
    /// A process has reconnected after losing its connection. Holds the key that it reports.
    RankReconnected(v1::RankKey),
    /// A report has arrived from a process.
    FromRank(v1::RankReport),
    /// A process exited or could not be started.
    Exited(v1::RankExited),
    /// The worker is shutting down.
    Shutdown,
}

/// An action that the caller carries out.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Start this process, on the GPU with this index if one is given.
    Start(v1::RankKey, Option<u32>),
    /// Kill this process immediately.
    Kill(v1::RankKey),
    /// Send a message to the process that currently has this key.
    ToRank(v1::RankKey, ToRank),
    /// Send a message to the coordinator.
    ToCoordinator(ToCoordinator),
    /// Open a new stream to the coordinator, which then sends its assignments again.
    Reconnect,
    /// The coordinator rejected this worker for the given reason.
    Refused(String),
}

/// Identifies a process across all of its worlds: the job name and the process number.
pub type ProcessKey = (String, u64);

/// Returns the identifier of the process that has this key.
#[must_use]
pub fn process_key(key: &v1::RankKey) -> ProcessKey {
    (key.job.clone(), key.process)
}

/// The state machine of one worker.
#[derive(Debug)]
pub struct Agent {
    worker: v1::RegisterWorker,
    version: Option<v1::Version>,
    is_connected: bool,
    /// Whether this worker has sent its list of processes to a coordinator.
    was_registered: bool,
    processes: BTreeMap<ProcessKey, Process>,
    num_rejected: u64,
}

impl Agent {
    /// Creates an agent with no processes. The agent registers with the coordinator as `worker`.
    #[must_use]
    pub fn new(worker: v1::RegisterWorker) -> Self {
        Self {
            worker,
            version: None,
            is_connected: false,
            was_registered: false,
            processes: BTreeMap::new(),
            num_rejected: 0,
        }
    }

    /// Sets the version that the worker reports to the coordinator.
    #[must_use]
    pub fn with_version(mut self, version: v1::Version) -> Self {
        self.version = Some(version);
        self
    }

    /// Returns the number of messages rejected because their process is not running here or is in
    /// another world.
    #[must_use]
    pub fn num_rejected(&self) -> u64 {
        self.num_rejected
    }

    /// Whether the process is still tracked, because the coordinator may need reports about it.
    #[must_use]
    pub fn is_tracking(&self, process_key: &ProcessKey) -> bool {
        self.processes.contains_key(process_key)
    }

    /// Returns the keys of the processes that are running or starting.
    pub fn running(&self) -> impl Iterator<Item = &v1::RankKey> {
        self.live_processes().map(|process| &process.key)
    }

    fn live_processes(&self) -> impl Iterator<Item = &Process> {
        self.processes
            .values()
            .filter(|process| process.exited.is_none())
    }

    /// Handles one input.
    pub fn handle(&mut self, input: Input, outputs: &mut Vec<Output>) {
        match input {
            Input::Connected => self.register(outputs),
            Input::Disconnected => self.is_connected = false,
            Input::FromCoordinator(message) => self.on_coordinator_message(message, outputs),
            Input::Started { key, pid } => self.on_started(&key, pid, outputs),
            Input::Adopted { key, pid } => {
                let mut process = Process::new(key);
                process.pid = Some(pid);
                self.processes.insert(process_key(&process.key), process);
            }
            Input::RankConnected(key) => self.on_rank_connected(&key, outputs),
            Input::RankReconnected(key) => self.on_rank_reconnected(key, outputs),
            Input::FromRank(report) => self.on_report(report, outputs),
            Input::Exited(exited) => self.on_exited(exited, outputs),
            Input::Shutdown => {
                // The exits are still reported, as proof that the processes are gone.
                outputs.extend(self.running().cloned().map(Output::Kill));
            }
        }
    }

    /// Returns the process if it is known and has not exited. Otherwise counts the message as
    /// rejected.
    fn live_process_mut(&mut self, key: &v1::RankKey) -> Option<&mut Process> {
        let process = self
            .processes
            .get_mut(&process_key(key))
            .filter(|process| process.exited.is_none());
        if process.is_none() {
            self.num_rejected += 1;
        }
        process
    }

    /// Handles the first connection of a process, and delivers its queued messages.
    ///
    /// A daemon restart may have lost the process's first assignment. The coordinator resends an
    /// assignment only if the process has not been reported as running. If the process has already
    /// been reported, it would never get work, so it is killed. No state is lost, because the
    /// process holds none yet.
    fn on_rank_connected(&mut self, key: &v1::RankKey, outputs: &mut Vec<Output>) {
        let was_registered = self.was_registered;
        let Some(process) = self.live_process_mut(key) else {
            return;
        };
        let (pending, is_assigned) = process.take_pending();
        if !is_assigned && was_registered {
            outputs.push(Output::Kill(process.key.clone()));
            return;
        }
        process.is_unassigned = !is_assigned;
        for message in pending {
            process.send(message, outputs);
        }
    }

    /// Handles a reconnected process. Prefers the key that the process reports to the persisted
    /// key, because the last assignment may have been lost in transit. The coordinator resends the
    /// lost assignment once it learns the process's actual key.
    fn on_rank_reconnected(&mut self, key: v1::RankKey, outputs: &mut Vec<Output>) {
        let Some(process) = self.live_process_mut(&key) else {
            return;
        };
        let (pending, is_assigned) = process.take_pending();
        let is_changed = !is_assigned && key != process.key;
        if is_changed {
            process.enter_world(key);
        }
        for message in pending {
            process.send(message, outputs);
        }
        if is_changed {
            let key = process.key.clone();
            self.report_started(&key, outputs);
        }
    }

    /// Reports to the coordinator that a process is running, with its current key.
    fn report_started(&self, key: &v1::RankKey, outputs: &mut Vec<Output>) {
        let Some(process) = self.processes.get(&process_key(key)) else {
            return;
        };
        if let Some(pid) = process.pid.filter(|_| !process.is_exit_requested) {
            let key = Some(process.key.clone());
            let started = v1::RankStarted { key, pid };
            self.send(ToCoordinator::Started(started), outputs);
        }
    }

    fn send(&self, message: ToCoordinator, outputs: &mut Vec<Output>) {
        if self.is_connected {
            outputs.push(Output::ToCoordinator(message));
        }
    }

    /// Registers the worker and its processes on a new stream, and resends the reports that an
    /// earlier stream may have lost.
    fn register(&mut self, outputs: &mut Vec<Output>) {
        self.is_connected = true;
        self.was_registered = true;
        let live_processes = self
            .live_processes()
            .filter(|process| !process.is_exit_requested && !process.is_unassigned);
        let ranks = live_processes.map(|process| v1::RunningRank {
            key: Some(process.key.clone()),
            pid: process.pid.unwrap_or_default(),
            address: process.ready.address.clone(),
            replication_address: process.ready.replication_address.clone(),
            ready_generation: process.ready.generation,
        });
        let hello = v1::WorkerHello {
            open_logs: Vec::new(),
            reads_job_spec: true,
            health: None,
            version: self.version.clone(),
            worker: Some(self.worker.clone()),
            ranks: ranks.collect(),
        };
        outputs.push(Output::ToCoordinator(ToCoordinator::Hello(hello)));
        let reportable = self
            .processes
            .values()
            .filter(|process| !process.is_exit_requested);
        for process in reportable {
            let checkpoint_parts = process
                .checkpoint_parts
                .iter()
                .cloned()
                .map(Report::CheckpointPart);
            for report in checkpoint_parts.chain(process.outbox.reports().cloned()) {
                let report = v1::RankReport {
                    key: Some(process.key.clone()),
                    report: Some(report),
                };
                outputs.push(Output::ToCoordinator(ToCoordinator::Report(report)));
            }
            let exited = process.exited.clone().map(ToCoordinator::Exited);
            outputs.extend(exited.map(Output::ToCoordinator));
        }
    }

    fn on_coordinator_message(&mut self, message: FromCoordinator, outputs: &mut Vec<Output>) {
        match message {
            // The daemon handles these itself.
            FromCoordinator::Welcome(_)
            | FromCoordinator::Stacks(_)
            | FromCoordinator::LogRetention(_)
            | FromCoordinator::OpenExec(_)
            | FromCoordinator::ClearGpuFaults(_) => {}
            FromCoordinator::Assignment(assignment) => self.on_assignment(assignment, outputs),
            FromCoordinator::Directive(directive) => self.on_directive(directive, outputs),
            FromCoordinator::End(end) => self.on_end_process(end, outputs),
            // The stream closes next, and the worker opens a new one.
            FromCoordinator::Refused(refused) if refused.superseded => {}
            FromCoordinator::Refused(refused) => outputs.push(Output::Refused(refused.reason)),
        }
    }

    /// Starts a process or moves it to its next world. The coordinator resends assignments after a
    /// reconnect, so duplicates and assignments for exited processes are ignored.
    fn on_assignment(&mut self, assignment: v1::Assignment, outputs: &mut Vec<Output>) {
        let key = v1::RankKey {
            job: assignment.job.clone(),
            history: assignment.history,
            generation: assignment.generation,
            rank: assignment.rank,
            process: assignment.process,
        };
        let mut was_unassigned = false;
        let process = match self.processes.entry(process_key(&key)) {
            Entry::Vacant(vacant) => {
                outputs.push(Output::Start(key.clone(), assignment.cuda));
                vacant.insert(Process::new(key.clone()))
            }
            Entry::Occupied(occupied) => {
                let process = occupied.into_mut();
                process.has_successor |= process.is_exit_requested;
                let is_finished = process.is_exit_requested || process.exited.is_some();
                let is_stale = key.generation <= process.key.generation;
                if is_finished || is_stale && !process.is_unassigned {
                    return;
                }
                was_unassigned = std::mem::take(&mut process.is_unassigned);
                process.enter_world(key.clone());
                process
            }
        };
        process.send(ToRank::Assignment(assignment), outputs);
        if was_unassigned {
            self.report_started(&key, outputs);
        }
    }

    fn on_directive(&mut self, directive: v1::RankDirective, outputs: &mut Vec<Output>) {
        let (Some(key), Some(kind)) = (&directive.key, &directive.directive) else {
            self.num_rejected += 1;
            return;
        };
        let process = self.processes.get_mut(&process_key(key));
        let Some(process) = process.filter(|process| process.accepts(key, kind)) else {
            self.num_rejected += 1;
            return;
        };
        match kind {
            Directive::Committed(committed) => {
                process
                    .checkpoint_parts
                    .retain(|part| part.step > committed.step);
            }
            Directive::Exit(_) if process.exited.is_some() => {
                self.processes.remove(&process_key(key));
                return;
            }
            Directive::Exit(_) => process.is_exit_requested = true,
            _ => {}
        }
        process.send(ToRank::Directive(directive), outputs);
    }

    /// Kills a process, or forgets one that has already exited.
    fn on_end_process(&mut self, end: v1::EndProcess, outputs: &mut Vec<Output>) {
        let Entry::Occupied(mut occupied) = self.processes.entry((end.job, end.process)) else {
            return;
        };
        let process = occupied.get_mut();
        if process.exited.is_some() {
            // If the coordinator is waiting for the exit, keep the entry so that the exit report
            // can be resent.
            if !end.is_awaited {
                occupied.remove();
            }
            return;
        }
        process.is_exit_requested |= !end.is_awaited;
        outputs.push(Output::Kill(process.key.clone()));
    }

    fn on_started(&mut self, key: &v1::RankKey, pid: u32, outputs: &mut Vec<Output>) {
        let Some(process) = self.live_process_mut(key) else {
            return;
        };
        process.pid = Some(pid);
        self.report_started(key, outputs);
    }

    /// Forwards a report from any world; the coordinator decides whether it is still relevant.
    fn on_report(&mut self, report: v1::RankReport, outputs: &mut Vec<Output>) {
        let (Some(key), Some(kind)) = (&report.key, &report.report) else {
            self.num_rejected += 1;
            return;
        };
        let Some(process) = self.live_process_mut(key) else {
            return;
        };
        if process.is_exit_requested {
            return;
        }
        process.store_for_resend(key, kind);
        self.send(ToCoordinator::Report(report), outputs);
    }

    fn on_exited(&mut self, exited: v1::RankExited, outputs: &mut Vec<Output>) {
        let Some(key) = &exited.key else {
            return;
        };
        let process_key = process_key(key);
        let Some(process) = self.live_process_mut(key) else {
            return;
        };
        if process.is_exit_requested {
            outputs.extend(process.has_successor.then_some(Output::Reconnect));
            self.processes.remove(&process_key);
            return;
        }
        let exited = v1::RankExited {
            key: Some(process.key.clone()),
            ..exited
        };
        process.exited = Some(exited.clone());
        process.outbox.on_exit();
        self.send(ToCoordinator::Exited(exited), outputs);
    }
}

#[cfg(test)]
mod tests;
