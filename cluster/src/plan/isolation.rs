//! Keeps a job off a machine with a bad link between its programs.
//!
//! The ranks find that machine, and report it when they close their world. Its state is valid and
//! its ranks are reachable, so the job leaves it as it leaves a draining worker. A standby cannot
//! test the link, so the job tries the machine again only after a long pause.

use std::collections::{BTreeMap, BTreeSet};

use super::observed_world::ObservedWorld;
use crate::ids::{RankId, WorkerName};
use crate::state::{ClusterState, World};

/// The time for which a job first avoids a machine. It doubles with each further report.
const FIRST_PAUSE_MS: u64 = 3_600_000;

/// A period in which a job avoids a worker's machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Isolation {
    pause_ms: u64,
    until_ms: u64,
}

/// Returns the addresses of the machines that a job avoids.
pub(super) fn hosts<'a>(
    observed: &ObservedWorld,
    world: &World,
    state: &'a ClusterState,
    now_ms: u64,
) -> BTreeSet<&'a str> {
    let earlier = observed.isolations.iter();
    let earlier = earlier.filter(|(_, isolation)| now_ms < isolation.until_ms);
    let workers = earlier.map(|(worker, _)| worker);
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
    now_ms: u64,
) -> BTreeMap<WorkerName, Isolation> {
    let mut isolations = observed.isolations.clone();
    for worker in reported_workers(observed, old) {
        let isolation = isolations.entry(worker.clone()).or_default();
        if isolation.until_ms <= now_ms {
            isolation.pause_ms = isolation.pause_ms.saturating_mul(2).max(FIRST_PAUSE_MS);
            isolation.until_ms = now_ms.saturating_add(isolation.pause_ms);
        }
    }
    for (rank, placement) in (0u32..).map(RankId).zip(&new.ranks) {
        // A rank without segments only hands over those that it had.
        if let Some(isolation) = isolations.get_mut(&placement.location.worker)
            && (new.segments.is_empty() || new.segments.iter().any(|holders| holders.has(rank)))
        {
            isolation.until_ms = 0;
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
