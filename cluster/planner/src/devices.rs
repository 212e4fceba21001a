//! Tracks the free devices of the connected workers, and chooses between CPUs and GPUs for a job.
//!
//! All ranks of a world must share a numerics class: the same build and kind of hardware.
//! `placement` and `standby` pick the individual devices.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use muster_cluster::Timeouts;
use muster_cluster::device::{Device, DeviceSpec, NumericsClass};
use muster_cluster::ids::WorkerName;
use muster_cluster::job::JobSpec;
use muster_cluster::state::{ClusterState, DeviceLocation, Job};

use super::footprint::{Amount, Footprint, machine_for};
use super::observed::Observed;
use super::workers::{Pool, Resource, Worker, Workers};

/// The free devices of the workers that may get new processes.
#[derive(Clone, Debug)]
pub(super) struct Devices<'a> {
    pub(super) workers: &'a Workers<'a>,
    /// The number of free devices of each resource. Negative if a worker restarted with fewer slots
    /// than worlds still occupy, so that a released slot is not mistaken for a free one.
    counts: Vec<i64>,
    /// The CPUs and memory in use on each worker; empty while no process has requested any.
    used: Vec<Amount>,
    /// Whether any CPU slot is free, and whether any GPU is. Computed on first use.
    has_any: OnceCell<(bool, bool)>,
}

impl<'a> Devices<'a> {
    /// Returns all devices of the usable workers.
    pub(super) fn all(workers: &'a Workers<'a>) -> Self {
        let mut free = Self {
            workers,
            counts: vec![0; workers.resources().len()],
            used: Vec::new(),
            has_any: OnceCell::new(),
        };
        for worker in workers.all().iter().filter(|worker| worker.is_usable) {
            for resource in workers.resources_of(worker) {
                free.counts[resource.id] = resource.capacity.into();
            }
        }
        free
    }

    /// Returns whether any free device matches `spec`.
    pub(super) fn can_serve(&self, spec: DeviceSpec) -> bool {
        let (slots, gpus) = *self.has_any.get_or_init(|| {
            let has_any = |is_gpu: bool| {
                let mut resources = self.workers.resources().iter().zip(&self.counts);
                resources.any(|(resource, count)| *count > 0 && resource.gpu.is_some() == is_gpu)
            };
            (has_any(false), has_any(true))
        });
        match spec {
            DeviceSpec::Cpu => slots,
            DeviceSpec::Cuda(_) => gpus,
            DeviceSpec::Auto => slots || gpus,
        }
    }

    /// Returns some of the free devices. `keep` maps a resource's free count to the number to keep.
    pub(super) fn filtered(&self, mut keep: impl FnMut(&Resource<'_>, u32) -> u32) -> Self {
        let mut kept = self.clone();
        kept.has_any.take();
        for (resource, count) in self.workers.resources().iter().zip(&mut kept.counts) {
            if *count > 0 {
                *count = keep(resource, self.count(resource)).into();
            }
        }
        kept
    }

    /// Returns the number of a resource's free devices, which is negative if it is oversubscribed.
    pub(super) fn balance(&self, resource: &Resource<'_>) -> i64 {
        self.counts[resource.id]
    }

    /// Returns the number of a resource's free devices.
    pub(super) fn count(&self, resource: &Resource<'_>) -> u32 {
        u32::try_from(self.balance(resource)).unwrap_or_default()
    }

    /// Returns a worker's free CPUs and memory.
    pub(super) fn room(&self, worker: &Worker<'_>) -> Amount {
        let used = self.used.get(worker.id).copied().unwrap_or_default();
        Amount::offered_by(worker.node).plus(-1, used)
    }

    /// Marks the devices, CPUs and memory of one of a job's processes as in use.
    pub(super) fn take(&mut self, job: &Job, location: &DeviceLocation) {
        self.add_process(job, location, -1);
    }

    /// Marks the devices of a job's processes as used.
    pub(super) fn occupy(&mut self, job: &Job) {
        for location in job.locations() {
            self.take(job, location);
        }
    }

    /// Marks a job's devices as free before all its processes are replaced.
    pub(super) fn release(&mut self, job: &Job) {
        for location in job.locations() {
            self.add_process(job, location, 1);
        }
    }

    fn add_process(&mut self, job: &Job, location: &DeviceLocation, change: i64) {
        self.add(&location.worker, location.device, change);
        for index in &location.extra_gpus {
            self.add(&location.worker, Device::Cuda(*index), change);
        }
        let workers = self.workers;
        let amount = Footprint::of(&job.spec).amount;
        if !amount.is_zero()
            && let Some(worker) = workers.get(&location.worker)
        {
            self.used.resize(workers.all().len(), Amount::default());
            self.used[worker.id] = self.used[worker.id].plus(-change, amount);
        }
    }

    /// Changes the free count of a device, unless its worker is unusable or no longer has it.
    fn add(&mut self, worker: &WorkerName, device: Device, change: i64) {
        let found = self.workers.find(worker, device);
        if let Some((_, resource)) = found.filter(|(worker, _)| worker.is_usable) {
            self.has_any.take();
            let count = &mut self.counts[resource.id];
            *count = match device {
                Device::Cpu => *count + change,
                // A job lists a GPU twice while a standby replaces the rank on it.
                Device::Cuda(_) => (*count + change).clamp(0, 1),
            };
        }
    }

    /// Keeps only the devices that are also free in `other`.
    pub(super) fn intersect(&mut self, other: &Devices<'_>) {
        self.has_any.take();
        for (count, other) in self.counts.iter_mut().zip(&other.counts) {
            *count = (*count).min(*other);
        }
        let len = self.used.len().max(other.used.len());
        self.used.resize(len, Amount::default());
        for (used, other) in self.used.iter_mut().zip(&other.used) {
            *used = used.max_each(*other);
        }
    }

    /// Removes a worker's free devices of this kind whose pool satisfies `is_match`. Returns
    /// whether there were any.
    pub(super) fn reserve(
        &mut self,
        worker: &Worker<'_>,
        kind: Kind<'_>,
        is_match: impl Fn(Pool<'_>) -> bool,
    ) -> bool {
        self.has_any.take();
        let mut had_any = false;
        for resource in self.workers.resources_of(worker) {
            let count = &mut self.counts[resource.id];
            if *count > 0 && kind.allows(resource) && is_match(resource.pool) {
                *count = 0;
                had_any = true;
            }
        }
        had_any
    }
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

    /// Returns whether a world of this kind may use a resource.
    pub(super) fn allows(self, resource: &Resource<'_>) -> bool {
        let Kind::Gpus {
            index,
            is_program,
            model,
        } = self
        else {
            return resource.gpu.is_none();
        };
        resource.gpu.is_some_and(|gpu| {
            let is_in_name = |model: &str| {
                let mut parts = gpu.name.as_bytes().windows(model.len().max(1));
                parts.any(|part| part.eq_ignore_ascii_case(model.as_bytes()))
            };
            resource.capacity > 0
                && (is_program || !gpu.is_for_programs_only)
                && index.is_none_or(|index| index == gpu.index)
                && model.is_none_or(is_in_name)
        })
    }
}

/// Chooses the kind of device for a job's next world. For `device = "auto"`, also returns the
/// reason.
pub(super) fn choose_kind<'a>(
    (state, observed, workers): (&ClusterState, &Observed, &Workers<'_>),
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
    let is_present = |worker: &Worker<'_>| match worker.connected {
        Some(current) => current == worker.node.incarnation,
        None => {
            let since = observed.silent_since_ms.get(worker.name).copied();
            let silent_ms = now_ms.saturating_sub(since.unwrap_or(now_ms));
            silent_ms <= timeouts.fallback_after_ms
        }
    };
    type Counts<'c> = BTreeMap<(&'c NumericsClass, Option<&'c str>), u32>;
    let mut slots = Counts::new();
    let mut gpus = Counts::new();
    let footprint = Footprint::of(&job.spec);
    for worker in workers.all() {
        let is_excluded =
            state.draining.contains(worker.name) || !job.can_run_on(worker.name, worker.node);
        if is_excluded || !is_present(worker) || observed.unhealthy.contains(worker.name) {
            continue;
        }
        let num_fitting = footprint.num_fitting(u32::MAX, Amount::offered_by(worker.node));
        let mut num_gpus = 0;
        for resource in workers.resources_of(worker) {
            let counts = match resource.gpu {
                None => &mut slots,
                Some(_) if num_gpus < num_fitting && on_gpus.allows(resource) => {
                    num_gpus += 1;
                    &mut gpus
                }
                Some(_) => continue,
            };
            let key = (resource.pool.class, machine_for(&job.spec, worker.node));
            let count = counts.entry(key).or_default();
            *count = count.saturating_add(resource.capacity.min(num_fitting));
        }
    }
    let largest_class = |counts: &Counts<'_>| counts.values().copied().max().unwrap_or(0);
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
