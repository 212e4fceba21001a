//! Multi-machine runs, made of tasks started by `srun` or ssh. The first task drives the run, with
//! a coordinator and its share of the workers. The other tasks only provide workers until the run
//! finishes.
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
use crate::local::{END_TIMEOUT, Signals, Supervisor, worker_spec};
use crate::startup::machine_name;
use rendezvous::FirstMessage;
use task::Task;

pub(crate) use rendezvous::{Rendezvous, WorkerSettings};

/// Calls `run` in the first task, and makes the other tasks provide workers for it. The tasks are
/// those of the Slurm step, or are started on `hosts`. In a single-task run, `run` receives `None`.
pub(crate) async fn over_all_tasks(
    state: Option<&Path>,
    hosts: &[String],
    run: impl AsyncFnOnce(Option<&Rendezvous>) -> Outcome,
) -> Outcome {
    if !hosts.is_empty() {
        return over_hosts(hosts, run).await;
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
    rendezvous.end(&outcome).await;
    outcome
}

async fn over_hosts(
    hosts: &[String],
    run: impl AsyncFnOnce(Option<&Rendezvous>) -> Outcome,
) -> Outcome {
    let task = hosts::first_task(hosts)?;
    let rendezvous = Rendezvous::open(&task).await?;
    let mut others = hosts::start(hosts, &task)?;
    let mut signals = Signals::new()?;
    let missing = tokio::select! {
        biased;
        // A task that exits after this point is handled like any worker failure.
        () = rendezvous.wait_for_all() => None,
        Some(Ok(failure)) = others.join_next() => Some(Err(failure)),
        _ = signals.next() => Some(Ok(ExitCode::from(INTERRUPTED))),
    };
    drop(signals);
    if let Some(outcome) = missing {
        // Notify the connected tasks, but do not wait for one that never connects.
        let _ = timeout(Duration::from_secs(1), rendezvous.end(&outcome)).await;
        return outcome;
    }
    let outcome = run(Some(&rendezvous)).await;
    rendezvous.end(&outcome).await;
    outcome
}

/// Runs a worker for the first task's run, and exits with that run's exit code.
async fn provide_worker(task: &Task, state: &Path) -> Outcome {
    // The first task also receives every signal, and handles it once the run has started.
    let mut signals = Signals::new()?;
    let mut first = tokio::select! {
        first = rendezvous::find(task) => first?,
        _ = signals.next() => return Ok(ExitCode::from(INTERRUPTED)),
    };
    let wanted = match first.wanted().await? {
        FirstMessage::WorkerSettings(wanted) => wanted,
        FirstMessage::End(code) => return Ok(ExitCode::from(code)),
    };
    let machine = machine_name();
    let name = match task.number_here {
        0 => machine,
        number => format!("{machine}-{number}"),
    };
    // Use one directory per step, because another run may also have a worker on this machine.
    let workers_dir = state.join("lent");
    remove_old(&workers_dir);
    let folder = workers_dir.join(&task.step);
    std::fs::create_dir_all(&folder)
        .map_err(|error| Failure::failed(format!("{}: {error}", folder.display())))?;
    let (slots, threads) = (wanted.slots.to_string(), wanted.threads.to_string());
    let more = [
        "--devices",
        &slots,
        "--threads",
        &threads,
        "--gpus",
        &wanted.gpus,
    ];
    let mut supervisor = Supervisor::new(END_TIMEOUT)?;
    supervisor.start_worker(worker_spec(&folder, &name, &wanted.join, &more))?;
    let outcome = tokio::select! {
        code = first.end() => code,
        Some(failure) = supervisor.failed.recv() => Err(failure),
        () = signals.immediate() => return Ok(ExitCode::from(INTERRUPTED)),
    };
    supervisor.end().await;
    if let Ok(0) = outcome {
        // The logs of a successful run are not needed.
        let _ = std::fs::remove_dir_all(folder.join(&name));
        let _ = std::fs::remove_file(folder.join(format!("{name}.log")));
        let _ = std::fs::remove_dir(&folder);
    }
    outcome.map(ExitCode::from)
}

/// Deletes the directories of failed runs after a week.
fn remove_old(workers_dir: &Path) {
    const KEPT: Duration = Duration::from_secs(7 * 24 * 3600);
    for entry in std::fs::read_dir(workers_dir)
        .into_iter()
        .flatten()
        .flatten()
    {
        let changed = entry.metadata().and_then(|metadata| metadata.modified());
        if changed.is_ok_and(|changed| changed.elapsed().is_ok_and(|age| age > KEPT)) {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}
