//! The control group of one rank: adds processes to it, detects that it ran out of memory, and
//! kills what remains in it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use muster_cluster::quantity::format_memory;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::hierarchy::{self, PROCS_FILE, Subgroup};
use crate::kernel_file;
use crate::memory::cgroups::parse_field;
use crate::process_handle::{KEEPER_TIMEOUT, is_keeper};

/// The time for which killed processes are waited for. One may be blocked on a disk or a device.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A job with many processes must not use up the worker's descriptors.
const MAX_OPEN_HANDLES: usize = 64;

/// The distance from the limit within which an allocation can fail: one huge page.
const LIMIT_MARGIN_BYTES: u64 = 2 << 20;

/// A rank's directory for each controller. The process registry stores it under these field names,
/// because the next daemon may run in another group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RankGroup {
    pub(super) memory: Option<MemoryLimit>,
    pub(super) cpu: Option<PathBuf>,
    /// The only directory of a rank without limits.
    pub(super) unlimited: Option<PathBuf>,
    /// A memory limit that has no control group, and that the worker enforces by polling.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) polled_memory_bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemoryLimit {
    pub(super) folder: PathBuf,
    pub(super) bytes: u64,
}

impl RankGroup {
    /// Returns the group's distinct directories.
    pub(crate) fn folders(&self) -> BTreeSet<&Path> {
        let memory = self.memory.iter().map(|limit| limit.folder.as_path());
        memory
            .chain(self.cpu.as_deref())
            .chain(self.unlimited.as_deref())
            .collect()
    }

    /// Makes `command` start in this group. Call this before switching it to another account.
    ///
    /// # Errors
    /// Returns an error if the group has limits and has been removed.
    #[allow(unsafe_code, reason = "runs between fork and exec")]
    pub(crate) fn add(&self, subgroup: Subgroup, command: &mut Command) -> io::Result<()> {
        let is_optional = self.unlimited.is_some();
        for folder in self.folders() {
            let folder = subgroup.within(folder);
            // systemd removes the empty groups of a unit whose worker has crashed.
            let _ = hierarchy::create_folder(&folder);
            let open = |name: &str| File::options().write(true).open(folder.join(name));
            // Version 1 can move the only thread instead, which avoids a slow system-wide lock.
            let mut file = match open("tasks").or_else(|_| open(PROCS_FILE)) {
                Err(_) if is_optional => continue,
                file => file?,
            };
            let join = move || match file.write_all(b"0") {
                Err(_) if is_optional => Ok(()),
                result => result,
            };
            // SAFETY: between fork and exec, the closure only makes a system call. It does not
            // allocate.
            unsafe {
                command.pre_exec(join);
            }
        }
        Ok(())
    }

    /// Returns the file that counts the OOM kills in a subgroup, whichever limit caused them.
    pub(crate) fn oom_kill_file(&self, subgroup: Subgroup) -> Option<PathBuf> {
        let folder = subgroup.within(&self.memory.as_ref()?.folder);
        let files = ["memory.events", "memory.oom_control"].map(|name| folder.join(name));
        files.into_iter().find(|file| file.exists())
    }

    pub(crate) fn num_oom_kills(&self, subgroup: Subgroup) -> u64 {
        let count = |file: PathBuf| parse_field(&kernel_file::read(file).ok()?, "oom_kill");
        self.oom_kill_file(subgroup).and_then(count).unwrap_or(0)
    }

    /// Returns an explanation if the memory limit has killed a process of a subgroup.
    pub(crate) fn out_of_memory_reason(&self, subgroup: Subgroup) -> Option<String> {
        let MemoryLimit { folder, bytes } = self.memory.as_ref()?;
        if self.num_oom_kills(subgroup) == 0 {
            return None;
        }
        // The machine or an outer group may have run out instead.
        let events = kernel_file::read(folder.join("memory.events")).unwrap_or_default();
        let has_reached_limit = match parse_field(&events, "oom") {
            Some(count) => count > 0,
            // Version 1 records only the peak.
            None => ["memory", "memory.memsw"].iter().any(|counter| {
                let file = folder.join(format!("{counter}.max_usage_in_bytes"));
                let peak = kernel_file::read_to_string(file).unwrap_or_default();
                let peak = peak.trim().parse::<u64>();
                peak.is_ok_and(|peak| peak >= bytes.saturating_sub(LIMIT_MARGIN_BYTES))
            }),
        };
        has_reached_limit.then(|| describe_exceeded_limit(*bytes))
    }

    /// Kills all processes in the group, and blocks until it is removed.
    pub(super) fn kill_and_remove(&self) {
        let start = Instant::now();
        for folder in self.folders() {
            // A process may start another before the signal arrives, so this is repeated.
            while !hierarchy::remove(folder) {
                if start.elapsed() > EXIT_TIMEOUT {
                    let folder = folder.display();
                    tracing::warn!("the processes in {folder} did not exit after they were killed");
                    break;
                }
                let spares_keepers = start.elapsed() < KEEPER_TIMEOUT;
                // Only version 2 has this file, since Linux 5.14.
                if spares_keepers || hierarchy::write(folder, "cgroup.kill", 1).is_err() {
                    kill_each(folder, spares_keepers);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

pub(super) fn describe_exceeded_limit(bytes: u64) -> String {
    format!(
        "out of memory: killed for exceeding the job's limit of {} per rank; raise workers.memory \
         (--memory), or use less",
        format_memory(bytes)
    )
}

fn kill_each(folder: &Path, spares_keepers: bool) {
    let groups = hierarchy::with_descendants(folder);
    let members = || groups.iter().flat_map(|group| hierarchy::pids(group));
    let targets = members().filter(|pid| !(spares_keepers && is_keeper(*pid)));
    for batch in targets.collect::<Vec<_>>().chunks(MAX_OPEN_HANDLES) {
        let pids = batch
            .iter()
            .filter_map(|pid| Pid::from_raw(pid.cast_signed()));
        let handles = pids.map(|pid| (pid, pidfd_open(pid, PidfdFlags::empty())));
        let handles: Vec<_> = handles.collect();
        // A pid may have been reused before its handle was opened.
        let remaining: BTreeSet<u32> = members().collect();
        for (pid, handle) in handles {
            if !remaining.contains(&pid.as_raw_nonzero().get().cast_unsigned()) {
                continue;
            }
            // An error means that the process has just exited.
            let _ = match handle {
                Ok(handle) => pidfd_send_signal(&handle, Signal::KILL),
                Err(Errno::NOSYS | Errno::PERM) => kill_process(pid, Signal::KILL),
                Err(error) => Err(error),
            };
        }
    }
}
