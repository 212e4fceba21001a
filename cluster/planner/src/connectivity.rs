//! Infers which ranks cannot reach each other, from the peers that they report as lost.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::{RankId, WorkerName};
use muster_cluster::state::World;

use super::observed_world::CloseReport;

/// The size of the largest world in which every pair of ranks is directly connected. This must
/// match the size limit of the flat topology in `muster_collective::topology`.
const MAX_FULLY_LINKED_RANKS: usize = 4;

/// Returns, for each reporting rank, the number of other reporting ranks that it cannot reach. In a
/// larger world, only some pairs are linked, so one broken link between two workers counts as
/// broken for every pair of ranks on those workers.
pub(super) fn count_broken_links<'a>(
    world: &World,
    reports: impl Iterator<Item = (RankId, &'a CloseReport)>,
) -> BTreeMap<RankId, usize> {
    let reports: BTreeMap<RankId, &CloseReport> = reports.collect();
    let worker = |rank: RankId| &world.ranks[rank.0 as usize].location.worker;
    let mut by_worker: BTreeMap<&WorkerName, Vec<RankId>> = BTreeMap::new();
    for rank in reports.keys() {
        by_worker.entry(worker(*rank)).or_default().push(*rank);
    }
    let mut pairs = BTreeSet::new();
    for (rank, report) in &reports {
        let lost = report.lost.iter();
        for other in lost.filter(|other| *other != rank && reports.contains_key(other)) {
            let is_whole_worker =
                world.ranks.len() > MAX_FULLY_LINKED_RANKS && worker(*rank) != worker(*other);
            let side = |rank: RankId| {
                if is_whole_worker {
                    by_worker[worker(rank)].clone()
                } else {
                    vec![rank]
                }
            };
            for from in side(*rank) {
                pairs.extend(side(*other).iter().flat_map(|&to| [(from, to), (to, from)]));
            }
        }
    }
    let mut counts: BTreeMap<RankId, usize> = reports.keys().map(|rank| (*rank, 0)).collect();
    for (rank, _) in pairs {
        *counts.entry(rank).or_default() += 1;
    }
    counts
}
