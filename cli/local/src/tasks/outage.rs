//! The wait of a task that has lost its connection to the first task. Its ranks may have the only
//! copy of the training state, so it dials again until it has evidence that the run is over, or
//! until `join_timeout`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::connection::{Connection, FirstTask};
use super::slurm_job::{Loss, SlurmJob};

/// The default of `join_timeout`, as in torchrun.
pub const DEFAULT_JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// The subdirectory of the state directory that holds the followers' directories.
pub(super) const WORKERS_DIR: &str = "lent";

const EXIT_CODE_FILE: &str = "exit-code";

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A task's place in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) first: FirstTask,
    /// The task's number, or its node rank.
    pub(super) number: u32,
    /// The name of the task's worker.
    pub(super) worker: String,
}

/// The result of joining the first task.
pub(super) struct Admission {
    pub(super) connection: Connection,
    pub(super) place: Place,
}

/// The result of one attempt to join again.
pub(super) enum Redial {
    Admitted(Box<Admission>),
    /// The run has no place for this task at present.
    Occupied(String),
    Refused(String),
    /// The first task's machine answers, but nothing listens on the port.
    PortClosed,
    Unanswered,
}

/// The options that decide how long a task waits.
#[derive(Clone, Copy)]
pub(super) struct OutagePolicy {
    pub(super) join_timeout: Duration,
    /// The value of `--requeue`.
    pub(super) requeues: bool,
    /// Whether the user can start the first task again on its own.
    pub(super) awaits_restart: bool,
}

/// The reason why a task does not join again.
pub(super) enum Verdict {
    /// The run has ended with this exit code.
    Finished(u8),
    /// The first task is known to be dead.
    Lost(Loss),
    /// This task gives up for the given reason, but the run may still be training.
    GaveUp(String),
}

/// One loss of the connection.
pub(super) struct Outage<'a> {
    pub(super) policy: OutagePolicy,
    pub(super) place: &'a Place,
    /// The state directory.
    pub(super) state: &'a Path,
    /// Whether the first task's machine has closed the connection, as it does for a killed process.
    pub(super) was_closed: bool,
}

impl Outage<'_> {
    /// Calls `redial` until this task is admitted, or has a reason to stop.
    pub(super) async fn wait(
        &self,
        redial: &impl AsyncFn(Place) -> Redial,
    ) -> Result<Admission, Verdict> {
        let first = &self.place.first;
        let slurm_loss = async { SlurmJob::from_env()?.wait_for_loss(&first.machine).await };
        tokio::select! {
            result = self.dial_repeatedly(redial) => result,
            code = wait_for_exit_code(self.state, first) => Err(Verdict::Finished(code)),
            Some(loss) = slurm_loss => Err(Verdict::Lost(loss)),
        }
    }

    async fn dial_repeatedly(
        &self,
        redial: &impl AsyncFn(Place) -> Redial,
    ) -> Result<Admission, Verdict> {
        let start = Instant::now();
        let mut limit = self.policy.join_timeout;
        let mut requeued_job = SlurmJob::from_env().filter(|_| self.policy.requeues);
        loop {
            sleep(POLL_INTERVAL).await;
            let problem = match redial(self.place.clone()).await {
                Redial::Admitted(admission) => return Ok(*admission),
                Redial::Refused(reason) => {
                    return Err(Verdict::GaveUp(format!(
                        "cannot join the first node again: {reason}"
                    )));
                }
                Redial::PortClosed if self.is_closed_port_final() => {
                    return Err(Verdict::Lost(Loss::Task));
                }
                Redial::PortClosed => "its launcher has exited".to_owned(),
                Redial::Occupied(reason) => reason,
                Redial::Unanswered => "it does not answer".to_owned(),
            };
            // A task must still be there to requeue the job when Slurm notices a failed node.
            if let Some(job) = requeued_job.take_if(|_| start.elapsed() > limit) {
                limit = limit.max(job.detection_time().await);
            }
            if start.elapsed() > limit {
                return Err(Verdict::GaveUp(format!(
                    "cannot join the first node again within {} s: {problem}; to wait longer, \
                     raise join_timeout in --rdzv-conf",
                    limit.as_secs()
                )));
            }
        }
    }

    fn is_closed_port_final(&self) -> bool {
        if self.policy.requeues {
            // After silence, the run may have completed, and must not be requeued.
            self.was_closed
        } else {
            !self.policy.awaits_restart
        }
    }
}

/// Leaves the run's exit code in the state directory, for tasks that are cut off. A task that
/// cannot read it there gives up by itself.
pub(super) fn record_exit_code(state: &Path, first: &FirstTask, code: u8) {
    let folder = record_folder(state, first);
    let _ = std::fs::create_dir_all(&folder);
    let _ = std::fs::write(folder.join(EXIT_CODE_FILE), code.to_string());
}

async fn wait_for_exit_code(state: &Path, first: &FirstTask) -> u8 {
    let file = record_folder(state, first).join(EXIT_CODE_FILE);
    loop {
        // A network file system may block for the whole outage, so read on another thread.
        let text = tokio::fs::read_to_string(&file).await;
        if let Ok(code) = text.unwrap_or_default().parse() {
            return code;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn record_folder(state: &Path, first: &FirstTask) -> PathBuf {
    state
        .join(WORKERS_DIR)
        .join(format!("ended-{:.12}", first.id))
}
