//! A run over several machines, as tasks that `srun` or ssh has started: the first one is the run, with a coordinator and
//! its share of the workers, and the others lend it workers until it ends.
//!
//! ```text
//! task 0: coordinator, workers, the job's events     tasks 1, 2, ...: workers
//!         |-------------------- meeting: where the coordinator is, and how the run ended -->|
//! ```

mod hosts;
mod meeting;
mod slurm;
mod task;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use tokio::time::timeout;

use crate::arguments::state_folder;
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::local::{END_TIMEOUT, Signals, Supervisor, worker_spec};
use crate::startup::name_of_this_machine;
use meeting::Heard;
use task::Task;

pub(crate) use meeting::{Meeting, Wanted};

/// Runs a command in the first task of a step, and has the others lend their machines to it: those of Slurm's step, or
/// these `hosts`. Where this process is in no step of several tasks, `run` gets no meeting.
pub(crate) async fn over_all_tasks(
    state: Option<&Path>,
    hosts: &[String],
    run: impl AsyncFnOnce(Option<&Meeting>) -> Outcome,
) -> Outcome {
    if !hosts.is_empty() {
        return over_hosts(hosts, run).await;
    }
    let task = match hosts::told().map_err(Failure::bad_input)? {
        Some(task) => Some(task),
        None => slurm::task(&|name| std::env::var(name).ok()).map_err(Failure::bad_input)?,
    };
    let Some(task) = task else {
        return run(None).await;
    };
    if task.number > 0 {
        return lend(&task, &state_folder(state)?).await;
    }
    let meeting = Meeting::open(&task).await?;
    let outcome = run(Some(&meeting)).await;
    meeting.end(&outcome).await;
    outcome
}

async fn over_hosts(
    hosts: &[String],
    run: impl AsyncFnOnce(Option<&Meeting>) -> Outcome,
) -> Outcome {
    let task = hosts::first_task(hosts)?;
    let meeting = Meeting::open(&task).await?;
    let mut others = hosts::start(hosts, &task)?;
    let mut signals = Signals::new()?;
    let missing = tokio::select! {
        biased;
        // Who leaves later is missed as any worker is.
        () = meeting.all_are_here() => None,
        Some(Ok(failure)) = others.join_next() => Some(Err(failure)),
        _ = signals.next() => Some(Ok(ExitCode::from(INTERRUPTED))),
    };
    drop(signals);
    if let Some(outcome) = missing {
        // The others are told at once, and one that never comes is not waited for.
        let _ = timeout(Duration::from_secs(1), meeting.end(&outcome)).await;
        return outcome;
    }
    let outcome = run(Some(&meeting)).await;
    meeting.end(&outcome).await;
    outcome
}

/// Lends this machine to the run of the first task, and ends as that does.
async fn lend(task: &Task, state: &Path) -> Outcome {
    // The first task gets every signal, too, and decides once there is a run.
    let mut signals = Signals::new()?;
    let mut first = tokio::select! {
        first = meeting::find(task) => first?,
        _ = signals.next() => return Ok(ExitCode::from(INTERRUPTED)),
    };
    let wanted = match first.wanted().await? {
        Heard::Wanted(wanted) => wanted,
        Heard::End(code) => return Ok(ExitCode::from(code)),
    };
    let machine = name_of_this_machine();
    let name = match task.number_here {
        0 => machine,
        number => format!("{machine}-{number}"),
    };
    // Another run may have a worker on this machine, too.
    let lent = state.join("lent");
    remove_old(&lent);
    let folder = lent.join(&task.step);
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
        // Nothing of a run that went well is looked for here.
        let _ = std::fs::remove_dir_all(folder.join(&name));
        let _ = std::fs::remove_file(folder.join(format!("{name}.log")));
        let _ = std::fs::remove_dir(&folder);
    }
    outcome.map(ExitCode::from)
}

/// Removes what runs that failed have left here, once nobody looks into it any more.
fn remove_old(lent: &Path) {
    const KEPT: Duration = Duration::from_secs(7 * 24 * 3600);
    for entry in std::fs::read_dir(lent).into_iter().flatten().flatten() {
        let changed = entry.metadata().and_then(|metadata| metadata.modified());
        if changed.is_ok_and(|changed| changed.elapsed().is_ok_and(|age| age > KEPT)) {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}
