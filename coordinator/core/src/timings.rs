//! Rank speeds and straggler detection, based on the recent steps recorded by rank 0.
//!
//! Compute time is measured per logical shard, a fixed slice of the global batch. Speeds are
//! medians, so that a single slow step has no effect. The planner (`muster_cluster::plan`) decides
//! which ranks are slow. A rank is shown to users as a straggler once it has been slow for a
//! minute.

use std::collections::{BTreeMap, VecDeque};

use muster_cluster::ids::{Generation, ProcessId, RankId};
use muster_cluster::state::World;
use muster_planner::{Activity, ProcessTimings, Straggler, WorldTimings};
use muster_proto::v1;

/// The number of recent steps that the medians cover.
const WINDOW_STEPS: usize = 16;

/// The interval between straggler checks, in milliseconds of step time.
const CHECK_INTERVAL_MS: f64 = 5_000.0;

/// The number of checks in a minute, and how many of them must find a rank slow before it is
/// reported. This ignores machines that are only briefly busy.
const NUM_CHECKS: usize = 12;
const NUM_SLOW_CHECKS: usize = 10;

/// The number of assignments of shards whose waits for the all-reduce are remembered.
const MAX_ASSIGNMENTS: usize = 8;

/// The values of one measurement over the recent steps, oldest first.
#[derive(Clone, Debug, Default)]
struct Window(VecDeque<u32>);

impl Window {
    fn push(&mut self, value: u32) {
        self.0.push_back(value);
        if self.0.len() > WINDOW_STEPS {
            self.0.pop_front();
        }
    }

    /// Returns the lower median, or 0 if the window is empty.
    fn median(&self) -> u32 {
        let mut values: Vec<u32> = self.0.iter().copied().collect();
        values.sort_unstable();
        let middle = values.len().saturating_sub(1) / 2;
        values.get(middle).copied().unwrap_or_default()
    }
}

/// The steps of one world, for estimating the time left. A median would miss the slow steps, such
/// as those after an evaluation.
#[derive(Clone, Debug, Default)]
struct MeanStep {
    generation: Generation,
    total_ms: f64,
    num_steps: f64,
}

impl MeanStep {
    /// Once the steps cover this much time, their weight is halved.
    const MAX_TOTAL_MS: f64 = 3_600_000.0;

    fn record(&mut self, generation: Generation, wall_ms: f64) {
        if generation != self.generation {
            // A world's first step includes its start.
            *self = Self {
                generation,
                ..Self::default()
            };
        } else if wall_ms.is_finite() {
            if self.total_ms > Self::MAX_TOTAL_MS {
                self.total_ms /= 2.0;
                self.num_steps /= 2.0;
            }
            self.total_ms += wall_ms.max(0.0);
            self.num_steps += 1.0;
        }
    }
}

/// The recent timings of one process, in microseconds.
#[derive(Clone, Debug, Default)]
struct Durations {
    computing: Window,
    reducing: Window,
    updating: Window,
}

/// The recent step timings of a job's ranks.
#[derive(Clone, Debug, Default)]
pub struct TimingTracker {
    by_process: BTreeMap<ProcessId, Durations>,
    steps: Window,
    mean_step: MeanStep,
    /// The times for which the all-reduce has outlasted the slowest rank's computation.
    reduction_waits: Window,
    /// The total step time since the last check.
    since_check_ms: f64,
    /// The results of the recent checks for each process, oldest first. A result names the activity
    /// in which the process was slow, or is `None` if the process kept up.
    checks: BTreeMap<ProcessId, VecDeque<Option<Straggler>>>,
}

impl TimingTracker {
    /// Returns the mean time between the steps of the latest world, or 0 if it is unknown.
    pub(crate) fn mean_step_us(&self) -> u64 {
        (1000.0 * self.mean_step.total_ms / self.mean_step.num_steps.max(1.0)) as u64
    }

    /// Records a step of `world` and updates `speed` with the new medians.
    pub(crate) fn record(
        &mut self,
        world: &World,
        applied: &v1::StepApplied,
        speed: &mut WorldTimings,
    ) {
        // Replica groups report only the duration of the whole step.
        let has_rank_timings = !applied.rank_timings.is_empty();
        if has_rank_timings && applied.rank_timings.len() != world.ranks.len() {
            return;
        }
        self.mean_step.record(world.generation, applied.wall_ms);
        self.steps.push(ms_to_us(applied.wall_ms));
        speed.step_us = self.steps.median();
        if !has_rank_timings {
            return;
        }
        speed.num_steps = speed.num_steps.saturating_add(1);
        let waits_us = mean_waits_caused_us(&applied.rank_timings);
        let ranks = world.ranks.iter().zip(&applied.rank_timings);
        for ((placement, timing), wait_us) in ranks.zip(waits_us) {
            let durations = self.by_process.entry(placement.process).or_default();
            // A rank sends 0 for a time that it did not measure.
            if timing.shard_us > 0 {
                durations.computing.push(timing.shard_us);
            }
            if timing.update_us > 0 {
                durations.updating.push(timing.update_us);
            }
            durations.reducing.push(wait_us);
            let timing = ProcessTimings {
                computing_us: durations.computing.median(),
                reducing_us: durations.reducing.median(),
                updating_us: durations.updating.median(),
            };
            speed.timings.insert(placement.process, timing);
        }
        self.record_reduction_wait(world, applied, speed);
        self.since_check_ms += applied.wall_ms.max(0.0);
        if self.since_check_ms >= CHECK_INTERVAL_MS && self.steps.0.len() == WINDOW_STEPS {
            self.since_check_ms = 0.0;
            self.check_stragglers(world, speed);
        }
    }

    fn record_reduction_wait(
        &mut self,
        world: &World,
        applied: &v1::StepApplied,
        speed: &mut WorldTimings,
    ) {
        let ranks = world.ranks.iter();
        let counts: Vec<u32> = ranks.map(|rank| rank.shards.num_shards()).collect();
        let timings = counts.iter().zip(&applied.rank_timings);
        let compute_us = timings.map(|(count, timing)| count.saturating_mul(timing.shard_us));
        let reduced_after_us = ms_to_us(applied.contribute_ms + applied.reduce_ms);
        let wait_us = reduced_after_us.saturating_sub(compute_us.max().unwrap_or_default());
        self.reduction_waits.push(wait_us);
        if self.reduction_waits.0.len() < WINDOW_STEPS {
            return;
        }
        let waits_us = &mut speed.reduction_waits_us;
        if waits_us.len() >= MAX_ASSIGNMENTS && !waits_us.contains_key(&counts) {
            waits_us.clear();
        }
        waits_us.insert(counts, self.reduction_waits.median());
    }

    fn check_stragglers(&mut self, world: &World, speed: &WorldTimings) {
        let slow = muster_planner::find_stragglers(world, speed);
        for (rank, placement) in (0u32..).map(RankId).zip(&world.ranks) {
            let checks = self.checks.entry(placement.process).or_default();
            checks.push_back(slow.get(&rank).copied());
            if checks.len() > NUM_CHECKS {
                checks.pop_front();
            }
        }
    }

    /// Returns the activity in which a process has been slower than the others for a minute, if
    /// any.
    pub(crate) fn straggler(&self, process: ProcessId) -> Option<Straggler> {
        let checks = self.checks.get(&process)?;
        let activities = [Activity::Computing, Activity::Reducing, Activity::Updating];
        let persistent = activities.into_iter().filter_map(|activity| {
            let slow = checks.iter().flatten();
            let slow = slow.filter(|slow| slow.activity == activity);
            let mut percents: Vec<u32> = slow.map(|slow| slow.percent).collect();
            percents.sort_unstable();
            let percent = *percents.get(percents.len() / 2)?;
            (percents.len() >= NUM_SLOW_CHECKS).then_some(Straggler { activity, percent })
        });
        persistent.max_by_key(|slow| slow.percent)
    }

    /// Returns the timings to carry into the job's next process group, `world`. Timings of
    /// processes that have left are dropped.
    pub(crate) fn for_next_world(mut self, world: &World) -> Self {
        self.by_process.retain(|process, _| world.has(*process));
        self.checks.retain(|process, _| world.has(*process));
        Self {
            by_process: self.by_process,
            steps: Window::default(),
            mean_step: MeanStep::default(),
            reduction_waits: Window::default(),
            since_check_ms: 0.0,
            checks: self.checks,
        }
    }
}

/// Returns, for each rank, the mean time that the others waited for it during gradient reduction.
fn mean_waits_caused_us(timings: &[v1::RankTimings]) -> impl Iterator<Item = u32> {
    let mut sums = vec![0u64; timings.len()];
    for (rank, timing) in (0u32..).zip(timings) {
        if let Some(sum) = sums.get_mut(timing.awaited as usize)
            && timing.awaited != rank
        {
            *sum += u64::from(timing.awaited_us);
        }
    }
    let num_others = timings.len().saturating_sub(1).max(1) as u64;
    sums.into_iter()
        .map(move |sum| u32::try_from(sum / num_others).unwrap_or(u32::MAX))
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates, and times above an hour need not be exact"
)]
fn ms_to_us(ms: f64) -> u32 {
    (ms * 1000.0) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_cluster::ids::{Generation, History, Incarnation, Step, WorkerName};
    use muster_cluster::state::{DeviceLocation, Placement};
    use muster_cluster::tree;

    fn world(processes: &[u64]) -> World {
        let size = u32::try_from(processes.len()).unwrap();
        let ranges = tree::split_evenly(8, size).unwrap();
        let ranks = processes
            .iter()
            .zip(ranges)
            .map(|(process, shards)| Placement {
                process: ProcessId(*process),
                location: DeviceLocation {
                    worker: WorkerName::new("w").unwrap(),
                    incarnation: Incarnation(1),
                    device: muster_cluster::Device::Cpu,
                    extra_gpus: Vec::new(),
                },
                shards,
            });
        World {
            history: History(1),
            generation: Generation(1),
            first_step: Step(0),
            ranks: ranks.collect(),
            recovery: None,
            segments: Vec::new(),
        }
    }

    /// Builds a step from one tuple per rank: microseconds per shard, the rank that it waited for,
    /// and the wait in microseconds.
    fn step(ranks: &[(u32, u32, u32)]) -> v1::StepApplied {
        let timings = ranks
            .iter()
            .map(|(shard_us, waited_for, wait_us)| v1::RankTimings {
                shard_us: *shard_us,
                update_us: 50,
                awaited: *waited_for,
                awaited_us: *wait_us,
            });
        v1::StepApplied {
            wall_ms: 2.0,
            rank_timings: timings.collect(),
            ..v1::StepApplied::default()
        }
    }

    #[test]
    fn median_ignores_one_slow_step_but_tracks_a_lasting_change() {
        let world = world(&[1, 2, 3]);
        let mut timings = TimingTracker::default();
        let mut speed = WorldTimings::default();
        for index in 0..20 {
            let second = if index == 10 { 90_000 } else { 200 };
            let step = step(&[(100, 1, 40), (second, 0, 0), (100, 1, 20)]);
            timings.record(&world, &step, &mut speed);
        }
        assert_eq!((speed.step_us, speed.num_steps), (2_000, 20));
        let expected = ProcessTimings {
            computing_us: 200,
            reducing_us: 30,
            updating_us: 50,
        };
        assert_eq!(speed.timings[&ProcessId(2)], expected);
        assert_eq!(speed.timings[&ProcessId(1)].reducing_us, 0);
        for _ in 0..9 {
            timings.record(
                &world,
                &step(&[(100, 0, 0), (900, 0, 0), (100, 0, 0)]),
                &mut speed,
            );
        }
        assert_eq!(speed.timings[&ProcessId(2)].computing_us, 900);
    }

    #[test]
    fn wait_for_the_all_reduce_excludes_the_slowest_computation() {
        let mut timings = TimingTracker::default();
        let mut speed = WorldTimings::default();
        let applied = v1::StepApplied {
            contribute_ms: 3.0,
            reduce_ms: 10.0,
            ..step(&[(1_000, 0, 0), (2_000, 0, 0), (1_000, 0, 0)])
        };
        for _ in 0..WINDOW_STEPS {
            assert!(speed.reduction_waits_us.is_empty());
            timings.record(&world(&[1, 2, 3]), &applied, &mut speed);
        }
        assert_eq!(speed.reduction_waits_us, [(vec![3, 3, 2], 7_000)].into());
    }

    /// Records `seconds` of steps in which rank 1 takes `shard_us` per shard.
    fn record_steps(
        timings: &mut TimingTracker,
        speed: &mut WorldTimings,
        seconds: u32,
        shard_us: u32,
    ) {
        let world = world(&[1, 2, 3]);
        for _ in 0..seconds * 10 {
            let applied = v1::StepApplied {
                wall_ms: 100.0,
                ..step(&[(10_000, 1, 40), (shard_us, 0, 0), (10_000, 1, 20)])
            };
            timings.record(&world, &applied, speed);
        }
    }

    #[test]
    fn rank_is_reported_slow_after_a_minute() {
        let mut timings = TimingTracker::default();
        let mut speed = WorldTimings::default();
        record_steps(&mut timings, &mut speed, 60, 10_000);
        // Rank 1's machine is busy for a few seconds.
        record_steps(&mut timings, &mut speed, 8, 800_000);
        record_steps(&mut timings, &mut speed, 12, 10_000);
        assert_eq!(timings.straggler(ProcessId(2)), None);
        record_steps(&mut timings, &mut speed, 45, 30_000);
        assert_eq!(
            timings.straggler(ProcessId(2)),
            None,
            "not slow for long enough"
        );
        record_steps(&mut timings, &mut speed, 15, 30_000);
        let slow = Straggler {
            activity: Activity::Computing,
            percent: 300,
        };
        assert_eq!(timings.straggler(ProcessId(2)), Some(slow));
        assert_eq!(timings.straggler(ProcessId(1)), None);
        // The rank is still reported as a straggler in the next world, until it is as fast as the
        // others.
        let mut timings = timings.for_next_world(&world(&[1, 2]));
        assert_eq!(timings.straggler(ProcessId(2)), Some(slow));
        record_steps(&mut timings, &mut speed, 20, 10_000);
        assert_eq!(timings.straggler(ProcessId(2)), None);
    }

    #[test]
    fn unmeasured_times_are_ignored() {
        let world = world(&[1, 2]);
        let mut timings = TimingTracker::default();
        let mut speed = WorldTimings::default();
        timings.record(&world, &step(&[(100, 1, 1), (0, 0, 1)]), &mut speed);
        timings.record(&world, &step(&[(100, 1, 1)]), &mut speed);
        assert_eq!(
            speed.num_steps, 1,
            "a record with the wrong world size is ignored"
        );
        assert_eq!(speed.timings[&ProcessId(2)].computing_us, 0);
        timings.record(&world, &step(&[(0, 1, 1), (300, 0, 1)]), &mut speed);
        assert_eq!(speed.timings[&ProcessId(1)].computing_us, 100);
        assert_eq!(speed.timings[&ProcessId(2)].computing_us, 300);
    }

    #[test]
    fn mean_step_counts_slow_steps_but_not_the_start() {
        let mut mean = MeanStep::default();
        for wall_ms in [9000.0, 50.0, 50.0, 50.0, 50.0, 1000.0] {
            mean.record(Generation(1), wall_ms);
        }
        let tracker = TimingTracker {
            mean_step: mean,
            ..TimingTracker::default()
        };
        assert_eq!(tracker.mean_step_us(), 240_000);
    }
}
