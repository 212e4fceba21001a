//! Finds and signals the processes that `muster chaos` may target. The coordinator reports process
//! ids that may belong to other machines, so a process is targeted only if its command line runs
//! the expected `muster` subcommand. The process is opened as a pidfd before this check, which
//! guards against pid reuse.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use clap::ValueEnum;
use muster_proto::v1;
use rustix::io::Errno;
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::links::{Process, to_pid};
use crate::failure::Failure;

/// The kinds of processes that can be targeted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum ProcessKind {
    Rank,
    Worker,
    Coordinator,
}

impl ProcessKind {
    /// Returns the subcommand that this kind of process runs.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            ProcessKind::Rank => "rank",
            ProcessKind::Worker => "worker",
            ProcessKind::Coordinator => "coordinator",
        }
    }
}

/// A local process that can be targeted.
#[derive(Debug)]
pub(super) struct Victim {
    pub(super) kind: ProcessKind,
    pub(super) pid: u32,
    /// A display name, such as `rank 1 on b`.
    pub(super) name: String,
    pidfd: OwnedFd,
}

/// The processes of a local worker, and their possible peers.
#[derive(Debug)]
pub(super) struct WorkerProcesses {
    /// A display name, such as `worker b`.
    pub(super) name: String,
    /// The process id of the worker daemon, or of a rank if the daemon is unknown.
    pub(super) pid: u32,
    /// The daemon and its ranks.
    pub(super) isolated: Vec<Process>,
    /// The processes of other workers, and the coordinator.
    pub(super) others: Vec<Process>,
}

/// A guard for a paused process, which is resumed on drop.
#[derive(Debug)]
pub(super) struct ResumeGuard<'a>(&'a Victim);

/// Returns the job's local processes of the given kinds, in an order that depends only on the job.
/// `coordinator` is the leader's process id if it runs on this machine.
pub(super) fn victims(
    kinds: &[ProcessKind],
    job: &v1::JobView,
    coordinator: Option<u32>,
) -> Vec<Victim> {
    let mut victims: Vec<Victim> = Vec::new();
    let is_targeted = |kind| kinds.contains(&kind);
    for (rank_process, worker) in ranks(job) {
        let daemon = daemon_pid(rank_process.pid).filter(|_| is_targeted(ProcessKind::Worker));
        if is_targeted(ProcessKind::Rank) {
            victims.push(rank_process);
        }
        let is_new = |pid: &u32| victims.iter().all(|victim| victim.pid != *pid);
        if let Some(daemon) = daemon.filter(is_new) {
            let name = format!("worker {worker}");
            victims.extend(Victim::find(ProcessKind::Worker, daemon, name, None));
        }
    }
    if let Some(coordinator) = coordinator.filter(|_| is_targeted(ProcessKind::Coordinator)) {
        let name = "the coordinator".to_owned();
        victims.extend(Victim::find(
            ProcessKind::Coordinator,
            coordinator,
            name,
            None,
        ));
    }
    victims
}

/// Returns the workers that run ranks of the job on this machine, sorted by name.
pub(super) fn workers(job: &v1::JobView, coordinator: Option<u32>) -> Vec<WorkerProcesses> {
    let mut pids: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for (rank_process, worker) in ranks(job) {
        let name = || format!("worker {worker}");
        let daemon = daemon_pid(rank_process.pid);
        let daemon = daemon.and_then(|pid| Victim::find(ProcessKind::Worker, pid, name(), None));
        let worker_pids = pids.entry(worker).or_default();
        // The daemon comes first, because the first process id is the one displayed.
        let daemon = daemon.map(|daemon| daemon.pid);
        worker_pids.extend(daemon.filter(|pid| !worker_pids.contains(pid)));
        worker_pids.push(rank_process.pid);
    }
    let workers = pids.iter().map(|(worker, worker_pids)| {
        let other_pids = pids.iter().filter(|(other, _)| *other != worker);
        let other_pids = other_pids.flat_map(|(_, pids)| pids).copied();
        WorkerProcesses {
            name: format!("worker {worker}"),
            pid: worker_pids[0],
            isolated: worker_pids
                .iter()
                .filter_map(|pid| Process::open(*pid))
                .collect(),
            others: other_pids
                .chain(coordinator)
                .filter_map(Process::open)
                .collect(),
        }
    });
    workers.collect()
}

/// Returns the job's local ranks, followed by its local standbys (processes that replicate the
/// training state before they join). Each process is paired with its worker's name.
fn ranks(job: &v1::JobView) -> impl Iterator<Item = (Victim, &str)> {
    let job_name = Some(job.job.as_str());
    let ranks = job.ranks.iter().filter_map(move |rank| {
        let name = format!("rank {} on {}", rank.rank, rank.worker);
        let rank_process = Victim::find(ProcessKind::Rank, rank.pid, name, job_name)?;
        Some((rank_process, rank.worker.as_str()))
    });
    let standbys = job.standbys.iter().filter_map(move |standby| {
        let name = format!("standby {} on {}", standby.process, standby.worker);
        let rank_process = Victim::find(ProcessKind::Rank, standby.pid, name, job_name)?;
        Some((rank_process, standby.worker.as_str()))
    });
    ranks.chain(standbys)
}

impl Victim {
    /// Opens the process with this id if it is a `muster` process of this kind. If `job` is given,
    /// the process must also belong to that job.
    fn find(kind: ProcessKind, pid: u32, name: String, job: Option<&str>) -> Option<Self> {
        let pidfd = pidfd_open(to_pid(pid)?, PidfdFlags::empty()).ok()?;
        let has_role = is_muster(&read_proc_file(pid, "cmdline")?, kind.as_str())
            && job.is_none_or(|job| {
                let job_variable = format!("MUSTER_RANK_JOB={job}");
                read_proc_file(pid, "environ").is_some_and(|environ| {
                    split_at_nul(&environ).any(|entry| entry == job_variable)
                })
            });
        has_role.then_some(Self {
            kind,
            pid,
            name,
            pidfd,
        })
    }

    /// Kills the process. Returns false if it has already exited.
    pub(super) fn kill(&self) -> Result<bool, Failure> {
        self.send(Signal::KILL)
    }

    /// Pauses the process with SIGSTOP until the returned guard is dropped.
    pub(super) fn stop(&self) -> Result<ResumeGuard<'_>, Failure> {
        // Create the guard first, so that the process is resumed even after an error.
        let stopped = ResumeGuard(self);
        self.send(Signal::STOP)?;
        Ok(stopped)
    }

    fn send(&self, signal: Signal) -> Result<bool, Failure> {
        match pidfd_send_signal(&self.pidfd, signal) {
            Ok(()) => Ok(true),
            Err(Errno::SRCH) => Ok(false),
            Err(error) => Err(Failure::failed(format!(
                "send a signal to {} (pid {}): {error}",
                self.name, self.pid
            ))),
        }
    }
}

impl Drop for ResumeGuard<'_> {
    fn drop(&mut self) {
        // The process may have been terminated in the meantime.
        let _ = self.0.send(Signal::CONT);
    }
}

fn read_proc_file(pid: u32, name: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/{name}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn split_at_nul(text: &str) -> impl Iterator<Item = &str> {
    text.split('\0')
}

/// Returns true if the command line runs `muster` with the subcommand `role`.
fn is_muster(command: &str, role: &str) -> bool {
    let mut words = split_at_nul(command);
    let program = words.next().unwrap_or_default();
    let program = program.rsplit('/').next().unwrap_or_default();
    program == "muster" && words.next() == Some(role)
}

/// Returns the process id of a rank's current worker daemon. The daemon may have restarted since it
/// launched the rank, so the id is read from the file that the rank uses to find its daemon.
/// `MUSTER_RANK_DOOR` holds the path of that file.
fn daemon_pid(rank: u32) -> Option<u32> {
    let environment = read_proc_file(rank, "environ")?;
    let mut variables = split_at_nul(&environment);
    let file = variables.find_map(|variable| variable.strip_prefix("MUSTER_RANK_DOOR="))?;
    // The file's format is `<address> <pid> <process start time>`.
    let text = std::fs::read_to_string(file).ok()?;
    text.split_ascii_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn only_processes_with_the_expected_role_are_targeted() {
        assert!(is_muster("/usr/bin/muster\0rank\0", "rank"));
        assert!(is_muster("muster\0worker\0--join\0a:1\0", "worker"));
        for other in [
            "",
            "muster\0",
            "/usr/bin/muster\0worker\0",
            "/usr/bin/muster-bench\0rank\0",
            "vi\0muster\0rank\0",
        ] {
            assert!(!is_muster(other, "rank"), "{other:?}");
        }
        // A process id that belongs to an unrelated local process: the test itself.
        let test_process = v1::RankView {
            pid: std::process::id(),
            ..Default::default()
        };
        let job = v1::JobView {
            ranks: vec![test_process],
            ..Default::default()
        };
        let all_kinds = [
            ProcessKind::Rank,
            ProcessKind::Worker,
            ProcessKind::Coordinator,
        ];
        for coordinator in [Some(std::process::id()), Some(0), None] {
            assert!(victims(&all_kinds, &job, coordinator).is_empty());
        }
    }

    #[test]
    fn paused_process_resumes_on_drop_and_exits_when_killed() {
        let mut child = std::process::Command::new("sleep")
            .arg("100")
            .spawn()
            .unwrap();
        let pid = child.id();
        let victim = Victim {
            kind: ProcessKind::Rank,
            pid,
            name: "sleep".to_owned(),
            pidfd: pidfd_open(to_pid(pid).unwrap(), PidfdFlags::empty()).unwrap(),
        };
        let is_stopped = || read_proc_file(pid, "status").unwrap().contains("State:\tT");
        let stopped = victim.stop().unwrap();
        muster_tests::eventually(
            std::time::Duration::from_secs(10),
            "the process to stop",
            || is_stopped().then_some(()),
        );
        drop(stopped);
        muster_tests::eventually(
            std::time::Duration::from_secs(10),
            "the process to resume",
            || (!is_stopped()).then_some(()),
        );
        assert!(victim.kill().unwrap());
        assert_eq!(child.wait().unwrap().signal(), Some(9));
        assert!(!victim.kill().unwrap(), "the process has already exited");
    }
}
