//! Excludes workers whose ranks computed incorrect results. The job discards the state on such a
//! worker and starts no more processes there.
//!
//! The ranks themselves identify the faulty rank. They report it when they stop training in their
//! world.

use muster_cluster::command::Command;
use muster_cluster::device::Device;
use muster_cluster::ids::JobName;
use muster_cluster::state::{Placement, World};

use super::rank_status::RunningJob;

/// Returns a command that excludes one more worker, if a rank has reported that the worker computes
/// incorrect results.
pub(super) fn next(running: &RunningJob<'_>) -> Option<Command> {
    let world = running.job.world.as_ref()?;
    let reports = running.observed_world?.close_reports.values();
    let (placement, reason) = reports
        .flat_map(|report| {
            report
                .suspects
                .iter()
                .map(move |rank| (rank, &report.reason))
        })
        .filter_map(|(rank, reason)| Some((world.ranks.get(rank.0 as usize)?, reason)))
        .find(|(placement, _)| {
            !running
                .job
                .excluded_workers
                .contains_key(&placement.location.worker)
        })?;
    Some(exclude_command(running.name, world, placement, reason))
}

/// Excludes the entire worker, because only an operator can determine whether its other devices are
/// healthy. The reason names the faulty GPU.
fn exclude_command(job: &JobName, world: &World, placement: &Placement, reason: &str) -> Command {
    let gpu_suffix = match placement.location.device {
        Device::Cpu => String::new(),
        gpu => format!(" (on {gpu})"),
    };
    Command::ExcludeWorker {
        job: job.clone(),
        generation: world.generation,
        worker: placement.location.worker.clone(),
        reason: format!("{reason}{gpu_suffix}"),
    }
}
