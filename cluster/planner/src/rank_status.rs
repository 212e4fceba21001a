//! Failure detection: the status of each rank of a running world, and of the standbys that wait to
//! join it, as far as the leader knows.
//!
//! An observed exit proves a failure, but a missed heartbeat does not. A rank that has closed the
//! world has stopped training and reported its state. `recovery` decides how to act on the
//! statuses.

use std::collections::BTreeSet;

use muster_cluster::Timeouts;
use muster_cluster::ids::{JobName, ProcessId, RankId, WorkerName};
use muster_cluster::state::{
    ClusterState, DeviceLocation, Job, Node, Placement, ProgramFailure, World,
};

use super::isolation;
use super::observed::Observed;
use super::observed_world::{CloseReport, ObservedWorld, Standby};
use super::workers::Workers;

/// The time for which a busy rank's notice is valid. A machine that writes a large checkpoint may
/// stall for seconds.
const NOTICE_LIFETIME_MS: u64 = 15_000;

/// A job that has a world, with all inputs for its next decision.
pub(super) struct RunningJob<'a> {
    pub(super) name: &'a JobName,
    pub(super) job: &'a Job,
    /// The observations of the job's world; `None` if the leader has none for this world.
    pub(super) observed_world: Option<&'a ObservedWorld>,
    pub(super) state: &'a ClusterState,
    pub(super) observed: &'a Observed,
    pub(super) workers: &'a Workers<'a>,
    pub(super) timeouts: Timeouts,
    pub(super) now_ms: u64,
    /// The queue's limit on the job's processes, if it has set one.
    pub(super) limit: Option<Limit<'a>>,
    /// The addresses of the machines that the job avoids because of a bad link.
    pub(super) isolated_hosts: BTreeSet<&'a str>,
}

/// A limit on the number of a job's processes.
#[derive(Clone, Copy)]
pub(super) struct Limit<'a> {
    pub(super) num_processes: u32,
    /// The processes that must be the first to leave.
    pub(super) leaving: &'a BTreeSet<ProcessId>,
    /// The reason why they must leave, as a clause; empty if there are none.
    pub(super) cause: &'a str,
}

/// The status of one rank of a world.
pub(super) enum RankStatus<'a> {
    /// The rank has not closed, and there is no sign of a failure.
    Alive,
    Closed(&'a CloseReport),
    /// The rank's worker is disconnected, which does not prove a failure yet.
    Silent,
    /// The rank is unreachable. It may still return with its state, but the other ranks need not
    /// wait if they have the complete state.
    Unreachable(String),
    /// The rank has failed or was abandoned.
    Gone(String),
}

/// The connection state of the worker daemon that started a process.
enum Presence {
    Connected,
    Restarted,
    SilentForMs(u64),
}

impl<'a> RunningJob<'a> {
    pub(super) fn new(
        name: &'a JobName,
        job: &'a Job,
        (state, observed, workers): (&'a ClusterState, &'a Observed, &'a Workers<'a>),
        (timeouts, now_ms): (Timeouts, u64),
    ) -> Self {
        let observed_world = observed.worlds.get(name);
        let observed_world = observed_world.filter(|world| world.generation == job.generation);
        let isolated_hosts = observed_world
            .zip(job.world.as_ref())
            .map(|(observations, world)| isolation::hosts(observations, world, state, now_ms));
        Self {
            name,
            job,
            observed_world,
            state,
            observed,
            workers,
            timeouts,
            now_ms,
            limit: None,
            isolated_hosts: isolated_hosts.unwrap_or_default(),
        }
    }

    /// Returns the number of processes to run, given that the job wants `num_wanted`.
    pub(super) fn limited(&self, num_wanted: u32) -> u32 {
        let limit = self.limit.map_or(u32::MAX, |limit| limit.num_processes);
        num_wanted.min(limit)
    }

    /// Returns whether the queue has given the device of a process to another job.
    pub(super) fn is_preempted(&self, process: ProcessId) -> bool {
        (self.limit).is_some_and(|limit| limit.leaving.contains(&process))
    }

    /// Returns the first program failure in the job's current world.
    pub(super) fn program_failure(&self) -> Option<ProgramFailure> {
        self.observed_world?.program_failure
    }

    /// Returns whether a script's world is losing a machine, or has lost one. That explains the
    /// exits of all of its programs.
    pub(super) fn has_script_lost_machine(&self) -> bool {
        let mut ranks = self.job.world.iter().flat_map(|world| &world.ranks);
        self.job.spec.is_script()
            && ranks.any(|rank| {
                !self.is_worker_connected(rank) || self.is_script_leaving(&rank.location.worker)
            })
    }

    /// Returns whether the job is a script, and this worker is shutting down.
    pub(super) fn is_script_leaving(&self, worker: &WorkerName) -> bool {
        self.job.spec.is_script() && self.observed.shutting_down.contains(worker)
    }

    /// Returns the minimum number of ranks on which the model fits in memory, or 0 if unknown.
    pub(super) fn required_ranks(&self) -> usize {
        let required = self
            .observed_world
            .map_or(0, |observations| observations.required_ranks);
        required.min(self.job.spec.num_shards) as usize
    }

    /// Returns the minimum and maximum number of ranks. Both are at least [`Self::required_ranks`],
    /// because a world that runs out of memory would lose its state.
    pub(super) fn bounds(&self) -> (usize, usize) {
        let workers = self.job.spec.workers;
        let required = self.required_ranks();
        // The queue's limit excludes draining and unreachable ranks, which stay until replaced.
        let max = if self.limit.is_some_and(|limit| !limit.leaving.is_empty()) {
            self.limited(workers.max)
        } else {
            workers.max
        };
        (
            required.max(workers.min as usize),
            required.max(max as usize),
        )
    }

    /// Returns the status of each rank of the world.
    pub(super) fn statuses(&self, world: &World) -> Vec<RankStatus<'a>> {
        let ranks = (0u32..).map(RankId).zip(&world.ranks);
        let is_abandoned = self.job.abandoned == Some(world.generation);
        ranks
            .map(|(rank, placement)| match self.status(rank, placement) {
                RankStatus::Silent | RankStatus::Unreachable(_) if is_abandoned => {
                    RankStatus::Gone("abandoned by an operator".to_owned())
                }
                status => status,
            })
            .collect()
    }

    fn status(&self, rank: RankId, placement: &Placement) -> RankStatus<'a> {
        let worker = &placement.location.worker;
        let observed_world = self.observed_world;
        let (presence, fault) = self.health(&placement.location);
        if let Some(fault) = fault {
            return RankStatus::Gone(fault);
        }
        if let Some(cause) = observed_world.and_then(|observations| observations.exits.get(&rank)) {
            return RankStatus::Gone(cause.clone());
        }
        // An earlier leader has seen the exit.
        if self.job.outputs.ahead.get(worker.as_str()) == Some(&self.job.generation) {
            return RankStatus::Gone("it has exited".to_owned());
        }
        if let Some(reason) = self.job.excluded_workers.get(worker) {
            return RankStatus::Gone(format!("its worker is excluded because {reason}"));
        }
        if self.state.access.is_worker_revoked(worker.as_str()) {
            return RankStatus::Gone("its worker was revoked".to_owned());
        }
        let any_rank_closed =
            observed_world.is_some_and(|observations| !observations.close_reports.is_empty());
        // A script cannot continue without one of its ranks.
        let is_broken = any_rank_closed || self.job.spec.is_script() && self.has_exited_rank();
        let report = observed_world.and_then(|observations| observations.close_reports.get(&rank));
        match (presence, report) {
            (Presence::Restarted, _) => RankStatus::Gone("its worker restarted".to_owned()),
            (Presence::SilentForMs(ms), _) if ms > self.timeouts.fallback_after_ms => {
                RankStatus::Gone(format!("no heartbeat from its worker for {} s", ms / 1000))
            }
            // Once other ranks have closed the world, this rank cannot complete another step. If it
            // returns, it is fenced off.
            (Presence::SilentForMs(ms), _)
                if is_broken && self.effective_silence_ms(rank, ms) > self.timeouts.detect_ms =>
            {
                RankStatus::Unreachable("no heartbeat from its worker".to_owned())
            }
            // This rank is about to exit, and so cannot be in the next world.
            (Presence::Connected, Some(_)) if self.is_script_leaving(worker) => RankStatus::Alive,
            (_, Some(report)) => RankStatus::Closed(report),
            (Presence::SilentForMs(_), None) => RankStatus::Silent,
            (Presence::Connected, None) => self.status_of_busy_rank(rank).unwrap_or_else(|| {
                self.status_without_report(rank, placement.process, any_rank_closed)
            }),
        }
    }

    fn has_exited_rank(&self) -> bool {
        let mut stored = self.job.outputs.ahead.values();
        self.observed_world.is_some_and(|it| !it.exits.is_empty())
            || stored.any(|it| *it == self.job.generation)
    }

    /// Returns the status of a rank that has recently announced a later report. Such a rank enforces
    /// the hang limit itself, and until then only an operator gives up its state.
    fn status_of_busy_rank(&self, rank: RankId) -> Option<RankStatus<'a>> {
        let notice = self.observed_world?.closing_notices.get(&rank)?;
        if self.now_ms.saturating_sub(notice.received_ms) > NOTICE_LIFETIME_MS {
            return None;
        }
        if notice.is_stuck {
            let cause = "its program is stuck in a collective".to_owned();
            return Some(RankStatus::Unreachable(cause));
        }
        (self.job.abandoned != Some(self.job.generation)).then_some(RankStatus::Alive)
    }

    /// Returns how much of `ms`, the time since the worker's last heartbeat, counts towards the
    /// rank's timeout. All of it counts if a peer also lost contact with the rank. Otherwise only
    /// the time since the world began to close counts, because the rank worked until then.
    fn effective_silence_ms(&self, rank: RankId, ms: u64) -> u64 {
        let Some(observed_world) = self.observed_world else {
            return ms;
        };
        let mut reports = observed_world.close_reports.values();
        if reports.any(|report| report.lost.contains(&rank)) {
            return ms;
        }
        let since = observed_world.closing_since_ms;
        since.map_or(ms, |since| ms.min(self.now_ms.saturating_sub(since)))
    }

    /// Returns the status of a rank that has not reported its state although its worker is
    /// connected.
    fn status_without_report(
        &self,
        rank: RankId,
        process: ProcessId,
        any_rank_closed: bool,
    ) -> RankStatus<'a> {
        let since = self
            .observed_world
            .and_then(|observations| observations.closing_since_ms);
        let waited_ms = since.map_or(0, |since| self.now_ms.saturating_sub(since));
        let timing = self
            .observed_world
            .and_then(|observations| observations.speed.timings.get(&process));
        let timing = timing.copied().unwrap_or_default();
        let notice = self
            .observed_world
            .and_then(|observations| observations.closing_notices.get(&rank));
        let silent_ms = notice.map_or(waited_ms, |notice| {
            waited_ms.min(self.now_ms.saturating_sub(notice.received_ms))
        });
        if silent_ms > self.timeouts.fallback_after_ms {
            RankStatus::Gone(format!("no response for {} s", silent_ms / 1000))
        } else if any_rank_closed && waited_ms > self.timeouts.report_timeout_ms(timing.updating_us)
        {
            RankStatus::Unreachable("it is not responding".to_owned())
        } else {
            RankStatus::Alive
        }
    }

    /// Returns the connection state of a location's worker, and describes the fault of its device
    /// if it has one.
    fn health(&self, location: &DeviceLocation) -> (Presence, Option<String>) {
        let worker = self.workers.get(&location.worker);
        let presence = match worker.and_then(|worker| worker.connected) {
            Some(current) if current == location.incarnation => Presence::Connected,
            Some(_) => Presence::Restarted,
            None => {
                let since = self.observed.silent_since_ms.get(&location.worker).copied();
                let since = since.unwrap_or(self.now_ms);
                Presence::SilentForMs(self.now_ms.saturating_sub(since))
            }
        };
        let faulty = worker.filter(|worker| worker.has_faulty_gpu);
        let fault = faulty.and_then(|worker| {
            location.devices().find_map(|device| {
                let fault = worker.node.fault(device)?;
                Some(format!("{device} is faulty: {fault}"))
            })
        });
        (presence, fault)
    }

    /// Returns whether the worker of a process is connected, and can therefore kill it.
    pub(super) fn is_worker_connected(&self, placement: &Placement) -> bool {
        matches!(self.health(&placement.location).0, Presence::Connected)
    }

    /// Returns the reason why a process is unavailable, if its worker has restarted or has stopped
    /// sending heartbeats, or if its device is faulty.
    pub(super) fn unavailable_reason(&self, location: &DeviceLocation) -> Option<String> {
        let worker = &location.worker;
        let (presence, fault) = self.health(location);
        match presence {
            Presence::Restarted => Some(format!("{worker} restarted")),
            Presence::SilentForMs(ms) if ms > self.timeouts.detect_ms => {
                Some(format!("no heartbeat from {worker}"))
            }
            Presence::Connected | Presence::SilentForMs(_) => fault,
        }
    }

    /// Returns whether a rank's process is known to have exited, so that its device is free.
    pub(super) fn has_exited(&self, rank: RankId, placement: &Placement) -> bool {
        let is_gone = |observations: &ObservedWorld| observations.exits.contains_key(&rank);
        self.observed_world.is_some_and(is_gone)
            || matches!(self.health(&placement.location).0, Presence::Restarted)
    }

    /// Returns the standbys that are initialized, oldest first.
    pub(super) fn ready_standbys(&self) -> Vec<ProcessId> {
        let standbys = self.usable_standbys();
        standbys.map(|(process, _)| process).collect()
    }

    /// Returns the initialized standbys that do not replicate the job's steps yet. Their
    /// connectivity is unknown.
    pub(super) fn not_following(&self) -> Vec<ProcessId> {
        let standbys = self.usable_standbys();
        let ready = standbys.filter(|(_, standby)| **standby == Standby::Ready);
        ready.map(|(process, _)| process).collect()
    }

    /// Returns the standbys that can join the `staying` ranks without delay, oldest first. They
    /// replicate the job's steps, and can reach those ranks and each other.
    pub(super) fn joinable_standbys(&self, staying: &BTreeSet<ProcessId>) -> Vec<ProcessId> {
        if self.job.standbys.is_empty() || !self.job.spec.standbys_replicate_steps() {
            return self.ready_standbys();
        }
        let mut joining: Vec<(ProcessId, &BTreeSet<ProcessId>)> = Vec::new();
        for (process, standby) in self.usable_standbys() {
            let Standby::Following { reached } = standby else {
                continue;
            };
            // For each pair of standbys, only one connects to the other.
            let reaches = |(other, other_reached): &(ProcessId, &BTreeSet<ProcessId>)| {
                reached.contains(other) || other_reached.contains(&process)
            };
            if staying.is_subset(reached) && joining.iter().all(reaches) {
                joining.push((process, reached));
            }
        }
        joining.into_iter().map(|(process, _)| process).collect()
    }

    /// Iterates over the usable standbys with their progress, oldest first.
    fn usable_standbys(&self) -> impl Iterator<Item = (ProcessId, &'a Standby)> {
        let usable = self.job.standbys.iter().filter(|(process, location)| {
            matches!(self.health(location), (Presence::Connected, None))
                && !self.is_preempted(**process)
                && !self.must_leave(&location.worker)
        });
        usable.filter_map(|(process, _)| {
            let standby = self.observed_world?.standbys.get(process)?;
            (!matches!(standby, Standby::Gone(_))).then_some((*process, standby))
        })
    }

    /// Returns whether the job must leave a worker, because an operator is draining it, the job
    /// has excluded it, or its machine has a bad link.
    pub(super) fn must_leave(&self, worker: &WorkerName) -> bool {
        self.state.is_drained_by_operator(worker)
            || self.job.excluded_workers.contains_key(worker)
            || self.is_isolated(worker)
    }

    /// Returns whether the job avoids a worker because its machine has a bad link.
    pub(super) fn is_isolated(&self, worker: &WorkerName) -> bool {
        let is_listed = |node: &Node| self.isolated_hosts.contains(node.host.as_str());
        !self.isolated_hosts.is_empty() && self.state.nodes.get(worker).is_some_and(is_listed)
    }

    /// Returns the reason why the job must leave a worker.
    pub(super) fn leave_reason(&self, worker: &WorkerName) -> String {
        match self.job.excluded_workers.get(worker) {
            Some(reason) => format!("{worker} is excluded because {reason}"),
            None if self.is_isolated(worker) => format!("{worker} has a bad link"),
            None => format!("{worker} is being drained"),
        }
    }
}
