//! Finds and signals the processes that `muster chaos` may target. The coordinator reports process
//! ids that may belong to other machines. Each process is therefore opened as a pidfd first, which
//! guards against id reuse, and is targeted only if its command line has the expected role.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use clap::ValueEnum;
use muster_proto::v1;
use rustix::io::Errno;
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::links::{Process, raw};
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
    process: OwnedFd,
}

/// The processes of a local worker, and their possible peers.
#[derive(Debug)]
pub(super) struct WorkerProcesses {
    /// A display name, such as `worker b`.
    pub(super) name: String,
    /// The process id of the worker daemon, or of a rank if the daemon is unknown.
    pub(super) pid: u32,
    /// The daemon and its ranks.
    pub(super) inside: Vec<Process>,
    /// The processes of other workers, and the coordinator.
    pub(super) others: Vec<Process>,
}

/// A stopped process, which is resumed on drop.
#[derive(Debug)]
pub(super) struct Stopped<'a>(&'a Victim);

/// Returns the job's local processes of the given kinds, in an order that depends only on the job.
/// `coordinator` is the leader's process id if it runs on this machine.
pub(super) fn victims(
    kinds: &[ProcessKind],
    job: &v1::JobView,
    coordinator: Option<u32>,
) -> Vec<Victim> {
    let mut victims: Vec<Victim> = Vec::new();
    let wants = |kind| kinds.contains(&kind);
    for (found, worker) in ranks(job) {
        let daemon = daemon_of(found.pid).filter(|_| wants(ProcessKind::Worker));
        if wants(ProcessKind::Rank) {
            victims.push(found);
        }
        let is_new = |pid: &u32| victims.iter().all(|known| known.pid != *pid);
        if let Some(daemon) = daemon.filter(is_new) {
            let name = format!("worker {worker}");
            victims.extend(Victim::find(ProcessKind::Worker, daemon, name, None));
        }
    }
    if let Some(coordinator) = coordinator.filter(|_| wants(ProcessKind::Coordinator)) {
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
    for (found, worker) in ranks(job) {
        let name = || format!("worker {worker}");
        let daemon = daemon_of(found.pid);
        let daemon = daemon.and_then(|pid| Victim::find(ProcessKind::Worker, pid, name(), None));
        let of_worker = pids.entry(worker).or_default();
        // The daemon comes first, because the first process id is the one displayed.
        let daemon = daemon.map(|daemon| daemon.pid);
        of_worker.extend(daemon.filter(|pid| !of_worker.contains(pid)));
        of_worker.push(found.pid);
    }
    let workers = pids.iter().map(|(worker, own)| {
        let of_others = pids.iter().filter(|(other, _)| *other != worker);
        let of_others = of_others.flat_map(|(_, pids)| pids).copied();
        WorkerProcesses {
            name: format!("worker {worker}"),
            pid: own[0],
            inside: own.iter().filter_map(|pid| Process::open(*pid)).collect(),
            others: of_others
                .chain(coordinator)
                .filter_map(Process::open)
                .collect(),
        }
    });
    workers.collect()
}

/// Returns the job's local ranks followed by its standbys, each with its worker's name.
fn ranks(job: &v1::JobView) -> impl Iterator<Item = (Victim, &str)> {
    let of_job = Some(job.job.as_str());
    let ranks = job.ranks.iter().filter_map(move |rank| {
        let name = format!("rank {} on {}", rank.rank, rank.worker);
        let found = Victim::find(ProcessKind::Rank, rank.pid, name, of_job)?;
        Some((found, rank.worker.as_str()))
    });
    let standbys = job.standbys.iter().filter_map(move |standby| {
        let name = format!("standby {} on {}", standby.process, standby.worker);
        let found = Victim::find(ProcessKind::Rank, standby.pid, name, of_job)?;
        Some((found, standby.worker.as_str()))
    });
    ranks.chain(standbys)
}

impl Victim {
    /// Opens the process with this id if it is a `muster` process of this kind and, when `job` is
    /// given, belongs to that job.
    fn find(kind: ProcessKind, pid: u32, name: String, job: Option<&str>) -> Option<Self> {
        let process = pidfd_open(raw(pid)?, PidfdFlags::empty()).ok()?;
        let has_role = is_muster(&read(pid, "cmdline")?, kind.as_str())
            && job.is_none_or(|job| {
                let mark = format!("MUSTER_RANK_JOB={job}");
                read(pid, "environ").is_some_and(|all| split_at_nul(&all).any(|one| one == mark))
            });
        has_role.then_some(Self {
            kind,
            pid,
            name,
            process,
        })
    }

    /// Kills the process. Returns false if it has already exited.
    pub(super) fn kill(&self) -> Result<bool, Failure> {
        self.send(Signal::KILL)
    }

    /// Stops the process until the returned value is dropped.
    pub(super) fn stop(&self) -> Result<Stopped<'_>, Failure> {
        // Create the guard first, so that the process is resumed on every path.
        let stopped = Stopped(self);
        self.send(Signal::STOP)?;
        Ok(stopped)
    }

    fn send(&self, signal: Signal) -> Result<bool, Failure> {
        match pidfd_send_signal(&self.process, signal) {
            Ok(()) => Ok(true),
            Err(Errno::SRCH) => Ok(false),
            Err(error) => Err(Failure::failed(format!(
                "send a signal to {} (pid {}): {error}",
                self.name, self.pid
            ))),
        }
    }
}

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        // The process may have been terminated in the meantime.
        let _ = self.0.send(Signal::CONT);
    }
}

fn read(pid: u32, name: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/{name}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn split_at_nul(text: &str) -> impl Iterator<Item = &str> {
    text.split('\0')
}

/// Whether a command line is that of `muster` in this role.
fn is_muster(command: &str, role: &str) -> bool {
    let mut words = split_at_nul(command);
    let program = words.next().unwrap_or_default();
    let program = program.rsplit('/').next().unwrap_or_default();
    program == "muster" && words.next() == Some(role)
}

/// Returns the process id of a rank's current worker daemon, which may differ from the one that
/// started the rank. The id is read from the file that the rank uses to find its daemon.
fn daemon_of(rank: u32) -> Option<u32> {
    let environment = read(rank, "environ")?;
    let mut variables = split_at_nul(&environment);
    let file = variables.find_map(|variable| variable.strip_prefix("MUSTER_RANK_DOOR="))?;
    // `<address> <process id> <its start time>`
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
        let me = v1::RankView {
            pid: std::process::id(),
            ..Default::default()
        };
        let job = v1::JobView {
            ranks: vec![me],
            ..Default::default()
        };
        let all = [
            ProcessKind::Rank,
            ProcessKind::Worker,
            ProcessKind::Coordinator,
        ];
        for coordinator in [Some(std::process::id()), Some(0), None] {
            assert!(victims(&all, &job, coordinator).is_empty());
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
            process: pidfd_open(raw(pid).unwrap(), PidfdFlags::empty()).unwrap(),
        };
        let is_stopped = || read(pid, "status").unwrap().contains("State:\tT");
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
