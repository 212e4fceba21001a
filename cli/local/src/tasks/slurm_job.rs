//! The Slurm job of this process: asks Slurm whether its first node has failed, and implements
//! `muster run --requeue`. The batch script dies with the first node, so it cannot do that itself.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use muster_runs::failure::{Failure, INTERRUPTED, Outcome, numeric_exit_code};
use muster_runs::notice;
use rustix::fs::{FlockOperation, flock};
use tokio::process::Command;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::identity::machine_name;
use crate::signals::has_received_only_usr1;

/// The interval between requests to Slurm's controller, which serves the whole site.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of times that a job is requeued for a dead first task, which may die in every attempt.
const MAX_TASK_LOSSES: usize = 3;

/// The way in which the first task has died.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    /// Only its process has died.
    Task,
    /// Slurm has removed its node from the job.
    Node,
}

impl Loss {
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Task => "the first node's launcher has exited",
            Self::Node => "Slurm reports that the first node has failed",
        }
    }
}

/// The Slurm job in which this process runs.
#[derive(Debug)]
pub struct SlurmJob {
    id: u32,
}

impl SlurmJob {
    #[must_use]
    pub fn from_env() -> Option<Self> {
        let id = std::env::var("SLURM_JOB_ID").ok()?.parse().ok()?;
        Some(Self { id })
    }

    /// Requeues the job if this is task 0, and SIGUSR1 has stopped its run with `outcome`. After any
    /// other signal, that could undo `scancel`.
    ///
    /// # Errors
    /// Returns an error if `outcome` is one, or the job cannot be requeued.
    pub async fn requeue_after_warning(&self, outcome: &Outcome) -> Result<(), Failure> {
        let is_other_task = std::env::var("SLURM_PROCID").is_ok_and(|task| task != "0");
        if is_other_task || numeric_exit_code(outcome) != INTERRUPTED || !has_received_only_usr1() {
            return Ok(());
        }
        notice::status(&format!("requeueing Slurm job {}", self.id));
        self.requeue().await.map_err(Failure::interrupted)
    }

    /// Waits until the job runs on this node, but no longer on `first`. Silence is not enough,
    /// because this node may be the one that is cut off. Returns `None` if the job never had `first`.
    pub(super) async fn wait_for_loss(&self, first: &str) -> Option<Loss> {
        let allocated = std::env::var("SLURM_JOB_NODELIST").ok()?;
        loop {
            if let Ok(Some(nodes)) = self.running_nodes().await
                && has_node(&nodes, first).await == Ok(false)
                && has_node(&nodes, &machine_name()).await == Ok(true)
                && let Ok(had_first) = has_node(&allocated, first).await
            {
                return had_first.then_some(Loss::Node);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a time within which Slurm notices a failed node, or zero if that is unknown.
    pub(super) async fn detection_time(&self) -> Duration {
        let config = call("scontrol", &["show", "config"])
            .await
            .unwrap_or_default();
        let mut words = config
            .split_whitespace()
            .skip_while(|word| *word != "SlurmdTimeout");
        let seconds = words.nth(2).and_then(|word| word.parse::<u32>().ok());
        Duration::from_secs(2 * u64::from(seconds.unwrap_or_default()))
    }

    /// Returns the job's node list, or `None` if the job is not running.
    async fn running_nodes(&self) -> Result<Option<String>, String> {
        let id = self.id.to_string();
        let jobs = call("squeue", &["-h", "-j", &id, "-o", "%A %T %N"]).await?;
        // The id of one element of a job array also selects all the others.
        let prefix = format!("{id} RUNNING ");
        let nodes = jobs.lines().find_map(|line| line.strip_prefix(&prefix));
        Ok(nodes.map(str::to_owned))
    }

    /// Returns the name under which Slurm changes this job, but no other element of its array.
    fn name(&self) -> String {
        match ["SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID"].map(std::env::var) {
            [Ok(array), Ok(index)] => format!("{array}_{index}"),
            _ => self.id.to_string(),
        }
    }

    /// Requeues the job, unless it has been cancelled or requeued already.
    async fn requeue(&self) -> Result<(), String> {
        let attempt = async || {
            if self.running_nodes().await?.is_some() {
                call("scontrol", &["requeue", &self.name()]).await?;
            }
            Ok::<(), String>(())
        };
        // The controller may be busy. A successful request can also end `scontrol` with the job.
        for delay in [POLL_INTERVAL / 10, POLL_INTERVAL] {
            if attempt().await.is_ok() {
                return Ok(());
            }
            sleep(delay).await;
        }
        let result = attempt().await;
        result.map_err(|error| format!("cannot requeue Slurm job {}: {error}", self.id))
    }
}

/// A task's part in requeueing a job whose first task is dead.
///
/// A requeue kills all tasks, so it must wait for the slowest save. Each task holds a shared lock on
/// the job's log until it has saved, and needs the exclusive lock to requeue. Without working locks,
/// the fastest task requeues.
pub(super) struct PendingRequeue {
    job: SlurmJob,
    log: JoinHandle<Option<File>>,
}

impl PendingRequeue {
    /// Makes the other tasks wait for this one. `state` is the state directory.
    pub(super) fn announce(job: SlurmJob, state: &Path) -> Self {
        let path = state.join(format!("slurm-{}.log", job.id));
        let log = spawn_blocking(move || {
            let mut options = muster_security::files::private_options();
            let log = options.read(true).append(true).open(path).ok()?;
            let _ = flock(&log, FlockOperation::LockShared);
            Some(log)
        });
        Self { job, log }
    }

    /// Waits up to `save_timeout` for the other tasks, and requeues the job. The reason goes to the
    /// log, because the tasks' output has ended with the first node.
    pub(super) async fn complete(self, loss: Loss, save_timeout: Duration) -> Result<(), String> {
        let Self { job, log } = self;
        let exclusive = async {
            let log = log.await.ok()??;
            let lock = spawn_blocking(move || {
                // On NFS, two tasks that convert their locks would wait for each other.
                let _ = flock(&log, FlockOperation::Unlock);
                let _ = flock(&log, FlockOperation::LockExclusive);
                log
            });
            lock.await.ok()
        };
        let log = timeout(save_timeout, exclusive).await.ok().flatten();
        if job.running_nodes().await == Ok(None) {
            return Ok(());
        }
        let mut history = String::new();
        if let Some(mut log) = log.as_ref() {
            let _ = log.read_to_string(&mut history);
        }
        if loss == Loss::Task && history.matches(loss.describe()).count() >= MAX_TASK_LOSSES {
            return Err(format!(
                "the job has been requeued {MAX_TASK_LOSSES} times for this already"
            ));
        }
        let record = |text: &str| {
            if let Some(mut log) = log.as_ref() {
                let _ = writeln!(log, "{}: {text}", machine_name());
            }
        };
        record(&format!("{}; requeueing the job", loss.describe()));
        let result = job.requeue().await;
        if let (Err(error), Loss::Node) = (&result, loss) {
            // Without its batch script, the job would keep its nodes until its time limit.
            record(&format!("{error}; cancelling it"));
            call("scancel", &[&job.name()]).await?;
        }
        result
    }
}

/// Whether a list such as `gpu[07-12,20]` includes `node`.
async fn has_node(list: &str, node: &str) -> Result<bool, String> {
    let names = call("scontrol", &["show", "hostnames", list]).await?;
    Ok(names.lines().any(|name| name == node))
}

/// Runs one of Slurm's commands, and returns its output.
async fn call(program: &str, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    // The user's default filters, such as `SQUEUE_PARTITION`, could hide the job.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("SQUEUE_") || text.starts_with("SCANCEL_") {
            command.env_remove(&name);
        }
    }
    let output = timeout(COMMAND_TIMEOUT, command.output()).await;
    let output = output.map_err(|_| format!("{program} did not answer"))?;
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{program}: {}", error.trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
