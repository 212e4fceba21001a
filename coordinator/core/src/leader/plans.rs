//! Turns the result of a planning pass into proposals, and keeps what it says about each job.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::command::{Command, QueueCommand};
use muster_cluster::ids::{JobName, RankId};
use muster_cluster::state::{ClusterState, World};
use muster_planner::Plan;

use super::LeaderState;
use super::observations::Loss;
use super::pending::{Proposal, ProposalKind};
use crate::io::Now;
use crate::messages::rank_key;
use crate::ranks::WorldTracker;
use crate::replicated::Replicated;

/// Returns the jobs whose decisions must wait. A job's event stream must list an observation before
/// any decision that followed it, so these are recomputed once their events are in the log.
pub(crate) fn defer_jobs(
    leader: &mut LeaderState,
    replicated: &Replicated,
    plan: &Plan,
    now: Now,
) -> BTreeSet<JobName> {
    for command in &plan.commands {
        if let Command::StartWorld { job, world, .. } = command {
            queue_missing_rank_events(leader, replicated, job, world, now);
        }
    }
    let mut deferred = leader.jobs_with_pending_events();
    for command in &plan.commands {
        if let Command::Finish { job, .. } | Command::StartWorld { job, .. } = command
            && !matches!(command, Command::StartWorld { world, .. } if world.recovery.is_some())
            && leader.has_pending_observations(job)
        {
            deferred.insert(job.clone());
            leader.is_deferred = true;
        }
    }
    deferred
}

/// Starts or clears the timers of the worlds whose decisions are not deferred.
pub(crate) fn record_timers(
    worlds: &mut BTreeMap<JobName, WorldTracker>,
    state: &ClusterState,
    plan: &Plan,
    deferred: &BTreeSet<JobName>,
    now: Now,
) {
    let names = state.open_jobs().map(|(name, _)| name);
    for name in names.filter(|name| !deferred.contains(*name)) {
        // A job without a world is tracked only while it waits for more workers to join.
        let wait = plan.waits.get(name);
        let is_waiting_for_workers = wait.is_some_and(|wait| wait.waits_for_more_ranks);
        if is_waiting_for_workers || worlds.contains_key(name) {
            let world = worlds.entry(name.clone()).or_default();
            plan.record_in(&mut world.observed, name, now.monotonic_ms);
        }
    }
}

/// Stores a plan's results, and returns its commands for the jobs that are not deferred.
pub(crate) fn adopt_plan(
    leader: &mut LeaderState,
    plan: Plan,
    deferred: &BTreeSet<JobName>,
) -> Vec<Proposal> {
    leader.waits = plan.waits;
    leader.queue = plan.queue;
    leader.unresponsive = plan.unresponsive;
    leader.closing.clear();
    for (name, closing) in plan.closing {
        if let Some(world) = leader.worlds.get(&name) {
            let generation = world.observed.generation;
            leader.closing.insert(name, (generation, closing));
        }
    }
    let proposals = plan.commands.into_iter().filter_map(|command| {
        let job = command.job().filter(|job| !deferred.contains(job))?;
        Some((ProposalKind::Plan(job), command))
    });
    proposals.collect()
}

/// Returns the commands that stop the clocks of the `idle` jobs. A new world restarts a clock when
/// it is applied. These commands do so if the ranks of the old one turn out to be alive.
pub(crate) fn idle_changes(
    leader: &LeaderState,
    state: &ClusterState,
    idle: &BTreeSet<JobName>,
) -> Vec<Proposal> {
    let mut changes = Vec::new();
    for (name, job) in state.open_jobs() {
        let was_idle = job.queue.idle_since_ms.is_some();
        let is_idle = idle.contains(name) || was_idle && !leader.has_live_rank(name, job);
        if is_idle != was_idle {
            let job = name.clone();
            let command = Command::Queue(QueueCommand::SetIdle { job, is_idle });
            changes.push((ProposalKind::SetIdle(name.clone()), command));
        }
    }
    changes
}

/// Records a `Lost` event for each current rank that is missing from the `next` world, unless
/// the rank already has one. Call this before `next` starts, because a later exit of such a
/// process produces no event.
fn queue_missing_rank_events(
    leader: &mut LeaderState,
    replicated: &Replicated,
    job: &JobName,
    next: &World,
    now: Now,
) {
    let world = (replicated.state.jobs.get(job)).and_then(|job| job.world.as_ref());
    let observed = leader.worlds.get(job).map(|world| &world.observed);
    let (Some(previous), Some(observed)) = (world, observed) else {
        return;
    };
    let progress = replicated.job_progress(job);
    if observed.generation != previous.generation || leader.jobs_with_pending_events().contains(job)
    {
        return;
    }
    for (rank, placement) in (0u32..).zip(&previous.ranks) {
        if !next.has(placement.process)
            && !observed.close_reports.contains_key(&RankId(rank))
            && !progress.is_some_and(|progress| progress.has_published_loss(rank))
        {
            let reason = observed.exits.get(&RankId(rank)).cloned();
            let loss = Loss::Failure(reason.unwrap_or_else(|| "it stopped responding".to_owned()));
            let key = rank_key(job, previous, rank, placement.process);
            let worker = placement.location.worker.to_string();
            (leader.observations).queue_loss_event(now, key, worker, &loss);
        }
    }
}
