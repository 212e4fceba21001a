//! A table of the workers and their devices, built once per planning pass. The rest of the pass
//! reads it by index, instead of searching several large maps for every rank.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;

use muster_cluster::Timeouts;
use muster_cluster::device::{Device, Gpu, NumericsClass};
use muster_cluster::ids::{Incarnation, WorkerName};
use muster_cluster::state::{ClusterState, Node};

use super::observed::Observed;

/// The time, in multiples of the failure detection timeout, for which a disconnected worker still
/// counts towards capacity. The worker may be restarting, or the leader may be new.
const GRACE_PERIODS: u64 = 30;

/// The registered workers, ordered by name.
#[derive(Debug)]
pub(super) struct Workers<'a> {
    /// The names of `all`, in one array for a fast binary search.
    names: Vec<WorkerName>,
    /// The index of the last name that was found. A lookup is usually for the same worker or the
    /// next one, because ranks are placed in name order.
    last_found: Cell<usize>,
    all: Vec<Worker<'a>>,
    resources: Vec<Resource<'a>>,
    /// The users who have a worker that accepts only their jobs.
    pub(super) only_owners: BTreeSet<&'a str>,
}

/// A registered worker.
#[derive(Debug)]
pub(super) struct Worker<'a> {
    /// The index among all workers.
    pub(super) id: usize,
    pub(super) name: &'a WorkerName,
    pub(super) node: &'a Node,
    /// The incarnation that is connected to the leader, if any.
    pub(super) connected: Option<Incarnation>,
    /// Whether the worker is connected and accepts new processes.
    pub(super) is_usable: bool,
    /// Whether the worker accepts new processes, and is connected or may reconnect shortly.
    pub(super) counts_as_capacity: bool,
    /// Whether the worker registered a loopback address, which only its own machine can reach.
    pub(super) is_local: bool,
    pub(super) has_faulty_gpu: bool,
    /// The ids of the worker's CPU slots and then of its GPUs.
    resources: Range<usize>,
}

/// All CPU slots of a worker, or one of its GPUs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resource<'a> {
    /// The index among all resources of the cluster.
    pub(super) id: usize,
    pub(super) device: Device,
    /// `None` for CPU slots.
    pub(super) gpu: Option<&'a Gpu>,
    pub(super) pool: Pool<'a>,
    /// The number of processes that it can run; 0 for a faulty GPU.
    pub(super) capacity: u32,
}

/// A group of devices that one world can use together. They share a numerics class, and their
/// workers can reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pool<'a> {
    pub(super) class: &'a NumericsClass,
    /// Whether the workers are reachable only from their own machine.
    pub(super) is_local: bool,
}

impl Ord for Pool<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        // In one table, equal classes are the same object, so their text need not be compared.
        let by_class = if std::ptr::eq(self.class, other.class) {
            Ordering::Equal
        } else {
            self.class.cmp(other.class)
        };
        by_class.then(self.is_local.cmp(&other.is_local))
    }
}

impl PartialOrd for Pool<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<'a> Workers<'a> {
    pub(super) fn new(
        state: &'a ClusterState,
        observed: &Observed,
        (timeouts, now_ms): (Timeouts, u64),
    ) -> Self {
        let grace_ms = reconnect_grace_ms(timeouts);
        let mut table = Self {
            names: Vec::with_capacity(state.nodes.len()),
            last_found: Cell::new(0),
            all: Vec::with_capacity(state.nodes.len()),
            resources: Vec::with_capacity(state.nodes.len()),
            only_owners: BTreeSet::new(),
        };
        let mut classes: BTreeSet<&NumericsClass> = BTreeSet::new();
        let mut connections = observed.connected.iter().peekable();
        for (name, node) in &state.nodes {
            while connections.next_if(|(other, _)| *other < name).is_some() {}
            let connection = connections.next_if(|(other, _)| *other == name);
            let connected = connection.map(|(_, incarnation)| *incarnation);
            let accepts_processes = !state.draining.contains(name)
                && !observed.leaving.contains(name)
                && !observed.unhealthy.contains(name);
            let is_present = accepts_processes && connected == Some(node.incarnation);
            let is_usable = is_present && !observed.checking.contains(name);
            let may_reconnect = || {
                let since_ms = observed.silent_since_ms.get(name);
                since_ms.is_some_and(|since_ms| now_ms.saturating_sub(*since_ms) <= grace_ms)
            };
            let address = node.host.parse::<IpAddr>();
            let is_local = address.is_ok_and(|address| address.is_loopback());
            let first = table.resources.len();
            for gpu in [None].into_iter().chain(node.gpus.iter().map(Some)) {
                let class = gpu.map_or(&node.class, |gpu| &gpu.class);
                let class = classes.get(class).copied().unwrap_or_else(|| {
                    classes.insert(class);
                    class
                });
                table.resources.push(Resource {
                    id: table.resources.len(),
                    device: Device::from_cuda_index(gpu.map(|gpu| gpu.index)),
                    gpu,
                    pool: Pool { class, is_local },
                    capacity: gpu.map_or(node.num_devices, |gpu| gpu.fault.is_none().into()),
                });
            }
            table.only_owners.extend(node.only_owner.as_deref());
            table.names.push(name.clone());
            table.all.push(Worker {
                id: table.all.len(),
                name,
                node,
                connected,
                is_usable,
                counts_as_capacity: is_present
                    || (accepts_processes && connected.is_none() && may_reconnect()),
                is_local,
                has_faulty_gpu: node.gpus.iter().any(|gpu| gpu.fault.is_some()),
                resources: first..table.resources.len(),
            });
        }
        table
    }

    pub(super) fn all(&self) -> &[Worker<'a>] {
        &self.all
    }

    pub(super) fn get(&self, name: &WorkerName) -> Option<&Worker<'a>> {
        let last = self.last_found.get();
        let nearby = (last..last + 2).find(|index| self.names.get(*index) == Some(name));
        let index = nearby.or_else(|| self.names.binary_search(name).ok())?;
        self.last_found.set(index);
        Some(&self.all[index])
    }

    /// Returns all resources, indexed by id.
    pub(super) fn resources(&self) -> &[Resource<'a>] {
        &self.resources
    }

    /// Returns a worker's CPU slots, followed by its GPUs in the order of their indices.
    pub(super) fn resources_of(&self, worker: &Worker<'_>) -> &[Resource<'a>] {
        &self.resources[worker.resources.clone()]
    }

    /// Returns the resource that a device belongs to, if the worker still has it.
    pub(super) fn find(
        &self,
        worker: &WorkerName,
        device: Device,
    ) -> Option<(&Worker<'a>, &Resource<'a>)> {
        let worker = self.get(worker)?;
        let mut resources = self.resources_of(worker).iter();
        Some((
            worker,
            resources.find(|resource| resource.device == device)?,
        ))
    }
}

/// Returns the time for which a silent worker still counts as capacity.
pub(super) fn reconnect_grace_ms(timeouts: Timeouts) -> u64 {
    timeouts.detect_ms.saturating_mul(GRACE_PERIODS)
}
