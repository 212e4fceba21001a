//! First-come, first-served reservations. Free devices are reserved for jobs that are waiting for
//! more, so that later, smaller jobs cannot starve them. `placement` picks the devices that a job
//! gets.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::devices::{Devices, Kind, Pool};
use super::observed::Observed;
use super::timeouts::Timeouts;
use crate::command::Command;
use crate::ids::{JobName, WorkerName};
use crate::state::{ClusterState, Job, Node, Placement};

/// The time, in multiples of the failure detection timeout, for which a disconnected worker still
/// counts towards capacity. The worker may be restarting, or the leader may be new.
const GRACE_PERIODS: u64 = 30;

/// The number of devices in each pool (devices that one job can use together), including busy ones.
type Capacity<'a> = Rc<BTreeMap<Pool<'a>, u32>>;

/// A job's kind of device, and its owner if some worker accepts only that user.
type CapacityKey<'a> = (Kind, Option<&'a str>);

/// The free devices, and the jobs that some of them are reserved for.
pub(super) struct Reservations<'a> {
    state: &'a ClusterState,
    observed: &'a Observed,
    timeouts: Timeouts,
    now_ms: u64,
    /// All devices that no process occupies.
    free: Devices,
    /// The free devices that are not reserved; `None` if no job is waiting.
    unreserved: Option<Devices>,
    /// The jobs that have reservations, in submission order.
    waiting: Vec<(Kind, &'a JobName)>,
    /// The users who have a worker that accepts only their jobs.
    only_owners: BTreeSet<&'a str>,
    /// The cached capacities for jobs that exclude no workers.
    capacity_cache: Vec<(CapacityKey<'a>, Capacity<'a>)>,
}

/// The queue position of a job that finds too few devices, used to explain the wait.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueuePosition<'a> {
    /// The size of the largest pool that the job could use, including busy devices.
    pub(super) capacity: u32,
    /// The first job that has reserved devices of this kind.
    pub(super) reserved_for: Option<&'a JobName>,
}

impl<'a> Reservations<'a> {
    pub(super) fn new(
        state: &'a ClusterState,
        observed: &'a Observed,
        (timeouts, now_ms): (Timeouts, u64),
    ) -> Self {
        Self {
            state,
            observed,
            timeouts,
            now_ms,
            free: Devices::free(state, observed),
            unreserved: None,
            waiting: Vec::new(),
            only_owners: (state.nodes.values())
                .filter_map(|node| node.only_owner.as_deref())
                .collect(),
            capacity_cache: Vec::new(),
        }
    }

    /// Returns the devices available to a job that has no world (running process group).
    pub(super) fn unreserved(&self) -> &Devices {
        self.unreserved.as_ref().unwrap_or(&self.free)
    }

    /// Returns all free devices, including reserved ones. A running job that needs more devices to
    /// continue may use them. Otherwise two jobs could deadlock, each holding devices that the
    /// other needs.
    pub(super) fn free(&self) -> &Devices {
        &self.free
    }

    /// Returns the queue position of a job that finds too few devices.
    pub(super) fn position(&mut self, job: &Job, kind: Kind) -> QueuePosition<'a> {
        let capacity = self.capacity(job, kind).values().copied().max();
        QueuePosition {
            capacity: capacity.unwrap_or_default(),
            reserved_for: self.first_waiting(kind),
        }
    }

    /// Reserves the devices that a waiting job could use, so that later jobs do not get them. A job
    /// that is too large for the cluster reserves nothing.
    pub(super) fn reserve(&mut self, name: &'a JobName, job: &Job, kind: Kind) {
        let capacity = self.capacity(job, kind);
        let min = job.spec.workers.min;
        let fits = |pool: Pool<'_>| capacity.get(&pool).is_some_and(|count| *count >= min);
        if !capacity.values().any(|count| *count >= min) {
            return;
        }
        let mut unreserved = self.unreserved.take().unwrap_or_else(|| self.free.clone());
        let nodes = self.state.nodes.iter();
        let mut reserves_any = false;
        for (worker, node) in nodes.filter(|(worker, node)| job.can_run_on(worker, node)) {
            reserves_any |= unreserved.reserve(worker, node, kind, fits);
        }
        self.unreserved = Some(unreserved);
        if reserves_any && self.first_waiting(kind).is_none() {
            self.waiting.push((kind, name));
        }
    }

    /// Returns the first job that has reserved devices of this kind.
    fn first_waiting(&self, kind: Kind) -> Option<&'a JobName> {
        let is_same_kind = |other: Kind| (other == Kind::Slots) == (kind == Kind::Slots);
        let mut waiting = self
            .waiting
            .iter()
            .filter(|(other, _)| is_same_kind(*other));
        waiting.next().map(|(_, name)| *name)
    }

    /// Allocates the devices of a queued job's new world.
    pub(super) fn start_world(&mut self, command: &Command) {
        for rank in placements_in(command) {
            self.free.take(&rank.location);
            if let Some(unreserved) = &mut self.unreserved {
                unreserved.take(&rank.location);
            }
        }
    }

    /// Allocates the devices of a world that replaces a lost one. `remaining` are the devices that
    /// remain free.
    pub(super) fn replace_world(&mut self, command: &Command, remaining: Devices) {
        self.free = remaining;
        // Devices that the job released stay out of `unreserved`, so that later jobs cannot jump
        // the queue.
        if let Some(unreserved) = &mut self.unreserved {
            for rank in placements_in(command) {
                unreserved.take(&rank.location);
            }
        }
    }

    /// Lets a running job choose a device for one more standby. A standby is a process that waits
    /// to join. A job that is short of ranks may use any free device. Other jobs may use only
    /// unreserved devices.
    pub(super) fn choose_standby(
        &mut self,
        is_short_of_ranks: impl FnOnce() -> bool,
        choose: impl FnOnce(&mut Devices) -> Option<Command>,
    ) -> Option<Command> {
        let Some(unreserved) = &mut self.unreserved else {
            return choose(&mut self.free);
        };
        let (from, other) = if is_short_of_ranks() {
            (&mut self.free, unreserved)
        } else {
            (unreserved, &mut self.free)
        };
        let command = choose(from);
        if let Some(Command::StartStandby { location, .. }) = &command {
            other.take(location);
        }
        command
    }

    fn capacity(&mut self, job: &Job, kind: Kind) -> Capacity<'a> {
        let is_cacheable = job.excluded_workers.is_empty();
        // Jobs of users who have no worker of their own all see the same workers.
        let owner = self.only_owners.get(job.spec.owner.as_str()).copied();
        let cached = self
            .capacity_cache
            .iter()
            .find(|(cached, _)| *cached == (kind, owner));
        if let Some((_, cached)) = cached.filter(|_| is_cacheable) {
            return Rc::clone(cached);
        }
        let mut counts: BTreeMap<Pool<'a>, u32> = BTreeMap::new();
        let state = self.state;
        for (worker, node) in &state.nodes {
            let is_excluded = state.draining.contains(worker)
                || self.observed.leaving.contains(worker)
                || !job.can_run_on(worker, node);
            if is_excluded || !self.is_expected(worker, node) {
                continue;
            }
            if kind == Kind::Slots {
                let count = counts.entry(Pool::new(node, &node.class)).or_default();
                *count = count.saturating_add(node.num_devices);
            }
            for gpu in node.gpus.iter().filter(|gpu| kind.allows_gpu(gpu)) {
                *counts.entry(Pool::new(node, &gpu.class)).or_default() += 1;
            }
        }
        let counts = Rc::new(counts);
        if is_cacheable {
            self.capacity_cache
                .push(((kind, owner), Rc::clone(&counts)));
        }
        counts
    }

    /// Returns whether a worker is connected or may reconnect shortly.
    fn is_expected(&self, worker: &WorkerName, node: &Node) -> bool {
        if let Some(current) = self.observed.connected.get(worker) {
            return *current == node.incarnation;
        }
        let since = self.observed.silent_since_ms.get(worker);
        since.is_some_and(|since| {
            let silent_ms = self.now_ms.saturating_sub(*since);
            silent_ms <= self.timeouts.detect_ms.saturating_mul(GRACE_PERIODS)
        })
    }
}

fn placements_in(command: &Command) -> &[Placement] {
    match command {
        Command::StartWorld { world, .. } => &world.ranks,
        _ => &[],
    }
}
