//! The keys of `[workers]` by which a job requests CPUs, memory and GPUs, and restricts its
//! machines. None of them affects the job's results.

use std::collections::BTreeSet;

use super::keys;
use super::resolve::Resolved;
use super::values::{parse, parse_list};
use crate::device::DeviceSpec;
use crate::ids::WorkerName;
use crate::quantity::{format_cpus, format_memory, parse_memory_bytes, parse_millicpus};
use crate::text::format_count;

pub use super::limits::MAX_GPUS_PER_PROCESS;

const MAX_EXCLUDED_WORKERS: usize = 1_000;

/// The requests of each process of a job, and the job's restrictions on machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resources {
    /// Thousandths of a CPU.
    pub millicpus: Option<u64>,
    pub memory_bytes: Option<u64>,
    /// The number of GPUs. If this is set, a process that is placed on a CPU slot sees no GPU.
    pub gpus: Option<u32>,
    /// Whether all processes must run on workers with the same host.
    pub single_machine: bool,
    /// Whether each process is the job's only one on its worker, and starts its own processes.
    pub per_node: bool,
    /// The workers that the job must not use.
    pub exclude: BTreeSet<WorkerName>,
}

/// The CPUs and memory that a worker offers, or the part of them that is allocated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// Thousandths of a CPU.
    pub millicpus: u64,
    pub memory_bytes: u64,
}

impl Resources {
    /// Reads the keys, and records an error for each invalid value.
    pub(super) fn read(resolved: &mut Resolved<'_>) -> Self {
        let exclude = parse_list(
            resolved,
            keys::workers::EXCLUDE,
            MAX_EXCLUDED_WORKERS,
            |name| {
                WorkerName::new(name).map_err(|_| "expected a worker's name from `muster nodes`")
            },
        );
        let gpus = resolved.table.value(keys::workers::GPUS).ok();
        if let Some(message) = gpus.and_then(|gpus| gpu_conflict(resolved, gpus)) {
            resolved.refuse(keys::workers::GPUS, message);
        }
        let single_machine = resolved.table.is(keys::workers::SINGLE_MACHINE, true);
        let per_node = resolved.table.is(keys::workers::PER_NODE, true);
        if per_node && !resolved.table.has_program() {
            resolved.refuse(
                keys::workers::PER_NODE,
                "per_node applies only to a program; remove it",
            );
        } else if per_node && single_machine {
            let message = "per_node conflicts with single_machine; remove one of them";
            resolved.refuse(keys::workers::PER_NODE, message);
        }
        Self {
            millicpus: parse(resolved, keys::workers::CPUS, parse_millicpus),
            memory_bytes: parse(resolved, keys::workers::MEMORY, parse_memory_bytes),
            gpus,
            single_machine,
            per_node,
            exclude: exclude.into_iter().collect(),
        }
    }

    /// Returns the number of devices (CPU slots or GPUs) that each process occupies.
    #[must_use]
    pub fn devices_per_process(&self) -> u32 {
        self.gpus.unwrap_or(1).max(1)
    }

    /// Returns the CPUs and memory of each process, with 0 for one that is not requested.
    #[must_use]
    pub fn per_process(&self) -> Capacity {
        Capacity {
            millicpus: self.millicpus.unwrap_or(0),
            memory_bytes: self.memory_bytes.unwrap_or(0),
        }
    }

    /// Returns whether the job has neither requests nor restrictions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has_requests() && !self.single_machine && !self.per_node && self.exclude.is_empty()
    }

    /// Returns whether the job requests CPUs, memory or a number of GPUs.
    #[must_use]
    pub fn has_requests(&self) -> bool {
        self.millicpus.is_some() || self.memory_bytes.is_some() || self.gpus.is_some()
    }

    /// Describes the requests of one process, such as "2 CPUs, 4GiB of memory". Empty if there are
    /// none.
    #[must_use]
    pub fn describe_requests(&self) -> String {
        let cpus = self.millicpus.map(|millicpus| match millicpus {
            1_000 => "1 CPU".to_owned(),
            _ => format!("{} CPUs", format_cpus(millicpus)),
        });
        let memory = (self.memory_bytes).map(|bytes| format!("{} of memory", format_memory(bytes)));
        let gpus = self.gpus.map(|gpus| format_count(gpus.into(), "GPU"));
        let parts: Vec<String> = [cpus, memory, gpus].into_iter().flatten().collect();
        parts.join(", ")
    }
}

/// Returns an error message if the number of GPUs contradicts another key.
fn gpu_conflict(resolved: &Resolved<'_>, gpus: u32) -> Option<String> {
    let table = &resolved.table;
    let device = table.value(keys::workers::DEVICE).ok()?;
    let matches_device = match gpus {
        0 => device == DeviceSpec::Cpu,
        1 => device != DeviceSpec::Cpu,
        _ => device == DeviceSpec::Cuda(None),
    };
    if !matches_device {
        return Some(format!(
            "gpus = {gpus} conflicts with device = \"{device}\"; remove one of them"
        ));
    }
    let has_one_gpu_per_rank =
        !table.has_program() || table.get(keys::program::GROUP_SIZE).is_some();
    (gpus > 1 && has_one_gpu_per_rank).then(|| {
        format!(
            "gpus = {gpus} is per process, but built-in models and replica groups use one GPU per \
             rank; set gpus = 1, and raise workers.min instead"
        )
    })
}
