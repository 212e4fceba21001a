//! The cluster's devices, in groups that no open job can tell apart. The queue counts devices per
//! group, so its cost does not grow with the product of jobs and workers.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::device::{Device, DeviceSpec, Gpu};
use crate::ids::WorkerName;
use crate::plan::devices::{self, Devices, Kind, Pool};
use crate::plan::observed::Observed;
use crate::plan::requirements::{Classifier, Demand, Requirements};
use crate::plan::timeouts::Timeouts;
use crate::state::{ClusterState, Job, Node};

/// An index into [`Inventory::groups`].
pub(super) type GroupId = usize;

/// The devices of the workers that are connected or expected back.
#[derive(Debug)]
pub(super) struct Inventory<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) observed: &'a Observed,
    pub(super) clock: (Timeouts, u64),
    pub(super) groups: Vec<Group<'a>>,
    /// The group of each device of the connected workers.
    by_worker: BTreeMap<&'a WorkerName, Vec<(Device, GroupId)>>,
    classifier: Classifier<'a>,
    kinds: BTreeMap<Demand<'a>, Kind<'a>>,
    sets: BTreeMap<Requirements<'a>, Vec<Rc<DeviceSet<'a>>>>,
    num_sets: usize,
}

/// Interchangeable devices, represented by the first of them.
#[derive(Debug)]
pub(super) struct Group<'a> {
    worker: &'a WorkerName,
    node: &'a Node,
    /// `None` for CPU slots.
    gpu: Option<&'a Gpu>,
    pool: Pool<'a>,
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
        state: &'a ClusterState,
        observed: &'a Observed,
        free: &Devices,
        clock: (Timeouts, u64),
    ) -> Self {
        let distinctions = Distinctions::of_open_jobs(state);
        let (mut groups, mut ids) = (Vec::new(), BTreeMap::new());
        let mut by_worker = Vec::new();
        for (worker, node) in &state.nodes {
            if !observed.counts_as_capacity(state, worker, node, clock) {
                continue;
            }
            let labels = node.labels.iter();
            let labels = labels.filter(|label| distinctions.labels.contains(label));
            let labels: Vec<_> = labels.collect();
            let name = distinctions.excluded_workers.get(worker);
            let slots = (node.num_devices > 0).then_some(None);
            let healthy = node.gpus.iter().filter(|gpu| gpu.fault.is_none());
            let mut devices = Vec::with_capacity(node.gpus.len() + 1);
            for gpu in slots.into_iter().chain(healthy.map(Some)) {
                let pool = Pool::new(node, gpu.map_or(&node.class, |gpu| &gpu.class));
                let model = gpu.map(|gpu| {
                    let index = distinctions.gpu_indices.get(&gpu.index);
                    (index, gpu.is_for_programs_only, &gpu.name)
                });
                let key = (name, labels.clone(), &node.only_owner, model, pool);
                let id = *ids.entry(key).or_insert_with(|| {
                    groups.push(Group {
                        worker,
                        node,
                        gpu,
                        pool,
                        capacity: 0,
                        num_free: 0,
                    });
                    groups.len() - 1
                });
                let device = Device::from_cuda_index(gpu.map(|gpu| gpu.index));
                let group = &mut groups[id];
                group.capacity =
                    (group.capacity).saturating_add(gpu.map_or(node.num_devices, |_| 1));
                group.num_free = group.num_free.saturating_add(free.count(worker, device));
                devices.push((device, id));
            }
            if observed.connected.contains_key(worker) {
                by_worker.push((worker, devices));
            }
        }
        Self {
            state,
            observed,
            clock,
            groups,
            by_worker: by_worker.into_iter().collect(),
            classifier: Classifier::new(state),
            kinds: BTreeMap::new(),
            sets: BTreeMap::new(),
            num_sets: 0,
        }
    }

    /// Returns the group of a device, or `None` if no new process can start on it.
    pub(super) fn group_of(&self, worker: &WorkerName, device: Device) -> Option<GroupId> {
        let mut devices = self.by_worker.get(worker)?.iter();
        devices.find_map(|(other, group)| (*other == device).then_some(*group))
    }

    /// Whether these are all groups of GPUs, or all groups of CPU slots.
    pub(super) fn covers_one_kind(&self, ids: &[GroupId]) -> bool {
        let is_gpu = |id: GroupId| self.groups[id].gpu.is_some();
        ids.first().is_some_and(|first| {
            (0..self.groups.len()).all(|id| is_gpu(id) != is_gpu(*first) || ids.contains(&id))
        })
    }

    /// Returns the kind of device for a job that has no world.
    pub(super) fn choose_kind(&mut self, job: &'a Job) -> Kind<'a> {
        let kind = self.kinds.entry(self.classifier.demand(job));
        *kind.or_insert_with(|| {
            let last_class = job.class_of_checkpoint();
            devices::choose_kind(self.state, self.observed, job, last_class, self.clock).0
        })
    }

    /// Returns the devices of one kind that a job can use, with one set per pool.
    pub(super) fn sets_for(&mut self, job: &'a Job, kind: Kind<'a>) -> &[Rc<DeviceSet<'a>>] {
        let sets = self.sets.entry(self.classifier.requirements(job, kind));
        sets.or_insert_with(|| {
            let mut by_pool = BTreeMap::new();
            for (id, group) in self.groups.iter().enumerate() {
                let is_right_kind =
                    (group.gpu).map_or(kind == Kind::Slots, |gpu| kind.allows_gpu(gpu));
                if !is_right_kind || !job.can_run_on(group.worker, group.node) {
                    continue;
                }
                let set = by_pool.entry(group.pool).or_insert_with(|| {
                    self.num_sets += 1;
                    DeviceSet {
                        id: self.num_sets,
                        pool: group.pool,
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
