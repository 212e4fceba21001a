//! Multi-machine runs. As in Slurm, a task is one `muster` process, started by `srun` or over ssh.
//! The first task drives the run, and hosts the coordinator and its share of the workers. The other
//! tasks only provide workers until the run finishes.
//!
//! ```text
//! task 0: coordinator, workers, the job's events     tasks 1, 2, ...: workers
//!         |----------------- rendezvous: coordinator addresses, then the exit code -------->|
//! ```

mod hosts;
mod rendezvous;
mod slurm;
mod task;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use tokio::time::timeout;

use crate::arguments::state_folder;
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::local::{SHUTDOWN_TIMEOUT, Signals, Supervisor, worker_spec};
use crate::startup::machine_name;
use rendezvous::SetupMessage;
use task::Task;

pub(crate) use rendezvous::{Rendezvous, WorkerSettings};

/// Calls `run` in the first task. Every other task starts a worker instead. If `hosts` is not
/// empty, the other tasks are started there over ssh. Otherwise they come from the Slurm step. If
/// there is only one task, `run` receives `None`.
pub(crate) async fn run_on_all_tasks(
    state: Option<&Path>,
    hosts: &[String],
    run: impl AsyncFnOnce(Option<&Rendezvous>) -> Outcome,
) -> Outcome {
    if !hosts.is_empty() {
        return run_on_hosts(hosts, run).await;
    }
    let task = match hosts::task_from_env().map_err(Failure::bad_input)? {
        Some(task) => Some(task),
        None => slurm::task(&|name| std::env::var(name).ok()).map_err(Failure::bad_input)?,
    };
    let Some(task) = task else {
        return run(None).await;
    };
    if task.number > 0 {
        return provide_worker(&task, &state_folder(state)?).await;
    }
    let rendezvous = Rendezvous::open(&task).await?;
    let outcome = run(Some(&rendezvous)).await;
    rendezvous.finish(&outcome).await;
    outcome
}

async fn run_on_hosts(
    hosts: &[String],
    run: impl AsyncFnOnce(Option<&Rendezvous>) -> Outcome,
) -> Outcome {
    let task = hosts::first_task(hosts)?;
    let rendezvous = Rendezvous::open(&task).await?;
    let mut remote_tasks = hosts::start(hosts, &task)?;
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
async fn provide_worker(task: &Task, state: &Path) -> Outcome {
    // The first task also receives every signal, and handles it once the run has started.
    let mut signals = Signals::new()?;
    let mut connection = tokio::select! {
        connection = rendezvous::connect(task) => connection?,
        _ = signals.next() => return Ok(ExitCode::from(INTERRUPTED)),
    };
    let settings = match connection.receive_message().await? {
        SetupMessage::WorkerSettings(settings) => settings,
        SetupMessage::Exit(code) => return Ok(ExitCode::from(code)),
    };
    let machine = machine_name();
    let name = match task.local_index {
        0 => machine,
        number => format!("{machine}-{number}"),
    };
    // Use one directory per Slurm step or ssh launch, because another run may also have a worker on
    // this machine.
    let workers_dir = state.join("lent");
    remove_expired_folders(&workers_dir);
    let folder = workers_dir.join(&task.step);
    std::fs::create_dir_all(&folder)
        .map_err(|error| Failure::failed(format!("{}: {error}", folder.display())))?;
    let (slots, threads) = (settings.slots.to_string(), settings.threads.to_string());
    let extra_arguments = [
        "--devices",
        &slots,
        "--threads",
        &threads,
        "--gpus",
        &settings.gpus,
    ];
    let mut supervisor = Supervisor::new(SHUTDOWN_TIMEOUT)?;
    supervisor.start_worker(worker_spec(
        &folder,
        &name,
        &settings.join,
        &extra_arguments,
    ))?;
    let outcome = tokio::select! {
        code = connection.wait_for_exit_code() => code,
        Some(failure) = supervisor.failure_rx.recv() => Err(failure),
        () = signals.wait_for_immediate() => return Ok(ExitCode::from(INTERRUPTED)),
    };
    supervisor.shutdown().await;
    if let Ok(0) = outcome {
        // The logs of a successful run are not needed.
        let _ = std::fs::remove_dir_all(folder.join(&name));
        let _ = std::fs::remove_file(folder.join(format!("{name}.log")));
        let _ = std::fs::remove_dir(&folder);
    }
    outcome.map(ExitCode::from)
}

/// Deletes the directories of failed runs after a week.
fn remove_expired_folders(workers_dir: &Path) {
    const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
    for entry in std::fs::read_dir(workers_dir)
        .into_iter()
        .flatten()
        .flatten()
    {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > RETENTION)) {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}
