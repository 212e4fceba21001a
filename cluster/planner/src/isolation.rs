//! Keeps a job off a machine with a bad link between its programs.
//!
//! The ranks find that machine, and report it when they close their world. Its state is valid and
//! its ranks are reachable, so the job leaves it as it leaves a draining worker. If the ranks
//! have tested the link themselves, they repeat that within seconds, so the job tries the machine
//! again at growing intervals. A search by the programs takes minutes, and is repeated only if the
//! job cannot continue otherwise.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::{RankId, WorkerName};
use muster_cluster::state::{ClusterState, World};

use super::observed_world::ObservedWorld;

/// The time that a job waits for other machines before it tries those that it has left.
const RETRY_AFTER_MS: u64 = 600_000;

/// Replaces [`RETRY_AFTER_MS`] if link tests have blamed several machines, since an earlier test
/// may have blamed the wrong end of a link.
const DOUBT_AFTER_MS: u64 = 2_000;

/// The first of the growing intervals, and the number of times that it is doubled.
const FIRST_RETEST_MS: u64 = 120_000;
const MAX_DOUBLINGS: u32 = 5;

/// The workers whose machines had a bad link in an earlier world.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Isolations {
    /// The time at which the job tries each worker again, if it does.
    ends_ms: BTreeMap<WorkerName, Option<u64>>,
    /// The number of times that the job has left a machine.
    count: u32,
}

impl Isolations {
    pub(super) fn contains(&self, worker: &WorkerName) -> bool {
        self.ends_ms.contains_key(worker)
    }

    /// Whether any isolation ends by itself.
    pub(super) fn has_timer(&self) -> bool {
        self.ends_ms.values().any(Option::is_some)
    }

    fn current(&self, now_ms: u64) -> impl Iterator<Item = (&WorkerName, &Option<u64>)> {
        let all = self.ends_ms.iter();
        all.filter(move |(_, end_ms)| end_ms.is_none_or(|end_ms| now_ms < end_ms))
    }
}

/// Returns the addresses of the machines that a job avoids.
pub(super) fn hosts<'a>(
    observed: &ObservedWorld,
    world: &World,
    state: &'a ClusterState,
    now_ms: u64,
) -> BTreeSet<&'a str> {
    let waited_ms = now_ms.saturating_sub(observed.closing_since_ms.unwrap_or(now_ms));
    let reported = reported_workers(observed, world);
    // Another dead link suggests that an earlier test has blamed the wrong one of two machines.
    let doubts_tests = !reported.is_empty() && waited_ms >= DOUBT_AFTER_MS;
    let workers = observed
        .isolations
        .current(now_ms)
        .filter(|(_, end_ms)| end_ms.is_none() || !doubts_tests)
        .map(|(worker, _)| worker)
        .filter(|_| waited_ms < RETRY_AFTER_MS);
    let workers = workers.chain(reported);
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
) -> Isolations {
    let current = observed.isolations.current(now_ms);
    let mut ends_ms: BTreeMap<_, _> = current
        .map(|(worker, end_ms)| (worker.clone(), *end_ms))
        .collect();
    let mut count = observed.isolations.count;
    let mut reports = observed.close_reports.values();
    let was_tested =
        reports.any(|report| !report.isolated.is_empty() && report.lost == report.isolated);
    let end_ms = was_tested.then(|| now_ms + (FIRST_RETEST_MS << count.min(MAX_DOUBLINGS)));
    let reported = reported_workers(observed, old);
    ends_ms.extend(reported.iter().map(|&worker| (worker.clone(), end_ms)));
    for (rank, placement) in (0u32..).map(RankId).zip(&new.ranks) {
        // A rank without segments only hands over those that it had.
        if ends_ms.contains_key(&placement.location.worker)
            && (new.segments.is_empty() || new.segments.iter().any(|holders| holders.has(rank)))
        {
            ends_ms.remove(&placement.location.worker);
        }
    }
    if reported.iter().any(|worker| ends_ms.contains_key(*worker)) {
        count = count.saturating_add(1);
    }
    Isolations { ends_ms, count }
}

fn reported_workers<'a>(observed: &ObservedWorld, world: &'a World) -> BTreeSet<&'a WorkerName> {
    let reports = observed.close_reports.values();
    let ranks = reports.flat_map(|report| &report.isolated);
    let placements = ranks.filter_map(|rank| world.ranks.get(rank.0 as usize));
    placements.map(|rank| &rank.location.worker).collect()
}
