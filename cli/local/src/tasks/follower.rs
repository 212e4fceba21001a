//! A follower: any task (`muster` process) of a multi-machine run except the first (task 0). A
//! follower provides a worker for the first task's job, and exits with that job's exit code.

mod worker;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use muster_runs::failure::{Failure, INTERRUPTED, Outcome};
use muster_runs::notice::{self, WarningKind};
use muster_storage::deletion::delete_or_warn;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::connection::{Connection, RunState, WorkerSettings};
use super::dial::probe;
use super::outage::{Admission, Outage, OutagePolicy, Place, Redial, Verdict, WORKERS_DIR};
use super::slurm_job::{PendingRequeue, SlurmJob};
use crate::identity::machine_name;
use crate::signals::{Signals, StopRequest, has_received_only_usr1};
use crate::supervisor::OUTPUT_TIMEOUT;
use worker::{SAVE_TIMEOUT, Worker, WorkerOptions};

pub use worker::LocalNode;
pub(super) use worker::{SAME_ARGUMENTS_HINT, command_difference};

/// The time that a launcher waits after a stop signal before it leaves the job. If the first
/// launcher received the signal too, the whole job stops instead.
const SIGNAL_DELAY: Duration = Duration::from_secs(1);

/// A task that task 0 has admitted.
pub(super) struct Follower {
    connection: Connection,
    place: Place,
    /// The state directory.
    state: PathBuf,
    /// The directory of this task's workers.
    folder: PathBuf,
    /// The task's own settings. If `None`, the task uses the settings of task 0, and task 0 prints
    /// all output and handles all signals.
    local: Option<LocalNode>,
    policy: OutagePolicy,
    /// The last state that task 0 has sent.
    current: RunState,
    worker: Option<Worker>,
    /// The time of the first stop signal.
    signalled_at: Option<Instant>,
}

/// The reason why a follower stops.
enum Ending {
    /// The run has ended, or this task leaves it, with this exit code.
    Exit(u8),
    /// A stop signal has ended the wait for task 0.
    Interrupted,
    /// A second stop signal has arrived.
    Aborted,
    Failed(Failure),
    CutOff(Verdict, Option<PendingRequeue>),
}

impl Follower {
    /// Creates a follower. `run_name` is a name for the run that is unique on this machine.
    pub(super) fn new(
        admission: Admission,
        state: &Path,
        run_name: &str,
        local: Option<LocalNode>,
        policy: OutagePolicy,
    ) -> Self {
        Self {
            connection: admission.connection,
            place: admission.place,
            state: state.to_owned(),
            // Use one directory per run, because another run may also have a worker on this machine.
            folder: state.join(WORKERS_DIR).join(run_name),
            local,
            policy,
            current: RunState::default(),
            worker: None,
            signalled_at: None,
        }
    }

    /// Provides a worker until the run ends. `redial` tries once to join task 0 again.
    pub(super) async fn run(
        mut self,
        mut signals: Signals,
        redial: impl AsyncFn(Place) -> Redial,
    ) -> Outcome {
        remove_expired_folders(&self.state.join(WORKERS_DIR));
        let ending = loop {
            let error = match self.follow(&mut signals).await {
                Ok(ending) => break ending,
                Err(error) => error,
            };
            if let Err(ending) = Box::pin(self.rejoin(&error, &mut signals, &redial)).await {
                break ending;
            }
        };
        let code = self.current.code.unwrap_or(INTERRUPTED);
        let code = tokio::select! {
            code = Box::pin(self.finish(ending)) => code?,
            () = signals.wait_for_immediate() => code,
        };
        if code == 0 {
            // The logs of a successful run are not needed.
            delete_or_warn(&self.folder.join(&self.place.worker));
            let _ = std::fs::remove_dir(&self.folder);
        }
        if let Some(error) = self.current.error.filter(|_| self.local.is_some()) {
            notice::status(&format!("the job failed: {error}"));
        }
        Ok(ExitCode::from(code))
    }

    /// Applies the states that task 0 sends. Returns an error if the connection is lost.
    async fn follow(&mut self, signals: &mut Signals) -> io::Result<Ending> {
        self.connection.send(&self.place.worker).await?;
        let mut probes = JoinSet::<Option<String>>::new();
        loop {
            let may_leave = self.local.is_some() && !self.current.is_stopping;
            let leave_at = self
                .signalled_at
                .filter(|_| may_leave)
                .map(|time| time + SIGNAL_DELAY);
            let failure = async { self.worker.as_mut()?.supervisor.failure_rx.recv().await };
            let next: RunState = tokio::select! {
                next = self.connection.receive() => next?,
                Some(failure) = failure => return Ok(Ending::Failed(failure)),
                Some(Ok(Some(warning))) = probes.join_next() => {
                    // Without its own launcher, a task shares its output with task 0.
                    if self.local.is_some() {
                        notice::warn(WarningKind::Service, &warning);
                    }
                    self.connection.send(&warning).await?;
                    continue;
                }
                request = signals.next() => {
                    if request == StopRequest::Immediate {
                        return Ok(Ending::Aborted);
                    }
                    self.signalled_at = Some(Instant::now());
                    continue;
                }
                () = sleep_until(leave_at.unwrap_or_else(Instant::now)), if leave_at.is_some() => {
                    notice::status("leaving the job; the other nodes continue");
                    return Ok(Ending::Exit(INTERRUPTED));
                }
            };
            let previous = std::mem::replace(&mut self.current, next);
            if let Some(code) = self.current.code {
                return Ok(Ending::Exit(code));
            }
            let tokens = &self.current.tokens;
            if let Some(settings) = &self.current.settings
                && self.current.settings != previous.settings
            {
                // The previous job was discarded, so its processes are killed.
                self.worker = None;
                probes = JoinSet::new();
                probes.spawn(find_problem(
                    settings.clone(),
                    self.place.number,
                    self.policy,
                ));
                let options = WorkerOptions {
                    place: &self.place,
                    local: self.local.as_ref(),
                };
                match options.start(settings, tokens, &self.folder).await {
                    Ok(worker) => self.worker = Some(worker),
                    Err(failure) => return Ok(Ending::Failed(failure)),
                }
            } else if let Some((worker, token)) = self.worker.as_ref().zip(tokens.worker.as_ref()) {
                worker.renew_token(token);
            }
        }
    }

    /// Joins task 0 again after `error` has ended the connection. The worker keeps running, unless
    /// task 0 has been started again.
    async fn rejoin(
        &mut self,
        error: &io::Error,
        signals: &mut Signals,
        redial: &impl AsyncFn(Place) -> Redial,
    ) -> Result<(), Ending> {
        let job = SlurmJob::from_env().filter(|_| self.policy.requeues);
        let requeue = job.map(|job| PendingRequeue::announce(job, &self.state));
        let name = describe_node(self.place.number);
        let notice = format!(
            "{name} lost the connection to the first node; trying to join again for {} s",
            self.policy.join_timeout.as_secs()
        );
        // Under Slurm and ssh, output goes through the first node, so printing may block.
        tokio::task::spawn_blocking(move || notice::status(&notice));
        let outage = Outage {
            policy: self.policy,
            place: &self.place,
            state: &self.state,
            was_closed: error.kind() == io::ErrorKind::UnexpectedEof,
        };
        let stop = async {
            if self.signalled_at.is_none() {
                signals.next().await;
                self.signalled_at = Some(Instant::now());
            }
            // After the warning of a time limit, this task may still have to requeue the job.
            if self.policy.requeues && has_received_only_usr1() {
                signals.next().await;
            }
        };
        let Admission { connection, place } = tokio::select! {
            result = outage.wait(redial) => result.map_err(|verdict| Ending::CutOff(verdict, requeue))?,
            () = stop => return Err(Ending::Interrupted),
        };
        self.connection = connection;
        if place.first == self.place.first {
            notice::status(&format!("{name} rejoined the run"));
            return Ok(());
        }
        notice::status("the first node was started again; stopping the ranks of the previous run");
        self.place = place;
        self.current = RunState::default();
        let mut stopped = std::pin::pin!(stop_worker(self.worker.take()));
        loop {
            tokio::select! {
                () = &mut stopped => return Ok(()),
                request = signals.next() => match request {
                    StopRequest::Graceful => self.signalled_at = Some(Instant::now()),
                    StopRequest::Immediate => return Err(Ending::Aborted),
                },
            }
        }
    }

    /// Stops the worker, and returns the exit code. Dropping the worker kills it.
    async fn finish(&mut self, ending: Ending) -> Result<u8, Failure> {
        let mut worker = self.worker.take();
        let output = worker.as_mut().and_then(|worker| worker.output.take());
        match ending {
            Ending::Aborted | Ending::CutOff(Verdict::Finished(0), _) => drop(worker),
            // The job has its last checkpoint, or the user has chosen not to wait for it.
            Ending::Exit(_) if self.local.is_none() && self.current.error.is_none() => {
                if timeout(OUTPUT_TIMEOUT, stop_worker(worker)).await.is_err() {
                    tracing::warn!(
                        "the last output of the ranks on {} may be missing",
                        self.place.worker
                    );
                }
            }
            _ => stop_worker(worker).await,
        }
        match ending {
            Ending::Exit(code) => {
                if let Some(output) = output {
                    output.finish(None).await;
                }
                Ok(code)
            }
            Ending::Interrupted | Ending::Aborted => Ok(INTERRUPTED),
            Ending::Failed(failure) => Err(failure),
            Ending::CutOff(Verdict::Finished(code), _) => {
                notice::status(&format!("the run ended with code {code} during the outage"));
                Ok(code)
            }
            Ending::CutOff(Verdict::GaveUp(reason), _) => Err(Failure::failed(reason)),
            Ending::CutOff(Verdict::Lost(loss), requeue) => {
                let reason = format!("{}, so the run has stopped", loss.describe());
                if let Some(requeue) = requeue {
                    let result = requeue.complete(loss, SAVE_TIMEOUT).await;
                    result.map_err(|error| Failure::failed(format!("{reason}; {error}")))?;
                }
                Err(Failure::failed(reason))
            }
        }
    }
}

/// Waits until the worker's ranks have handed over or saved their state, and have exited.
async fn stop_worker(worker: Option<Worker>) {
    if let Some(worker) = worker {
        worker.supervisor.shutdown().await;
    }
}

fn describe_node(number: u32) -> String {
    format!("node {number} ({})", machine_name())
}

/// Checks that this task reaches the first node's servers and files. Returns a warning otherwise.
async fn find_problem(
    settings: WorkerSettings,
    number: u32,
    policy: OutagePolicy,
) -> Option<String> {
    let name = describe_node(number);
    let unshared = settings.checkpoints.filter(|access| !access.probe.exists());
    let mut addresses = settings.join;
    // The address is followed by a secret.
    let server = unshared
        .as_ref()
        .and_then(|access| access.server.split(' ').next());
    addresses.extend(server.map(str::to_owned));
    for address in addresses {
        if let Err(reason) = probe(&address).await {
            return Some(format!(
                "{name} was admitted, but cannot connect to the first node at {address}: {reason}; \
                 open all TCP ports between the nodes in the firewall, or open a range and set \
                 MUSTER_PORT_RANGE=LOW-HIGH on every node"
            ));
        }
    }
    (policy.requeues && unshared.is_some()).then(|| {
        format!(
            "{name} does not share the first node's checkpoint folder, so a requeued job may start \
             over; put --state on a shared file system"
        )
    })
}

/// Deletes the directories of failed runs after a week.
fn remove_expired_folders(workers_dir: &Path) {
    const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
    let entries = std::fs::read_dir(workers_dir).into_iter().flatten();
    for entry in entries.flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > RETENTION)) {
            delete_or_warn(&entry.path());
        }
    }
}
