//! Supervises the process of one rank: starts it, forwards its output and reports its exit. The
//! process can outlive the daemon that started it. The next daemon then adopts it.

use std::io;
use std::net::IpAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use muster_proto::{convert, v1};
use muster_telemetry::{Attribute, Span, SpanKey, Trace};
use muster_worker_core::agent::process_key;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::log_forwarder::LogForwarder;
use crate::memory::OomDetector;
use crate::probe::{Libraries, invoked_name};
use crate::process_handle::{ProcessHandle, ProcessIdentity};
use crate::registry::{Exit, ProcessRegistry, TOKEN_ENV_VAR};
use crate::shutdown::SHUTDOWN_SIGNAL;
use crate::tail::{LogTail, open_log};
use crate::task_event::{EventSender, LogSender, TaskEvent};

/// The interval for polling a process's log and memory use.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The exit reason for a process that an earlier daemon started: only the parent gets the exit
/// code.
const EXIT_CODE_UNKNOWN: &str =
    "it exited with an unknown status, because the daemon that started it is gone";
const EXITED_WHILE_DOWN: &str = "it exited while its worker daemon was down";

/// The settings for launching rank processes.
#[derive(Clone, Debug)]
pub(crate) struct LaunchOptions {
    pub(crate) program: PathBuf,
    /// The file that contains the address of the rank listener.
    pub(crate) rank_listener: PathBuf,
    /// The address at which other machines reach the ranks.
    pub(crate) host: IpAddr,
    pub(crate) threads: usize,
    /// Whether ranks inherit standard input. If so, closing it terminates the whole process tree.
    pub(crate) inherits_stdin: bool,
    /// The time that a rank keeps running after it loses its worker daemon.
    pub(crate) orphan_timeout: Duration,
    /// The UUIDs of the GPUs visible to this worker, by index; empty if it offers none.
    pub(crate) gpus: Vec<String>,
    /// A name for the set of GPUs that this worker can open.
    pub(crate) gpu_set: String,
    /// Whether several ranks may share one GPU.
    pub(crate) shares_gpus: bool,
    pub(crate) logs: PathBuf,
    pub(crate) registry: Arc<ProcessRegistry>,
    /// The worker's state directory.
    pub(crate) state_folder: PathBuf,
    /// The system libraries that affect numerical results, as of the worker's registration.
    pub(crate) libraries: Libraries,
}

/// Supervises one process: starts or adopts it, reads its log and reports its exit to the event
/// loop.
pub(crate) struct Supervisor {
    /// The process's current key: its job, generation (membership version) and rank.
    pub(crate) key: watch::Receiver<v1::RankKey>,
    /// Cancelling this token asks the process to exit as soon as it can do so without losing a
    /// step.
    pub(crate) leave: CancellationToken,
    /// Cancelling this token kills the process immediately.
    pub(crate) kill: CancellationToken,
    /// The destination for new log lines; `None` while no coordinator accepts them.
    pub(crate) log_sender: watch::Receiver<Option<LogSender>>,
    /// The tasks that send the last output of exited processes.
    pub(crate) final_output: TaskTracker,
    pub(crate) events: EventSender,
}

/// A rank's process: a child of this daemon, or one that an earlier daemon started.
enum RankProcess {
    Child(Child),
    Adopted(ProcessHandle),
}

impl RankProcess {
    fn pid(&self) -> Option<u32> {
        match self {
            RankProcess::Child(child) => child.id(),
            RankProcess::Adopted(handle) => Some(handle.pid()),
        }
    }

    fn kill(&mut self) {
        match self {
            // An error means that the process has just exited.
            RankProcess::Child(child) => drop(child.start_kill()),
            RankProcess::Adopted(handle) => handle.kill(),
        }
    }

    fn request_shutdown(&self) {
        match self {
            RankProcess::Child(child) => {
                let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
                // The process may have just exited, but its pid is not reused until it is reaped.
                let _ = pid.map(|pid| kill_process(pid, SHUTDOWN_SIGNAL));
            }
            RankProcess::Adopted(handle) => handle.signal(SHUTDOWN_SIGNAL),
        }
    }

    /// Waits for the process to exit. Returns `None` if its status is unknown.
    async fn wait(&mut self) -> Option<io::Result<ExitStatus>> {
        match self {
            RankProcess::Child(child) => Some(child.wait().await),
            RankProcess::Adopted(handle) => {
                handle.wait().await;
                None
            }
        }
    }
}

/// Starts a process and supervises it until it exits. Reports the start and the exit to the event
/// loop, using the process's initial key.
pub(crate) async fn run(
    supervisor: Supervisor,
    token: String,
    gpu_index: Option<u32>,
    launch: LaunchOptions,
) -> Exit {
    let key = supervisor.key.borrow().clone();
    let exit = match spawn(&key, &token, gpu_index, &launch) {
        Ok((child, tail)) => {
            if let Some(pid) = child.id() {
                let key = key.clone();
                let _ = supervisor.events.send(TaskEvent::Started { key, pid });
            }
            supervisor.supervise(RankProcess::Child(child), tail).await
        }
        Err(error) => Exit {
            reason: format!("failed to start: {error}"),
            ..Exit::default()
        },
    };
    supervisor.report_exit(key, exit.clone());
    exit
}

/// Awaits `run`, then sends a span for the process to the OpenTelemetry collector.
pub(crate) async fn with_span(
    run: impl Future<Output = Exit>,
    key: v1::RankKey,
    trace: Option<Trace>,
) {
    let begin = SystemTime::now();
    let Exit {
        reason, exit_code, ..
    } = run.await;
    let Some(trace) = trace else { return };
    let is_failed = exit_code != Some(0);
    trace.export(Span {
        key: SpanKey::Process(key.process),
        parent: SpanKey::Job,
        name: format!("process {}", key.process),
        begin,
        end: SystemTime::now(),
        attributes: vec![("muster.ended", Attribute::Text(reason.clone()))],
        error: is_failed.then_some(&reason),
    });
}

/// Supervises an earlier daemon's process until it exits. A missing handle means that the process
/// has already exited. In that case `recorded_exit` holds the exit status, if it was recorded.
pub(crate) async fn adopt(
    supervisor: Supervisor,
    launch: LaunchOptions,
    handle: Option<ProcessHandle>,
    recorded_exit: Option<Exit>,
) {
    let key = supervisor.key.borrow().clone();
    let log = open_log(&launch.logs.join(&key.job), key.process);
    let tail = log.map(|log| LogTail::resume(log, launch.registry.offset_file(&process_key(&key))));
    let exit = match (recorded_exit, handle, tail) {
        (Some(exit), _, _) => exit,
        (None, None, tail) => Exit {
            reason: EXITED_WHILE_DOWN.to_owned(),
            log_tail: tail.map_or_else(
                |_| String::new(),
                |tail| supervisor.finish_log(supervisor.forwarder(tail)),
            ),
            ..Exit::default()
        },
        (None, Some(handle), Ok(tail)) => {
            let process = RankProcess::Adopted(handle);
            supervisor.supervise(process, tail).await
        }
        (None, Some(handle), Err(error)) => {
            handle.kill_and_wait().await;
            Exit {
                reason: format!("it was killed because its log cannot be read: {error}"),
                ..Exit::default()
            }
        }
    };
    supervisor.report_exit(key, exit);
}

fn spawn(
    key: &v1::RankKey,
    token: &str,
    gpu_index: Option<u32>,
    launch: &LaunchOptions,
) -> io::Result<(Child, LogTail)> {
    // The job name is used as a directory name.
    let job = convert::job_name(&key.job).map_err(io::Error::other)?;
    // Record the process before starting it, so that the next daemon knows about every process.
    launch.registry.add(key, token)?;
    let process_key = process_key(key);
    let log = open_log(&launch.logs.join(job.to_string()), key.process)?;
    let mut command = Command::new(&launch.program);
    command
        // Keep the program's name, so that users can find the ranks with `ps` or `pgrep`.
        .arg0(invoked_name())
        .arg("rank")
        .env_remove("MUSTER_TOKEN")
        .env("MUSTER_RANK_DOOR", &launch.rank_listener)
        .env(
            "MUSTER_RANK_ORPHAN_MS",
            launch.orphan_timeout.as_millis().to_string(),
        )
        .env("MUSTER_RANK_HOST", launch.host.to_string())
        .env(TOKEN_ENV_VAR, token)
        .env("MUSTER_RANK_JOB", &key.job)
        .env("MUSTER_RANK_HISTORY", key.history.to_string())
        .env("MUSTER_RANK_GENERATION", key.generation.to_string())
        .env("MUSTER_RANK_RANK", key.rank.to_string())
        .env("MUSTER_RANK_PROCESS", key.process.to_string())
        .env("RAYON_NUM_THREADS", launch.threads.to_string())
        .stdin(if launch.inherits_stdin {
            Stdio::inherit()
        } else {
            Stdio::null()
        })
        .stdout(log.try_clone()?)
        .stderr(log.try_clone()?)
        // Use a separate process group, so that signals that a terminal or service manager sends to
        // the daemon's group do not reach the rank.
        .process_group(0)
        .kill_on_drop(false);
    if let Some(index) = gpu_index {
        let uuid = launch.gpus.get(index as usize).ok_or_else(|| {
            let num_gpus = launch.gpus.len();
            io::Error::other(format!(
                "it was assigned GPU {index}, but this worker sees {num_gpus} (indices start \
                 at 0)"
            ))
        })?;
        // Expose only the rank's own GPU, regardless of CUDA's device order. Every rank then sees
        // its GPU at index 0, so kernel caches keyed by device index work for all GPUs.
        command
            .env("CUDA_VISIBLE_DEVICES", uuid)
            .env("MUSTER_RANK_GPU_SET", &launch.gpu_set)
            .env("MUSTER_RANK_CUDA", "0");
    }
    if launch.shares_gpus {
        // NCCL rejects two ranks of one host on the same GPU, so give each rank its own host id.
        command
            .env("NCCL_HOSTID", format!("muster-{}-{}", key.job, key.process))
            .env("NCCL_NET", "Socket")
            .env("NCCL_SOCKET_IFNAME", "lo");
    }
    if launch.inherits_stdin {
        command.env("MUSTER_TREE", "1");
    }
    let tail = LogTail::from_end(log, launch.registry.offset_file(&process_key))?;
    let child = command.spawn()?;
    if let Some(process) = child.id().and_then(ProcessIdentity::from_pid) {
        launch.registry.record_start(&process_key, process);
    }
    Ok((child, tail))
}

impl Supervisor {
    /// Waits for a process to exit, and forwards its output in the meantime.
    async fn supervise(&self, mut process: RankProcess, tail: LogTail) -> Exit {
        let mut log = self.forwarder(tail);
        let mut poll_timer = tokio::time::interval(POLL_INTERVAL);
        poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut detector = OomDetector::new();
        let (mut is_kill_sent, mut is_leaving) = (false, false);
        let wait_result = loop {
            tokio::select! {
                biased;
                () = self.kill.cancelled(), if !is_kill_sent => {
                    is_kill_sent = true;
                    process.kill();
                }
                () = self.leave.cancelled(), if !is_leaving => {
                    is_leaving = true;
                    process.request_shutdown();
                }
                wait_result = process.wait() => break wait_result,
                _ = poll_timer.tick() => {
                    process.pid().into_iter().for_each(|pid| detector.sample(pid));
                    log.read_new_lines();
                }
                () = log.send_unsent(), if log.has_unsent() => {}
            }
        };
        let log_tail = self.finish_log(log);
        let (reason, status, may_be_sigkill) = match wait_result {
            Some(Ok(status)) => (
                describe_status(status),
                Some(status),
                status.signal() == Some(Signal::KILL.as_raw()),
            ),
            Some(Err(error)) => (error.to_string(), None, false),
            None => (EXIT_CODE_UNKNOWN.to_owned(), None, true),
        };
        let is_killed_externally = !is_kill_sent && may_be_sigkill;
        let oom_kill = is_killed_externally.then(|| detector.oom_kill()).flatten();
        let (reason, permanent_failure_reason) = oom_kill
            .map_or((reason, String::new()), |oom_kill| {
                (oom_kill.reason, oom_kill.permanent_failure_reason)
            });
        Exit {
            reason,
            signal: status
                .and_then(|status| status.signal())
                .map(i32::unsigned_abs),
            exit_code: status
                .and_then(|status| status.code())
                .map(i32::unsigned_abs),
            log_tail,
            permanent_failure_reason,
        }
    }

    fn forwarder(&self, tail: LogTail) -> LogForwarder {
        LogForwarder::new(tail, self.key.clone(), self.log_sender.clone())
    }

    /// Returns the last lines of a log. The rest of the log is sent in the background, because
    /// recovery waits for the exit report.
    fn finish_log(&self, mut log: LogForwarder) -> String {
        let last_lines = log.read_final_lines();
        self.final_output.spawn(log.finish());
        last_lines
    }

    fn report_exit(&self, key: v1::RankKey, exit: Exit) {
        // Sending fails only if the event loop has stopped.
        let _ = self.events.send(TaskEvent::Exited(v1::RankExited {
            key: Some(key),
            reason: exit.reason,
            log_tail: exit.log_tail,
            permanent_failure_reason: exit.permanent_failure_reason,
            signal: exit.signal.unwrap_or(0),
            exit_code: exit.exit_code.unwrap_or(0),
        }));
    }
}

fn describe_status(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("signal {signal}"),
        (None, Some(code)) => format!("exit code {code}"),
        (None, None) => status.to_string(),
    }
}
