//! Multi-machine runs. As in Slurm, a task is one `muster` process, started by `srun`, over ssh, or
//! by the user on each node (`nodes`). The first task (task 0) drives the run, and hosts the
//! coordinator and its share of the workers. The other tasks only provide workers until the run
//! finishes.
//!
//! ```text
//! task 0: coordinator, workers, the job's events     tasks 1, 2, ...: workers
//!         |----------------- rendezvous: coordinator addresses, then the exit code -------->|
//! ```
//!
//! The rendezvous is encrypted, and authenticated with a secret of the run (`handshake`). Through
//! it, each task receives a token with which its worker joins the coordinator over TLS.
//!
//! Tasks join in one of two ways. `dial`, `listener`, `rendezvous`, `follower` and `outage` serve
//! both.
//!
//! | | `fixed` (Slurm and ssh) | `nodes` (`--nnodes`) |
//! |---|---|---|
//! | first task | task 0, on one of several ports | the launcher that listens at the endpoint |
//! | admission | by task number | by matching options, at any time |
//! | a lost task | is an ordinary worker failure | must be replaced if too few nodes remain |
//! | a lost first task | ends the run, or requeues it (`slurm_job`) | may be started again |

mod checkpoints;
mod connection;
mod dial;
mod fixed;
mod follower;
mod handshake;
mod hosts;
mod key_files;
mod listener;
pub mod nodes;
mod outage;
mod rendezvous;
mod slurm;
mod slurm_job;
mod task;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use muster_runs::failure::{Failure, INTERRUPTED, Outcome};
use muster_runs::state::state_folder;
use muster_security::{SharedSecret, files};
use muster_worker::devices::Inventory;
use tokio::time::timeout;

use follower::Follower;
use handshake::Trust;
use outage::OutagePolicy;
use task::Task;

use crate::gpu_pool::TaskGpu;
use crate::identity::secret;
use crate::signals::Signals;

pub(crate) use checkpoints::ServedCheckpoints;
pub(crate) use connection::WorkerSettings;
pub use outage::DEFAULT_JOIN_TIMEOUT;
pub use rendezvous::Rendezvous;
pub use slurm_job::SlurmJob;

/// The options that determine the tasks of a run.
#[derive(Debug)]
pub struct TaskOptions {
    /// The value of `--state`.
    pub state: Option<PathBuf>,
    /// The additional machines.
    pub hosts: Vec<String>,
    /// The names of additional environment variables for these machines.
    pub exports: Vec<String>,
    /// The time for which a task that has lost the first one tries to join again.
    pub join_timeout: Duration,
    /// The value of `--requeue`.
    pub requeues: bool,
    /// The value of `--insecure`.
    pub is_insecure: bool,
}

/// Calls `run` in task 0. Every other task starts a worker instead. If there are hosts, the other
/// tasks are started there over ssh. Otherwise they come from the Slurm step. If there is only one
/// task, `run` receives `None`.
///
/// # Errors
/// Returns an error if the tasks cannot be started or cannot meet, or `run` fails.
pub async fn run_on_all_tasks(
    options: &TaskOptions,
    run: impl AsyncFnOnce(Option<&Rendezvous>) -> Outcome,
) -> Outcome {
    if !options.hosts.is_empty() {
        return run_on_hosts(options, run).await;
    }
    let task = match hosts::task_from_env().map_err(Failure::bad_input)? {
        Some(task) => Some(task),
        None => slurm::task(&|name| std::env::var(name).ok()).map_err(Failure::bad_input)?,
    };
    let Some(task) = task else {
        return run(None).await;
    };
    let state = checked_state_folder(options.state.as_deref(), options.is_insecure)?;
    let trust = Trust::choose(vec![state.clone()], options.is_insecure, task.number == 0)?;
    if task.number > 0 {
        return Box::pin(provide_worker(options, &task, &trust, &state)).await;
    }
    let rendezvous = fixed::open(&task, trust, &state, options.join_timeout).await?;
    let outcome = run(Some(&rendezvous)).await;
    rendezvous.finish(&outcome).await;
    outcome
}

/// Returns the state directory, which will hold the keys of the run's coordinator and workers.
fn checked_state_folder(option: Option<&Path>, is_insecure: bool) -> Result<PathBuf, Failure> {
    let state = state_folder(option)?;
    // A folder that cannot be written is reported when the run needs it.
    let _ = files::create_private_folder(&state);
    if files::ignores_modes(&state) {
        if !is_insecure {
            return Err(Failure::bad_input(format!(
                "{} cannot keep this run's keys from other users; put --state on a file system \
                 with Unix permissions, or pass --insecure",
                state.display()
            )));
        }
        files::accept_exposed_keys();
    }
    Ok(state)
}

async fn run_on_hosts(
    options: &TaskOptions,
    run: impl AsyncFnOnce(Option<&Rendezvous>) -> Outcome,
) -> Outcome {
    let task = hosts::first_task(&options.hosts)?;
    let state = checked_state_folder(options.state.as_deref(), options.is_insecure)?;
    let token = secret()?;
    let trust = Trust::Token(SharedSecret::stretch(token.as_bytes()));
    let rendezvous = fixed::open(&task, trust, &state, options.join_timeout).await?;
    let mut remote_tasks = hosts::start(
        &options.hosts,
        &options.exports,
        &task,
        &token,
        options.join_timeout,
    )?;
    let mut signals = Signals::new()?;
    let early_outcome = tokio::select! {
        biased;
        // A task that exits after this point is handled like any worker failure.
        () = rendezvous.wait_for_all() => None,
        Some(Ok(failure)) = remote_tasks.join_next() => Some(Err(failure)),
        _ = signals.next() => Some(Ok(ExitCode::from(INTERRUPTED))),
    };
    drop(signals);
    if let Some(outcome) = early_outcome {
        // Notify the connected tasks, but do not wait for one that never connects.
        let _ = timeout(Duration::from_secs(1), rendezvous.finish(&outcome)).await;
        return outcome;
    }
    let outcome = run(Some(&rendezvous)).await;
    rendezvous.finish(&outcome).await;
    outcome
}

/// Runs a worker for the first task's run, and exits with that run's exit code.
async fn provide_worker(
    options: &TaskOptions,
    task: &Task,
    trust: &Trust,
    state: &Path,
) -> Outcome {
    // Once the run has started, signals are handled by task 0, which also receives them.
    let mut signals = Signals::new()?;
    let gpus = TaskGpu::list(&Inventory::of_this_machine());
    let (admission, address) = tokio::select! {
        admitted = fixed::connect(task, trust, &gpus) => admitted?,
        _ = signals.next() => return Ok(ExitCode::from(INTERRUPTED)),
    };
    let policy = OutagePolicy {
        join_timeout: options.join_timeout,
        requeues: options.requeues,
        awaits_restart: false,
    };
    let follower = Follower::new(admission, state, &task.step, None, policy);
    let redial = async |place| fixed::redial(task, trust, address, place).await;
    follower.run(signals, redial).await
}
