//! Supervises the process of one rank: starts it, forwards its output and reports its exit. The
//! process can outlive the daemon that started it. The next daemon then adopts it.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::{Duration, SystemTime};

use muster_proto::v1;
use muster_telemetry::{Attribute, Span, SpanKey, Trace};
use muster_worker_core::agent::process_key;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::isolation::Refusal;
use crate::leftovers::{Leftovers, wait_for_keeper};
use crate::limits::Subgroup;
use crate::log_forwarder::LogForwarder;
use crate::masking::MASK_ENV_VAR;
use crate::memory::{OomDetector, failed_allocation};
use crate::process_handle::{ProcessHandle, ProcessIdentity};
use crate::registry::Exit;
use crate::secrets::JobInputs;
use crate::shutdown::SHUTDOWN_SIGNAL;
use crate::tail::{LogTail, open_log};
use crate::task_event::{EventSender, LogSender, TaskEvent};

mod spawn;

pub(crate) use spawn::LaunchOptions;
use spawn::{Request, Spawned, spawn};

/// The time limit for the last output of an exited rank to pass through the masking process.
const MASK_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A process's log and memory use are polled after a tenth of the time since either grew, within
/// this limit and a tenth of it.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A long heartbeat interval raises that limit up to this. A local run has such an interval if
/// many workers share each CPU, where their polling would take time from the ranks.
const MAX_RELAXED_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The exit reason for a process that an earlier daemon started: only the parent gets the exit
/// code.
const EXIT_CODE_UNKNOWN: &str =
    "it exited with an unknown status, because the daemon that started it is gone";
const EXITED_WHILE_DOWN: &str = "it exited while its worker daemon was down";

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
    /// The tasks that end the processes that have outlived their ranks.
    pub(crate) cleanups: TaskTracker,
    pub(crate) heartbeat_interval: Duration,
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
    gpus: Vec<u32>,
    job: JobInputs,
    launch: LaunchOptions,
) -> Exit {
    let key = supervisor.key.borrow().clone();
    let account = match job.secrets_error {
        Some(reason) => Err(Refusal::Permanent(reason)),
        None => launch.isolation.account_for(&job.owner).await,
    };
    let spawned = account.and_then(|account| {
        let request = Request {
            key: &key,
            token: &token,
            gpus: &gpus,
            hides_gpus: job.hides_gpus,
            limits: job.limits,
            account: account.as_ref(),
            secrets: &job.secrets,
        };
        spawn(&request, &launch)
    });
    let exit = match spawned {
        Ok(Spawned { rank, mask, tail }) => {
            if let Some(pid) = rank.id() {
                let key = key.clone();
                let _ = supervisor.events.send(TaskEvent::Started { key, pid });
            }
            let mask = mask.map(RankProcess::Child);
            let process = RankProcess::Child(rank);
            let exit = supervisor.supervise(process, mask, tail, &launch).await;
            if exit.exit_code != Some(0) {
                supervisor.kill_leftovers(&key, token.clone(), &launch);
            }
            supervisor.cleanups.spawn(wait_for_keeper(token));
            exit
        }
        Err(Refusal::Temporary(reason)) => Exit {
            reason: format!("failed to start: {reason}"),
            ..Exit::default()
        },
        Err(Refusal::DiskFull(reason)) => Exit {
            reason: format!("failed to start: {reason}"),
            is_disk_full: launch.waits_for_disk_space(),
            ..Exit::default()
        },
        Err(Refusal::Permanent(reason)) => Exit {
            reason: format!("failed to start: {reason}"),
            permanent_failure_reason: reason,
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
    token: String,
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
            let mask = ProcessIdentity::find_by_env_var(MASK_ENV_VAR, &token);
            let mask = mask.and_then(|mask| mask.open().ok().flatten());
            let process = RankProcess::Adopted(handle);
            let mask = mask.map(RankProcess::Adopted);
            supervisor.supervise(process, mask, tail, &launch).await
        }
        (None, Some(handle), Err(error)) => {
            handle.kill_and_wait().await;
            Exit {
                reason: format!("it was killed because its log cannot be read: {error}"),
                ..Exit::default()
            }
        }
    };
    supervisor.kill_leftovers(&key, token.clone(), &launch);
    supervisor.cleanups.spawn(wait_for_keeper(token));
    supervisor.report_exit(key, exit);
}

impl Supervisor {
    /// Waits for a process to exit, and forwards its output in the meantime. `mask` is the process
    /// that writes the log, if the job has secrets.
    async fn supervise(
        &self,
        mut process: RankProcess,
        mut mask: Option<RankProcess>,
        tail: LogTail,
        launch: &LaunchOptions,
    ) -> Exit {
        let mut log = self.forwarder(tail);
        let mut changed_at = Instant::now();
        let mut next_poll = Instant::now();
        let max_interval = self
            .heartbeat_interval
            .clamp(MAX_POLL_INTERVAL, MAX_RELAXED_POLL_INTERVAL);
        let group = launch.registry.group(&process_key(&self.key.borrow()));
        let kill_file = group.and_then(|group| group.oom_kill_file(Subgroup::Job));
        let mut detector = OomDetector::new(kill_file, launch.limiter.separate_base());
        let mut is_kill_sent = false;
        let mut is_leaving = false;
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
                // Either the rank is exiting, or it has lost its output and must be replaced.
                Some(_) = async { Some(mask.as_mut()?.wait().await) } => {
                    mask = None;
                    process.kill();
                }
                () = tokio::time::sleep_until(next_poll) => {
                    let has_grown = process.pid().is_some_and(|pid| detector.sample(pid));
                    log.read_new_lines();
                    let now = Instant::now();
                    if has_grown || log.has_unsent() {
                        changed_at = now;
                    }
                    let interval = (now - changed_at) / 10;
                    next_poll = now + interval.clamp(max_interval / 10, max_interval);
                }
                () = log.send_unsent(), if log.has_unsent() => {}
            }
        };
        if let Some(mask) = &mut mask {
            let _ = tokio::time::timeout(MASK_EXIT_TIMEOUT, mask.wait()).await;
        }
        let (reason, status, may_be_sigkill) = match wait_result {
            Some(Ok(status)) => (
                describe_status(status),
                Some(status),
                status.signal() == Some(Signal::KILL.as_raw()),
            ),
            Some(Err(error)) => (error.to_string(), None, false),
            None => (EXIT_CODE_UNKNOWN.to_owned(), None, true),
        };
        let signal = status.and_then(|status| status.signal());
        let out_of_memory = if signal == Some(Signal::ABORT.as_raw()) {
            failed_allocation(&log.last_output())
        } else if may_be_sigkill && !is_kill_sent {
            detector.oom_kill()
        } else {
            None
        };
        let log_tail = self.finish_log(log);
        let (reason, permanent_failure_reason) = match out_of_memory {
            Some(exit) => (exit.reason, exit.permanent_failure_reason),
            None => (reason, String::new()),
        };
        Exit {
            reason,
            signal: signal.map(i32::unsigned_abs),
            exit_code: status
                .and_then(|status| status.code())
                .map(i32::unsigned_abs),
            log_tail,
            permanent_failure_reason,
            is_disk_full: false,
        }
    }

    fn forwarder(&self, tail: LogTail) -> LogForwarder {
        let opened = TaskEvent::LogOpened(self.key.borrow().clone());
        // Sending fails only if the event loop has stopped.
        let _ = self.events.send(opened);
        LogForwarder::new(tail, self.key.clone(), self.log_sender.clone())
    }

    /// Returns the last lines of a log. The rest of the log is sent in the background, because
    /// recovery waits for the exit report.
    fn finish_log(&self, mut log: LogForwarder) -> String {
        let last_lines = log.read_final_lines();
        let key = self.key.borrow().clone();
        let events = self.events.clone();
        self.final_output.spawn(async move {
            let num_dropped_lines = log.finish().await;
            let _ = events.send(TaskEvent::LogEnded {
                key,
                num_dropped_lines,
            });
        });
        last_lines
    }

    /// Kills the processes that have outlived a rank. This runs in the background, because recovery
    /// waits for the exit report.
    fn kill_leftovers(&self, key: &v1::RankKey, token: String, launch: &LaunchOptions) {
        let leftovers = Leftovers::new(key, token, &launch.logs);
        let cleanup = self.cleanups.token();
        crate::task::spawn_blocking(move || {
            leftovers.kill();
            drop(cleanup);
        });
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
            is_disk_full: exit.is_disk_full,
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
