//! Goodput accounting: how a job's ranks spent their time since its submission. The breakdown is
//! computed from the job's events alone, so it survives a leader failover.
//!
//! A rank is counted from the creation of its world until the next world is created or the job
//! ends. A queued job is counted with the size of its first world. Until that world exists, the
//! job's minimum size is used. A suspended job counts as queued, with the size of its last world,
//! and so does a job whose workers were all shut down.
//!
//! ```text
//! submitted      created            first step       last step   rank lost   created, or ended
//!     |  queued    | 1: world or recovery |  2: steps    |  3: useful |  4: world       |
//! ```
//!
//! 1. Startup. This counts as *waiting for a world* if the processes are new and must start and
//!    load data. It counts as *recovery* (`healing_s`) if the world continues from the previous
//!    world's state: ranks connect, and new ranks receive the state. Gradients computed in the
//!    meantime count toward the first step.
//! 2. Time in and between steps. Loading samples counts as *data*. Waiting for the previous
//!    checkpoint's files before copying the state counts as *waiting for a checkpoint*; all ranks
//!    wait for the slowest. The rest is *useful*.
//! 3. The evaluation after the last step, and the step that a lost rank interrupted. Both are
//!    *useful*, because the interrupted step's gradients are kept. If no rank was lost, as in a
//!    planned reconfiguration, there is no interrupted step.
//! 4. The time between closing this world and creating the next, which counts as *waiting for a
//!    world*. If the job ends without losing a rank, the time after its last step counts as
//!    *waiting for a checkpoint* instead, because the job saves a final checkpoint.
//!
//! A rollback to a checkpoint discards the later steps, including any interrupted step. They count
//! as *recovery* because they must be run again.
//!
//! The result is approximate in four ways:
//!
//! - A rollback to a checkpoint that was committed very late may count a few earlier steps too.
//! - Rank 0 times the steps and the leader times the worlds, so clock skew affects the result.
//! - All ranks are assumed to be in the same phase as rank 0.
//! - If a world closes without losing a rank, its closing time is known only to the leader at that
//!   time.

use std::collections::BTreeMap;

use muster_proto::JobState;
use muster_proto::event::{Event, EventKind, RankTime};

mod proto;

/// The number of recent steps whose times are kept apart, because a checkpoint may yet cover them.
const NUM_EXACT_STEPS: u64 = 4096;

/// The number of older steps that share one entry.
const NUM_MERGED_STEPS: u64 = 256;

/// The rank-seconds of one submission, by world and step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Goodput {
    submitted_s: f64,
    worlds: Vec<WorldTime>,
    /// The time of each step since the last checkpoint.
    steps: BTreeMap<u64, RankTime>,
    /// Whether old entries of `steps` are merged, which keeps snapshots small. It changes rounding,
    /// so it is off for the submissions of earlier builds, whose events must replay unchanged.
    pub(crate) merges_steps: bool,
    /// The total time of the steps between consecutive checkpoints, keyed by the later checkpoint's
    /// step.
    checkpointed: BTreeMap<u64, RankTime>,
    /// The rank-seconds of steps discarded by a rollback.
    discarded_s: f64,
    end: Option<JobEnd>,
}

/// The timeline of one world. Times are in seconds since the epoch unless noted otherwise.
#[derive(Clone, Debug)]
struct WorldTime {
    generation: u64,
    /// An ID that increases at each rollback to a checkpoint.
    history: u64,
    size: f64,
    /// Whether this world continues from the previous world's state.
    is_recovery: bool,
    created_s: f64,
    /// The time at which rank 0 started working in this world.
    started_s: Option<f64>,
    /// The end of the world's last step.
    last_s: f64,
    /// The end of the evaluation after that step.
    evaluated_s: f64,
    /// The step number of the world's last step.
    step: u64,
    /// The rank-seconds that the ranks spent waiting for each other in the first step.
    rendezvous_s: f64,
    lost_s: Option<f64>,
    /// The time at which the job returned to the queue from this world.
    suspended_s: Option<f64>,
}

#[derive(Clone, Copy, Debug)]
struct JobEnd {
    time_s: f64,
    /// Whether the job ended with a checkpoint of its last step rather than failing.
    is_clean: bool,
}

/// The status of a running job that cannot be derived from its events.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LiveStatus {
    pub(crate) now_s: f64,
    /// The job's minimum number of ranks, which count as queued until the first world is created.
    pub(crate) min_ranks: u32,
    /// The time at which the leader learned that the latest world stopped running steps. `None`
    /// while the world is running.
    pub(crate) closed_s: Option<f64>,
}

impl Goodput {
    /// Updates the accounting with an event.
    pub(crate) fn record(&mut self, event: &Event) {
        if !event.time.is_finite() {
            // The timestamp comes from a rank's clock, which can be arbitrarily wrong.
            return;
        }
        match &event.what {
            EventKind::Submitted { .. } => {
                *self = Self {
                    submitted_s: event.time,
                    ..Self::default()
                };
            }
            EventKind::Generation {
                generation,
                world_size,
                from_step,
                ..
            } => {
                let last = self.worlds.last().map(|world| world.history);
                if last.is_some_and(|history| history != event.history) {
                    self.discard_after(*from_step);
                }
                self.worlds.push(WorldTime {
                    generation: *generation,
                    history: event.history,
                    size: f64::from(*world_size),
                    is_recovery: last == Some(event.history),
                    created_s: event.time,
                    started_s: None,
                    last_s: event.time,
                    evaluated_s: event.time,
                    step: *from_step,
                    rendezvous_s: 0.0,
                    lost_s: None,
                    suspended_s: None,
                });
            }
            EventKind::Step {
                step, generation, ..
            } => self.record_step(*step, *generation, event),
            EventKind::Evaluated { step, .. } => {
                let mut worlds = self.worlds.iter_mut().rev();
                let world = worlds.find(|world| world.step == *step && world.started_s.is_some());
                if let Some(world) = world {
                    world.evaluated_s = world.evaluated_s.max(event.time);
                }
            }
            EventKind::Lost { .. } => {
                if let Some(world) = self.worlds.last_mut() {
                    world.lost_s.get_or_insert(event.time);
                }
            }
            EventKind::Checkpoint { step, .. } => {
                let later_steps = self.steps.split_off(&(step + 1));
                let earlier_steps = std::mem::replace(&mut self.steps, later_steps);
                add(
                    self.checkpointed.entry(*step).or_default(),
                    earlier_steps.into_values().fold(RankTime::default(), sum),
                );
            }
            EventKind::Suspended { step, .. } => {
                self.discard_after(*step);
                if let Some(world) = self.worlds.last_mut() {
                    world.suspended_s = Some(event.time);
                }
            }
            EventKind::Finished { state, step, .. } => self.finish(event.time, state, *step),
            EventKind::Rank { .. }
            | EventKind::Damaged { .. }
            | EventKind::Unwritten { .. }
            | EventKind::Spike { .. }
            | EventKind::Stalled { .. }
            | EventKind::Partition { .. }
            | EventKind::Distrusted { .. } => {}
        }
    }

    /// Records that `num_stopped` ranks of the latest world have left with their workers.
    pub(crate) fn record_stop(&mut self, num_stopped: usize, time_s: f64) {
        if let Some(world) = self.worlds.last_mut()
            && num_stopped as f64 >= world.size
        {
            world.suspended_s.get_or_insert(time_s);
        }
    }

    /// Ends the job at `step`, the step of its last checkpoint. All later steps are discarded.
    pub(crate) fn finish(&mut self, time_s: f64, state: &str, step: u64) {
        self.discard_after(step);
        self.end = Some(JobEnd {
            time_s,
            is_clean: *state != JobState::Failed,
        });
    }

    /// Returns the time of the last [`Self::finish`] since the job was submitted.
    pub(crate) fn ended_s(&self) -> Option<f64> {
        self.end.map(|end| end.time_s)
    }

    /// Moves the timeline of an open job, after a jump of the clock.
    pub(crate) fn shift(&mut self, by_s: f64) {
        self.submitted_s += by_s;
        for world in &mut self.worlds {
            let times = [
                &mut world.created_s,
                &mut world.last_s,
                &mut world.evaluated_s,
            ];
            let optional = [
                &mut world.started_s,
                &mut world.lost_s,
                &mut world.suspended_s,
            ];
            for time_s in times.into_iter().chain(optional.into_iter().flatten()) {
                *time_s += by_s;
            }
        }
    }

    fn record_step(&mut self, step: u64, generation: u64, event: &Event) {
        let EventKind::Step {
            wall_ms,
            contribute_ms,
            reduce_ms,
            update_ms,
            data_ms,
            checkpoint_ms,
            evaluate_ms,
            ..
        } = &event.what
        else {
            return;
        };
        // A world's records can arrive after the next world was created.
        let mut worlds = self.worlds.iter_mut().rev();
        let Some(world) = worlds.find(|world| world.generation == generation) else {
            return;
        };
        let seconds = |ms: f64| {
            if ms.is_finite() {
                ms.max(0.0) / 1000.0
            } else {
                0.0
            }
        };
        let wall_s = seconds(*wall_ms);
        let size = world.size;
        let mut remaining_s = wall_s;
        let mut charge = |ms: f64| {
            let part_s = seconds(ms).min(remaining_s);
            remaining_s -= part_s;
            part_s * size
        };
        let mut time = RankTime {
            waiting_for_checkpoint_s: charge(*checkpoint_ms),
            data_s: charge(*data_ms),
            ..RankTime::default()
        };
        if world.started_s.is_none() {
            world.started_s = Some(event.time - wall_s);
            let busy_ms = contribute_ms + reduce_ms + update_ms + evaluate_ms + checkpoint_ms;
            world.rendezvous_s = charge(wall_ms - busy_ms);
        }
        time.useful_s = remaining_s * size;
        world.last_s = world.last_s.max(event.time);
        world.step = step;
        self.steps.insert(step, time);
        let old = step.saturating_sub(NUM_EXACT_STEPS);
        if self.merges_steps
            && !old.is_multiple_of(NUM_MERGED_STEPS)
            && let Some(time) = self.steps.remove(&old)
        {
            add(self.steps.entry(old + 1).or_default(), time);
        }
    }

    fn discard_after(&mut self, step: u64) {
        let steps = self.steps.split_off(&(step + 1)).into_values();
        let checkpointed = self.checkpointed.split_off(&(step + 1)).into_values();
        self.discarded_s += steps
            .chain(checkpointed)
            .map(|time| time.total_s())
            .sum::<f64>();
    }

    /// Returns the time breakdown. `status` is used only while the job has not ended.
    pub(crate) fn rank_time(&self, status: LiveStatus) -> RankTime {
        let end_s = self.end.map_or(status.now_s, |end| end.time_s);
        let steps = self.steps.values().chain(self.checkpointed.values());
        let mut time = steps.copied().fold(RankTime::default(), sum);
        time.healing_s += self.discarded_s;
        let (queued_until_s, size) = match self.worlds.first() {
            Some(first) => (first.created_s, first.size),
            None => (end_s, f64::from(status.min_ranks)),
        };
        time.queued_s = (queued_until_s - self.submitted_s).max(0.0) * size;
        for (index, world) in self.worlds.iter().enumerate() {
            let next = self.worlds.get(index + 1);
            let until_s = next.map_or(end_s, |next| next.created_s);
            if let Some(time_s) = world.suspended_s {
                let is_clean = true;
                let end = Some(JobEnd { time_s, is_clean });
                world.add_non_step_time(&mut time, time_s, None, None, end);
                time.queued_s += (until_s - time_s).max(0.0) * world.size;
                continue;
            }
            let is_current = next.is_none() && self.end.is_none();
            let closed_s = if is_current { status.closed_s } else { None };
            world.add_non_step_time(&mut time, until_s, next, closed_s, self.end);
        }
        time
    }
}

impl WorldTime {
    /// Adds the time outside of steps: parts 1, 3 and 4 of the diagram in the module docs.
    fn add_non_step_time(
        &self,
        time: &mut RankTime,
        until_s: f64,
        next: Option<&WorldTime>,
        closed_s: Option<f64>,
        end: Option<JobEnd>,
    ) {
        let lost_s = [self.lost_s, closed_s]
            .into_iter()
            .flatten()
            .reduce(f64::min);
        let is_open = next.is_none() && end.is_none() && lost_s.is_none();
        let stop_s = if is_open {
            until_s
        } else {
            lost_s.unwrap_or(self.evaluated_s)
        };
        let (from_s, start_s) = match self.started_s {
            Some(started_s) => (self.last_s, (started_s - self.created_s).max(0.0)),
            None => {
                let stop_s = stop_s.clamp(self.created_s, until_s.max(self.created_s));
                (stop_s, stop_s - self.created_s)
            }
        };
        let startup_bucket = if self.is_recovery {
            &mut time.healing_s
        } else {
            &mut time.waiting_for_world_s
        };
        *startup_bucket += start_s * self.size + self.rendezvous_s;
        let until_s = until_s.max(from_s);
        let stop_s = stop_s.clamp(from_s, until_s);
        let is_discarded = next.is_some_and(|next| next.history != self.history);
        let interrupted_bucket = if is_discarded {
            &mut time.healing_s
        } else {
            &mut time.useful_s
        };
        *interrupted_bucket += (stop_s - from_s) * self.size;
        let ends_cleanly =
            next.is_none() && lost_s.is_none() && end.is_some_and(|end| end.is_clean);
        let tail_bucket = if ends_cleanly && self.started_s.is_some() {
            &mut time.waiting_for_checkpoint_s
        } else {
            &mut time.waiting_for_world_s
        };
        *tail_bucket += (until_s - stop_s) * self.size;
    }
}

fn sum(mut total: RankTime, other: RankTime) -> RankTime {
    add(&mut total, other);
    total
}

fn add(total: &mut RankTime, other: RankTime) {
    total.useful_s += other.useful_s;
    total.healing_s += other.healing_s;
    total.waiting_for_world_s += other.waiting_for_world_s;
    total.waiting_for_checkpoint_s += other.waiting_for_checkpoint_s;
    total.data_s += other.data_s;
    total.queued_s += other.queued_s;
}

#[cfg(test)]
mod tests;
