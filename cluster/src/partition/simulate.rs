//! Simulates a pipeline schedule using only the rules of [`Op`]. The simulation does not depend on
//! how schedules are built.
//!
//! It checks that the schedule is complete and free of deadlocks. It also measures the schedule's
//! duration and the number of logical shards in flight.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Link, Op};
use crate::ids::ShardId;
use crate::tree::IndexRange;

/// The cost of one shard in one stage.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StageCost {
    /// The duration of [`Op::Forward`], in seconds.
    pub forward_s: f64,
    /// The duration of [`Op::Backward`], in seconds.
    pub backward_s: f64,
    /// The size of the input activations, and thus of the gradient sent back.
    pub input_bytes: u64,
}

/// The result of simulating a valid schedule.
#[derive(Clone, Debug, PartialEq)]
pub struct SimulationResult {
    /// The time at which all stages have finished.
    pub time_s: f64,
    /// The compute time of each stage.
    pub busy_s: Vec<f64>,
    /// The maximum number of shards in flight at each stage.
    pub max_in_flight: Vec<usize>,
}

/// A defect in a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// A stage omits or repeats an operation.
    #[error("stage {0} does not run each operation exactly once")]
    Incomplete(usize),
    /// A stage would use data that it does not have, or would receive a message meant for another
    /// shard.
    #[error("stage {0} reaches {1:?} out of order")]
    OutOfOrder(usize, Op),
    /// Stages wait for each other.
    #[error("stage {0} deadlocks at {1:?}")]
    Deadlock(usize, Op),
}

/// The message queue from one stage to another. Each entry holds the sending operation and the
/// arrival time.
#[derive(Default)]
struct Channel {
    messages: VecDeque<(Op, f64)>,
    free_at_s: f64,
}

#[derive(Clone, Default)]
struct Progress {
    num_done: usize,
    now_s: f64,
    busy_s: f64,
    in_flight: BTreeSet<ShardId>,
    max_in_flight: usize,
}

struct Simulation<'a> {
    costs: &'a [StageCost],
    link: Link,
    is_tied: bool,
    stages: Vec<Progress>,
    channels: BTreeMap<[usize; 2], Channel>,
}

/// Simulates the schedules of a pipeline's stages.
///
/// # Errors
/// Returns the first defect found.
pub fn simulate(
    schedules: &[Vec<Op>],
    costs: &[StageCost],
    shards: IndexRange,
    is_tied: bool,
    link: Link,
) -> Result<SimulationResult, ScheduleError> {
    let mut simulation = Simulation {
        costs,
        link,
        is_tied: is_tied && schedules.len() > 1,
        stages: vec![Progress::default(); schedules.len()],
        channels: BTreeMap::new(),
    };
    for (stage, schedule) in schedules.iter().enumerate() {
        simulation.check_is_complete(stage, schedule, shards)?;
    }
    loop {
        let mut progressed = false;
        let mut blocked = None;
        for (stage, schedule) in schedules.iter().enumerate() {
            while let Some(&op) = schedule.get(simulation.stages[stage].num_done) {
                if !simulation.advance(stage, op)? {
                    blocked.get_or_insert(ScheduleError::Deadlock(stage, op));
                    break;
                }
                progressed = true;
            }
        }
        match blocked {
            None => break,
            Some(deadlock) if !progressed => return Err(deadlock),
            Some(_) => {}
        }
    }
    let stages = || simulation.stages.iter();
    Ok(SimulationResult {
        time_s: stages().map(|stage| stage.now_s).fold(0.0, f64::max),
        busy_s: stages().map(|stage| stage.busy_s).collect(),
        max_in_flight: stages().map(|stage| stage.max_in_flight).collect(),
    })
}

impl Simulation<'_> {
    fn check_is_complete(
        &self,
        stage: usize,
        schedule: &[Op],
        shards: IndexRange,
    ) -> Result<(), ScheduleError> {
        let is_last = stage + 1 == self.stages.len();
        let shard_ids = || shards.shards().map(ShardId);
        let forward = shard_ids().map(Op::Forward).filter(|_| !is_last);
        let tied_gradients = shard_ids()
            .map(Op::AddTiedGradient)
            .filter(|_| is_last && self.is_tied);
        let mut ops = schedule.to_vec();
        ops.sort_unstable();
        let is_complete = forward
            .chain(shard_ids().map(Op::Backward))
            .chain(tied_gradients)
            .eq(ops);
        is_complete
            .then_some(())
            .ok_or(ScheduleError::Incomplete(stage))
    }

    /// Runs one operation on a stage. Returns `false` if the operation must wait for a message.
    fn advance(&mut self, stage: usize, op: Op) -> Result<bool, ScheduleError> {
        let last = self.stages.len() - 1;
        let previous = stage.checked_sub(1);
        let dependency = match op {
            Op::Backward(_) if stage < last => Some((stage + 1, op)),
            Op::Forward(shard) | Op::Backward(shard) => {
                previous.map(|from| (from, Op::Forward(shard)))
            }
            Op::AddTiedGradient(shard) => Some((0, Op::Backward(shard))),
        };
        let progress = &mut self.stages[stage];
        if let Some((from, expected)) = dependency {
            match self
                .channels
                .entry([from, stage])
                .or_default()
                .messages
                .pop_front()
            {
                None => return Ok(false),
                Some((sent_by, _)) if sent_by != expected => {
                    return Err(ScheduleError::OutOfOrder(stage, op));
                }
                Some((_, arrival_s)) => progress.now_s = progress.now_s.max(arrival_s),
            }
        }
        let is_in_order = match op {
            Op::Forward(shard) => progress.in_flight.insert(shard),
            Op::Backward(shard) if stage == last => {
                !self.is_tied || progress.in_flight.insert(shard)
            }
            Op::Backward(shard) | Op::AddTiedGradient(shard) => progress.in_flight.remove(&shard),
        };
        if !is_in_order {
            return Err(ScheduleError::OutOfOrder(stage, op));
        }
        let cost = self.costs[stage];
        let (time_s, to) = match op {
            Op::Forward(_) => (cost.forward_s, Some(stage + 1)),
            Op::Backward(_) => (cost.backward_s, previous.or(self.is_tied.then_some(last))),
            Op::AddTiedGradient(_) => (0.0, None),
        };
        progress.num_done += 1;
        progress.now_s += time_s;
        progress.busy_s += time_s;
        progress.max_in_flight = progress.max_in_flight.max(progress.in_flight.len());
        if let Some(to) = to {
            // The gradient rows of a tied embedding table are about the size of the activations.
            let sending_s = self.costs[stage.max(to)].input_bytes as f64 / self.link.bytes_per_s;
            let channel = self.channels.entry([stage, to]).or_default();
            channel.free_at_s = channel.free_at_s.max(progress.now_s) + sending_s;
            channel
                .messages
                .push_back((op, channel.free_at_s + self.link.latency_s));
        }
        Ok(true)
    }
}
