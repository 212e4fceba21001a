//! Sorts the free devices that a job can use into the sets from which one world can be formed.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::device::NumericsClass;
use muster_cluster::ids::WorkerName;
use muster_cluster::state::{Job, Node};

use super::devices::{Devices, Kind};
use super::footprint::{Footprint, machine_for};
use super::workers::{Pool, Resource};

/// The reasons to avoid a worker. Fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Drawbacks {
    pub(super) is_host_unusable: bool,
    pub(super) was_isolated: bool,
    pub(super) num_failures: u32,
    /// False if a suspended script may have saved its state on the worker's disk.
    pub(super) is_new: bool,
}

/// A worker with its free devices of one class.
pub(super) struct FreeWorker<'a> {
    pub(super) name: &'a WorkerName,
    pub(super) node: &'a Node,
    id: usize,
    /// The number of the job's processes that fit. The GPUs of one process count as one device.
    pub(super) num_devices: u32,
    /// All resources of the worker, of which the world may use only some.
    pub(super) resources: &'a [Resource<'a>],
}

/// The free devices of one pool, from which a world can be formed.
pub(super) struct Candidate<'a> {
    pub(super) class: &'a NumericsClass,
    /// Whether the workers are reachable only from their own machine.
    pub(super) is_local: bool,
    /// The workers, ordered by their number of startup failures for this job and then by name.
    pub(super) workers: Vec<FreeWorker<'a>>,
    pub(super) num_devices: u32,
    /// The number of devices on workers that are in backoff, which `num_devices` excludes.
    pub(super) num_backing_off: u32,
    /// The machine, if the job must stay on one.
    pub(super) machine: Option<&'a str>,
    /// The drawbacks of that machine's best worker, if the machine has room for the job.
    pub(super) drawbacks: Option<Drawbacks>,
}

impl Candidate<'_> {
    /// Removes the workers that are in backoff, provided that at least `min` devices remain.
    pub(super) fn exclude_backing_off(
        &mut self,
        min: u32,
        is_backing_off: impl Fn(&WorkerName) -> bool,
    ) {
        let workers = self.workers.iter();
        let excluded = workers.filter(|worker| is_backing_off(worker.name));
        let num_excluded =
            excluded.fold(0u32, |sum, worker| sum.saturating_add(worker.num_devices));
        if self.num_devices.saturating_sub(num_excluded) >= min {
            self.workers.retain(|worker| !is_backing_off(worker.name));
            self.num_devices -= num_excluded;
            self.num_backing_off = num_excluded;
        }
    }
}

/// Returns one candidate for each pool that has free devices, or for each machine in such a
/// pool if the job must stay on one.
pub(super) fn candidates<'a>(
    free: &Devices<'a>,
    job: &Job,
    kind: Kind<'_>,
    excluded: &BTreeSet<&WorkerName>,
) -> Vec<Candidate<'a>> {
    type Key<'k> = (Pool<'k>, Option<&'k str>);
    let mut by_pool: BTreeMap<Key<'a>, Vec<FreeWorker<'a>>> = BTreeMap::new();
    for worker in free.workers.all() {
        let resources = free.workers.resources_of(worker);
        let is_free = |resource: &&Resource<'_>| free.count(resource) > 0 && kind.allows(resource);
        let mut usable = resources.iter().filter(is_free).peekable();
        if usable.peek().is_none()
            || excluded.contains(worker.name)
            || !job.can_run_on(worker.name, worker.node)
        {
            continue;
        }
        for resource in usable {
            let key = (resource.pool, machine_for(&job.spec, worker.node));
            let pool = by_pool.entry(key).or_default();
            match pool.last_mut().filter(|last| last.name == worker.name) {
                Some(last) => last.num_devices += free.count(resource),
                None => pool.push(FreeWorker {
                    id: worker.id,
                    name: worker.name,
                    node: worker.node,
                    num_devices: free.count(resource),
                    resources,
                }),
            }
        }
    }
    let footprint = Footprint::of(&job.spec);
    if !footprint.is_one_device() {
        by_pool.retain(|_, workers| {
            workers.retain_mut(|worker| {
                let room = free.room(&free.workers.all()[worker.id]);
                worker.num_devices = footprint.num_fitting(worker.num_devices, room);
                worker.num_devices > 0
            });
            !workers.is_empty()
        });
    }
    let candidate = |((pool, machine), workers): (Key<'a>, Vec<FreeWorker<'a>>)| Candidate {
        class: pool.class,
        is_local: pool.is_local,
        num_devices: workers
            .iter()
            .fold(0u32, |sum, worker| sum.saturating_add(worker.num_devices)),
        workers,
        num_backing_off: 0,
        machine,
        drawbacks: None,
    };
    by_pool.into_iter().map(candidate).collect()
}
