//! The state that a rank's main task keeps from one world to the next. Its methods are in `world`,
//! `rendezvous`, `checkpoints` and `state_copy`.

use std::sync::Arc;
use std::time::Duration;

use muster_cluster::ids::RankId;
use muster_cluster::job::JobSpec;
use muster_cluster::partition::{Link, Timings};
use muster_cluster::tree::IndexRange;
use muster_collective::Pool;
use muster_proto::v1;
use muster_trainer::recipe::TrainSpec;
use muster_trainer::sums::SegmentSums;
use muster_trainer::{ShardMetadata, SharedValues, Training};

use crate::applied_step::AppliedStep;
use crate::audit::Hash;
use crate::machine::JobSettings;
use crate::missing_replicas::MissingReplicas;
use crate::partial_sums::PartialSums;
use crate::process::Process;
use crate::process::task::Destination;

/// A rank's trainer and its progress on the current step.
pub(crate) struct TrainingLoop<P: Process> {
    pub(crate) process: P,
    pub(crate) spec: JobSpec,
    pub(crate) train: TrainSpec,
    pub(crate) trainer: Box<dyn Training>,
    pub(crate) settings: JobSettings,
    /// The destination of checkpoints.
    pub(crate) checkpoints: Arc<Destination>,
    pub(crate) pool: Pool,
    /// The gradient sums for the next step, kept with their metadata until the step is applied.
    pub(crate) partial_sums: PartialSums,
    /// The newest sum, if it is still in the trainer's memory instead of in `partial_sums`.
    pub(crate) in_place_gradient: Option<(IndexRange, SharedValues)>,
    pub(crate) metadata: Vec<ShardMetadata>,
    /// The hash of the gradient that another rank will recompute as a check, if this rank holds it.
    pub(crate) audit_hash: Option<Hash>,
    /// For a partitioned model, the sums of the next step, once they are complete on this rank.
    pub(crate) sums: Option<SegmentSums>,
    pub(crate) measurements: Measurements,
    pub(crate) group_failures: GroupFailures,
    pub(crate) missing_replicas: MissingReplicas,
    /// The step and the pause of the last update for which the program gathered its parameters.
    pub(crate) last_gather: Option<(u64, u64)>,
    /// The last applied step, for ranks and standby processes that lag behind.
    pub(crate) last_step: Option<Arc<AppliedStep>>,
    /// The first step in which this rank announced that it is leaving.
    pub(crate) leave_announced_step: Option<u64>,
    /// The record of the evaluation at this step, if there was one.
    pub(crate) evaluation: Option<v1::StepRecord>,
    /// The time at which the previous step ended or the world started.
    pub(crate) step_started_at: Duration,
    /// The timings measured after `step_started_at`.
    pub(crate) time_spent: TimeSpent,
}

/// The time that a rank has spent on each activity since the previous step.
#[derive(Debug, Default)]
pub(crate) struct TimeSpent {
    pub(crate) contributing: Duration,
    /// The number of shards computed. For a pipeline stage, each shard counts in proportion to the
    /// stage's share of the model.
    pub(crate) num_contributed: f64,
    pub(crate) evaluating: Duration,
    /// Time spent waiting for the previous snapshot to be written.
    pub(crate) snapshot: Duration,
    /// The duration of the previous step's update.
    pub(crate) update: Duration,
    /// The rank that the previous step's reduction waited for longest, and the wait time.
    pub(crate) straggler: Option<(RankId, Duration)>,
}

/// Profiling results from earlier worlds.
#[derive(Debug, Default)]
pub(crate) struct Measurements {
    pub(crate) timings: Option<Timings>,
    pub(crate) link: Option<Link>,
}

/// The consecutive failures of the process group that the ranks' programs form among themselves.
#[derive(Debug, Default)]
pub(crate) struct GroupFailures {
    /// The processes of the world in which the failures occurred.
    pub(crate) processes: Vec<u64>,
    pub(crate) count: u32,
    /// The number of searches for a bad link that these failures have caused.
    pub(crate) num_searches: u32,
    /// The ranks of the machine that those searches have found.
    pub(crate) isolated: Vec<u32>,
    /// The time at which the ranks first found a dead link.
    pub(crate) dead_link_since: Option<Duration>,
    /// The reason for the last failure.
    pub(crate) reason: String,
}
