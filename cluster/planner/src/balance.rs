//! Balances the logical shards across the ranks of a world, so that a slower rank gets fewer.
//!
//! The assignment affects the duration of a step but not its results.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use muster_cluster::ids::ProcessId;
use muster_cluster::state::Phase;
use muster_cluster::tree::{self, IndexRange};

use super::rank_status::RunningJob;
use super::straggler::MIN_STEPS;

/// Rebalancing is worthwhile if it cuts the slowest rank's compute time to at most this percentage.
const WORTHWHILE_PERCENT: u64 = 90;

/// The time, in multiples of the failure detection timeout, for which an imbalance must persist
/// before the world is replaced to fix it.
const PERSISTENCE_PERIODS: u64 = 5;

/// Splits `0..num_shards` into contiguous ranges for processes that take `shard_us` per shard. The
/// ranges are equal unless weighting them by speed is worthwhile. A process without a measurement
/// (`None`) is assumed to be as slow as the slowest measured process.
pub(super) fn assign(num_shards: u32, shard_us: &[Option<u32>]) -> Vec<IndexRange> {
    let size = u32::try_from(shard_us.len()).unwrap_or(u32::MAX);
    let equal = tree::split_evenly(num_shards, size)
        .expect("workers.max is checked to be at most num_shards, and min to be at least 1");
    let slowest = shard_us.iter().flatten().copied().max();
    let Some(slowest) = slowest.filter(|slowest| *slowest > 0) else {
        return equal;
    };
    let shard_us: Vec<u64> = shard_us
        .iter()
        .map(|shard_us| u64::from(shard_us.unwrap_or(slowest).max(1)))
        .collect();
    if !may_be_worthwhile(num_shards, &shard_us, step_time(&equal, &shard_us)) {
        return equal;
    }
    let by_speed = split_by_speed(num_shards, &shard_us);
    if is_worthwhile(
        step_time(&by_speed, &shard_us),
        step_time(&equal, &shard_us),
    ) {
        by_speed
    } else {
        equal
    }
}

/// An imbalance that is worth fixing.
pub(super) struct Imbalance {
    /// Whether the imbalance has lasted long enough to justify a new world.
    pub(super) is_persistent: bool,
    pub(super) reason: String,
}

/// Checks whether the shards of a healthy world should be rebalanced.
pub(super) fn find_imbalance(running: &RunningJob<'_>) -> Option<Imbalance> {
    let world = running.job.world.as_ref()?;
    let speed = &running.observed_world?.speed;
    if !matches!(running.job.phase, Phase::Running) || speed.num_steps < MIN_STEPS {
        return None;
    }
    let measured = speeds(running, world.ranks.iter().map(|rank| rank.process));
    let shard_us = measured.iter().map(|shard_us| shard_us.map(u64::from));
    let shard_us: Vec<u64> = shard_us.collect::<Option<_>>()?;
    // Replica groups assign their shards themselves.
    if running.job.spec.groups().is_some() {
        return None;
    }
    let num_shards = running.job.spec.num_shards;
    let current_ranges: Vec<IndexRange> = world.ranks.iter().map(|rank| rank.shards).collect();
    let current_us = step_time(&current_ranges, &shard_us);
    if !may_be_worthwhile(num_shards, &shard_us, current_us) {
        return None;
    }
    let rebalanced_us = step_time(&assign(num_shards, &measured), &shard_us);
    if !is_worthwhile(rebalanced_us, current_us) {
        return None;
    }
    let since = speed.imbalanced_since_ms.unwrap_or(running.now_ms);
    let is_persistent =
        running.now_ms.saturating_sub(since) >= PERSISTENCE_PERIODS * running.timeouts.detect_ms;
    let reason = format!(
        "rebalancing shards to the faster ranks, which cuts the compute time per step from \
         {current_us} us to {rebalanced_us} us"
    );
    Some(Imbalance {
        is_persistent,
        reason,
    })
}

/// Returns the microseconds per shard of each process, if measured.
pub(super) fn speeds(
    running: &RunningJob<'_>,
    processes: impl Iterator<Item = ProcessId>,
) -> Vec<Option<u32>> {
    let timings = running
        .observed_world
        .map(|observations| &observations.speed.timings);
    let timing = |process| timings.and_then(|timings| timings.get(&process));
    let shard_us = processes.map(|process| timing(process).map(|timing| timing.computing_us));
    shard_us
        .map(|shard_us| shard_us.filter(|shard_us| *shard_us > 0))
        .collect()
}

/// Returns the compute time of a step, which is that of the slowest rank.
fn step_time(ranges: &[IndexRange], shard_us: &[u64]) -> u64 {
    let ranks = ranges.iter().zip(shard_us);
    let times = ranks.map(|(range, shard_us)| u64::from(range.num_shards()) * shard_us);
    times.max().unwrap_or_default()
}

fn is_worthwhile(rebalanced_us: u64, current_us: u64) -> bool {
    rebalanced_us * 100 <= current_us * WORTHWHILE_PERCENT
}

/// Returns whether rebalancing could be worthwhile in the best case, in which shards can be split
/// into fractions.
fn may_be_worthwhile(num_shards: u32, shard_us: &[u64], current_us: u64) -> bool {
    // The total throughput of all ranks, in shards per 1,000 seconds. Times are clamped to at least
    // one microsecond per shard.
    let rate: u64 = shard_us
        .iter()
        .map(|shard_us| 1_000_000_000 / shard_us.max(&1))
        .sum();
    let lower_bound = u64::from(num_shards) * 1_000_000_000 / rate.max(1);
    is_worthwhile(lower_bound, current_us)
}

/// Gives each rank one shard, and each remaining shard to the rank that would finish it first.
fn split_by_speed(num_shards: u32, shard_us: &[u64]) -> Vec<IndexRange> {
    let mut counts = vec![1u32; shard_us.len()];
    let mut next: BinaryHeap<Reverse<(u64, usize)>> = shard_us
        .iter()
        .enumerate()
        .map(|(rank, shard_us)| Reverse((2 * shard_us, rank)))
        .collect();
    let num_left = num_shards.saturating_sub(u32::try_from(shard_us.len()).unwrap_or(u32::MAX));
    for _ in 0..num_left {
        let Some(Reverse((_, rank))) = next.pop() else {
            break;
        };
        counts[rank] += 1;
        next.push(Reverse((
            u64::from(counts[rank] + 1) * shard_us[rank],
            rank,
        )));
    }
    let mut start = 0;
    let ranges = counts.into_iter().map(|count| {
        let range = IndexRange::new(start, start + count);
        start = range.end;
        range
    });
    ranges.collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn format_split(num_shards: u32, shard_us: &[Option<u32>]) -> String {
        let ranges = assign(num_shards, shard_us).into_iter();
        ranges
            .map(|range| range.to_string())
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn slow_rank_gets_fewer_shards_if_the_gain_is_worthwhile() {
        assert_eq!(format_split(8, &[Some(100), Some(100)]), "0..4 4..8");
        assert_eq!(format_split(8, &[Some(100), Some(300)]), "0..6 6..8");
        assert_eq!(
            format_split(8, &[Some(10_000), Some(1)]),
            "0..1 1..8",
            "every rank gets at least one shard"
        );
        assert_eq!(
            format_split(8, &[Some(100), Some(130)]),
            "0..4 4..8",
            "moving a shard gains nothing"
        );
        assert_eq!(
            format_split(64, &[Some(100), Some(115)]),
            "0..32 32..64",
            "the gain is below 10%"
        );
        assert_eq!(format_split(64, &[Some(100), Some(150)]), "0..39 39..64");
    }

    #[test]
    fn unmeasured_rank_is_assumed_to_be_slow() {
        assert_eq!(format_split(8, &[None, None]), "0..4 4..8");
        assert_eq!(
            format_split(8, &[Some(100), None, Some(300)]),
            "0..6 6..7 7..8"
        );
        assert_eq!(format_split(8, &[Some(0), Some(0)]), "0..4 4..8");
    }

    proptest! {
        #[test]
        fn every_assignment_is_complete_and_no_slower_than_an_equal_split(
            shard_us in prop::collection::vec(prop::option::of(0u32..100_000), 1..20),
            extra_shards in 0u32..100,
        ) {
            let size = u32::try_from(shard_us.len()).unwrap();
            let ranges = assign(size + extra_shards, &shard_us);
            prop_assert!(tree::is_partition(size + extra_shards, &ranges));
            prop_assert_eq!(ranges.len(), shard_us.len());
            let slowest = shard_us.iter().flatten().max().copied().unwrap_or(1).max(1);
            let shard_us: Vec<u64> = shard_us.iter().map(|shard_us| u64::from(shard_us.unwrap_or(slowest).max(1))).collect();
            let equal = tree::split_evenly(size + extra_shards, size).unwrap();
            prop_assert!(step_time(&ranges, &shard_us) <= step_time(&equal, &shard_us));
        }

        /// Compares with a brute-force search over two or three ranks.
        #[test]
        fn assignment_by_speed_is_optimal(shard_us in prop::collection::vec(1u64..1_000, 2..4), extra_shards in 0u32..9) {
            let size = u32::try_from(shard_us.len()).unwrap();
            let num_shards = size + extra_shards;
            let actual = step_time(&split_by_speed(num_shards, &shard_us), &shard_us);
            let mut best = u64::MAX;
            let max = num_shards - size + 1;
            for first in 1..=max {
                for second in 1..=max {
                    let counts: Vec<u32> = match shard_us.len() {
                        2 if first + second == num_shards => vec![first, second],
                        3 if first + second < num_shards => vec![first, second, num_shards - first - second],
                        _ => continue,
                    };
                    let times = counts.iter().zip(&shard_us).map(|(count, shard_us)| u64::from(*count) * shard_us);
                    best = best.min(times.max().unwrap());
                }
            }
            prop_assert_eq!(actual, best);
        }
    }
}
