//! Starts and stops the standbys of a running job.
//!
//! A standby is a process that waits to join the job's next world (process group), either as a new
//! rank or as a hot spare. `recovery` and `next_world` decide when standbys join.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::devices::{Devices, Kind, is_local};
use super::exclusion;
use super::observed_world::{ObservedWorld, Standby};
use super::rank_status::{RankStatus, RunningJob};
use crate::command::Command;
use crate::device::{Device, NumericsClass};
use crate::ids::{ProcessId, RankId, WorkerName};
use crate::state::{DeviceLocation, Node, Phase, World};

/// The score of a worker as the host of a new standby. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LocationScore<'a> {
    num_failures: Reverse<u32>,
    num_free: i64,
    worker: Reverse<&'a WorkerName>,
}

/// Returns the command that starts or stops the next standby, if any. A new standby's device is
/// taken from `free`.
pub(super) fn next(running: &RunningJob<'_>, free: &mut Devices) -> Option<Command> {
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
    let wanted = num_wanted(running, world);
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
    let (worker, device) = best_location(running, world, free)?;
    let incarnation = running.state.nodes[&worker].incarnation;
    let location = DeviceLocation {
        worker,
        incarnation,
        device,
    };
    free.take(&location);
    Some(Command::StartStandby {
        job: running.name.clone(),
        process: job.newest_process.next(),
        location,
    })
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
    let leave_reason = || {
        let worker = &location.worker;
        let drained = || format!("{worker} is being drained");
        let exclusion = exclusion::exclusion_reason(running.job, worker);
        running
            .must_leave(worker)
            .then(|| exclusion.unwrap_or_else(drained))
    };
    running.unavailable_reason(location).or_else(leave_reason)
}

/// Returns whether a job has fewer ranks than it needs in order to keep training.
pub(super) fn is_short_of_ranks(running: &RunningJob<'_>) -> bool {
    let world = running.job.world.as_ref();
    world.is_some_and(|world| num_staying(running, world) < running.bounds().0)
}

/// Returns the number of standbys wanted in addition to the ranks that stay.
fn num_wanted(running: &RunningJob<'_>, world: &World) -> usize {
    let max = running.bounds().1 + running.job.spec.workers.spares as usize;
    max.saturating_sub(num_staying(running, world))
}

fn num_staying(running: &RunningJob<'_>, world: &World) -> usize {
    let statuses = running.statuses(world);
    let ranks = world.ranks.iter().zip(statuses);
    let staying = ranks.filter(|(placement, status)| {
        let is_lost = matches!(status, RankStatus::Unreachable(_) | RankStatus::Gone(_));
        let unavailable = running.unavailable_reason(&placement.location);
        !is_lost && unavailable.is_none() && !running.must_leave(&placement.location.worker)
    });
    staying.count()
}

/// Chooses the worker and device for a new standby, in the job's numerics class (the same build and
/// kind of hardware). Skips workers that are in backoff after startup failures, and workers whose
/// machine currently cannot run the job.
fn best_location(
    running: &RunningJob<'_>,
    world: &World,
    free: &Devices,
) -> Option<(WorkerName, Device)> {
    let class = running.job.ledger.last()?.class.as_ref()?;
    let kind = match world.ranks.first()?.location.device {
        Device::Cpu => Kind::Slots,
        Device::Cuda(_) => Kind::gpus_for(&running.job.spec),
    };
    let freed = FreedDevices::new(running, world);
    let nodes = &running.state.nodes;
    let is_world_local = is_local(nodes.get(&world.ranks.first()?.location.worker)?);
    let scores = free.workers().filter_map(|worker| {
        let node = nodes.get(worker);
        let node = node.filter(|node| is_local(node) == is_world_local);
        let node = node.filter(|node| running.job.can_run_on(worker, node))?;
        let (num_free, device) = freed.available_on(free, worker, node, class, kind)?;
        let failures = running
            .observed_world
            .and_then(|observations| observations.failures.get(worker))
            .filter(|failures| failures.incarnation == node.incarnation);
        let (timeouts, now_ms) = (running.timeouts, running.now_ms);
        let is_backing_off =
            failures.is_some_and(|failures| failures.is_backing_off(timeouts, now_ms));
        let is_host_unusable =
            |observations: &ObservedWorld| observations.unusable_hosts.contains_key(&node.host);
        let is_host_unusable = running.observed_world.is_some_and(is_host_unusable);
        let is_usable = !is_backing_off && !is_host_unusable && !running.must_leave(worker);
        let score = LocationScore {
            num_failures: Reverse(failures.map_or(0, |failures| failures.count)),
            num_free,
            worker: Reverse(worker),
        };
        is_usable.then_some((score, device))
    });
    let best = scores.max_by(|(score, _), (other, _)| score.cmp(other));
    best.map(|(best, device)| (best.worker.0.clone(), device))
}

/// The devices of ranks that have exited. They belong to the job until its next world, so only its
/// standbys may use them.
struct FreedDevices<'a> {
    num_slots: BTreeMap<&'a WorkerName, i64>,
    /// The GPUs by worker and index, except those that a standby already occupies.
    gpus: BTreeSet<(&'a WorkerName, u32)>,
}

impl<'a> FreedDevices<'a> {
    fn new(running: &RunningJob<'a>, world: &'a World) -> Self {
        let ranks = (0u32..).map(RankId).zip(&world.ranks);
        let exited = ranks.filter(|(rank, placement)| running.has_exited(*rank, placement));
        let mut num_slots = BTreeMap::new();
        let mut gpus = BTreeSet::new();
        for (_, placement) in exited {
            let location = &placement.location;
            match location.device {
                Device::Cpu => *num_slots.entry(&location.worker).or_default() += 1,
                Device::Cuda(index) => {
                    gpus.insert((&location.worker, index));
                }
            }
        }
        for location in running.job.standbys.values() {
            if let Device::Cuda(index) = location.device {
                gpus.remove(&(&location.worker, index));
            }
        }
        Self { num_slots, gpus }
    }

    /// Counts a worker's free or freed devices of this numerics class and kind. Returns the count
    /// and the first such device.
    fn available_on(
        &self,
        free: &Devices,
        worker: &WorkerName,
        node: &Node,
        class: &NumericsClass,
        kind: Kind,
    ) -> Option<(i64, Device)> {
        if kind == Kind::Slots {
            let exited = self.num_slots.get(worker).copied().unwrap_or_default();
            let num_free = free.slots(worker) + exited;
            return (num_free > 0 && node.class == *class).then_some((num_free, Device::Cpu));
        }
        let mut gpus: BTreeSet<u32> = BTreeSet::new();
        gpus.extend(
            free.gpus_by_class(worker, node, kind)
                .remove(class)
                .into_iter()
                .flatten(),
        );
        let same_class = node.gpus.iter().filter(|gpu| gpu.class == *class);
        gpus.extend(
            same_class
                .filter(|gpu| kind.allows_gpu(gpu))
                .map(|gpu| gpu.index)
                .filter(|index| self.gpus.contains(&(worker, *index))),
        );
        let first = *gpus.first()?;
        let num_free = i64::try_from(gpus.len()).unwrap_or(i64::MAX);
        Some((num_free, Device::Cuda(first)))
    }
}
