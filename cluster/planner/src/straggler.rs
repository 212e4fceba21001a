//! Straggler detection: the speed that each rank measures, and the ranks that hold up the others.
//!
//! Compute time is measured per logical shard, a fixed slice of the global batch. `balance`
//! rebalances the shards from the same measurements.

use std::collections::BTreeMap;

use muster_cluster::ids::{ProcessId, RankId};
use muster_cluster::state::World;

/// The timings of a process in microseconds, as medians over its recent steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessTimings {
    /// The time to compute one shard; 0 if unknown.
    pub computing_us: u32,
    /// The mean time that the other ranks wait for this rank during a gradient reduction, once
    /// every rank has started it.
    pub reducing_us: u32,
    /// The time to apply the update.
    pub updating_us: u32,
}

/// The leader's measurements of the speed of a world.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorldTimings {
    /// The timings of each process, including those measured in earlier worlds.
    pub timings: BTreeMap<ProcessId, ProcessTimings>,
    /// The median duration of recent steps. Carried over from the previous world until this world's
    /// first step.
    pub step_us: u32,
    /// The number of measured steps in this world.
    pub num_steps: u32,
    /// The median time for which a step's all-reduce outlasts the slowest rank's computation, for
    /// each assignment that these processes have tried. A key has the number of shards of each rank.
    pub reduction_waits_us: BTreeMap<Vec<u32>, u32>,
    /// The time since which rebalancing the shards has been worthwhile.
    pub imbalanced_since_ms: Option<u64>,
}

/// An activity of a rank in a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// The rank computes gradients.
    Computing,
    /// The rank sends, receives and sums gradients.
    Reducing,
    /// The rank applies the optimizer update.
    Updating,
}

impl Activity {
    /// Returns the name shown to users and scripts.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Activity::Computing => "computing",
            Activity::Reducing => "reducing",
            Activity::Updating => "updating",
        }
    }
}

/// A straggler: a rank that is slower than the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Straggler {
    /// The activity that delays the other ranks the most.
    pub activity: Activity,
    /// The rank's time as a percentage of the others' time: 200 means twice as long.
    pub percent: u32,
}

/// The number of steps that must be measured in a world before the planner uses its timings.
pub(super) const MIN_STEPS: u32 = 16;

/// A straggler takes at least this percentage of the other ranks' median time.
const SLOW_PERCENT: u64 = 150;

/// A straggler's extra time is also at least this percentage of a step.
const MIN_SHARE_PERCENT: u64 = 10;

/// Returns the stragglers of a world, each with its most costly activity. The result is empty if
/// too few steps are measured or there is no other rank to compare with.
#[must_use]
pub fn find_stragglers(world: &World, speed: &WorldTimings) -> BTreeMap<RankId, Straggler> {
    if speed.num_steps < MIN_STEPS {
        return BTreeMap::new();
    }
    let timing = |process| speed.timings.get(process).copied().unwrap_or_default();
    let timings: Vec<ProcessTimings> = world
        .ranks
        .iter()
        .map(|rank| timing(&rank.process))
        .collect();
    let size = u64::try_from(timings.len()).unwrap_or(u64::MAX).max(1);
    let num_shards = world.ranks.iter().map(|rank| rank.shards.num_shards());
    let num_shards: u64 = num_shards.map(u64::from).sum();
    let activities = [
        // Assume an equal split, so that a slow rank is still reported after it gets fewer shards.
        (
            Activity::Computing,
            num_shards.div_ceil(size),
            Measurements::new(&timings, |timing| timing.computing_us),
        ),
        (
            Activity::Reducing,
            1,
            Measurements::new(&timings, |timing| timing.reducing_us),
        ),
        (
            Activity::Updating,
            1,
            Measurements::new(&timings, |timing| timing.updating_us),
        ),
    ];
    let step_us = u64::from(speed.step_us);
    let slowest = |rank: usize| {
        let costs = activities.iter().filter_map(|(activity, count, values)| {
            let value = values.by_rank[rank];
            let others = values.median_of_others(rank)?;
            // A waiting time of zero is plausible, but a compute time of zero means that it was not
            // measured.
            if others == 0 && *activity != Activity::Reducing {
                return None;
            }
            let cost = value.saturating_sub(others) * count;
            let is_slow =
                value * 100 >= others * SLOW_PERCENT && cost * 100 >= step_us * MIN_SHARE_PERCENT;
            // A ratio to a near-zero time would be meaningless.
            let others = others.max(step_us / 100).max(1);
            let percent = u32::try_from(value * 100 / others).unwrap_or(u32::MAX);
            let activity = *activity;
            (is_slow && cost > 0).then_some((cost, Straggler { activity, percent }))
        });
        costs.max_by_key(|(cost, _)| *cost).map(|(_, slow)| slow)
    };
    let ranks = (0u32..).map(RankId).zip(0..timings.len());
    ranks
        .filter_map(|(rank, index)| Some((rank, slowest(index)?)))
        .collect()
}

/// One measurement per rank.
struct Measurements {
    by_rank: Vec<u64>,
    sorted: Vec<u64>,
}

impl Measurements {
    fn new(timings: &[ProcessTimings], measure: fn(&ProcessTimings) -> u32) -> Self {
        let by_rank: Vec<u64> = timings
            .iter()
            .map(|timing| u64::from(measure(timing)))
            .collect();
        let mut sorted = by_rank.clone();
        sorted.sort_unstable();
        Self { by_rank, sorted }
    }

    /// Returns the lower median of all ranks except `rank`, or `None` if there are no others.
    fn median_of_others(&self, rank: usize) -> Option<u64> {
        let middle = self.sorted.len().checked_sub(2)? / 2;
        let value = self.by_rank[rank];
        let position = self.sorted.partition_point(|other| *other < value);
        let skip = usize::from(middle >= position);
        self.sorted.get(middle + skip).copied()
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::ids::{Generation, History, Step};

    use super::*;
    use crate::testing::placement;

    /// Returns a world with 10 ms steps whose ranks have these timings (computing, reducing,
    /// updating).
    fn measured_world(timings: &[(u32, u32, u32)], num_steps: u32) -> (World, WorldTimings) {
        let size = u32::try_from(timings.len()).unwrap();
        let ranges = muster_cluster::tree::split_evenly(8, size).unwrap();
        let processes = (1..).map(ProcessId);
        let ranks = processes.clone().zip(ranges);
        let ranks = ranks.map(|(process, shards)| placement(process, "w", shards));
        let world = World {
            history: History(1),
            generation: Generation(3),
            first_step: Step(0),
            ranks: ranks.collect(),
            recovery: None,
            segments: Vec::new(),
        };
        let timings = timings
            .iter()
            .map(|(computing, reducing, updating)| ProcessTimings {
                computing_us: *computing,
                reducing_us: *reducing,
                updating_us: *updating,
            });
        let speed = WorldTimings {
            timings: processes.zip(timings).collect(),
            step_us: 10_000,
            num_steps,
            ..WorldTimings::default()
        };
        (world, speed)
    }

    fn stragglers(timings: &[(u32, u32, u32)], num_steps: u32) -> Vec<(u32, &'static str, u32)> {
        let (world, speed) = measured_world(timings, num_steps);
        let slow = find_stragglers(&world, &speed).into_iter();
        slow.map(|(rank, slow)| (rank.0, slow.activity.as_str(), slow.percent))
            .collect()
    }

    #[test]
    fn straggler_is_reported_with_its_slowest_activity() {
        let fast = (1_000, 100, 500);
        assert_eq!(
            stragglers(&[fast, (2_000, 100, 500), fast], 16),
            [(1, "computing", 200)]
        );
        assert_eq!(
            stragglers(&[fast, fast, (1_100, 3_000, 500)], 16),
            [(2, "reducing", 3_000)]
        );
        assert_eq!(
            stragglers(&[(1_000, 100, 2_000), fast, fast], 16),
            [(0, "updating", 400)]
        );
        // Computing costs the most: 1.5 ms extra for each of 3 shards, versus 1 ms extra for the
        // update.
        let slow_in_both = (2_500, 100, 1_500);
        assert_eq!(
            stragglers(&[fast, slow_in_both, fast], 16),
            [(1, "computing", 250)]
        );
    }

    #[test]
    fn no_straggler_is_reported_without_enough_evidence() {
        let fast = (1_000, 100, 500);
        let slow = (3_000, 100, 500);
        assert_eq!(stragglers(&[fast, slow, fast], 15), [], "too few steps");
        assert_eq!(stragglers(&[slow], 16), [], "no other rank to compare with");
        assert_eq!(
            stragglers(&[fast, (1_490, 100, 500)], 16),
            [],
            "within the noise"
        );
        assert_eq!(
            stragglers(&[fast, (1_000, 100, 1_400)], 16),
            [],
            "a small part of the step"
        );
        assert_eq!(
            stragglers(&[(0, 100, 500), (3_000, 100, 500)], 16),
            [],
            "the other rank has no measurement"
        );
    }

    #[test]
    fn slowdown_relative_to_a_near_zero_time_is_bounded() {
        let idle = (1_000, 0, 500);
        let busy = (1_000, 9_000, 500);
        assert_eq!(
            stragglers(&[idle, busy, idle], 16),
            [(1, "reducing", 9_000)]
        );
    }

    #[test]
    fn median_of_others_matches_the_median_without_that_rank() {
        let values = [5, 1, 4, 4, 9, 0, 4, 7];
        let timings = values.map(|computing_us| ProcessTimings {
            computing_us,
            ..ProcessTimings::default()
        });
        for size in 2..=values.len() {
            let measurements = Measurements::new(&timings[..size], |timing| timing.computing_us);
            for rank in 0..size {
                let mut others = values[..size].to_vec();
                others.remove(rank);
                others.sort_unstable();
                let expected = u64::from(others[(others.len() - 1) / 2]);
                assert_eq!(measurements.median_of_others(rank), Some(expected));
            }
        }
    }
}
