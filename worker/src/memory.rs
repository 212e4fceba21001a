//! The memory available to this machine's processes: physical memory, capped by the limits of this
//! process's control groups. `cgroups` reads those limits, and `oom` detects whether a process ran
//! out of memory.

pub(crate) mod cgroups;
mod oom;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use crate::kernel_file;
use cgroups::{Cgroup, parse_field};

pub(crate) use oom::{OomDetector, failed_allocation};

/// The total and available memory for this machine's processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The total memory, used and free, or `None` if the OS does not report it.
    pub total_bytes: Option<u64>,
    /// The memory that can still be allocated without swapping or an OOM kill.
    pub available_bytes: Option<u64>,
    /// The control group limit that determines `total_bytes`, if it is below physical memory.
    pub limit: Option<Limit>,
}

/// A control group's memory limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The limit for all processes in the group combined.
    pub bytes: u64,
    /// The group's directory.
    pub group: PathBuf,
}

impl Memory {
    /// Returns the memory available to this process and its children.
    #[must_use]
    pub fn of_this_process() -> Self {
        Self::from_proc(Path::new("/proc"))
    }

    /// Returns the machine's memory, ignoring control group limits.
    fn without_limits(proc: &Path) -> Self {
        let meminfo = kernel_file::read(proc.join("meminfo")).unwrap_or_default();
        let read_bytes = |name: &str| parse_field(&meminfo, name)?.checked_mul(1024);
        Self {
            total_bytes: read_bytes("MemTotal:"),
            available_bytes: read_bytes("MemAvailable:"),
            limit: None,
        }
    }

    fn from_proc(proc: &Path) -> Self {
        let groups = Cgroup::current(proc).map(|group| group.with_parents());
        Self::in_groups(proc, &groups.unwrap_or_default())
    }

    /// Returns the memory that is available within all of these control groups.
    fn in_groups(proc: &Path, groups: &[Cgroup]) -> Self {
        let mut memory = Self::without_limits(proc);
        for group in groups {
            let Some(bytes) = group.limit_bytes() else {
                continue;
            };
            if memory.total_bytes.is_none_or(|total| bytes < total) {
                memory.total_bytes = Some(bytes);
                memory.limit = Some(Limit {
                    bytes,
                    group: group.folder.clone(),
                });
            }
            if let Some(used) = group.used_bytes() {
                let remaining = bytes.saturating_sub(used);
                let available = memory
                    .available_bytes
                    .map_or(remaining, |available_bytes| available_bytes.min(remaining));
                memory.available_bytes = Some(available);
            }
        }
        memory
    }
}
