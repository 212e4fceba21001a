//! The free devices of the connected workers, and the kind of devices that a job is to have. Which
//! of them the job gets is decided elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::observed::Observed;
use super::timeouts::Timeouts;
use crate::device::{Device, DeviceSpec, NumericsClass};
use crate::ids::WorkerName;
use crate::state::{ClusterState, Job, Node, Seat};

/// The free devices by worker.
#[derive(Clone, Debug, Default)]
pub(super) struct Devices {
    /// Slots of processors. Below zero where a worker came back with fewer than worlds still hold, so
    /// that a slot which is given back is not taken for a free one.
    slots: BTreeMap<WorkerName, i64>,
    /// The indices of GPUs, of those workers that have any.
    gpus: BTreeMap<WorkerName, BTreeSet<u32>>,
}

impl Devices {
    /// The devices of the connected workers that no process holds.
    pub(super) fn free(state: &ClusterState, observed: &Observed) -> Self {
        let (busy_slots, busy_gpus) = (state.busy_slots(), state.busy_gpus());
        let mut free = Self::default();
        for (worker, incarnation) in &observed.connected {
            let node = state.nodes.get(worker);
            let node = node.filter(|node| node.incarnation == *incarnation);
            let is_left_out = state.draining.contains(worker) || observed.leaving.contains(worker);
            let Some(node) = node.filter(|_| !is_left_out) else {
                continue;
            };
            let busy = busy_slots.get(worker).copied().unwrap_or_default();
            let slots = i64::from(node.num_devices) - i64::from(busy);
            free.slots.insert(worker.clone(), slots);
            if !node.gpus.is_empty() {
                let gpus = node.gpus.iter().map(|gpu| gpu.index);
                let gpus = gpus.filter(|index| !busy_gpus.contains_key(&(worker, *index)));
                free.gpus.insert(worker.clone(), gpus.collect());
            }
        }
        free
    }

    /// Whether anything is free that a job of this kind may have.
    pub(super) fn serve(&self, spec: DeviceSpec) -> bool {
        let slots = || self.slots.values().any(|slots| *slots > 0);
        let gpus = || self.gpus.values().any(|gpus| !gpus.is_empty());
        match spec {
            DeviceSpec::Cpu => slots(),
            DeviceSpec::Cuda(_) => gpus(),
            DeviceSpec::Auto => slots() || gpus(),
        }
    }

    /// The connected workers that may get processes.
    pub(super) fn workers(&self) -> impl Iterator<Item = &WorkerName> {
        self.slots.keys()
    }

    /// The free slots of a worker.
    pub(super) fn slots(&self, worker: &WorkerName) -> i64 {
        self.slots.get(worker).copied().unwrap_or_default()
    }

    /// The free GPUs of a worker that is `node`, those of one class by index.
    pub(super) fn gpus_by_class<'a>(
        &self,
        worker: &WorkerName,
        node: &'a Node,
    ) -> BTreeMap<&'a NumericsClass, Vec<u32>> {
        let mut by_class: BTreeMap<_, Vec<u32>> = BTreeMap::new();
        let Some(free) = self.gpus.get(worker) else {
            return by_class;
        };
        for gpu in node.gpus.iter().filter(|gpu| free.contains(&gpu.index)) {
            by_class.entry(&gpu.class).or_default().push(gpu.index);
        }
        by_class
    }

    /// Takes out the device that a process gets.
    pub(super) fn take(&mut self, seat: &Seat) {
        match seat.device {
            Device::Cpu => {
                if let Some(slots) = self.slots.get_mut(&seat.worker) {
                    *slots -= 1;
                }
            }
            Device::Cuda(index) => {
                if let Some(gpus) = self.gpus.get_mut(&seat.worker) {
                    gpus.remove(&index);
                }
            }
        }
    }

    /// Takes out a worker's devices of this kind that are in the matching pools. Returns whether
    /// there were any.
    pub(super) fn withhold(
        &mut self,
        worker: &WorkerName,
        node: &Node,
        kind: Kind,
        is_match: impl Fn(Pool<'_>) -> bool,
    ) -> bool {
        let mut was_there = false;
        if kind == Kind::Slots {
            let slots = self.slots.get_mut(worker);
            let slots = slots.filter(|_| is_match(Pool::of(node, &node.class)));
            if let Some(slots) = slots {
                was_there = *slots > 0;
                *slots = (*slots).min(0);
            }
        } else if let Some(gpus) = self.gpus.get_mut(worker) {
            for gpu in node.gpus.iter().filter(|gpu| kind.takes_gpu(gpu.index)) {
                if is_match(Pool::of(node, &gpu.class)) {
                    was_there |= gpus.remove(&gpu.index);
                }
            }
        }
        was_there
    }

    /// Adds the devices that a job holds, before it gets a world of new processes; but for those
    /// that their workers do not have any more.
    pub(super) fn give_back(&mut self, state: &ClusterState, job: &Job) {
        for (worker, device) in job.held() {
            match device {
                Device::Cpu => {
                    if let Some(slots) = self.slots.get_mut(worker) {
                        *slots += 1;
                    }
                }
                Device::Cuda(index) => {
                    let node = state.nodes.get(worker);
                    if let Some(gpus) = self.gpus.get_mut(worker)
                        && node.is_some_and(|node| node.class_on(device).is_some())
                    {
                        gpus.insert(index);
                    }
                }
            }
        }
    }
}

/// The devices that one world can have together: of one numerics class, on workers that reach each
/// other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pool<'a> {
    pub(super) class: &'a NumericsClass,
    /// Whether their workers are reached only from their own machine.
    pub(super) is_local: bool,
}

impl<'a> Pool<'a> {
    pub(super) fn of(node: &Node, class: &'a NumericsClass) -> Self {
        let is_local = is_local(node);
        Self { class, is_local }
    }
}

/// Whether a worker is reached only from its own machine, by the address that it gave.
pub(super) fn is_local(node: &Node) -> bool {
    let address = node.host.parse::<IpAddr>();
    address.is_ok_and(|address| address.is_loopback())
}

/// The kind of devices that a world is to have. One world never mixes kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Slots of processors.
    Slots,
    /// GPUs; on each worker only the one of this index, if there is one.
    Gpus(Option<u32>),
}

impl Kind {
    /// The plural for sentences.
    pub(super) fn noun(self) -> String {
        match self {
            Kind::Slots => "workers".to_owned(),
            Kind::Gpus(None) => "GPUs".to_owned(),
            Kind::Gpus(Some(index)) => format!("GPUs of index {index}, one a worker"),
        }
    }

    /// Whether a world of this kind may have a GPU of this index.
    pub(super) fn takes_gpu(self, index: u32) -> bool {
        match self {
            Kind::Slots => false,
            Kind::Gpus(only) => only.is_none_or(|only| only == index),
        }
    }
}

/// The kind of devices that a job's next world is to have, and where the job leaves that open, why.
pub(super) fn kind(
    state: &ClusterState,
    observed: &Observed,
    job: &Job,
    last_class: Option<&NumericsClass>,
    (timeouts, now_ms): (Timeouts, u64),
) -> (Kind, Option<String>) {
    match job.spec.workers.device {
        DeviceSpec::Cpu => return (Kind::Slots, None),
        DeviceSpec::Cuda(index) => return (Kind::Gpus(index), None),
        DeviceSpec::Auto => {}
    }
    // By what the cluster has, not by what is free just now: a job must not end up on processors
    // because another one is about to give its GPUs back. Workers that are away for a moment count.
    let is_there = |worker: &WorkerName, node: &Node| match observed.connected.get(worker) {
        Some(life) => *life == node.incarnation,
        None => {
            let since = observed.silent_since_ms.get(worker).copied();
            let silent_ms = now_ms.saturating_sub(since.unwrap_or(now_ms));
            silent_ms <= timeouts.fallback_after_ms
        }
    };
    let mut slots: BTreeMap<&NumericsClass, u32> = BTreeMap::new();
    let mut gpus: BTreeMap<&NumericsClass, u32> = BTreeMap::new();
    for (worker, node) in &state.nodes {
        let is_left_out = state.draining.contains(worker) || job.distrusted.contains_key(worker);
        if is_left_out || !is_there(worker, node) {
            continue;
        }
        let known = slots.entry(&node.class).or_default();
        *known = known.saturating_add(node.num_devices);
        for gpu in &node.gpus {
            *gpus.entry(&gpu.class).or_default() += 1;
        }
    }
    let most = |counts: &BTreeMap<&NumericsClass, u32>| counts.values().copied().max().unwrap_or(0);
    let min = job.spec.workers.min;
    // In the class of its checkpoint a job gets the bits that it would have had without the break.
    let stays = last_class.is_some_and(|class| class.gpu.is_empty() && most(&slots) >= min);
    let num_gpus = most(&gpus);
    if num_gpus >= min && !stays {
        return (
            Kind::Gpus(None),
            Some(format!(
                "on GPUs, of which the cluster has {num_gpus} of one class"
            )),
        );
    }
    let why = if stays {
        "on processors, as its checkpoint".to_owned()
    } else {
        let of = if num_gpus == 1 { "GPU" } else { "GPUs" };
        let are = if min == 1 { "is" } else { "are" };
        format!(
            "on processors, since the cluster has {num_gpus} {of} of one class, and {min} {are} needed"
        )
    };
    (Kind::Slots, Some(why))
}

/// Whether any worker has registered a GPU that a world of this kind may have.
pub(super) fn has_any(state: &ClusterState, kind: Kind) -> bool {
    let gpus = state.nodes.values().flat_map(|node| &node.gpus);
    let mut gpus = gpus.filter(|gpu| kind.takes_gpu(gpu.index));
    kind == Kind::Slots || gpus.next().is_some()
}
