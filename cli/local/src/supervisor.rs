//! Supervises the coordinators and workers of a local cluster, and restarts them when they exit.
//! All descendant processes share one pipe, the lifeline, as standard input, and exit when it
//! closes. Only the supervisor holds the write end, so no descendant outlives the supervisor, even
//! after a crash. If only a worker crashes, its ranks keep running and the restarted worker adopts
//! them.

use std::io::{PipeReader, PipeWriter, pipe};
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_runs::failure::Failure;
use muster_runs::process::CURRENT_EXE;
use muster_worker::WriteProgress;
use rustix::process::{Pid, getpriority_process, kill_process, setpriority_pgrp};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::identity::TOKEN_ENV_VAR;
use crate::rank_log::Record;
use crate::restart_backoff::{RestartBackoff, restart_limit_message};
use crate::signals::PARENT_SIGNAL;

/// The shutdown timeout for child processes that have no state to save.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The shutdown timeout for workers that may still be forwarding a program's output. It is shorter
/// than a worker's own deadline, so that the launcher notices and reports incomplete output.
pub(crate) const OUTPUT_TIMEOUT: Duration = Duration::from_secs(20);

/// The command line and log file of a child.
#[derive(Clone, Debug)]
pub struct ChildSpec {
    /// A display name, such as `worker-1`.
    pub name: String,
    pub arguments: Vec<String>,
    /// Environment variables, in addition to this process's.
    pub variables: Vec<(String, String)>,
    /// The file that the child's standard error is appended to.
    pub log: PathBuf,
    /// The amount by which the nice value of the child and its descendants exceeds this process's.
    pub niceness: i32,
}

struct RunningChild {
    child: Child,
    started_at: Instant,
    /// The length of the log at startup. Earlier content was written by a previous process.
    log_start: u64,
}

fn spawn(spec: &ChildSpec, lifeline: &PipeReader) -> Result<RunningChild, Failure> {
    let log_error = |error| Failure::failed(format!("{}: {error}", spec.log.display()));
    let log = muster_security::files::private_options()
        .append(true)
        .open(&spec.log)
        .map_err(log_error)?;
    let log_start = log.metadata().map_err(log_error)?.len();
    let child = Command::new(CURRENT_EXE)
        .arg0("muster")
        .args(&spec.arguments)
        // The secret of the launchers must not reach the user's program.
        .env_remove(TOKEN_ENV_VAR)
        .envs(spec.variables.iter().cloned())
        .stdin(lifeline.try_clone()?)
        .stdout(Stdio::piped())
        .stderr(log)
        // Use a separate process group, so that signals to this process's group do not reach the
        // child.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| Failure::failed(format!("cannot start {}: {error}", spec.name)))?;
    if spec.niceness > 0 {
        lower_priority(&child, spec.niceness);
    }
    Ok(RunningChild {
        child,
        started_at: Instant::now(),
        log_start,
    })
}

/// Lowers the priority of a child's process group, which includes any threads that it has started.
fn lower_priority(child: &Child, niceness: i32) {
    let group = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    if let (Some(group), Ok(own)) = (group, getpriority_process(None)) {
        // The child may have exited already.
        let _ = setpriority_pgrp(Some(group), own + niceness);
    }
}

/// Describes a child's exit, including its last log line.
fn describe_exit(spec: &ChildSpec, status: Option<ExitStatus>, log_start: u64) -> String {
    let status_text = status.map_or_else(
        || "exit status unknown".to_owned(),
        |status| status.to_string(),
    );
    let last_log_line = last_line(&spec.log, log_start)
        .map(|line| Record::parse(&line).map_or_else(|| line.clone(), |record| record.text()))
        .map(|line| format!(": {line}"))
        .unwrap_or_default();
    format!(
        "{} exited ({status_text}){last_log_line}; its log is {}",
        spec.name,
        spec.log.display()
    )
}

fn last_line(log: &Path, start: u64) -> Option<String> {
    let text = std::fs::read(log).ok()?;
    let new_bytes = text.get(usize::try_from(start).ok()?..)?;
    let text = String::from_utf8_lossy(new_bytes);
    text.lines()
        .rev()
        .find(|line| !line.trim().is_empty())
        .map(str::to_owned)
}

/// Starts a coordinator and returns its address and process id once it is ready.
pub(crate) async fn start_coordinator(
    spec: &mut ChildSpec,
    supervisor: &mut Supervisor,
) -> Result<Ready, Failure> {
    let mut backoff = RestartBackoff::default();
    let (running, ready) = loop {
        let mut running = spawn(spec, &supervisor.lifeline)?;
        if let Some(ready) = read_ready(&mut running).await? {
            break (running, ready);
        }
        let status = running.child.wait().await.ok();
        // Retry only if a signal killed the coordinator. A coordinator that exited by itself would
        // fail the same way again.
        let was_killed = status.is_some_and(|status| status.signal().is_some());
        // The coordinator never became ready. This counts as a fast failure, regardless of how long
        // it ran.
        let delay = backoff.next_delay(Duration::ZERO).filter(|_| was_killed);
        let Some(delay) = delay else {
            let message = describe_exit(spec, status, running.log_start);
            return Err(Failure::failed(message));
        };
        tokio::time::sleep(delay).await;
    };
    // Pin the port, so that workers find a restarted coordinator at the same address.
    for argument in &mut spec.arguments {
        if argument
            .parse()
            .is_ok_and(|listen: SocketAddr| listen.port() == 0)
        {
            argument.clone_from(&ready.addr);
        }
    }
    if let Some(dashboard_url) = &ready.dashboard {
        let address = dashboard_url.trim_start_matches("http://");
        spec.arguments
            .extend(["--dashboard".to_owned(), address.to_owned()]);
    }
    supervisor.supervise_coordinator(spec.clone(), running);
    Ok(ready)
}

/// The message that a coordinator prints when it is ready.
#[derive(Debug, serde::Deserialize)]
pub(crate) struct Ready {
    pub(crate) addr: String,
    pub(crate) pid: u32,
    /// The URL of the coordinator's dashboard.
    pub(crate) dashboard: Option<String>,
}

/// Reads a coordinator's ready message, or returns `None` if it exits first.
async fn read_ready(running: &mut RunningChild) -> Result<Option<Ready>, Failure> {
    let stdout = running.child.stdout.take();
    let stdout = stdout.ok_or_else(|| Failure::failed("the coordinator has no standard output"))?;
    let line = BufReader::new(stdout).lines().next_line().await?;
    Ok(line.and_then(|line| serde_json::from_str(&line).ok()))
}

/// Children that are stopped together.
#[derive(Debug, Default)]
struct ChildGroup {
    /// Stops all children of the group.
    stop: CancellationToken,
    /// One supervising task per child. Dropping a task's handle kills its child.
    tasks: Vec<AbortOnDropHandle<()>>,
}

impl ChildGroup {
    async fn shutdown(self) {
        self.stop.cancel();
        for task in self.tasks {
            // A task that panicked has dropped, and therefore killed, its child.
            let _ = task.await;
        }
    }
}

/// The child processes, which are restarted until they are explicitly stopped.
#[derive(Debug)]
pub struct Supervisor {
    workers: ChildGroup,
    coordinators: ChildGroup,
    worker_shutdown_timeout: Duration,
    failure_tx: mpsc::UnboundedSender<Failure>,
    /// Failures of children that will not be restarted. These are fatal for the command.
    pub failure_rx: mpsc::UnboundedReceiver<Failure>,
    /// The standard input of all children. Nothing is written to this pipe, but the children exit
    /// when it closes.
    lifeline: Arc<PipeReader>,
    _lifeline_writer: PipeWriter,
}

impl Supervisor {
    /// Creates a supervisor. `worker_shutdown_timeout` limits a worker's shutdown, and starts again
    /// whenever its ranks make progress in writing checkpoints.
    ///
    /// # Errors
    /// Returns an error if the supervision of child processes cannot be set up.
    pub fn new(worker_shutdown_timeout: Duration) -> Result<Self, Failure> {
        let (failure_tx, failure_rx) = mpsc::unbounded_channel();
        let (lifeline, writer) = pipe()?;
        Ok(Self {
            workers: ChildGroup::default(),
            coordinators: ChildGroup::default(),
            worker_shutdown_timeout,
            failure_tx,
            failure_rx,
            lifeline: Arc::new(lifeline),
            _lifeline_writer: writer,
        })
    }

    /// Starts a worker and keeps it running. Returns its process id.
    ///
    /// # Errors
    /// Returns an error if the process cannot start.
    pub fn start_worker(&mut self, spec: ChildSpec) -> Result<u32, Failure> {
        let running = spawn(&spec, &self.lifeline)?;
        let pid = running.child.id().unwrap_or_default();
        let stop = self.workers.stop.clone();
        let task = self.supervise(spec, running, stop, self.worker_shutdown_timeout);
        self.workers.tasks.push(task);
        Ok(pid)
    }

    fn supervise_coordinator(&mut self, spec: ChildSpec, running: RunningChild) {
        let stop = self.coordinators.stop.clone();
        let task = self.supervise(spec, running, stop, SHUTDOWN_TIMEOUT);
        self.coordinators.tasks.push(task);
    }

    fn supervise(
        &self,
        spec: ChildSpec,
        running: RunningChild,
        stop: CancellationToken,
        shutdown_timeout: Duration,
    ) -> AbortOnDropHandle<()> {
        let failure_tx = self.failure_tx.clone();
        let lifeline = Arc::clone(&self.lifeline);
        AbortOnDropHandle::new(tokio::spawn(async move {
            let restart_loop = restart_on_exit(spec, running, &lifeline, &stop, shutdown_timeout);
            if let Err(failure) = restart_loop.await {
                // The receiver is gone if the command is exiting.
                let _ = failure_tx.send(failure);
            }
        }))
    }

    /// Asks the workers to exit and waits for them.
    pub(crate) async fn shutdown_workers(&mut self) {
        std::mem::take(&mut self.workers).shutdown().await;
    }

    /// Asks all children to exit and waits for them, killing any that time out. Workers stop first,
    /// so that the coordinators can still record the final state of the ranks.
    pub async fn shutdown(self) {
        self.workers.shutdown().await;
        self.coordinators.shutdown().await;
    }
}

/// Restarts a child whenever it exits, until it has too many fast failures.
async fn restart_on_exit(
    spec: ChildSpec,
    mut running: RunningChild,
    lifeline: &PipeReader,
    stop: &CancellationToken,
    shutdown_timeout: Duration,
) -> Result<(), Failure> {
    let mut backoff = RestartBackoff::default();
    loop {
        let status = tokio::select! {
            () = stop.cancelled() => {
                terminate(&spec.name, &mut running.child, shutdown_timeout).await;
                return Ok(());
            }
            status = running.child.wait() => status.ok(),
        };
        let Some(delay) = backoff.next_delay(running.started_at.elapsed()) else {
            let message = describe_exit(&spec, status, running.log_start);
            return Err(Failure::failed(format!(
                "{message}; {}",
                restart_limit_message()
            )));
        };
        tracing::warn!(
            "{}; restarting it",
            describe_exit(&spec, status, running.log_start)
        );
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(delay) => {}
        }
        running = spawn(&spec, lifeline)?;
    }
}

async fn terminate(name: &str, child: &mut Child, timeout: Duration) {
    let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    if let Some(pid) = pid {
        // The child may have just exited.
        let _ = kill_process(pid, PARENT_SIGNAL);
    }
    let mut progress = WriteProgress::new(child.id().unwrap_or_default(), Instant::now());
    while progress.stalled_for(Instant::now()) < timeout {
        let exit = tokio::time::timeout(Duration::from_secs(1), child.wait());
        if exit.await.is_ok() {
            return;
        }
    }
    tracing::warn!(
        "{name} did not exit within {} s and was killed; the last output of the ranks may be \
         missing",
        timeout.as_secs()
    );
    let _ = child.kill().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn priority_is_lowered_for_the_child_only() {
        let own = getpriority_process(None).unwrap();
        let mut command = Command::new("cat");
        command.stdin(Stdio::piped()).process_group(0);
        let child = command.kill_on_drop(true).spawn().unwrap();
        lower_priority(&child, 3);
        let pid = Pid::from_raw(child.id().unwrap().cast_signed());
        assert_eq!(getpriority_process(pid), Ok((own + 3).min(19)));
        assert_eq!(getpriority_process(None), Ok(own));
    }
}
