//! Assigns the logical shards to the ranks of a world. A slower rank gets fewer, and each machine
//! gets shards that cause little traffic. Where the two conflict, measured times decide (ADR 72).
//!
//! The assignment affects the duration of a step but not its results.

use std::collections::BTreeMap;

use muster_cluster::job::{Reduction, keys};
use muster_cluster::state::{ClusterState, Job, Phase, Placement};
use muster_cluster::tree::{self, IndexRange};

use super::alignment::{self, split_by_speed};
use super::rank_status::RunningJob;
use super::straggler::{MIN_STEPS, WorldTimings};

/// Rebalancing is worthwhile if it cuts the slowest rank's compute time to at most this percentage.
const WORTHWHILE_PERCENT: u64 = 90;

/// The same for the sum of that time and the wait for the network, if the traffic changes.
const WORTHWHILE_WITH_NETWORK_PERCENT: u64 = 95;

/// The time, in multiples of the failure detection timeout, for which an imbalance must persist
/// before the world is replaced to fix it.
const PERSISTENCE_PERIODS: u64 = 5;

/// Sets the shards of a world's `ranks`. `speed` has the measurements of the job's current world.
pub(super) fn assign(
    ranks: &mut [Placement],
    job: &Job,
    state: &ClusterState,
    speed: Option<&WorldTimings>,
) {
    let counts = Costs::new(ranks, job, state, speed).best_counts(job.spec.num_shards);
    let mut start = 0;
    for (rank, count) in ranks.iter_mut().zip(counts) {
        rank.shards = IndexRange::new(start, start + count);
        start = rank.shards.end;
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
    // Replica groups assign their shards themselves.
    if running.job.spec.groups().is_some() {
        return None;
    }
    let is_measured = |rank: &Placement| measured_shard_us(Some(speed), rank).is_some();
    if !world.ranks.iter().all(is_measured) {
        return None;
    }
    let costs = Costs::new(&world.ranks, running.job, running.state, Some(speed));
    let reason = costs.reason_to_rebalance(&shard_counts(&world.ranks))?;
    let since = speed.imbalanced_since_ms.unwrap_or(running.now_ms);
    let is_persistent =
        running.now_ms.saturating_sub(since) >= PERSISTENCE_PERIODS * running.timeouts.detect_ms;
    Some(Imbalance {
        is_persistent,
        reason,
    })
}

/// Predicts the duration of a step from the number of shards of each rank, its *counts*.
#[derive(Debug)]
struct Costs {
    /// The time that each rank takes per shard. It is 1 for all if none was measured.
    shard_us: Vec<u64>,
    /// The number of consecutive ranks on each machine.
    machine_sizes: Vec<usize>,
    /// The measured waits for the network with these ranks, by the traffic that caused them.
    waits_us: BTreeMap<u64, u64>,
    /// The traffic of the latest of those measurements.
    latest_traffic: Option<u64>,
}

impl Costs {
    /// A rank without a measurement is assumed to be as slow as the slowest measured one.
    fn new(
        ranks: &[Placement],
        job: &Job,
        state: &ClusterState,
        speed: Option<&WorldTimings>,
    ) -> Self {
        let measured = ranks.iter().map(|rank| measured_shard_us(speed, rank));
        let host = |rank: &Placement| {
            state
                .nodes
                .get(&rank.location.worker)
                .map(|node| &node.host)
        };
        // The traffic of these jobs does not depend on the subtrees.
        let is_exempt = job.spec.workers.partition.is_partitioned()
            || job
                .spec
                .work
                .table
                .is(keys::train::REDUCTION, Reduction::Fast);
        let machines = ranks.chunk_by(|a, b| is_exempt || host(a) == host(b));
        let mut costs = Self::without_waits(measured.collect(), machines.map(<[_]>::len).collect());
        let processes = |ranks: &[Placement]| ranks.iter().map(|it| it.process).collect::<Vec<_>>();
        if let (Some(world), Some(speed)) = (&job.world, speed)
            && costs.machine_sizes.len() > 1
            && processes(&world.ranks) == processes(ranks)
        {
            let current = shard_counts(&world.ranks);
            let (latest, earlier): (Vec<_>, Vec<_>) = speed
                .reduction_waits_us
                .iter()
                .partition(|(counts, _)| **counts == current);
            for (counts, wait_us) in earlier.into_iter().chain(latest) {
                costs.record_wait(counts, u64::from(*wait_us));
            }
        }
        costs
    }

    fn without_waits(measured: Vec<Option<u64>>, machine_sizes: Vec<usize>) -> Self {
        let slowest = measured.iter().flatten().copied().max().unwrap_or(1);
        let shard_us = measured.into_iter().map(|us| us.unwrap_or(slowest));
        Self {
            shard_us: shard_us.collect(),
            machine_sizes,
            waits_us: BTreeMap::new(),
            latest_traffic: None,
        }
    }

    fn record_wait(&mut self, counts: &[u32], wait_us: u64) {
        let traffic = self.traffic(counts);
        self.waits_us.insert(traffic, wait_us);
        self.latest_traffic = Some(traffic);
    }

    /// Returns the counts with the shortest expected step, and of those the one with least traffic.
    fn best_counts(&self, num_shards: u32) -> Vec<u32> {
        let (balanced, shard_us) = self.balance_compute(num_shards);
        if alignment::is_aligned(&balanced, &self.machine_sizes) {
            return balanced;
        }
        let balanced_time = compute_us(&balanced, &shard_us);
        let mut candidates = alignment::divisions(&balanced, &shard_us, &self.machine_sizes);
        candidates.insert(0, balanced);
        // Small differences between the ranks' speeds are noise, and must not outweigh the traffic.
        let balanced_us = compute_us(&candidates[0], &self.shard_us);
        let score = |counts: &Vec<u32>| {
            let time = u128::from(compute_us(counts, &shard_us));
            let expected_us = time * u128::from(balanced_us) / u128::from(balanced_time);
            let wait_us = u128::from(self.wait_us(counts));
            (expected_us + wait_us, self.traffic(counts))
        };
        let best = candidates.into_iter().min_by_key(score);
        best.expect("the balanced counts are a candidate")
    }

    /// Returns counts that are equal unless weighting them by speed is worthwhile, together with
    /// the relative times per shard that they assume.
    fn balance_compute(&self, num_shards: u32) -> (Vec<u32>, Vec<u64>) {
        let size = u32::try_from(self.shard_us.len()).unwrap_or(u32::MAX);
        let equal = tree::split_evenly(num_shards, size)
            .expect("workers.max is checked to be at most num_shards, and min to be at least 1");
        let equal: Vec<u32> = equal.into_iter().map(IndexRange::num_shards).collect();
        if self.may_compute_faster(&equal) {
            let by_speed = split_by_speed(num_shards, &self.shard_us);
            let by_speed_us = compute_us(&by_speed, &self.shard_us);
            if is_worthwhile(by_speed_us, compute_us(&equal, &self.shard_us)) {
                return (by_speed, self.shard_us.clone());
            }
        }
        (equal, vec![1; self.shard_us.len()])
    }

    /// Describes the gain of the best counts over the `current` ones, if it is worthwhile.
    fn reason_to_rebalance(&self, current: &[u32]) -> Option<String> {
        if alignment::is_aligned(current, &self.machine_sizes) && !self.may_compute_faster(current)
        {
            return None;
        }
        let best = self.best_counts(current.iter().sum());
        let current_us = compute_us(current, &self.shard_us);
        let best_us = compute_us(&best, &self.shard_us);
        let wait_us = self.wait_us(current);
        let best_wait_us = self.wait_us(&best);
        if best_wait_us >= wait_us && !is_worthwhile(best_us, current_us) {
            return None;
        }
        if best_wait_us == wait_us {
            return Some(format!(
                "rebalancing shards to the faster ranks, which cuts the compute time per step from \
                 {current_us} us to {best_us} us"
            ));
        }
        let current_us = current_us + wait_us;
        let best_us = best_us + best_wait_us;
        (best_us * 100 <= current_us * WORTHWHILE_WITH_NETWORK_PERCENT).then(|| {
            format!(
                "rebalancing shards among the machines, which cuts the time for computing and \
                 sending gradients from {} ms to about {} ms per step",
                current_us / 1000,
                best_us / 1000
            )
        })
    }

    /// Returns whether rebalancing could be worthwhile in the best case, in which shards can be
    /// split into fractions.
    fn may_compute_faster(&self, counts: &[u32]) -> bool {
        // The total throughput of all ranks, in shards per 1,000 seconds.
        let rates = self.shard_us.iter().map(|us| 1_000_000_000 / us);
        let num_shards = u64::from(counts.iter().sum::<u32>());
        let lower_bound = num_shards * 1_000_000_000 / rates.sum::<u64>().max(1);
        is_worthwhile(lower_bound, compute_us(counts, &self.shard_us))
    }

    /// Returns the measured wait for the network, or else an estimate from the latest measurement.
    /// An estimate is tried at most once, because its measurement then replaces it.
    fn wait_us(&self, counts: &[u32]) -> u64 {
        let Some(latest_traffic) = self.latest_traffic else {
            return 0;
        };
        let traffic = self.traffic(counts);
        if let Some(measured_us) = self.waits_us.get(&traffic) {
            return *measured_us;
        }
        // The backward pass of the last shard, about two thirds of it, hides some of the transfer.
        let hidden_us = self.shard_us.iter().max().map_or(0, |us| us * 2 / 3);
        let latest_transfer_us = self.waits_us[&latest_traffic] + hidden_us;
        (latest_transfer_us * traffic / latest_traffic).saturating_sub(hidden_us)
    }

    fn traffic(&self, counts: &[u32]) -> u64 {
        alignment::traffic(counts, &self.machine_sizes)
    }
}

fn measured_shard_us(speed: Option<&WorldTimings>, rank: &Placement) -> Option<u64> {
    let timing = speed?.timings.get(&rank.process)?;
    (timing.computing_us > 0).then_some(timing.computing_us.into())
}

fn shard_counts(ranks: &[Placement]) -> Vec<u32> {
    ranks.iter().map(|rank| rank.shards.num_shards()).collect()
}

/// Returns the compute time of a step, which is that of the slowest rank.
fn compute_us(counts: &[u32], shard_us: &[u64]) -> u64 {
    let ranks = counts.iter().zip(shard_us);
    let times = ranks.map(|(count, shard_us)| u64::from(*count) * shard_us);
    times.max().unwrap_or_default()
}

fn is_worthwhile(rebalanced_us: u64, current_us: u64) -> bool {
    rebalanced_us * 100 <= current_us * WORTHWHILE_PERCENT
}

/// Returns the number of shards of each rank in a new world whose machines have these numbers of
/// equally fast ranks.
///
/// # Panics
/// Panics if there is no rank, or if there are more ranks than shards.
#[must_use]
pub fn initial_shard_counts(num_shards: u32, machine_sizes: &[usize]) -> Vec<u32> {
    let unmeasured = vec![None; machine_sizes.iter().sum()];
    Costs::without_waits(unmeasured, machine_sizes.to_vec()).best_counts(num_shards)
}

#[cfg(test)]
mod tests;
