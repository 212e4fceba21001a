//! Excludes workers whose ranks computed incorrect results. The job discards the state on such a
//! worker and starts no more processes there. The ranks themselves identify the faulty rank.

use super::rank_status::RunningJob;
use crate::command::Command;
use crate::device::Device;
use crate::ids::{JobName, WorkerName};
use crate::state::{Job, Placement, World};

/// Returns the command that excludes the next worker, if a rank that closed its world reported a
/// suspect.
pub(super) fn next(running: &RunningJob<'_>) -> Option<Command> {
    let world = running.job.world.as_ref()?;
    let closed = running.observed_world?.closed.values();
    let (placement, why) = closed
        .flat_map(|closed| closed.suspects.iter().map(move |rank| (rank, &closed.why)))
        .filter_map(|(rank, why)| Some((world.ranks.get(rank.0 as usize)?, why)))
        .find(|(placement, _)| !running.job.distrusted.contains_key(&placement.seat.worker))?;
    Some(distrust(running.name, world, placement, why))
}

/// Excludes the entire worker, because only an operator can determine whether its other devices are
/// healthy. The reason names the faulty GPU.
fn distrust(job: &JobName, world: &World, placement: &Placement, why: &str) -> Command {
    let on = match placement.seat.device {
        Device::Cpu => String::new(),
        gpu => format!(" (on {gpu})"),
    };
    Command::Distrust {
        job: job.clone(),
        generation: world.generation,
        worker: placement.seat.worker.clone(),
        reason: format!("{why}{on}"),
    }
}

/// Returns the reason why the job excludes this worker, if it does.
pub(super) fn left_out(job: &Job, worker: &WorkerName) -> Option<String> {
    let why = job.distrusted.get(worker)?;
    Some(format!("{worker} is excluded because {why}"))
}
