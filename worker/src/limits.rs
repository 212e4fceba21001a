//! Enforces the CPU and memory requests of jobs with control groups, version 1 or 2. A rank without
//! requests gets a group without limits, through which its processes are found and killed.
//!
//! `hierarchy` creates and removes the directories, and `group` is the group of one rank. Where
//! a worker cannot create groups, `polling` enforces the memory requests.

mod group;
mod hierarchy;
pub(crate) mod polling;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::{Arc, Once};

use muster_proto::v1;
use tokio_util::task::TaskTracker;

use crate::memory::cgroups::Version;
use group::MemoryLimit;
use hierarchy::{Controller, SUBTREE_FILE, write};

pub(crate) use group::RankGroup;
pub(crate) use hierarchy::{BaseGroup, Subgroup};

/// The period over which the kernel measures a group's CPU time, and the least quota that it accepts.
const CPU_PERIOD_US: u64 = 100_000;
const MIN_CPU_QUOTA_US: u64 = 1_000;

/// The limits of one rank, together with all processes that it starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Thousandths of a CPU.
    pub(crate) millicpus: Option<u64>,
    pub(crate) memory_bytes: Option<u64>,
}

impl Limits {
    /// Returns the number of threads that can compute at once without being throttled.
    pub(crate) fn num_threads(self) -> Option<usize> {
        usize::try_from((self.millicpus? / 1000).max(1)).ok()
    }
}

/// Creates and removes the groups of a worker's ranks.
#[derive(Clone, Debug)]
pub(crate) struct Limiter {
    base: BaseGroup,
    /// Completes when the worker has warned that it cannot enforce a limit.
    warning: Arc<Once>,
    removals: TaskTracker,
    /// Whether ranks without requests get no group. Nothing would remove the groups of a local run
    /// that is killed.
    is_local_run: bool,
}

impl Limiter {
    pub(crate) fn new(base: BaseGroup, is_local_run: bool) -> Self {
        Self {
            base,
            warning: Arc::new(Once::new()),
            removals: TaskTracker::new(),
            is_local_run,
        }
    }

    /// Returns the path of the group for jobs, unless that is the worker's own.
    pub(crate) fn separate_base(&self) -> Option<&Path> {
        match &self.base {
            BaseGroup::Own => None,
            BaseGroup::Separate(path) => Some(path),
        }
    }

    /// Creates a group, if possible, with those of the limits that this machine can enforce. The
    /// first time that it cannot enforce one, passes a message to `warn`.
    pub(crate) fn create(
        &self,
        key: &v1::RankKey,
        limits: Limits,
        warn: impl FnOnce(String),
    ) -> Option<RankGroup> {
        let name = hierarchy::unique_name(key);
        let mut failures = Vec::new();
        let memory = limits.memory_bytes.and_then(|bytes| {
            let created =
                hierarchy::create(&self.base, Controller::Memory, &name, |version, folder| {
                    limit_memory(version, folder, bytes)
                });
            let created = created.map_err(|error| failures.push(error));
            created.ok().map(|folder| MemoryLimit { folder, bytes })
        });
        let cpu = limits.millicpus.and_then(|millicpus| {
            let created =
                hierarchy::create(&self.base, Controller::Cpu, &name, |version, folder| {
                    limit_cpu(version, folder, millicpus)
                });
            created.map_err(|error| failures.push(error)).ok()
        });
        // A job that exhausts the memory of a pod would take the worker and all other jobs with it.
        let is_polled = memory.is_none() && !self.is_local_run;
        let polled_memory_bytes = limits.memory_bytes.filter(|_| is_polled);
        if let Some(error) = failures.first() {
            let mut names = Vec::new();
            if limits.memory_bytes.is_some() && memory.is_none() && !is_polled {
                names.push("memory");
            }
            if limits.millicpus.is_some() && cpu.is_none() {
                names.push("CPU");
            }
            let mut problems = Vec::new();
            if !names.is_empty() {
                let names = names.join(" and ");
                problems.push(format!("{names} limits are not enforced on this worker"));
            }
            if polled_memory_bytes.is_some() {
                problems.push("memory limits are enforced only by polling".to_owned());
            }
            self.warning.call_once(|| {
                warn(format!(
                    "{}: {error}; run the worker as root with writable control groups, or in a \
                     systemd unit with Delegate=yes",
                    problems.join(", and ")
                ));
            });
        }
        let has_limits = memory.is_some() || cpu.is_some();
        let unlimited = if has_limits || self.is_local_run {
            None
        } else {
            hierarchy::create(&self.base, Controller::None, &name, |_, _| Ok(())).ok()
        };
        let is_needed = has_limits || unlimited.is_some() || polled_memory_bytes.is_some();
        is_needed.then_some(RankGroup {
            memory,
            cpu,
            unlimited,
            polled_memory_bytes,
        })
    }

    /// Kills a group's processes and removes it. This runs in the background, because recovery waits
    /// for the rank's exit report.
    pub(crate) fn remove(&self, group: RankGroup) {
        let removal = self.removals.token();
        crate::task::spawn_blocking(move || {
            group.kill_and_remove();
            drop(removal);
        });
    }

    /// Removes the empty groups of daemons that were killed, unless `is_adopted` holds for them.
    pub(crate) fn remove_abandoned(&self, is_adopted: impl Fn(&Path) -> bool) {
        hierarchy::remove_abandoned(&self.base, is_adopted);
    }

    /// Waits for the removals that have begun.
    pub(crate) async fn finish(&self) {
        self.removals.close();
        self.removals.wait().await;
    }
}

/// Limits memory and forbids swapping beyond it, which would slow down the whole machine.
fn limit_memory(version: Version, folder: &Path, bytes: u64) -> io::Result<()> {
    // The swap files exist only if the kernel accounts for swap.
    match version {
        Version::V1 => {
            write(folder, "memory.limit_in_bytes", bytes)?;
            // Before Linux 5.11, a limit may not cover the subgroups by default.
            let _ = write(folder, "memory.use_hierarchy", 1);
            // A group inherits a disabled OOM killer, and would then hang at its limit.
            let _ = write(folder, "memory.oom_control", 0);
            write(folder, "memory.memsw.limit_in_bytes", bytes)
                .or_else(|_| write(folder, "memory.swappiness", 0))
        }
        Version::V2 => {
            write(folder, "memory.max", bytes)?;
            write(folder, SUBTREE_FILE, "+memory")?;
            match write(folder, "memory.swap.max", 0) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                result => result,
            }
        }
    }
}

/// Limits CPU time. The weight divides a busy machine in proportion to the requests.
fn limit_cpu(version: Version, folder: &Path, millicpus: u64) -> io::Result<()> {
    hierarchy::set_cpu_weight(version, folder, millicpus)?;
    let quota_us = millicpus.saturating_mul(CPU_PERIOD_US / 1000);
    let quota_us = quota_us.max(MIN_CPU_QUOTA_US);
    match version {
        Version::V1 => {
            write(folder, "cpu.cfs_period_us", CPU_PERIOD_US)?;
            match write(folder, "cpu.cfs_quota_us", quota_us) {
                // Version 1 rejects a quota above an ancestor's, which then applies instead.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
                result => result,
            }
        }
        Version::V2 => write(folder, "cpu.max", format!("{quota_us} {CPU_PERIOD_US}")),
    }
}
