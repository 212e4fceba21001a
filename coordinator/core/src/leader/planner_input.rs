//! Builds [`Observed`], the planner's input. None of it survives a failover.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::command::Command;
use muster_cluster::ids::{Incarnation, RankId, WorkerName};
use muster_cluster::state::ClusterState;
use muster_cluster::{Timeouts, pools};
use muster_planner::Observed;
use muster_proto::v1;

use super::LeaderState;
use crate::io::Now;
use crate::links::{Link, Links};
use crate::replicated::Replicated;

/// Updates `observed`, the planner's input, with the connected workers and the observations of
/// each world.
pub(crate) fn observe(
    leader: &mut LeaderState,
    replicated: &Replicated,
    timeouts: Timeouts,
    now: Now,
    stamp_ms: u64,
) {
    let state = &replicated.state;
    let is_responsive =
        |last_seen_ms: u64| now.monotonic_ms.saturating_sub(last_seen_ms) <= timeouts.detect_ms;
    let links = leader.links.iter().map(|(_, link)| link);
    let responsive = links.filter(|link| {
        is_responsive(link.last_seen_ms) && !state.access.is_worker_revoked(link.worker.as_str())
    });
    let connected: BTreeMap<WorkerName, Incarnation> = responsive
        .map(|link| (link.worker.clone(), link.node.incarnation))
        .collect();
    for worker in state.nodes.keys() {
        if connected.contains_key(worker) {
            leader.observed.silent_since_ms.remove(worker);
        } else {
            let link = leader.worker_link(worker);
            let since = link.map_or(now.monotonic_ms, |link| link.last_seen_ms);
            let silent_since_ms = &mut leader.observed.silent_since_ms;
            silent_since_ms.entry(worker.clone()).or_insert(since);
        }
    }
    leader.observed.connected = connected;
    observe_health(&mut leader.observed, &leader.links);
    leader.observed.wall_ms = stamp_ms;
    // A worker whose new registration has not been applied yet may offer fewer devices than the
    // state shows.
    let is_registered = |link: &Link| state.nodes.get(&link.worker) == Some(&link.node);
    let links = leader.links.iter().map(|(_, link)| link);
    let is_unavailable = |link: &&Link| link.is_leaving || !is_registered(link);
    let leaving = links.filter(is_unavailable);
    leader.observed.leaving = leaving.map(|link| link.worker.clone()).collect();
    let shutting_down = leader.links.iter().filter(|(_, link)| link.is_leaving);
    let shutting_down = shutting_down.map(|(_, link)| link.worker.clone());
    leader.observed.shutting_down = shutting_down.collect();
    observe_worlds(leader, replicated);
}

pub(crate) fn observe_worlds(leader: &mut LeaderState, replicated: &Replicated) {
    leader.demands.take();
    let jobs = &replicated.state.jobs;
    let is_open = |name| jobs.get(name).is_some_and(|job| !job.has_ended());
    let tracked = leader.worlds.iter().filter(|(name, _)| is_open(*name));
    let tracked = tracked.map(|(job, world)| (job.clone(), world.observed.clone()));
    leader.observed.worlds = tracked.collect();
    let stopped = (replicated.progress.iter()).filter(|it| !it.1.stopped.is_empty());
    let stopped = stopped.map(|(job, progress)| {
        let ranks = progress.stopped.iter().copied().map(RankId);
        (job.clone(), ranks.collect())
    });
    leader.observed.stopped_ranks = stopped.collect();
}

/// Passes the results of the workers' health checks to the planner.
fn observe_health(observed: &mut Observed, links: &Links) {
    observed.unhealthy.clear();
    observed.checking.clear();
    for (_, link) in links.iter() {
        let workers = match &link.health {
            Some(health) if !health.failure.is_empty() => &mut observed.unhealthy,
            Some(health) if health.is_checking => &mut observed.checking,
            _ => continue,
        };
        workers.insert(link.worker.clone());
    }
}

/// Keeps new processes off the workers on which jobs fail at their start. Returns the command
/// that drains one, or lifts such a drain.
pub(crate) fn avoid_failing_workers(
    leader: &mut LeaderState,
    state: &ClusterState,
    now_ms: u64,
) -> Option<Command> {
    let suspects = (leader.start_failures).decide(state, &leader.observed, now_ms);
    leader.observed.leaving.extend(suspects.avoided);
    let last_failure_ms = leader.start_failures.last_failure_ms();
    (leader.observed.last_failure_ms).clone_from(last_failure_ms);
    leader.failing_workers = suspects.failing_for_several_users;
    suspects.command
}

/// Keeps new processes off the machines of pools that have used their daily budget.
pub(crate) fn enforce_budgets(
    leader: &mut LeaderState,
    replicated: &Replicated,
    timeouts: Timeouts,
    now: Now,
) {
    leader.observed.over_budget.clear();
    let Some(report) = leader.pools_report(now) else {
        // The next plan must see the workers that an expired report has closed.
        leader.pools = None;
        return;
    };
    let is_exhausted =
        |it: &&v1::PoolStatus| it.max_machine_ms.is_some_and(|ms| it.machine_ms >= ms);
    let exhausted = report.pools.iter().filter(is_exhausted);
    let exhausted = BTreeSet::from_iter(exhausted.map(|pool| pool.name.as_str()));
    if exhausted.is_empty() {
        return;
    }
    let tag = replicated.cluster_tag();
    let over_budget = replicated.state.nodes.keys().filter(|worker| {
        pools::pool_of(worker.as_str(), &tag).is_some_and(|pool| exhausted.contains(pool))
    });
    let over_budget = BTreeSet::from_iter(over_budget.cloned());
    // A job that has lost a process keeps its machines, so refusing it a restart saves nothing.
    let jobs = replicated.state.open_jobs();
    let jobs = jobs.filter(|(name, job)| leader.num_lost_ranks(name, job, now, timeouts) > 0);
    let devices = jobs.flat_map(|(_, job)| job.occupied_devices());
    let recovering: BTreeSet<&WorkerName> = devices.map(|(worker, _)| worker).collect();
    let closed = over_budget.iter().filter(|it| !recovering.contains(it));
    let closed = Vec::from_iter(closed.cloned());
    leader.observed.leaving.extend(closed);
    leader.observed.over_budget = over_budget;
}

/// Restarts all timeouts after this process was stalled. Missed heartbeats then do not mean that
/// other processes have failed.
pub(crate) fn restart_timeouts(leader: &mut LeaderState, now: Now) {
    for (_, link) in leader.links.iter_mut() {
        link.last_seen_ms = now.monotonic_ms;
    }
    for since in leader.observed.silent_since_ms.values_mut() {
        *since = now.monotonic_ms;
    }
    for world in leader.worlds.values_mut() {
        if let Some(since) = &mut world.observed.closing_since_ms {
            *since = now.monotonic_ms;
        }
    }
}
