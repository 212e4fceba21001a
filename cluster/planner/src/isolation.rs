//! Keeps a job off a machine with a bad link between its programs.
//!
//! The ranks find that machine, and report it when they close their world. Its state is valid and
//! its ranks are reachable, so the job leaves it as it leaves a draining worker. A standby cannot
//! test the link, so the job tries the machine again only if it cannot continue otherwise.

use std::collections::BTreeSet;

use muster_cluster::ids::{RankId, WorkerName};
use muster_cluster::state::{ClusterState, World};

use super::observed_world::ObservedWorld;

/// The time that a job waits for other machines before it tries those that it has left.
const RETRY_AFTER_MS: u64 = 600_000;

/// Returns the addresses of the machines that a job avoids.
pub(super) fn hosts<'a>(
    observed: &ObservedWorld,
    world: &World,
    state: &'a ClusterState,
    now_ms: u64,
) -> BTreeSet<&'a str> {
    let waited_ms = now_ms.saturating_sub(observed.closing_since_ms.unwrap_or(now_ms));
    let workers = observed
        .isolations
        .iter()
        .filter(|_| waited_ms < RETRY_AFTER_MS);
    let workers = workers.chain(reported_workers(observed, world));
    let nodes = workers.filter_map(|worker| state.nodes.get(worker));
    nodes.map(|node| node.host.as_str()).collect()
}

/// Returns the isolations in `new`, the world that succeeds `old`. An isolation ends if the job
/// cannot do without the worker.
pub(super) fn for_next_world(
    observed: &ObservedWorld,
    old: &World,
    new: &World,
) -> BTreeSet<WorkerName> {
    let mut isolations = observed.isolations.clone();
    isolations.extend(reported_workers(observed, old).into_iter().cloned());
    for (rank, placement) in (0u32..).map(RankId).zip(&new.ranks) {
        // A rank without segments only hands over those that it had.
        if isolations.contains(&placement.location.worker)
            && (new.segments.is_empty() || new.segments.iter().any(|holders| holders.has(rank)))
        {
            isolations.remove(&placement.location.worker);
        }
    }
    isolations
}

fn reported_workers<'a>(observed: &ObservedWorld, world: &'a World) -> BTreeSet<&'a WorkerName> {
    let reports = observed.close_reports.values();
    let ranks = reports.flat_map(|report| &report.isolated);
    let placements = ranks.filter_map(|rank| world.ranks.get(rank.0 as usize));
    placements.map(|rank| &rank.location.worker).collect()
}
