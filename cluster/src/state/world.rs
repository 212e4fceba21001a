//! A world: the ranks of a job at one time, their placement, and the plan for finishing the step
//! that the previous world started.

use crate::device::Device;
use crate::ids::{Generation, History, Incarnation, ProcessId, RankId, Step, WorkerName};
use crate::segments::{Holders, Move};
use crate::tree::IndexRange;

/// The ranks of a job at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct World {
    /// The job's history id, which increases at each rollback or resubmission.
    pub history: History,
    /// The number of this world within the job, used as a fencing token against older worlds.
    pub generation: Generation,
    /// The first step that the world runs. A world of new processes loads the checkpoint at that
    /// step, or the initial parameters at step 0.
    pub first_step: Step,
    /// The placement of each rank.
    pub ranks: Vec<Placement>,
    /// The plan for finishing the step that the previous world started; `None` for a world of new
    /// processes.
    pub recovery: Option<RecoveryPlan>,
    /// The ranks that hold each segment (fixed slice) of the optimizer state; empty if the state is
    /// fully replicated.
    pub segments: Vec<Holders>,
}

impl World {
    /// Returns whether a process of the job is a rank of this world.
    #[must_use]
    pub fn has(&self, process: ProcessId) -> bool {
        self.ranks.iter().any(|rank| rank.process == process)
    }
}

/// The location of one rank, and the logical shards that it computes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The process that acts as this rank.
    pub process: ProcessId,
    /// The location of the process.
    pub location: DeviceLocation,
    /// The rank's logical shards. After a recovery, they apply from the world's second step on;
    /// [`RecoveryPlan`] assigns the shards of the first step. Replica groups divide the shards
    /// among themselves, so each of their ranks has the whole range.
    pub shards: IndexRange,
}

/// The worker and device on which a process runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceLocation {
    /// The worker that runs the process.
    pub worker: WorkerName,
    /// The run of the worker daemon that started the process.
    pub incarnation: Incarnation,
    /// The worker's device that the process computes on.
    pub device: Device,
    /// The indices of the process's other GPUs, if it has several.
    pub extra_gpus: Vec<u32>,
}

impl DeviceLocation {
    /// Iterates over all devices of the process.
    pub fn devices(&self) -> impl Iterator<Item = Device> {
        std::iter::once(self.device).chain(self.extra_gpus.iter().copied().map(Device::Cuda))
    }
}

/// The plan by which a world finishes the step that the previous world started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// Whether every rank already has the evaluation results for the steps applied so far.
    pub evaluated: bool,
    /// Each rank's part in that step.
    pub parts: Vec<RankRecovery>,
    /// The segments of the optimizer state that are transferred before the step.
    pub moves: Vec<Move>,
    /// Whether some rank is missing parameters and must gather them from the segment holders.
    pub gather: bool,
}

/// One rank's part in finishing a step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RankRecovery {
    /// The shards that the rank contributes to the sum, whether it has already computed them or
    /// not.
    pub shards: Vec<IndexRange>,
    /// The transfer that the rank needs first, if it has not reached the step yet.
    pub catch_up: Option<CatchUp>,
}

/// The transfer that brings a rank up to the first step of its world.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatchUp {
    /// The rank lags by one step, and applies the reduced gradient that another rank still has.
    Reduced {
        /// The rank that has the reduced gradient.
        from: RankId,
    },
    /// The rank receives the entire state, except for any sharded optimizer state.
    State {
        /// The ranks that each send an equal part of the state.
        from: Vec<RankId>,
    },
}

/// The shards suspected of crashing ranks, because the ranks that were assigned these shards failed
/// repeatedly at the same step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuspectShards {
    /// The step that keeps failing.
    pub step: Step,
    /// The shards that were assigned to the failed ranks every time.
    pub shards: Vec<IndexRange>,
    /// The number of consecutive worlds that lost ranks this way.
    pub num_worlds: u32,
}
