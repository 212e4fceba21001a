//! Watches the TCP connections between a rank's program and the other machines of its world
//! (ADR 68). They may use another network than the ranks' own connections and heartbeats.
//!
//! A thread reads the kernel's counters (`sockets`), and follows them over time (`history`). If a
//! peer's kernel stops acknowledging data, the thread closes the world. The next world tests that
//! link (`probe`), and names the faulty one of its `machines`. It also tests a link on which the
//! ranks' own heartbeats have stopped, because a wrong MTU looks the same from both ends.

mod history;
mod machines;
mod probe;
mod sockets;

use std::net::SocketAddr;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use muster_collective::{Error, Group, LossReason, Membership};
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_rank_engine::machine::Cause;
use muster_trainer::log_warning;
use v1::rank_report::Report;

use crate::shared::Shared;
use history::History;
use machines::Machines;
pub(crate) use machines::all_gather;
use sockets::Route;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The part of the monitor that outlives a world.
#[derive(Clone, Debug)]
pub(crate) struct LinkMonitor {
    shared: Arc<Shared>,
    history: Arc<Mutex<History>>,
}

/// The monitor of one world.
#[derive(Debug)]
pub(crate) struct ProgramLinks {
    monitor: LinkMonitor,
    machines: Arc<Machines>,
    /// The thread ends when this is dropped.
    _running: Sender<()>,
}

impl LinkMonitor {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self {
            shared: Arc::clone(shared),
            history: Arc::default(),
        }
    }

    /// Starts watching a world whose ranks have these `addresses`. All ranks must call this.
    pub(crate) fn watch(
        self,
        group: &mut Group,
        addresses: &[SocketAddr],
        timeout: Duration,
    ) -> Result<ProgramLinks, RankError> {
        let world = group.membership();
        let on_error = |error| {
            self.shared
                .update(|control| control.on_collective_error(world.generation.0, &error))
        };
        let machines = Machines::gather(group, addresses, timeout).map_err(on_error)?;
        let dead_link = self.test_silent_route(group, &machines, timeout);
        if let Some(cause) = dead_link.map_err(on_error)? {
            self.shared
                .update(|control| control.machine().close(world.generation.0, cause));
            return Err(RankError::Closed);
        }
        let machines = Arc::new(machines);
        let (running, has_ended) = channel();
        let links = ProgramLinks {
            monitor: self.clone(),
            machines: Arc::clone(&machines),
            _running: running,
        };
        let watch = move || {
            while has_ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = self.sample(&machines, world) {
                    tracing::info!(%error, "cannot watch the program's connections");
                    return;
                }
            }
        };
        let builder = thread::Builder::new().name("link-monitor".to_owned());
        builder.spawn(watch).map_err(|error| {
            RankError::Fault(format!("cannot spawn the link monitor's thread: {error}"))
        })?;
        Ok(links)
    }

    /// Tests the link on which a rank has lost a peer in its last world. If that is dead, all ranks
    /// report the same machine as lost. It cannot hand over any state, so it is not just isolated.
    fn test_silent_route(
        &self,
        group: &mut Group,
        machines: &Machines,
        timeout: Duration,
    ) -> Result<Option<Cause>, Error> {
        let own = self.history().silent_route.take();
        let mut routes = all_gather(group, &own, timeout)?.into_iter().flatten();
        let Some(route) = routes.find(|route| machines.ends(*route).is_some()) else {
            return Ok(None);
        };
        let faulty = probe::find_faulty_machine(group, machines, route, &[], timeout)?;
        Ok(faulty.map(|machine| Cause {
            lost: machines.ranks(machine),
            reason: describe_dead_link(machine, route),
            ..Cause::default()
        }))
    }

    fn sample(&self, machines: &Machines, world: Membership) -> std::io::Result<()> {
        let mut sockets = sockets::of_descendants()?;
        sockets.retain(|socket| machines.ends(socket.route).is_some());
        let now = self.shared.now();
        let stall = self.history().record(&sockets, now);
        // Several ranks see the same stall, and must not interrupt its test.
        let is_tested = self.history().tested_generation == world.generation.0;
        if let Some((route, duration)) = stall.filter(|_| is_tested) {
            let cause = Cause {
                // Either end may be at fault, so the rank names itself rather than a peer. The
                // planner prefers a reason that names a rank.
                lost: vec![world.rank.0],
                reason: format!("no data has arrived {route} for {} s", duration.as_secs()),
                ..Cause::default()
            };
            self.shared
                .update(|control| control.machine().close(world.generation.0, cause));
        }
        let Some(window) = self.history().take_window(now) else {
            return Ok(());
        };
        let connections = window.transfers.iter().filter_map(|transfer| {
            let [from, to] = machines.ends(transfer.route)?;
            Some(v1::ConnectionUsage {
                from,
                to,
                bytes: transfer.bytes,
                sending_us: transfer.sending_us,
            })
        });
        let usage = v1::LinkUsage {
            window_us: window.duration.as_micros() as u64,
            connections: connections.collect(),
        };
        self.shared.update(|control| {
            // Another world numbers its machines differently.
            if control.key().generation == world.generation.0 {
                control.report_best_effort(Report::LinkUsage(usage));
            }
        });
        Ok(())
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ProgramLinks {
    /// Implements [`muster_rank_engine::process::Links::find_dead_link`].
    pub(crate) fn find_dead(
        &self,
        group: &mut Group,
        num_ranks: u32,
        timeout: Duration,
    ) -> Result<Option<Cause>, Error> {
        let cause = self.test_worst_suspect(group, num_ranks, timeout)?;
        self.monitor.history().tested_generation = group.membership().generation.0;
        Ok(cause)
    }

    fn test_worst_suspect(
        &self,
        group: &mut Group,
        num_ranks: u32,
        timeout: Duration,
    ) -> Result<Option<Cause>, Error> {
        let is_used = |route: Route| {
            let ends = self.machines.ends(route);
            ends.is_some_and(|ends| ends.iter().all(|first_rank| *first_rank < num_ranks))
        };
        let own = self.monitor.history().worst_suspect(is_used);
        let suspects = all_gather(group, &own, timeout)?;
        let Some((_, route)) = suspects.into_iter().flatten().max() else {
            return Ok(None);
        };
        let dead = self.monitor.history().dead_routes();
        let faulty = probe::find_faulty_machine(group, &self.machines, route, &dead, timeout)?;
        let mut history = self.monitor.history();
        history.clear_suspects(is_used);
        let Some(machine) = faulty else {
            return Ok(None);
        };
        history.mark_dead(route);
        let reason = describe_dead_link(machine, route);
        // The launcher shows the reason for a new world only once that world trains.
        if group.membership().rank.0 == 0 && !dead.contains(&route) {
            log_warning!(Speed, "{reason}");
        }
        Ok(Some(Cause::dead_link(self.machines.ranks(machine), reason)))
    }

    /// Remembers a peer whose heartbeats have stopped, at the end of a world.
    pub(crate) fn note_silent_peer(&self, group: &Group) {
        if let Some(&Error::PeerLost {
            rank,
            reason: LossReason::Silent,
        }) = group.failure()
        {
            let route = self.machines.route(rank, group.membership().rank);
            self.monitor.history().silent_route = Some(route);
        }
    }

    /// Implements [`muster_rank_engine::process::Links::was_transferring`].
    pub(crate) fn was_transferring(&self, duration: Duration) -> bool {
        let last = self.monitor.history().last_transfer();
        last.is_some_and(|time| self.monitor.shared.now() < time + duration)
    }
}

fn describe_dead_link(machine: u32, route: Route) -> String {
    format!(
        "the machine of rank {machine} has a dead link: no data arrives {route} (check its cable, \
         switch port and MTU)"
    )
}
