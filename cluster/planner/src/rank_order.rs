//! Gives the ranks of each machine consecutive numbers, for two kinds of job.
//!
//! Torchrun scripts and their libraries assume this, and that rank 0 stays on the machine that has
//! its files. Programs that reduce on their devices send one sum between machines for each subtree
//! that a machine holds, so its shards should be contiguous (ADR 45).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use muster_cluster::ids::{RankId, WorkerName};
use muster_cluster::state::{CatchUp, ClusterState, Job, World};

/// Orders the ranks of a script by machine. Machines are ordered by their first worker in
/// [`worker_order`]. Does nothing for other kinds of job.
pub(super) fn group_by_machine<T>(ranks: &mut [(&WorkerName, T)], job: &Job, state: &ClusterState) {
    if !job.spec.is_script() {
        return;
    }
    let host = |worker: &WorkerName| state.nodes.get(worker).map(|node| &node.host);
    let order = worker_order(ranks.iter().map(|(worker, _)| *worker).collect(), job);
    let positions: BTreeMap<&WorkerName, usize> = order.into_iter().zip(0..).collect();
    ranks.sort_by_key(|(worker, _)| positions[worker]);
    let mut first_workers = BTreeMap::new();
    for (worker, _) in ranks.iter() {
        first_workers
            .entry(host(worker))
            .or_insert(positions[worker]);
    }
    ranks.sort_by_key(|(worker, _)| first_workers[&host(worker)]);
}

/// Orders the workers of a script's next world. If its files move with its ranks, a worker keeps its
/// place, and a new worker or else the last one takes that of a lost one. Others are ordered by name.
fn worker_order<'a>(mut workers: BTreeSet<&'a WorkerName>, job: &Job) -> Vec<&'a WorkerName> {
    let previous = job.ledger.last().filter(|_| job.outputs.is_enabled);
    let previous = previous.iter().flat_map(|world| &world.ranks);
    let mut previous = Vec::from_iter(previous.map(|rank| &rank.location.worker));
    previous.dedup();
    let mut places = VecDeque::from_iter(previous.into_iter().map(|it| workers.take(it)));
    let mut order = Vec::new();
    while let Some(place) = places.pop_front() {
        let last = || std::iter::from_fn(|| places.pop_back()).flatten().next();
        order.extend(place.or_else(|| workers.pop_first()).or_else(last));
    }
    order.extend(workers);
    order
}

/// Returns the indices of ranks on `workers` in an order that makes each machine's shards
/// contiguous. Rank 0 and the order within a machine are preserved. The order changes only for a
/// program that may reduce on its devices.
pub(super) fn contiguous_order<'a>(
    workers: impl ExactSizeIterator<Item = &'a WorkerName>,
    job: &Job,
    state: &ClusterState,
) -> Vec<usize> {
    let mut order: Vec<usize> = (0..workers.len()).collect();
    if job.spec.has_resident_state() {
        let hosts = workers.map(|worker| state.nodes.get(worker).map(|node| &node.host));
        let mut first_ranks = BTreeMap::new();
        let first_rank = |(rank, host)| *first_ranks.entry(host).or_insert(rank);
        let keys: Vec<usize> = hosts.enumerate().map(first_rank).collect();
        order.sort_by_key(|rank| keys[*rank]);
    }
    order
}

/// Renumbers a world's ranks in their [`contiguous_order`]. Each process keeps its segments and
/// its part in the recovery.
pub(super) fn regroup(world: &mut World, job: &Job, state: &ClusterState) {
    let workers = world.ranks.iter().map(|rank| &rank.location.worker);
    let order = contiguous_order(workers, job, state);
    if order.is_sorted() {
        return;
    }
    let numbers: BTreeMap<usize, u32> = order.iter().copied().zip(0..).collect();
    let update = |rank: &mut RankId| rank.0 = numbers[&(rank.0 as usize)];
    world.ranks = order.iter().map(|old| world.ranks[*old].clone()).collect();
    for holders in &mut world.segments {
        update(&mut holders.owner);
        holders.shadow.iter_mut().for_each(update);
    }
    let Some(plan) = &mut world.recovery else {
        return;
    };
    plan.parts = order.iter().map(|old| plan.parts[*old].clone()).collect();
    for part in &mut plan.parts {
        match &mut part.catch_up {
            Some(CatchUp::Reduced { from }) => update(from),
            Some(CatchUp::State { from }) => from.iter_mut().for_each(update),
            None => {}
        }
    }
    for transfer in &mut plan.moves {
        update(&mut transfer.from);
        update(&mut transfer.to);
    }
}
