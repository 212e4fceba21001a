//! The cluster's devices, in groups that no open job can tell apart. The queue counts devices per
//! group, so its cost does not grow with the product of jobs and workers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use muster_cluster::Timeouts;
use muster_cluster::device::{Device, DeviceSpec};
use muster_cluster::ids::WorkerName;
use muster_cluster::state::{ClusterState, Job};

use crate::devices::{Devices, Kind};
use crate::footprint::{Amount, Footprint, machine_for, needs_counts_per_worker};
use crate::observed::Observed;
use crate::requirements::Requirements;
use crate::workers::{Pool, Resource, Worker, Workers};

/// An index into [`Inventory::groups`].
pub(super) type GroupId = usize;

/// The sets that a job can choose from. Equal jobs share the list, which may have a set per machine.
pub(super) type DeviceSets<'a> = Rc<[Rc<DeviceSet<'a>>]>;

/// The devices of the workers that are connected or expected back.
#[derive(Debug)]
pub(super) struct Inventory<'a> {
    pub(super) cluster: (&'a ClusterState, &'a Observed, &'a Workers<'a>),
    pub(super) clock: (Timeouts, u64),
    pub(super) groups: Vec<Group<'a>>,
    /// The group of each resource; `None` if no new process can start on it.
    pub(super) resource_groups: Vec<Option<GroupId>>,
    sets: BTreeMap<Requirements<'a>, Vec<Rc<DeviceSet<'a>>>>,
    num_sets: usize,
    /// Whether each worker has its own groups, which are then consecutive.
    pub(super) is_per_worker: bool,
}

/// Interchangeable devices, represented by the first of them.
#[derive(Debug)]
pub(super) struct Group<'a> {
    pub(super) worker: &'a Worker<'a>,
    resource: &'a Resource<'a>,
    capacity: u32,
    pub(super) num_free: u32,
}

/// The devices of one pool that a job can use.
#[derive(Debug)]
pub(super) struct DeviceSet<'a> {
    /// Equal for jobs with the same requirements.
    pub(super) id: usize,
    pub(super) pool: Pool<'a>,
    /// The machine, if the job must stay on one.
    pub(super) machine: Option<&'a str>,
    pub(super) kind: Kind<'a>,
    /// The groups, in ascending order.
    pub(super) groups: Vec<GroupId>,
    /// The number of devices that the job could use if the workers were idle.
    pub(super) capacity: u32,
}

/// The properties of workers and GPUs that some open job depends on.
#[derive(Default)]
pub(super) struct Distinctions<'a> {
    labels: BTreeSet<(&'a String, &'a String)>,
    excluded_workers: BTreeSet<&'a WorkerName>,
    gpu_indices: BTreeSet<u32>,
    is_per_worker: bool,
}

impl<'a> Distinctions<'a> {
    pub(super) fn add(&mut self, job: &'a Job) {
        self.labels.extend(&job.spec.queue.labels);
        self.excluded_workers.extend(job.excluded_workers.keys());
        let resources = job.spec.resources();
        if !resources.is_empty() {
            self.excluded_workers.extend(&resources.exclude);
            self.is_per_worker |= needs_counts_per_worker(&job.spec);
        }
        if let DeviceSpec::Cuda(index) = job.spec.workers.device {
            self.gpu_indices.extend(index);
        }
    }
}

impl<'a> Inventory<'a> {
    pub(super) fn new(
        (state, observed): (&'a ClusterState, &'a Observed),
        free: &Devices<'a>,
        distinctions: &Distinctions<'a>,
        clock: (Timeouts, u64),
    ) -> Self {
        let workers = free.workers;
        let mut groups = Vec::new();
        let mut ids = BTreeMap::new();
        let mut resource_groups = vec![None; workers.resources().len()];
        for worker in (workers.all().iter()).filter(|worker| worker.counts_as_capacity) {
            let labels = worker.node.labels.iter();
            let labels = labels.filter(|label| distinctions.labels.contains(label));
            let is_distinct =
                distinctions.is_per_worker || distinctions.excluded_workers.contains(worker.name);
            let key = (
                is_distinct.then_some(worker.id),
                Vec::from_iter(labels),
                &worker.node.only_owner,
            );
            let ids: &mut BTreeMap<_, GroupId> = ids.entry(key).or_default();
            let resources = workers.resources_of(worker).iter();
            for resource in resources.filter(|resource| resource.capacity > 0) {
                let model = resource.gpu.map(|gpu| {
                    let index = distinctions.gpu_indices.get(&gpu.index);
                    (index, gpu.is_for_programs_only, &gpu.name)
                });
                let id = *ids.entry((model, resource.pool)).or_insert_with(|| {
                    groups.push(Group {
                        worker,
                        resource,
                        capacity: 0,
                        num_free: 0,
                    });
                    groups.len() - 1
                });
                let group = &mut groups[id];
                group.capacity = group.capacity.saturating_add(resource.capacity);
                group.num_free = group.num_free.saturating_add(free.count(resource));
                resource_groups[resource.id] = worker.is_usable.then_some(id);
            }
        }
        Self {
            cluster: (state, observed, workers),
            clock,
            groups,
            resource_groups,
            sets: BTreeMap::new(),
            num_sets: 0,
            is_per_worker: distinctions.is_per_worker,
        }
    }

    /// Returns the group of a device, or `None` if no new process can start on it.
    pub(super) fn group_of(&self, worker: &WorkerName, device: Device) -> Option<GroupId> {
        let (_, resource) = self.cluster.2.find(worker, device)?;
        self.resource_groups[resource.id]
    }

    /// Returns the devices of one kind that a job can use, with one set per pool, or per machine if
    /// the job must stay on one.
    pub(super) fn sets_for(&mut self, job: &'a Job, kind: Kind<'a>) -> &[Rc<DeviceSet<'a>>] {
        let sets = self
            .sets
            .entry(Requirements::new(job, kind, self.cluster.2));
        sets.or_insert_with(|| {
            let mut by_pool = BTreeMap::new();
            for (id, group) in self.groups.iter().enumerate() {
                let worker = group.worker;
                let pool = group.resource.pool;
                if !kind.allows(group.resource) || !job.can_run_on(worker.name, worker.node) {
                    continue;
                }
                let machine = machine_for(&job.spec, worker.node);
                let set = by_pool.entry((pool, machine)).or_insert_with(|| {
                    self.num_sets += 1;
                    DeviceSet {
                        id: self.num_sets,
                        pool,
                        machine,
                        kind,
                        groups: Vec::new(),
                        capacity: 0,
                    }
                });
                set.groups.push(id);
                set.capacity = set.capacity.saturating_add(group.capacity);
            }
            let footprint = Footprint::of(&job.spec);
            if !footprint.is_one_device() {
                for set in by_pool.values_mut() {
                    set.fit(footprint, &self.groups);
                }
            }
            by_pool.into_values().map(Rc::new).collect()
        })
    }
}

impl DeviceSet<'_> {
    /// Counts only the devices of whole processes, and removes the workers on which none fits.
    fn fit(&mut self, footprint: Footprint, groups: &[Group<'_>]) {
        let all = std::mem::take(&mut self.groups);
        self.capacity = 0;
        for own in all.chunk_by(|a, b| groups[*a].worker.id == groups[*b].worker.id) {
            let num_devices: u32 = own.iter().map(|id| groups[*id].capacity).sum();
            let offered = Amount::offered_by(groups[own[0]].worker.node);
            let num_usable = footprint.num_fitting(num_devices, offered) * footprint.num_devices;
            if num_usable > 0 {
                self.groups.extend(own);
                self.capacity = self.capacity.saturating_add(num_usable);
            }
        }
    }
}
