//! A handle to a process that is not a child of this one. The kernel eventually reuses pids, so the
//! daemon never waits for or kills a process by its pid alone. Without pidfds, it compares the start
//! time immediately before it acts.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use muster_storage::ProcessStat;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};

/// The interval for polling whether a process has exited. The pidfd becomes readable on exit, but
/// registering another crate's descriptor with tokio requires an unsafe call.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum time to wait for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that a keeper gets to remove its program's temporary files and exit.
pub(crate) const KEEPER_TIMEOUT: Duration = Duration::from_secs(5);

/// Uniquely identifies a process within one boot of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessIdentity {
    pub(crate) pid: u32,
    /// The start time of the process, in clock ticks since boot.
    pub(crate) start_time: u64,
}

impl ProcessIdentity {
    /// Returns the running process that currently has this pid, if any.
    pub(crate) fn from_pid(pid: u32) -> Option<Self> {
        // Under qemu-user, a process reads an emulated start time from its own /proc/PID/stat.
        let stat = ProcessStat::read(format!("/proc/{pid}/task/{pid}")).ok()?;
        let start_time = stat.start_time;
        (!stat.is_dead()).then_some(Self { pid, start_time })
    }

    /// Finds the process that was started with this variable in its environment.
    pub(crate) fn find_by_env_var(name: &str, value: &str) -> Option<Self> {
        Self::all().find(|process| process.has_env_var(name, value))
    }

    /// Returns all running processes.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        all_pids().filter_map(Self::from_pid)
    }

    /// Returns all running keepers.
    pub(crate) fn keepers() -> impl Iterator<Item = Self> {
        let pids = all_pids().filter(|pid| is_keeper(*pid));
        pids.filter_map(Self::from_pid)
    }

    /// Returns the pid of the process's parent, unless the process has exited.
    pub(crate) fn parent(self) -> Option<u32> {
        let stat = ProcessStat::read(format!("/proc/{}", self.pid)).ok()?;
        Some(stat.parent)
    }

    /// Whether the process was started with this variable in its environment.
    pub(crate) fn has_env_var(self, name: &str, value: &str) -> bool {
        let expected = format!("{name}={value}").into_bytes();
        // The environments of other users' processes cannot be read.
        let environment = fs::read(format!("/proc/{}/environ", self.pid)).unwrap_or_default();
        let mut variables = environment.split(|byte| *byte == 0);
        variables.any(|variable| variable == expected)
    }

    /// Opens a handle to the process. Returns `None` if it has exited.
    ///
    /// # Errors
    /// Returns an error if the system call fails; the state of the process is then unknown.
    pub(crate) fn open(self) -> io::Result<Option<ProcessHandle>> {
        let Some(pid) = Pid::from_raw(self.pid.cast_signed()) else {
            return Ok(None);
        };
        let handle = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => Some(handle),
            // Linux has this call since 5.3, and older seccomp profiles refuse it.
            Err(Errno::NOSYS | Errno::PERM) => None,
            Err(Errno::SRCH) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // The pid may have been reused before the handle was opened, but the handle now pins the
        // process.
        let is_same = Self::from_pid(self.pid) == Some(self);
        Ok(is_same.then_some(ProcessHandle {
            identity: self,
            handle,
        }))
    }

    /// Whether any thread of the process is still running.
    fn has_threads(self) -> bool {
        ProcessStat::read(format!("/proc/{}", self.pid)).is_ok_and(|stat| {
            let is_last_thread_dead = stat.is_dead() && stat.num_threads == 1;
            stat.start_time == self.start_time && !is_last_thread_dead
        })
    }
}

/// A handle to a process that is not a child of this one.
#[derive(Debug)]
pub(crate) struct ProcessHandle {
    identity: ProcessIdentity,
    /// `None` if the kernel has no pidfds.
    handle: Option<OwnedFd>,
}

impl ProcessHandle {
    pub(crate) fn pid(&self) -> u32 {
        self.identity.pid
    }

    pub(crate) fn kill(&self) {
        self.signal(Signal::KILL);
    }

    pub(crate) fn signal(&self, signal: Signal) {
        // An error means that the process has just exited.
        if let Some(handle) = &self.handle {
            let _ = pidfd_send_signal(handle, signal);
        } else if let Some(pid) = Pid::from_raw(self.pid().cast_signed())
            && self.identity.has_threads()
        {
            let _ = kill_process(pid, signal);
        }
    }

    /// Whether all threads of the process have exited. `/proc` shows a zombie as soon as the main
    /// thread has, while the others still hold the process's memory and files.
    fn has_exited(&self) -> bool {
        let Some(handle) = &self.handle else {
            return !self.identity.has_threads();
        };
        let mut handles = [PollFd::new(handle, PollFlags::IN)];
        poll(&mut handles, Some(&Timespec::default())) == Ok(1)
    }

    /// Waits until the process has exited.
    pub(crate) async fn wait(&self) {
        while !self.has_exited() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills the process and waits for it to exit. Returns `false` on timeout.
    pub(crate) async fn kill_and_wait(&self) -> bool {
        self.kill();
        tokio::time::timeout(KILL_TIMEOUT, self.wait())
            .await
            .is_ok()
    }
}

/// Returns a process and its descendants, but at most `limit` processes.
pub(crate) fn process_tree(pid: u32, limit: usize) -> Vec<u32> {
    let mut tree = vec![pid];
    let mut next = 0;
    while next < tree.len() && tree.len() < limit {
        let tasks = fs::read_dir(format!("/proc/{}/task", tree[next]));
        for task in tasks.into_iter().flatten().flatten() {
            let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            let children = children.split_whitespace();
            tree.extend(children.filter_map(|child| child.parse::<u32>().ok()));
        }
        next += 1;
    }
    tree.truncate(limit);
    tree
}

/// Whether a process is a keeper, which supervises a user's program.
pub(crate) fn is_keeper(pid: u32) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|command| command == b"muster\0keep\0")
}

fn all_pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[tokio::test]
    async fn process_is_found_opened_and_killed_without_matching_a_reused_pid() {
        let mut command = Command::new("sleep");
        let value = format!("alive-{}", std::process::id());
        let mut child = command
            .arg("1000")
            .env("MUSTER_TEST_ALIVE", &value)
            .spawn()
            .unwrap();
        let identity = ProcessIdentity::from_pid(child.id()).unwrap();
        let later = ProcessIdentity {
            start_time: identity.start_time + 1,
            ..identity
        };
        assert!(
            later.open().unwrap().is_none(),
            "a different process with the same pid"
        );
        let found = loop {
            // Between fork and exec, the child still has this process's environment.
            if let Some(found) = ProcessIdentity::find_by_env_var("MUSTER_TEST_ALIVE", &value) {
                break found;
            }
        };
        assert_eq!(found, identity);
        let handle = identity.open().unwrap().unwrap();
        assert!(handle.kill_and_wait().await);
        assert_eq!(
            ProcessIdentity::from_pid(child.id()),
            None,
            "it is a zombie"
        );
        child.wait().unwrap();
        assert!(identity.open().unwrap().is_none());
    }
}
