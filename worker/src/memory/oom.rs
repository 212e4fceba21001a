//! Detects whether a lack of memory caused a process's unexpected exit: an allocation failed, or the
//! OOM killer ended it. The kernel counts OOM kills but does not report which processes were killed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::Memory;
use super::cgroups::{Cgroup, parse_field};
use crate::kernel_file;

const PROC_DIR: &str = "/proc";
const HINT: &str = "run fewer ranks per machine, or reduce the model or batch size";

/// Reads the number of OOM kills in the ranks' control group, or on the whole machine if the
/// group is unknown.
#[derive(Clone, Debug)]
pub(super) struct OomCounter {
    file: PathBuf,
    /// The group and its ancestors, each of which may have a limit.
    groups: Vec<Cgroup>,
}

/// A snapshot of the kernel's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct OomCounts {
    /// The number of processes killed because their group or the machine ran out of memory.
    pub(super) kills: u64,
    /// The number of times the group or one of its ancestors hit its limit.
    pub(super) at_limit: u64,
}

impl OomCounts {
    /// Returns the memory pool that was exhausted since `before`. That is the control group's
    /// memory if the group hit its limit, and otherwise the machine's.
    pub(super) fn exhausted_memory(
        self,
        before: Self,
        counter: &OomCounter,
        proc: &Path,
    ) -> Memory {
        if self.at_limit > before.at_limit {
            Memory::in_groups(proc, &counter.groups)
        } else {
            Memory::without_limits(proc)
        }
    }
}

impl OomCounter {
    pub(super) fn from_proc(proc: &Path, base: Option<&Path>) -> Self {
        let group = Cgroup::of_ranks(proc, base);
        let group_file = group.as_ref().map(Cgroup::events);
        let group_file = group_file.filter(|file| read_kill_count(file).is_some());
        Self {
            file: group_file.unwrap_or_else(|| proc.join("vmstat")),
            groups: group.iter().flat_map(Cgroup::with_parents).collect(),
        }
    }

    /// Returns the current counts, with 0 for any that the kernel does not report.
    pub(super) fn count(&self) -> OomCounts {
        OomCounts {
            kills: read_kill_count(&self.file).unwrap_or_default(),
            at_limit: self.groups.iter().filter_map(Cgroup::num_at_limit).sum(),
        }
    }
}

fn read_kill_count(file: &Path) -> Option<u64> {
    parse_field(&kernel_file::read(file).ok()?, "oom_kill")
}

/// Returns a process's resident set size, or `None` if it has exited.
pub(super) fn resident_bytes(pid: u32) -> Option<u64> {
    // This runs many times per second, and the other files with this value are much longer.
    let pages = kernel_file::read_to_string(format!("/proc/{pid}/statm")).ok()?;
    let resident: u64 = pages.split(' ').nth(1)?.parse().ok()?;
    resident.checked_mul(rustix::param::page_size() as u64)
}

/// Samples a running process's memory use, to determine later whether it was OOM-killed.
#[derive(Debug)]
pub(crate) struct OomDetector {
    counter: OomCounter,
    /// The last two readings of the OOM counters, at least [`Self::COUNT_INTERVAL`] apart, oldest
    /// first.
    recent_counts: [OomCounts; 2],
    counted_at: Instant,
    /// The resident set size at the last sample.
    resident_bytes: u64,
}

/// A description of an exit for lack of memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OutOfMemory {
    /// The exit reason, as a sentence fragment.
    pub(crate) reason: String,
    /// An explanation of why a replacement process would fail in the same way, with a suggested
    /// fix; empty if a replacement might succeed.
    pub(crate) permanent_failure_reason: String,
}

impl OomDetector {
    /// The interval between readings of the OOM counters. A kill that happened before the last two
    /// readings is attributed to another process.
    const COUNT_INTERVAL: Duration = Duration::from_secs(1);

    /// Creates a detector. `kill_file` counts the kills in the process's own control group, if it
    /// has one: cgroup v1 does not add them to the worker's. `base` is the value of `--cgroup`.
    pub(crate) fn new(kill_file: Option<PathBuf>, base: Option<&Path>) -> Self {
        let mut counter = OomCounter::from_proc(Path::new(PROC_DIR), base);
        counter.file = kill_file.unwrap_or(counter.file);
        let count = counter.count();
        Self {
            counter,
            recent_counts: [count; 2],
            counted_at: Instant::now(),
            resident_bytes: 0,
        }
    }

    /// Samples the running process's memory use and the OOM counters. Returns whether the process
    /// has grown by more than a tenth since the last sample.
    pub(crate) fn sample(&mut self, pid: u32) -> bool {
        let previous = self.resident_bytes;
        // An exiting process has already released its memory.
        let resident = resident_bytes(pid).filter(|bytes| *bytes > 0);
        self.resident_bytes = resident.unwrap_or(self.resident_bytes);
        if self.counted_at.elapsed() >= Self::COUNT_INTERVAL {
            self.recent_counts = [self.recent_counts[1], self.counter.count()];
            self.counted_at = Instant::now();
        }
        self.resident_bytes > previous + previous / 10
    }

    /// Returns the OOM kill, if there was one. Call this for a process killed by a signal that this
    /// daemon did not send. An OOM kill of another process within the same few seconds is
    /// attributed to this one.
    pub(crate) fn oom_kill(&self) -> Option<OutOfMemory> {
        let before = self.recent_counts[0];
        let now = self.counter.count();
        (now.kills > before.kills).then(|| {
            let memory = now.exhausted_memory(before, &self.counter, Path::new(PROC_DIR));
            describe(&memory, self.resident_bytes)
        })
    }
}

/// Describes the failed allocation that the Rust runtime reports in the output of an aborted
/// process, if any. Linux refuses memory only beyond a fixed limit, so a retry would fail too.
pub(crate) fn failed_allocation(output: &str) -> Option<OutOfMemory> {
    let (_, rest) = output.rsplit_once("memory allocation of ")?;
    // The messages of several threads may be interleaved.
    let size = rest.split_once(" bytes failed");
    let size = match size.and_then(|(bytes, _)| bytes.parse::<u64>().ok()) {
        Some(bytes) => format!(" of {} MiB", bytes.div_ceil(1 << 20)),
        None => String::new(),
    };
    let reason = format!("out of memory: an allocation{size} failed");
    Some(OutOfMemory {
        permanent_failure_reason: format!("{reason}; check the limits of `ulimit -a`, {HINT}"),
        reason,
    })
}

/// Describes the OOM kill of a process with a resident set size of `resident_bytes`.
pub(super) fn describe(memory: &Memory, resident_bytes: u64) -> OutOfMemory {
    let mib = |bytes: u64| format!("{} MiB", bytes >> 20);
    let resident = mib(resident_bytes);
    match memory {
        Memory {
            limit: Some(limit), ..
        } => {
            let bytes = mib(limit.bytes);
            let group = limit.group.display();
            let reason = format!(
                "out of memory: killed at {resident} because its worker's control group is \
                 limited to {bytes} in total"
            );
            let permanent_failure_reason = format!("{reason} ({group}); raise that limit, {HINT}");
            OutOfMemory {
                reason,
                permanent_failure_reason,
            }
        }
        Memory { total_bytes, .. } => {
            let total = total_bytes.unwrap_or_default();
            let reason = format!(
                "out of memory: killed at {resident} because its machine has only {}",
                mib(total)
            );
            // If other processes used most of the memory, a replacement process may find enough
            // free memory.
            let used_most_memory = resident_bytes > total / 2;
            let permanent_failure_reason = format!("{reason}; {HINT}");
            OutOfMemory {
                reason,
                permanent_failure_reason: if used_most_memory {
                    permanent_failure_reason
                } else {
                    String::new()
                },
            }
        }
    }
}
