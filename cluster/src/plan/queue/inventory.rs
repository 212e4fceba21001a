//! The cluster's devices, in groups that no open job can tell apart. The queue counts devices per
//! group, so its cost does not grow with the product of jobs and workers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::device::{Device, DeviceSpec};
use crate::ids::WorkerName;
use crate::plan::devices::{self, Devices, Kind};
use crate::plan::observed::Observed;
use crate::plan::requirements::{Demand, Requirements};
use crate::plan::timeouts::Timeouts;
use crate::plan::workers::{Pool, Resource, Worker, Workers};
use crate::state::{ClusterState, Job};

/// An index into [`Inventory::groups`].
pub(super) type GroupId = usize;

/// The devices of the workers that are connected or expected back.
#[derive(Debug)]
pub(super) struct Inventory<'a> {
    pub(super) cluster: (&'a ClusterState, &'a Observed, &'a Workers<'a>),
    pub(super) clock: (Timeouts, u64),
    pub(super) groups: Vec<Group<'a>>,
    /// The group of each resource; `None` if no new process can start on it.
    pub(super) resource_groups: Vec<Option<GroupId>>,
    kinds: BTreeMap<Demand<'a>, Kind<'a>>,
    sets: BTreeMap<Requirements<'a>, Vec<Rc<DeviceSet<'a>>>>,
    num_sets: usize,
}

/// Interchangeable devices, represented by the first of them.
#[derive(Debug)]
pub(super) struct Group<'a> {
    worker: &'a Worker<'a>,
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
    pub(super) kind: Kind<'a>,
    /// The groups, in ascending order.
    pub(super) groups: Vec<GroupId>,
    /// The number of devices, including busy ones.
    pub(super) capacity: u32,
}

/// The properties of workers and GPUs that some open job depends on.
#[derive(Default)]
struct Distinctions<'a> {
    labels: BTreeSet<(&'a String, &'a String)>,
    excluded_workers: BTreeSet<&'a WorkerName>,
    gpu_indices: BTreeSet<u32>,
}

impl<'a> Distinctions<'a> {
    fn of_open_jobs(state: &'a ClusterState) -> Self {
        let mut all = Self::default();
        for (_, job) in state.open_jobs() {
            all.labels.extend(&job.spec.queue.labels);
            all.excluded_workers.extend(job.excluded_workers.keys());
            if let DeviceSpec::Cuda(index) = job.spec.workers.device {
                all.gpu_indices.extend(index);
            }
        }
        all
    }
}

impl<'a> Inventory<'a> {
    pub(super) fn new(
        (state, observed): (&'a ClusterState, &'a Observed),
        free: &Devices<'a>,
        clock: (Timeouts, u64),
    ) -> Self {
        let (distinctions, workers) = (Distinctions::of_open_jobs(state), free.workers);
        let (mut groups, mut ids) = (Vec::new(), BTreeMap::new());
        let mut resource_groups = vec![None; workers.resources().len()];
        for worker in (workers.all().iter()).filter(|worker| worker.counts_as_capacity) {
            let labels = worker.node.labels.iter();
            let labels = labels.filter(|label| distinctions.labels.contains(label));
            let name = distinctions.excluded_workers.get(worker.name);
            let key = (name, Vec::from_iter(labels), &worker.node.only_owner);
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
            kinds: BTreeMap::new(),
            sets: BTreeMap::new(),
            num_sets: 0,
        }
    }

    /// Returns the group of a device, or `None` if no new process can start on it.
    pub(super) fn group_of(&self, worker: &WorkerName, device: Device) -> Option<GroupId> {
        let (_, resource) = self.cluster.2.find(worker, device)?;
        self.resource_groups[resource.id]
    }

    /// Returns the kind of device for a job that has no world.
    pub(super) fn choose_kind(&mut self, job: &'a Job) -> Kind<'a> {
        let kind = self.kinds.entry(Demand::new(job, self.cluster.2));
        *kind.or_insert_with(|| {
            let last_class = job.class_of_checkpoint();
            devices::choose_kind(self.cluster, job, last_class, self.clock).0
        })
    }

    /// Returns the devices of one kind that a job can use, with one set per pool.
    pub(super) fn sets_for(&mut self, job: &'a Job, kind: Kind<'a>) -> &[Rc<DeviceSet<'a>>] {
        let sets = self
            .sets
            .entry(Requirements::new(job, kind, self.cluster.2));
        sets.or_insert_with(|| {
            let mut by_pool = BTreeMap::new();
            for (id, group) in self.groups.iter().enumerate() {
                let (worker, pool) = (group.worker, group.resource.pool);
                if !kind.allows(group.resource) || !job.can_run_on(worker.name, worker.node) {
                    continue;
                }
                let set = by_pool.entry(pool).or_insert_with(|| {
                    self.num_sets += 1;
                    DeviceSet {
                        id: self.num_sets,
                        pool,
                        kind,
                        groups: Vec::new(),
                        capacity: 0,
                    }
                });
                set.groups.push(id);
                set.capacity = set.capacity.saturating_add(group.capacity);
            }
            by_pool.into_values().map(Rc::new).collect()
        })
    }
}
