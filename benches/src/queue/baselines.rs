//! The schedulers that Muster is compared with. They run every job at its requested size.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::assumptions::{MIN_RUN_S, time_limit_s};
use super::replay::{Cluster, Event, Scheduler};

/// A simple model of a common scheduling policy.
pub(super) enum Baseline<'a> {
    /// Jobs start strictly in submission order.
    Fifo,
    /// EASY backfill: a later job starts early if that cannot delay the first waiting job.
    Backfill,
    /// Jobs within their team's quota start first, and kill jobs that borrow GPUs. The other GPUs
    /// are assigned by EASY backfill. The map has the quota of each team.
    Kill(BTreeMap<&'a str, u32>),
}

impl Scheduler for Baseline<'_> {
    fn schedule(&mut self, cluster: &mut Cluster<'_>, _: &[Event]) -> Result<(), String> {
        if let Baseline::Kill(quotas) = self {
            reclaim(cluster, quotas)?;
        }
        while let Some(&first) = cluster.waiting.first() {
            if size(cluster, first) > cluster.free.len() {
                return match self {
                    Baseline::Fifo => Ok(()),
                    Baseline::Backfill | Baseline::Kill(_) => backfill(cluster, first),
                };
            }
            start(cluster, first)?;
        }
        Ok(())
    }
}

fn size(cluster: &Cluster<'_>, index: usize) -> usize {
    cluster.trace[index].num_gpus as usize
}

fn limit_s(cluster: &Cluster<'_>, index: usize) -> u64 {
    time_limit_s(&cluster.trace[index], cluster.trace[index].num_gpus)
}

fn start(cluster: &mut Cluster<'_>, index: usize) -> Result<(), String> {
    let gpus = cluster.pick_free(size(cluster, index));
    cluster.start(index, gpus, cluster.jobs[index].saved_work)
}

/// Starts the jobs that end before the reservation of `first`, or fit beside it.
fn backfill(cluster: &mut Cluster<'_>, first: usize) -> Result<(), String> {
    let mut releases: BTreeMap<u64, usize> = BTreeMap::new();
    for &index in &cluster.running {
        let end_s = cluster.jobs[index].started_s + limit_s(cluster, index);
        *releases.entry(end_s).or_default() += size(cluster, index);
    }
    let mut num_free = cluster.free.len();
    let reservation = releases.into_iter().find_map(|(end_s, num_released)| {
        num_free += num_released;
        Some((end_s, num_free.checked_sub(size(cluster, first))?))
    });
    let (reserved_s, mut num_spare) = reservation.ok_or("a job is larger than the cluster")?;
    for index in Vec::from_iter(cluster.waiting.iter().copied()) {
        let needed = size(cluster, index);
        let ends_in_time = cluster.now_s + limit_s(cluster, index) <= reserved_s;
        if needed <= cluster.free.len() && (ends_in_time || needed <= num_spare) {
            num_spare -= if ends_in_time { 0 } else { needed };
            start(cluster, index)?;
        }
    }
    Ok(())
}

/// Starts the waiting jobs that fit in their team's quota, killing other jobs where necessary.
fn reclaim(cluster: &mut Cluster<'_>, quotas: &BTreeMap<&str, u32>) -> Result<(), String> {
    let trace = cluster.trace;
    let team = |index: usize| trace[index].team.as_str();
    // The GPUs that each team uses above its quota; negative if it is below.
    let quotas = quotas
        .iter()
        .map(|(team, quota)| (*team, -i64::from(*quota)));
    let mut borrowed: BTreeMap<&str, i64> = quotas.collect();
    for &index in &cluster.running {
        *borrowed.entry(team(index)).or_default() += i64::from(trace[index].num_gpus);
    }
    for index in Vec::from_iter(cluster.waiting.iter().copied()) {
        let needed = i64::from(trace[index].num_gpus);
        if borrowed[team(index)] + needed > 0 {
            continue;
        }
        let Some(victims) = choose_victims(cluster, size(cluster, index), borrowed.clone()) else {
            continue;
        };
        for victim in victims {
            cluster.kill(victim);
            *borrowed.entry(team(victim)).or_default() -= i64::from(trace[victim].num_gpus);
        }
        start(cluster, index)?;
        *borrowed.entry(team(index)).or_default() += needed;
    }
    Ok(())
}

/// Chooses the most recently started jobs of teams above their quota until `needed` GPUs are free,
/// and then spares the victims that are not needed after all.
fn choose_victims<'a>(
    cluster: &Cluster<'a>,
    needed: usize,
    mut borrowed: BTreeMap<&'a str, i64>,
) -> Option<Vec<usize>> {
    let mut victims = Vec::new();
    let mut num_free = cluster.free.len();
    if num_free >= needed {
        return Some(victims);
    }
    let mut candidates = Vec::from_iter(cluster.running.iter().copied());
    candidates.retain(|index| cluster.jobs[*index].started_s + MIN_RUN_S <= cluster.now_s);
    candidates.sort_by_key(|index| Reverse((cluster.jobs[*index].started_s, *index)));
    for index in candidates {
        let job = &cluster.trace[index];
        let borrowed = borrowed.entry(&job.team).or_default();
        if num_free < needed && *borrowed > 0 {
            *borrowed -= i64::from(job.num_gpus);
            num_free += size(cluster, index);
            victims.push(index);
        }
    }
    let mut num_spare = num_free.checked_sub(needed)?;
    victims.reverse();
    victims.retain(|index| {
        let remaining = num_spare.checked_sub(size(cluster, *index));
        num_spare = remaining.unwrap_or(num_spare);
        remaining.is_none()
    });
    Some(victims)
}
