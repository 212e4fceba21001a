//! Tracks the free devices of the connected workers, and chooses between CPUs and GPUs for a job.
//!
//! All ranks of a world (a job's process group) must share a numerics class: the same build and
//! kind of hardware. `placement` and `standby` pick the individual devices.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::observed::Observed;
use super::timeouts::Timeouts;
use crate::device::{Device, DeviceSpec, Gpu, NumericsClass};
use crate::ids::WorkerName;
use crate::job::JobSpec;
use crate::state::{ClusterState, DeviceLocation, Job, Node};

/// The free devices by worker.
#[derive(Clone, Debug, Default)]
pub(super) struct Devices {
    /// The free CPU slots. Negative if a worker restarted with fewer slots than worlds still
    /// occupy, so that a released slot is not mistaken for a free one.
    slots: BTreeMap<WorkerName, i64>,
    /// The free GPU indices of each worker that has GPUs.
    gpus: BTreeMap<WorkerName, BTreeSet<u32>>,
    /// Whether any CPU slot is free, and whether any GPU is. Computed on first use.
    has_any: OnceCell<(bool, bool)>,
}

impl Devices {
    /// Returns the devices of the connected workers that no process occupies.
    pub(super) fn free(state: &ClusterState, observed: &Observed) -> Self {
        let usable = observed.connected.iter().filter_map(|(worker, current)| {
            let node = state.nodes.get(worker)?;
            let is_excluded = state.draining.contains(worker) || observed.leaving.contains(worker);
            (node.incarnation == *current && !is_excluded).then_some((worker, node))
        });
        let (mut slots, mut gpus) = (Vec::new(), Vec::new());
        for (worker, node) in usable {
            slots.push((worker.clone(), i64::from(node.num_devices)));
            if !node.gpus.is_empty() {
                let healthy = node.gpus.iter().filter(|gpu| gpu.fault.is_none());
                gpus.push((worker.clone(), healthy.map(|gpu| gpu.index).collect()));
            }
        }
        let mut free = Self {
            slots: slots.into_iter().collect(),
            gpus: gpus.into_iter().collect(),
            has_any: OnceCell::new(),
        };
        let jobs = state.open_jobs();
        for (worker, device) in jobs.flat_map(|(_, job)| job.occupied_devices()) {
            free.remove(worker, device);
        }
        free
    }

    /// Returns whether any free device matches `spec`.
    pub(super) fn can_serve(&self, spec: DeviceSpec) -> bool {
        let (slots, gpus) = *self.has_any.get_or_init(|| {
            let slots = self.slots.values().any(|slots| *slots > 0);
            (slots, self.gpus.values().any(|gpus| !gpus.is_empty()))
        });
        match spec {
            DeviceSpec::Cpu => slots,
            DeviceSpec::Cuda(_) => gpus,
            DeviceSpec::Auto => slots || gpus,
        }
    }

    /// Returns the free devices for which `keep` is true.
    pub(super) fn filtered(&self, keep: impl Fn(&WorkerName, Device) -> bool) -> Self {
        let mut kept = self.clone();
        kept.has_any.take();
        for (worker, slots) in &mut kept.slots {
            if *slots > 0 && !keep(worker, Device::Cpu) {
                *slots = 0;
            }
        }
        for (worker, gpus) in &mut kept.gpus {
            gpus.retain(|index| keep(worker, Device::Cuda(*index)));
        }
        kept
    }

    /// Returns the number of a worker's free CPU slots, or 1 for a free GPU.
    pub(super) fn count(&self, worker: &WorkerName, device: Device) -> u32 {
        match device {
            Device::Cpu => u32::try_from(self.slots(worker)).unwrap_or_default(),
            Device::Cuda(index) => {
                u32::from((self.gpus.get(worker)).is_some_and(|gpus| gpus.contains(&index)))
            }
        }
    }

    /// Iterates over the connected workers that may get new processes.
    pub(super) fn workers(&self) -> impl Iterator<Item = &WorkerName> {
        self.slots.keys()
    }

    /// Returns the number of free CPU slots of a worker.
    pub(super) fn slots(&self, worker: &WorkerName) -> i64 {
        self.slots.get(worker).copied().unwrap_or_default()
    }

    /// Returns the indices of a worker's free GPUs of this kind, grouped by numerics class.
    pub(super) fn gpus_by_class<'a>(
        &self,
        worker: &WorkerName,
        node: &'a Node,
        kind: Kind<'_>,
    ) -> BTreeMap<&'a NumericsClass, Vec<u32>> {
        let mut by_class: BTreeMap<_, Vec<u32>> = BTreeMap::new();
        let Some(free) = self.gpus.get(worker) else {
            return by_class;
        };
        let allowed = node.gpus.iter().filter(|gpu| kind.allows_gpu(gpu));
        for gpu in allowed.filter(|gpu| free.contains(&gpu.index)) {
            by_class.entry(&gpu.class).or_default().push(gpu.index);
        }
        by_class
    }

    /// Marks a device as in use.
    pub(super) fn take(&mut self, location: &DeviceLocation) {
        self.remove(&location.worker, location.device);
    }

    fn remove(&mut self, worker: &WorkerName, device: Device) {
        self.has_any.take();
        match device {
            Device::Cpu => {
                if let Some(slots) = self.slots.get_mut(worker) {
                    *slots -= 1;
                }
            }
            Device::Cuda(index) => {
                if let Some(gpus) = self.gpus.get_mut(worker) {
                    gpus.remove(&index);
                }
            }
        }
    }

    /// Keeps only the devices that are also free in `other`.
    pub(super) fn intersect(&mut self, other: &Devices) {
        self.has_any.take();
        for (worker, slots) in &mut self.slots {
            *slots = other.slots(worker).min(*slots);
        }
        for (worker, gpus) in &mut self.gpus {
            let others = other.gpus.get(worker);
            gpus.retain(|index| others.is_some_and(|others| others.contains(index)));
        }
    }

    /// Removes a worker's free devices of this kind whose pool satisfies `is_match`. Returns
    /// whether there were any.
    pub(super) fn reserve(
        &mut self,
        worker: &WorkerName,
        node: &Node,
        kind: Kind<'_>,
        is_match: impl Fn(Pool<'_>) -> bool,
    ) -> bool {
        self.has_any.take();
        let mut had_any = false;
        if kind == Kind::Slots {
            let slots = self.slots.get_mut(worker);
            let slots = slots.filter(|_| is_match(Pool::new(node, &node.class)));
            if let Some(slots) = slots {
                had_any = *slots > 0;
                *slots = (*slots).min(0);
            }
        } else if let Some(gpus) = self.gpus.get_mut(worker) {
            for gpu in node.gpus.iter().filter(|gpu| kind.allows_gpu(gpu)) {
                if is_match(Pool::new(node, &gpu.class)) {
                    had_any |= gpus.remove(&gpu.index);
                }
            }
        }
        had_any
    }

    /// Marks a job's devices as free before all its processes are replaced. Skips devices that no
    /// longer exist on their worker.
    pub(super) fn release(&mut self, state: &ClusterState, job: &Job) {
        self.has_any.take();
        for (worker, device) in job.occupied_devices() {
            match device {
                Device::Cpu => {
                    if let Some(slots) = self.slots.get_mut(worker) {
                        *slots += 1;
                    }
                }
                Device::Cuda(index) => {
                    let node = state.nodes.get(worker);
                    if let Some(gpus) = self.gpus.get_mut(worker)
                        && node.is_some_and(|node| node.numerics_class(device).is_some())
                    {
                        gpus.insert(index);
                    }
                }
            }
        }
    }
}

/// A group of devices that one world can use together. They share a numerics class, and their
/// workers can reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pool<'a> {
    pub(super) class: &'a NumericsClass,
    /// Whether the workers are reachable only from their own machine.
    pub(super) is_local: bool,
}

impl<'a> Pool<'a> {
    pub(super) fn new(node: &Node, class: &'a NumericsClass) -> Self {
        let is_local = is_local(node);
        Self { class, is_local }
    }
}

/// Returns whether a worker registered a loopback address, which only its own machine can reach.
pub(super) fn is_local(node: &Node) -> bool {
    let address = node.host.parse::<IpAddr>();
    address.is_ok_and(|address| address.is_loopback())
}

/// The kind of device for a world. A world never mixes kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind<'a> {
    /// CPU slots.
    Slots,
    /// Healthy GPUs.
    Gpus {
        /// If given, only this GPU of each worker.
        index: Option<u32>,
        /// Whether the job is a user's program, which needs no CUDA support in the worker's build.
        is_program: bool,
        /// If given, only GPUs whose model name contains this text, ignoring case.
        model: Option<&'a str>,
    },
}

impl<'a> Kind<'a> {
    /// Returns the kind of a job's world that has a rank on `device`.
    pub(super) fn of(device: Device, spec: &'a JobSpec) -> Self {
        match device {
            Device::Cpu => Kind::Slots,
            Device::Cuda(_) => Kind::gpus_for(spec),
        }
    }

    /// Returns the kind of a job's worlds if they run on GPUs.
    pub(super) fn gpus_for(spec: &'a JobSpec) -> Self {
        let index = match spec.workers.device {
            DeviceSpec::Cuda(index) => index,
            DeviceSpec::Cpu | DeviceSpec::Auto => None,
        };
        Kind::Gpus {
            index,
            is_program: spec.is_program(),
            model: spec.queue.gpu_model.as_deref(),
        }
    }

    /// Returns the plural noun for messages.
    pub(super) fn noun(self) -> String {
        match self {
            Kind::Slots => "workers".to_owned(),
            Kind::Gpus { index: None, .. } => "GPUs".to_owned(),
            Kind::Gpus {
                index: Some(index), ..
            } => format!("GPUs with index {index} (one per worker)"),
        }
    }

    /// Returns whether a world of this kind may use a GPU.
    pub(super) fn allows_gpu(self, gpu: &Gpu) -> bool {
        match self {
            Kind::Slots => false,
            Kind::Gpus {
                index,
                is_program,
                model,
            } => {
                let is_in_name = |model: &str| {
                    let mut parts = gpu.name.as_bytes().windows(model.len().max(1));
                    parts.any(|part| part.eq_ignore_ascii_case(model.as_bytes()))
                };
                gpu.fault.is_none()
                    && (is_program || !gpu.is_for_programs_only)
                    && index.is_none_or(|index| index == gpu.index)
                    && model.is_none_or(is_in_name)
            }
        }
    }
}

/// Chooses the kind of device for a job's next world. For `device = "auto"`, also returns the
/// reason.
pub(super) fn choose_kind<'a>(
    state: &ClusterState,
    observed: &Observed,
    job: &'a Job,
    last_class: Option<&NumericsClass>,
    (timeouts, now_ms): (Timeouts, u64),
) -> (Kind<'a>, Option<String>) {
    let on_gpus = Kind::gpus_for(&job.spec);
    match job.spec.workers.device {
        DeviceSpec::Cpu => return (Kind::Slots, None),
        DeviceSpec::Cuda(_) => return (on_gpus, None),
        DeviceSpec::Auto if job.spec.queue.gpu_model.is_some() => return (on_gpus, None),
        DeviceSpec::Auto => {}
    }
    // Count all devices, not only the free ones: a job must not be placed on CPUs when another job
    // is about to release its GPUs. Briefly disconnected workers count too.
    let is_present = |worker: &WorkerName, node: &Node| match observed.connected.get(worker) {
        Some(current) => *current == node.incarnation,
        None => {
            let since = observed.silent_since_ms.get(worker).copied();
            let silent_ms = now_ms.saturating_sub(since.unwrap_or(now_ms));
            silent_ms <= timeouts.fallback_after_ms
        }
    };
    let mut slots: BTreeMap<&NumericsClass, u32> = BTreeMap::new();
    let mut gpus: BTreeMap<&NumericsClass, u32> = BTreeMap::new();
    for (worker, node) in &state.nodes {
        let is_excluded = state.draining.contains(worker) || !job.can_run_on(worker, node);
        if is_excluded || !is_present(worker, node) {
            continue;
        }
        let count = slots.entry(&node.class).or_default();
        *count = count.saturating_add(node.num_devices);
        for gpu in node.gpus.iter().filter(|gpu| on_gpus.allows_gpu(gpu)) {
            *gpus.entry(&gpu.class).or_default() += 1;
        }
    }
    let largest_class =
        |counts: &BTreeMap<&NumericsClass, u32>| counts.values().copied().max().unwrap_or(0);
    let min = job.spec.workers.min;
    // Resuming on the numerics class that wrote the checkpoint gives the same results as an
    // uninterrupted run.
    let stays_on_cpus =
        last_class.is_some_and(|class| class.gpu.is_empty() && largest_class(&slots) >= min);
    let num_gpus = largest_class(&gpus);
    if num_gpus >= min && !stays_on_cpus {
        return (
            on_gpus,
            Some(format!(
                "using GPUs (the cluster has {num_gpus} of the same class)"
            )),
        );
    }
    let reason = if stays_on_cpus {
        "using CPUs to match the checkpoint".to_owned()
    } else {
        let noun = if min == 1 { "GPU" } else { "GPUs" };
        format!(
            "using CPUs (the job needs {min} {noun} of the same class, and the cluster has \
             {num_gpus})"
        )
    };
    (Kind::Slots, Some(reason))
}

/// Explains which registered GPUs a world of this kind cannot use, as a trailing clause. It is
/// empty for CPU slots, and if the cluster has GPUs that are all usable.
pub(super) fn unusable_gpus(state: &ClusterState, kind: Kind<'_>) -> String {
    let Kind::Gpus {
        index, is_program, ..
    } = kind
    else {
        return String::new();
    };
    let nodes = state.nodes.iter();
    let gpus = nodes.flat_map(|(worker, node)| node.gpus.iter().map(move |gpu| (worker, gpu)));
    let gpus = gpus.filter(|(_, gpu)| index.is_none_or(|index| index == gpu.index));
    if gpus.clone().next().is_none() {
        return "; no worker has such a GPU".to_owned();
    }
    let mut text = String::new();
    let mut lacking_cuda = gpus.clone().filter(|(_, gpu)| gpu.is_for_programs_only);
    if let Some((worker, _)) = lacking_cuda.next().filter(|_| !is_program) {
        text += &format!(
            "; {worker} offers its GPUs only to programs, because built-in models need a build of \
             muster with `--features cuda`"
        );
    }
    let mut faulty = gpus.filter(|(_, gpu)| gpu.fault.is_some());
    if let Some((worker, gpu)) = faulty.next() {
        let others = match faulty.count() {
            0 => "is".to_owned(),
            count => format!("and {count} more are"),
        };
        text += &format!(
            "; {worker}/cuda:{} {others} faulty (see `muster nodes`)",
            gpu.index
        );
    }
    text
}
