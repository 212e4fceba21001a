//! The devices, CPUs and memory that one process of a job takes from its worker.

use muster_cluster::job::{Capacity, JobSpec};
use muster_cluster::state::Node;

/// The requests of one process, all of which the same worker must meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Footprint {
    /// At least 1.
    pub(super) num_devices: u32,
    pub(super) amount: Amount,
    /// Whether a worker may have only one of the job's processes.
    pub(super) is_per_node: bool,
}

/// Thousandths of a CPU, and bytes of memory. A worker's free amount is negative while a job lists
/// both an exited rank and its replacement, or if the worker restarted with less capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount([i64; 2]);

impl Footprint {
    pub(super) fn of(spec: &JobSpec) -> Self {
        Self {
            num_devices: spec.resources().devices_per_process(),
            amount: spec.resources().per_process().into(),
            is_per_node: spec.resources().per_node,
        }
    }

    /// Whether the process needs nothing but any one device.
    pub(super) fn is_one_device(self) -> bool {
        self.num_devices == 1 && self.amount.is_zero() && !self.is_per_node
    }

    /// Counts the processes that fit on a worker with `num_devices` suitable devices and `room`.
    pub(super) fn num_fitting(self, num_devices: u32, room: Amount) -> u32 {
        if self.is_one_device() {
            return num_devices;
        }
        let pairs = room.0.into_iter().zip(self.amount.0);
        let counts = pairs.filter_map(|(room, request)| room.max(0).checked_div(request));
        let counts = counts.chain(self.is_per_node.then_some(1));
        counts.fold(i64::from(num_devices / self.num_devices), i64::min) as u32
    }
}

impl Amount {
    pub(super) fn offered_by(node: &Node) -> Self {
        node.capacity.unwrap_or_default().into()
    }

    pub(super) fn is_zero(self) -> bool {
        self == Self::default()
    }

    /// Returns `self + factor * other`.
    pub(super) fn plus(self, factor: i64, other: Self) -> Self {
        Self(std::array::from_fn(|index| {
            self.0[index].saturating_add(other.0[index].saturating_mul(factor))
        }))
    }

    /// Returns the larger number of CPUs with the larger amount of memory.
    pub(super) fn max_each(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| {
            self.0[index].max(other.0[index])
        }))
    }

    /// Whether this amount is negative in CPUs or in memory, and all of `requests` ask for that.
    pub(super) fn is_overdrawn_for(self, requests: &[Self]) -> bool {
        let mut parts = self.0.into_iter().enumerate();
        parts.any(|(index, part)| part < 0 && requests.iter().all(|request| request.0[index] > 0))
    }
}

impl From<Capacity> for Amount {
    fn from(capacity: Capacity) -> Self {
        let parts = [capacity.millicpus, capacity.memory_bytes];
        Self(parts.map(|part| i64::try_from(part).unwrap_or(i64::MAX)))
    }
}

/// Returns the machine of a worker if the job must stay on one. Workers with different results
/// cannot be in the same world.
pub(super) fn machine_for<'a>(spec: &JobSpec, node: &'a Node) -> Option<&'a str> {
    spec.resources()
        .single_machine
        .then_some(node.host.as_str())
}

/// Whether the number of free devices in the cluster is not enough to tell if a job fits.
pub(super) fn needs_counts_per_worker(spec: &JobSpec) -> bool {
    spec.resources().single_machine || !Footprint::of(spec).is_one_device()
}

/// Describes a job's requests and restrictions as trailing clauses; empty if it has none.
pub(super) fn describe(spec: &JobSpec) -> String {
    let resources = spec.resources();
    let mut text = String::new();
    let footprint = Footprint::of(spec);
    if footprint.num_devices > 1 || !footprint.amount.is_zero() {
        text += &format!("; each rank needs {}", resources.describe_requests());
    }
    if resources.per_node {
        text += "; each rank needs its own machine";
    }
    if resources.single_machine {
        text += "; all ranks must be on one machine";
    }
    if let Some(first) = resources.exclude.first() {
        text += &match resources.exclude.len() - 1 {
            0 => format!("; the job excludes {first}"),
            num_others => format!("; the job excludes {first} and {num_others} more"),
        };
    }
    text
}
