//! Runs a user program in one world. The ranks connect, and each starts a copy of the program. Rank
//! 0 serves the key-value store through which the copies find each other.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use muster_cluster::device::GpuError;
use muster_collective::{DirectPeers, Error as CollectiveError, Group, Revoker, TopologyOptions};
use muster_collective::{ports, tcp};
use muster_program::environment::Framework;
use muster_program::failure::{describe, gpu_error, log_length, log_since};
use muster_program::hang::{HangPolicy, Observer};
use muster_program::keeper::ExitReason;
use muster_program::launch::Launch;
use muster_program::log_files::RankLogs;
use muster_program::pmi::Pmi;
use muster_program::store::Store;
use muster_proto::{convert, v1};
use muster_rank_engine::control::ProgramEvent;
use muster_rank_engine::machine::{Cause, RankPlan, WorldStart};
use muster_rank_engine::process;
use muster_rank_engine::{RankError, fatal};
use muster_trainer::log_warning;
use v1::rank_report::Report;

use super::peers::PeerInfo;
use super::shutdown::Shutdown;
use super::watchdog::{self, Watchdog};
use super::{ProgramRunner, keeper_lost};
use crate::connect::{membership, parse, token};
use crate::environment;
use crate::shared::Shared;
use crate::transport::cannot_listen;

/// The interval for checking whether the programs have started their rendezvous.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl ProgramRunner<'_> {
    /// Runs the program in a world until the job ends. Returns [`RankError::Closed`] if another
    /// world will follow.
    pub(super) fn run(&mut self, assignment: &v1::Assignment) -> Result<(), RankError> {
        let generation = assignment.generation;
        let start = match &assignment.recovery {
            Some(recovery) => WorldStart::Recovery {
                is_evaluated: recovery.evaluated,
            },
            None => WorldStart::Cold,
        };
        let plan = RankPlan {
            generation,
            rank: assignment.rank,
            size: assignment.num_ranks(),
            first_step: 0,
            start,
            committed: 0,
        };
        let revoker = Revoker::default();
        let control_revoker = revoker.clone();
        let revoke = process::Revoker(Box::new(move || control_revoker.revoke()));
        if !self.shared.update(|control| control.enter(plan, revoke)) {
            return Err(RankError::Closed);
        }
        self.prepare_files(assignment)?;
        let peers = self.shared.wait_for(|control| control.peers(generation))?;
        let addresses = parse(&convert::addresses(&peers).map_err(|error| fatal(&error))?)?;
        let mut group = self.connect(assignment, &addresses, &revoker)?;
        let is_rank_zero = assignment.rank == 0;
        let store = is_rank_zero.then(|| Store::start(self.host)).transpose();
        let store = store.map_err(|error| {
            RankError::Fault(format!("cannot start the rendezvous store: {error}"))
        })?;
        let hosts: Vec<IpAddr> = addresses.iter().map(SocketAddr::ip).collect();
        let is_mpi = self.program_spec.framework == Some(Framework::Mpi);
        let pmi = (is_rank_zero && is_mpi).then(|| Pmi::start(self.host, &hosts));
        let pmi = pmi.transpose();
        let pmi = pmi.map_err(|error| cannot_listen(self.host, &error))?;
        let (reservation, free_address) =
            ports::reserve(self.host).map_err(|error| cannot_listen(self.host, &error))?;
        let gpu_variable = |name: &str| {
            let value = assignment.cuda.and_then(|_| std::env::var(name).ok());
            value.unwrap_or_default()
        };
        let local_info = PeerInfo {
            store: store.as_ref().map(Store::address),
            free_address: pmi.as_ref().map_or(free_address, Pmi::address),
            node: self.node.as_ref().and_then(|node| node.index),
            num_failures: self.num_failures,
            gpu: gpu_variable("CUDA_VISIBLE_DEVICES"),
            gpu_set: gpu_variable("MUSTER_RANK_GPU_SET"),
        };
        let timeout = Duration::from_millis(assignment.collective_timeout_ms);
        environment::compare(
            &mut group,
            self.num_failures.is_some(),
            self.shared,
            timeout,
        )?;
        let peer_infos = group
            .all_gather(local_info.encode(), timeout)
            .map_err(|error| self.on_collective_error(generation, &error))?;
        // All ranks have chosen their ports. Another job could take this one before the program.
        drop(reservation);
        let mut launch = self.launch_in_world(assignment, &hosts, &peer_infos)?;
        let rendezvous_started = Arc::new(AtomicBool::new(false));
        let monitor = PeerMonitor {
            shared: Arc::clone(self.shared),
            generation,
            rendezvous_started: Arc::clone(&rendezvous_started),
            store,
            pmi,
            watchdog: self.install_watchdog(assignment, &mut launch),
        };
        thread::Builder::new()
            .name("watch".to_owned())
            .spawn(move || monitor.monitor(group))
            .map_err(|error| {
                RankError::Fault(format!(
                    "cannot spawn a thread to monitor the peers: {error}"
                ))
            })?;
        let log_start = log_length();
        self.set_running(true);
        let started = self.program.run(launch);
        started.map_err(|error| keeper_lost(&error))?;
        let result = self.supervise(assignment, &rendezvous_started, log_start);
        self.logs = None;
        self.error_folder = None;
        self.set_running(false);
        result
    }

    fn install_watchdog(
        &self,
        assignment: &v1::Assignment,
        launch: &mut Launch,
    ) -> Option<Watchdog> {
        let policy = self.program_spec.hang_policy;
        if policy == HangPolicy::Off {
            return None;
        }
        let folder = self.error_folder.as_ref();
        let observer =
            folder.map(|it| Observer::install(it.path(), launch, assignment.num_ranks()));
        if observer.is_none() {
            log_warning!(
                Service,
                "cannot watch for hangs: the temporary directory is not writable"
            );
        }
        Some(Watchdog::new(self.shared, assignment, policy, observer))
    }

    fn connect(
        &self,
        assignment: &v1::Assignment,
        addresses: &[SocketAddr],
        revoker: &Revoker,
    ) -> Result<Group, RankError> {
        let group = tcp::connect(
            &self.listener,
            TopologyOptions::new(membership(assignment), DirectPeers::Only([].into())),
            addresses,
            token(assignment)?,
            Duration::from_millis(assignment.detect_ms.max(1)),
            revoker,
            Duration::from_millis(assignment.collective_timeout_ms),
        );
        group.map_err(|error| self.on_collective_error(assignment.generation, &error))
    }

    fn on_collective_error(&self, generation: u64, error: &CollectiveError) -> RankError {
        self.shared
            .update(|control| control.on_collective_error(generation, error))
    }

    fn supervise(
        &mut self,
        assignment: &v1::Assignment,
        rendezvous_started: &AtomicBool,
        log_start: u64,
    ) -> Result<(), RankError> {
        let generation = assignment.generation;
        let start = Instant::now();
        let mut is_running = true;
        loop {
            let exit_slot = Arc::clone(&self.exit_slot);
            let event = self
                .shared
                .wait_for(|control| control.next_program_event(is_running, || exit_slot.take()));
            match event {
                Ok(ProgramEvent::ExitOrdered) => return Ok(()),
                Ok(ProgramEvent::Exited(exit_reason)) => {
                    is_running = false;
                    self.error_folder = None;
                    let redirected_stderr = self.logs.take().and_then(RankLogs::finish);
                    let exit_reason = exit_reason.map_err(|error| keeper_lost(&error))?;
                    let is_stopped = self.exited_for_stop();
                    // This ends the process if its worker is shutting down.
                    self.set_running(false);
                    if is_stopped || exit_reason == ExitReason::Code(0) {
                        self.report_done(is_stopped);
                        continue;
                    }
                    let log = redirected_stderr.or_else(|| log_since(log_start).ok());
                    let log = log.unwrap_or_default();
                    let reason = describe(&exit_reason, &log);
                    let is_repeatable = match gpu_error(&exit_reason, &log) {
                        Some((GpuError::Hardware, line)) if assignment.cuda.is_some() => {
                            return Err(RankError::GpuFault(line));
                        }
                        Some((GpuError::Hardware | GpuError::Ambiguous, _)) => false,
                        Some((GpuError::OutOfMemory, _)) | None => true,
                    };
                    match exit_reason {
                        ExitReason::NotStarted(_) => return Err(RankError::HostUnusable(reason)),
                        // The program failed before it contacted its peers, so a restart would fail
                        // again.
                        ExitReason::Code(_)
                            if is_repeatable
                                && assignment.recovery.is_none()
                                && !rendezvous_started.load(Ordering::SeqCst)
                                && !self.may_have_connected(start.elapsed()) =>
                        {
                            let failed = v1::Failed {
                                message: reason.clone(),
                                ranks: Vec::new(),
                                program_exit_code: exit_reason.exit_code().into(),
                                step: None,
                            };
                            self.shared
                                .update(|control| control.report(Report::Failed(failed)));
                        }
                        ExitReason::Code(_) | ExitReason::Signal(_) => {}
                    }
                    let cause = Cause {
                        reason,
                        program_exit_code: exit_reason.exit_code(),
                        ..Cause::default()
                    };
                    self.close(generation, cause);
                }
                Ok(ProgramEvent::Paused(reason)) => {
                    self.num_failures = self.num_failures.map(|count| count.saturating_sub(1));
                    if std::mem::take(&mut is_running) {
                        self.terminate(Shutdown::Restart, assignment)?;
                    }
                    let cause = Cause {
                        reason,
                        paused: true,
                        ..Cause::default()
                    };
                    self.close(generation, cause);
                }
                Ok(ProgramEvent::Stopped(why)) => {
                    self.terminate(Shutdown::Stop(why), assignment)?;
                    self.report_done(true);
                    is_running = false;
                }
                Ok(ProgramEvent::Leaving) => {
                    self.terminate(Shutdown::WorldLost, assignment)?;
                    is_running = false;
                }
                Err(rank_error) => {
                    if is_running {
                        self.terminate(Shutdown::WorldLost, assignment)?;
                    }
                    return Err(rank_error);
                }
            }
        }
    }

    /// Returns true if, after `elapsed`, the programs may have connected to each other in a way
    /// that this rank cannot observe.
    fn may_have_connected(&self, elapsed: Duration) -> bool {
        const ASSUME_CONNECTED_AFTER: Duration = Duration::from_secs(30);
        let is_observable = matches!(self.program_spec.framework, None | Some(Framework::Mpi));
        !is_observable && elapsed > ASSUME_CONNECTED_AFTER
    }

    /// Reports that this rank's work is done. There is no checkpoint to wait for.
    fn report_done(&self, stopped: bool) {
        if !stopped {
            super::completed::record(&self.trace);
        }
        let done = v1::Done {
            stopped,
            ..v1::Done::default()
        };
        self.shared.update(|control| {
            control.machine().on_committed(done.step);
            control.machine().on_done(done);
        });
    }

    fn close(&self, generation: u64, cause: Cause) {
        self.shared
            .update(|control| control.machine().close(generation, cause));
    }
}

/// Monitors the other ranks while the programs run.
struct PeerMonitor {
    shared: Arc<Shared>,
    generation: u64,
    /// Whether any program has tried to contact its peers.
    rendezvous_started: Arc<AtomicBool>,
    /// The world's store, on rank 0 only.
    store: Option<Store>,
    /// The PMI server, which MPI programs use instead of the store.
    pmi: Option<Pmi>,
    watchdog: Option<Watchdog>,
}

impl PeerMonitor {
    fn monitor(mut self, mut group: Group) {
        loop {
            let timeout = match &self.store {
                _ if self.rendezvous_started.load(Ordering::SeqCst) => watchdog::INTERVAL,
                Some(_) => POLL_INTERVAL,
                // `poll_store` waits instead, so that it can notify this rank's children
                // immediately.
                None => Duration::ZERO,
            };
            match group.watch(timeout) {
                Ok(()) => {}
                // This rank or another one closed the world and has reported the cause.
                Err(CollectiveError::Revoked) => break,
                Err(error) => {
                    // The thread that runs the program detects the error itself.
                    let _ = self
                        .shared
                        .update(|control| control.on_collective_error(self.generation, &error));
                    break;
                }
            }
            if !self.rendezvous_started.load(Ordering::SeqCst) && self.poll_store(&mut group) {
                self.rendezvous_started.store(true, Ordering::SeqCst);
            }
            if let Some(watchdog) = &mut self.watchdog {
                watchdog.poll(&mut group, self.rendezvous_started.load(Ordering::SeqCst));
            }
        }
        group.close_in_background();
    }

    /// Whether the store has been used. Rank 0 observes this, and each rank notifies its children
    /// in the topology.
    fn poll_store(&self, group: &mut Group) -> bool {
        let was_used = match (&self.store, group.topology().parent()) {
            (Some(store), _) => store.was_used() || self.pmi.as_ref().is_some_and(Pmi::was_used),
            (None, parent) => parent.is_some_and(|rank| group.recv(rank, POLL_INTERVAL).is_ok()),
        };
        if !was_used {
            return false;
        }
        for child in group.topology().children() {
            // A lost rank is detected at the next poll.
            let _ = group.send(child, vec![1], POLL_INTERVAL);
        }
        true
    }
}
