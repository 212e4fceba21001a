//! The leader's response to an applied command, before the command's events are published.

use std::sync::Arc;

use muster_cluster::Timeouts;
use muster_cluster::apply::Effect;
use muster_cluster::command::{Command, QueueCommand, RecoveryCommand, RemovalCommand};
use muster_cluster::state::{ClusterState, Job, World};

use super::{LeaderState, tracker_mut};
use crate::io::{Now, Output};
use crate::messages::{log_retention_message, rank_key, welcome};
use crate::replicated::Replicated;
use crate::replicated::commands::Applied;

/// The facts that the leader needs from before a command is applied.
#[derive(Default)]
pub(crate) struct Before {
    /// The world that the command may replace.
    world: Option<World>,
    ending_job: Option<Arc<Job>>,
    /// Whether a submission says that the processes of the previous run are gone.
    has_no_processes: bool,
}

impl Before {
    pub(crate) fn new(state: &ClusterState, command: &Command) -> Self {
        let mut before = Self::default();
        match command {
            Command::StartWorld { job, .. } | Command::ConfigureProgram { job, .. } => {
                before.world = state.jobs.get(job).and_then(|job| job.world.clone());
            }
            Command::Finish { job, .. } => before.ending_job = state.jobs.get(job).cloned(),
            Command::Submit { submission, .. } => {
                before.has_no_processes = submission.has_no_processes;
            }
            _ => {}
        }
        before
    }
}

/// Updates the observations of the job that a command has changed. `tick_ms` is the time of the
/// last tick.
pub(crate) fn update_job(
    leader: &mut LeaderState,
    replicated: &Replicated,
    before: Before,
    applied: &Applied,
    tick_ms: u64,
    now: Now,
) {
    let Ok(effect) = &applied.response else {
        return;
    };
    let state = &replicated.state;
    match effect {
        Effect::Queued { job, .. } => {
            leader.worlds.remove(job);
        }
        // Some of the previous run's workers may never return to report the loss of their ranks.
        Effect::AlreadyRunning { job } if before.has_no_processes => {
            let generation = state.jobs.get(job).map_or_default(|job| job.generation);
            let observed = &mut tracker_mut(&mut leader.worlds, job, generation).observed;
            observed.unrecoverable_reason = Some("the previous run was killed".to_owned());
        }
        Effect::WorldStarted { job } => {
            if let Some(world) = state.jobs.get(job).and_then(|job| job.world.as_ref()) {
                let tracker = leader.worlds.remove(job).unwrap_or_default();
                let tracker = tracker.for_next_world(before.world.as_ref(), world, tick_ms);
                // The new world may reuse processes that are already running.
                for (rank, placement) in (0u32..).zip(&world.ranks) {
                    if let Some(pid) = tracker.pids.get(&placement.process) {
                        let key = rank_key(job, world, rank, placement.process);
                        let worker = placement.location.worker.to_string();
                        leader.observations.queue_rank_event(now, key, worker, *pid);
                    }
                }
                leader.worlds.insert(job.clone(), tracker);
            }
        }
        _ => {}
    }
    match (&applied.command, before.ending_job) {
        (Some(Command::EndStandby { job, process, .. }), _) => {
            if let Some(world) = leader.worlds.get_mut(job) {
                world.remove_process(*process);
            }
        }
        (Some(Command::Finish { job, outcome, .. }), Some(ending_job)) => {
            let has_steps = (replicated.job_progress(job)).is_some_and(|it| it.steps_run > 0);
            (leader.start_failures).record_end(&ending_job, outcome, has_steps, state.stamp_ms);
        }
        _ => {}
    }
}

/// Updates the observations of the workers that a command concerns, and notifies them.
pub(crate) fn update_workers(
    leader: &mut LeaderState,
    replicated: &Replicated,
    applied: &Applied,
    timeouts: Timeouts,
    outputs: &mut Vec<Output>,
) {
    let (Some(command), Ok(_)) = (&applied.command, &applied.response) else {
        return;
    };
    match command {
        Command::Queue(QueueCommand::Remove(RemovalCommand::Worker(worker))) => {
            leader.forget_worker(worker, outputs);
        }
        Command::Recovery(RecoveryCommand::IdentifyCluster(_)) => {
            let sessions = leader.links.iter().map(|(session, _)| session);
            outputs.extend(sessions.map(|session| welcome(replicated, timeouts, session)));
        }
        Command::Drain {
            worker,
            is_draining: false,
            ..
        } => {
            leader.start_failures.reset(worker);
            leader.clear_gpu_faults(worker, outputs);
        }
        Command::AutoDrain {
            worker,
            drain: None,
        } => leader.start_failures.reset(worker),
        Command::Queue(QueueCommand::SetPolicy(_)) => {
            leader.restart_idle_times();
            let retention = &replicated.state.policy.retention;
            let sessions = leader.links.iter().map(|(session, _)| session);
            outputs.extend(sessions.map(|session| log_retention_message(retention, session)));
        }
        _ => {}
    }
}
