//! Starts and stops the standbys of a running job.
//!
//! A standby is a process that waits to join the job's next world, either as a new rank or as a hot
//! spare. `recovery` and `next_world` decide when standbys join.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::command::Command;
use muster_cluster::device::{Device, DeviceSpec, NumericsClass};
use muster_cluster::ids::{ProcessId, RankId, WorkerName};
use muster_cluster::state::{DeviceLocation, Phase, Placement, World};

use super::devices::{Devices, Kind};
use super::footprint::{Footprint, machine_for};
use super::groups::capacity;
use super::locality;
use super::observed_world::{ObservedWorld, Standby};
use super::rank_status::{RankStatus, RunningJob};
use super::workers::Worker;

/// The first device of a process, and the indices of its other GPUs.
type ProcessDevices = (Device, Vec<u32>);

/// The score of a worker as the host of a new standby. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LocationScore<'a> {
    num_failures: Reverse<u32>,
    shares_host: bool,
    shares_rack: bool,
    num_free: i64,
    worker: Reverse<&'a WorkerName>,
}

/// Returns the command that starts or stops the next standby, if any. `locate` finds the device for
/// a new one, among `free`.
pub(super) fn next(
    running: &RunningJob<'_>,
    free: &Devices<'_>,
    locate: impl FnOnce() -> Option<DeviceLocation>,
) -> Option<Command> {
    let job = running.job;
    let world = job.world.as_ref()?;
    let end_standby = |process: ProcessId, reason: String| Command::EndStandby {
        job: running.name.clone(),
        process,
        reason,
    };
    for (process, location) in &job.standbys {
        if let Some(reason) = unusable_reason(running, *process, location) {
            return Some(end_standby(*process, reason));
        }
    }
    if !matches!(job.phase, Phase::Running) {
        return None;
    }
    let wanted = num_wanted(running, world, free);
    if job.standbys.len() > wanted {
        // A rank that is disconnected or has stopped training may turn out to have failed, and then
        // all standbys are needed.
        let is_alive = |status: &RankStatus<'_>| matches!(status, RankStatus::Alive);
        if !running.statuses(world).iter().all(is_alive) {
            return None;
        }
        // Prefer to keep the standbys that can join immediately, and then the oldest.
        let joining =
            running.joinable_standbys(&world.ranks.iter().map(|rank| rank.process).collect());
        let ready_standbys = running.ready_standbys();
        let processes = job.standbys.keys().copied();
        let last = processes.max_by_key(|process| {
            let can_join = joining.contains(process);
            (!can_join, !ready_standbys.contains(process), *process)
        })?;
        return Some(end_standby(
            last,
            "the job needs fewer processes".to_owned(),
        ));
    }
    if job.standbys.len() == wanted {
        return None;
    }
    Some(Command::StartStandby {
        job: running.name.clone(),
        process: job.newest_process.next(),
        location: locate()?,
    })
}

/// Returns whether a standby ends because the queue shrinks its job, or withholds the other devices
/// of its replica group.
pub(super) fn is_ended_by_queue(running: &RunningJob<'_>, process: ProcessId) -> bool {
    let is_usable = unusable_reason(running, process, &running.job.standbys[&process]).is_none();
    let lacks_group = is_usable && running.job.spec.groups().is_some();
    (running.limit).is_some_and(|limit| lacks_group || !limit.leaving.is_empty())
}

/// Returns the reason why a standby can never join a world, if any.
fn unusable_reason(
    running: &RunningJob<'_>,
    process: ProcessId,
    location: &DeviceLocation,
) -> Option<String> {
    let standby = running
        .observed_world
        .and_then(|observations| observations.standbys.get(&process));
    if let Some(Standby::Gone(cause)) = standby {
        return Some(cause.clone());
    }
    if let Some(limit) = running.limit.filter(|_| running.is_preempted(process)) {
        return Some(format!("stopped {}", limit.cause));
    }
    let leave_reason = || {
        let worker = &location.worker;
        running
            .must_leave(worker)
            .then(|| running.leave_reason(worker))
    };
    running.unavailable_reason(location).or_else(leave_reason)
}

/// Returns whether a job has fewer ranks than it needs in order to keep training.
pub(super) fn is_short_of_ranks(running: &RunningJob<'_>) -> bool {
    let world = running.job.world.as_ref();
    world.is_some_and(|world| num_staying(running, world) < running.bounds().0)
}

/// Returns the number of standbys wanted in addition to the ranks that stay.
fn num_wanted(running: &RunningJob<'_>, world: &World, free: &Devices<'_>) -> usize {
    let workers = running.job.spec.workers;
    let max = running.required_ranks().max(workers.max as usize) as u32 + workers.spares;
    let max = max.min(capacity::max_processes(running, free).unwrap_or(max));
    let max = running.limited(max) as usize;
    max.saturating_sub(num_staying(running, world))
}

/// Counts the ranks that are expected to be in the next world.
pub(super) fn num_staying(running: &RunningJob<'_>, world: &World) -> usize {
    let staying = ranks(running, world).filter(|(_, _, is_staying)| *is_staying);
    staying.count()
}

/// Iterates over the ranks of a world, each with whether it is expected to be in the next one.
pub(super) fn ranks<'w>(
    running: &RunningJob<'_>,
    world: &'w World,
) -> impl Iterator<Item = (RankId, &'w Placement, bool)> {
    let ranks = (0u32..).map(RankId).zip(&world.ranks);
    ranks
        .zip(running.statuses(world))
        .map(|((rank, placement), status)| {
            let is_lost = matches!(status, RankStatus::Unreachable(_) | RankStatus::Gone(_));
            let is_available = matches!(status, RankStatus::Alive)
                || running.unavailable_reason(&placement.location).is_none();
            let must_leave = running.must_leave(&placement.location.worker);
            (rank, placement, !is_lost && is_available && !must_leave)
        })
}

/// Chooses the worker and device for a new standby.
pub(super) fn best_location(
    running: &RunningJob<'_>,
    free: &Devices<'_>,
) -> Option<DeviceLocation> {
    let scores = score_workers(running, free)?.into_iter();
    let best = scores.max_by(|(score, _), (other, _)| score.cmp(other));
    best.map(|(best, (device, extra_gpus))| DeviceLocation {
        worker: best.worker.0.clone(),
        incarnation: running.state.nodes[best.worker.0].incarnation,
        device,
        extra_gpus,
    })
}

/// Counts the standbys that the job could start.
pub(super) fn num_available(running: &RunningJob<'_>, free: &Devices<'_>) -> u32 {
    let scores = score_workers(running, free).into_iter().flatten();
    u32::try_from(scores.map(|(score, _)| score.num_free).sum::<i64>()).unwrap_or(u32::MAX)
}

/// Scores each worker with a device for a standby, in the job's numerics class (the same build and
/// kind of hardware). Skips workers that are in backoff after startup failures, and workers whose
/// machine currently cannot run the job.
fn score_workers<'a>(
    running: &RunningJob<'a>,
    free: &Devices<'_>,
) -> Option<Vec<(LocationScore<'a>, ProcessDevices)>> {
    let job = running.job;
    let world = running.job.world.as_ref()?;
    let class = job.ledger.last()?.class.as_ref()?;
    let first = &world.ranks.first()?.location;
    let kind = Kind::of(first.device, &job.spec);
    let freed = FreedDevices::new(running, world);
    if !has_free_device(running, free) && freed.num_ranks.is_empty() {
        return None;
    }
    let nodes = &running.state.nodes;
    let workers = running.workers;
    let is_world_local = workers.get(&first.worker)?.is_local;
    // A hot spare is of more use away from the ranks whose failure it covers.
    let is_spare = num_staying(running, world) + job.standbys.len() >= running.bounds().1;
    let neighbors = match job.spec.groups() {
        _ if is_spare => Vec::new(),
        Some(groups) => capacity::future_members(running, world, groups),
        None => world.ranks.iter().map(|rank| &rank.location).collect(),
    };
    let neighbors = neighbors
        .iter()
        .filter_map(|location| nodes.get(&location.worker));
    let hosts: BTreeSet<&String> = neighbors.clone().map(|node| &node.host).collect();
    let racks: BTreeSet<&str> = neighbors.filter_map(locality::rack).collect();
    let usable = workers.all().iter();
    let usable = usable.filter(|worker| worker.is_usable && worker.is_local == is_world_local);
    let machine = machine_for(&job.spec, workers.get(&first.worker)?.node);
    let usable = usable.filter(|worker| machine_for(&job.spec, worker.node) == machine);
    let occupied = occupied_nodes(running, world);
    let usable = usable.filter(|worker| !occupied.contains(worker.name));
    let scores = usable.filter_map(|entry| {
        let worker = entry.name;
        let node = entry.node;
        let available = freed.available_on(free, entry, class, kind);
        let (num_free, device) = available.filter(|_| job.can_run_on(worker, node))?;
        let failures = running
            .observed_world
            .and_then(|observations| observations.failures.get(worker))
            .filter(|failures| failures.incarnation == node.incarnation);
        let timeouts = running.timeouts;
        let now_ms = running.now_ms;
        let is_backing_off =
            failures.is_some_and(|failures| failures.is_backing_off(timeouts, now_ms));
        let is_host_unusable =
            |observations: &ObservedWorld| observations.unusable_hosts.contains_key(&node.host);
        let is_host_unusable = running.observed_world.is_some_and(is_host_unusable);
        let is_usable = !is_backing_off && !is_host_unusable && !running.must_leave(worker);
        let score = LocationScore {
            num_failures: Reverse(failures.map_or(0, |failures| failures.count)),
            shares_host: hosts.contains(&node.host),
            shares_rack: locality::rack(node).is_some_and(|rack| racks.contains(rack)),
            num_free,
            worker: Reverse(worker),
        };
        is_usable.then_some((score, device))
    });
    Some(scores.collect())
}

/// Returns the workers that have a process of a job with one process per machine.
fn occupied_nodes<'a>(running: &RunningJob<'a>, world: &'a World) -> BTreeSet<&'a WorkerName> {
    if !running.job.spec.resources().per_node {
        return BTreeSet::new();
    }
    let ranks = (0u32..).map(RankId).zip(&world.ranks);
    let ranks = ranks.filter(|(rank, placement)| !running.has_exited(*rank, placement));
    let locations = ranks.map(|(_, placement)| &placement.location);
    let locations = locations.chain(running.job.standbys.values());
    locations.map(|location| &location.worker).collect()
}

/// Returns whether any device of the kind that the job runs on is free.
fn has_free_device(running: &RunningJob<'_>, free: &Devices<'_>) -> bool {
    let mut devices = running.job.locations().map(|location| location.device);
    free.can_serve(match devices.next() {
        Some(Device::Cuda(_)) => DeviceSpec::Cuda(None),
        _ => DeviceSpec::Cpu,
    })
}

/// The devices of ranks that have exited. They belong to the job until its next world, so only its
/// standbys may use them, unless the queue has promised them to another job.
struct FreedDevices<'a> {
    footprint: Footprint,
    num_ranks: BTreeMap<&'a WorkerName, i64>,
    /// The GPUs by worker and index, except those that a standby already occupies.
    gpus: BTreeSet<(&'a WorkerName, u32)>,
}

impl<'a> FreedDevices<'a> {
    fn new(running: &RunningJob<'a>, world: &'a World) -> Self {
        let ranks = (0u32..).map(RankId).zip(&world.ranks);
        let exited = ranks.filter(|(rank, placement)| running.has_exited(*rank, placement));
        let mut num_ranks = BTreeMap::new();
        let mut gpus = BTreeSet::new();
        for (_, placement) in
            exited.filter(|(_, placement)| !running.is_preempted(placement.process))
        {
            let location = &placement.location;
            *num_ranks.entry(&location.worker).or_default() += 1;
            for index in location.devices().filter_map(Device::cuda) {
                gpus.insert((&location.worker, index));
            }
        }
        for location in running.job.standbys.values() {
            for index in location.devices().filter_map(Device::cuda) {
                gpus.remove(&(&location.worker, index));
            }
        }
        Self {
            footprint: Footprint::of(&running.job.spec),
            num_ranks,
            gpus,
        }
    }

    /// Counts the processes that fit on a worker's free or freed devices of this numerics class and
    /// kind. Returns the count and the devices of the first process.
    fn available_on(
        &self,
        free: &Devices<'_>,
        worker: &Worker<'_>,
        class: &NumericsClass,
        kind: Kind<'_>,
    ) -> Option<(i64, ProcessDevices)> {
        let num_exited = self.num_ranks.get(worker.name).copied().unwrap_or(0);
        let resources = free.workers.resources_of(worker).iter();
        let available = resources.filter_map(|resource| {
            let count = match resource.device {
                Device::Cpu => free.balance(resource) + num_exited,
                Device::Cuda(index) => {
                    (free.count(resource) > 0 || self.gpus.contains(&(worker.name, index))).into()
                }
            };
            let is_match = count > 0 && kind.allows(resource) && resource.pool.class == class;
            is_match.then_some((count, resource.device))
        });
        let (count, first) = available
            .clone()
            .reduce(|(sum, first), (count, _)| (sum + count, first))?;
        if self.footprint.is_one_device() {
            return Some((count, (first, Vec::new())));
        }
        let room = free.room(worker).plus(num_exited, self.footprint.amount);
        let count = self
            .footprint
            .num_fitting(u32::try_from(count).unwrap_or(u32::MAX), room);
        let others = available.take(self.footprint.num_devices as usize).skip(1);
        let extra_gpus: Vec<u32> = others.filter_map(|(_, device)| device.cuda()).collect();
        (count > 0).then_some((i64::from(count), (first, extra_gpus)))
    }
}
