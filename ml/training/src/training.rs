//! The [`TrainingState`] trait: a rank's interface to its training state. It is implemented by
//! built-in models (`muster_trainer::Trainer`) and by programs that run in a separate process.
//!
//! Both also implement [`Evaluation`]. The other traits are optional capabilities:
//!
//! | trait | implemented by |
//! |---|---|
//! | [`ShardedState`] | built-in models, and programs with a sharded optimizer |
//! | [`Program`] | programs |
//! | [`ResidentState`](crate::resident::ResidentState) | programs whose state is on their device |
//!
//! `muster_trainer::Training` adds the capabilities that only built-in models have.

mod program;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use muster_cluster::{ShardId, Step};

pub use self::program::{Program, ProgramFingerprint};
use crate::best::BestStatus;
use crate::checkpoint::{CheckpointError, Files};
use crate::error::Error;
use crate::metadata::ShardMetadata;
use crate::shared_values::SharedValues;
use crate::snapshot::{Progress, Snapshot};
use crate::step_report::StepReport;
use crate::vector::{DeviceError, PartHook, Vector, View};

/// A job's training state on one rank, and the training step. See the methods of
/// `muster_trainer::Trainer` for the contract of each method in this module.
pub trait TrainingState: Evaluation + std::fmt::Debug {
    fn step(&self) -> Step;
    /// The number of steps, or at least 2^63 if training runs until the data is exhausted.
    fn total_steps(&self) -> u64;
    fn identity(&self) -> &str;
    fn progress(&self) -> Progress;
    /// The device that holds the state and the contributions, or `None` for the rank's own memory.
    fn tensor_device(&self) -> Option<muster_tensor::Device> {
        None
    }

    /// The length of a contribution (one shard's gradient).
    fn num_elements(&self) -> usize;
    /// Computes a contribution. The trainer may pass completed parts of it to `on_gradient`.
    fn contribute(
        &mut self,
        shard: ShardId,
        out: &mut Vector,
        on_gradient: PartHook<'_>,
    ) -> Result<ShardMetadata, Error>;
    fn apply(&mut self, reduced: View<'_>, metadata: &[ShardMetadata])
    -> Result<StepReport, Error>;
    fn take_data_loading_time(&mut self) -> Duration;
    fn rows(&self, step: Step, shard: ShardId) -> Vec<u64>;

    /// Initializes a job that has no checkpoint.
    fn begin(&mut self) -> Result<(), Error>;
    fn num_state_values(&self) -> usize;
    fn values(&self, range: Range<usize>) -> Result<Vec<SharedValues>, DeviceError>;
    fn load_state(&mut self, progress: Progress, parts: Vec<Vec<f32>>) -> Result<(), Error>;
    fn restore(&mut self, files: &Files, identity: &str) -> Result<(), CheckpointError>;
    /// Called before the process fails, if the checkpoint belongs to another model or job.
    fn refuse_to_resume(&mut self) {}
    fn snapshot(&self) -> Result<Snapshot, DeviceError>;
    fn parameter_hash(&self) -> Result<String, DeviceError>;
    fn optimizer_hash(&self) -> Result<Option<String>, DeviceError>;

    fn as_sharded(&self) -> Option<&dyn ShardedState> {
        None
    }
    fn as_sharded_mut(&mut self) -> Option<&mut dyn ShardedState> {
        None
    }
    fn as_program(&self) -> Option<&dyn Program> {
        None
    }
    fn as_program_mut(&mut self) -> Option<&mut dyn Program> {
        None
    }
}

/// Evaluation on the validation set, whose chunks are distributed across ranks.
pub trait Evaluation {
    fn num_eval_chunks(&self) -> u32;
    /// Evaluates a chunk, and returns the result in the form that ranks exchange.
    fn chunk_metadata(&mut self, chunk: u32) -> Result<ShardMetadata, Error>;
    /// Returns an evaluation's metrics, given the metadata of all chunks in order.
    fn combine_chunks(
        &mut self,
        metadata: &[ShardMetadata],
    ) -> Result<BTreeMap<String, f64>, Error>;
    /// Records an evaluation's mean metrics over all chunks.
    fn on_evaluation(&mut self, means: &BTreeMap<String, f64>) -> Result<(), Error>;
    /// Whether evaluation results are part of the state. If so, a job that resumes right after an
    /// evaluation repeats the evaluation for the ranks that missed it.
    fn tracks_best(&self) -> bool;
    fn best_status(&self) -> BestStatus;
}

/// An optimizer state whose [segments](crate::segments) can be stored on different ranks.
pub trait ShardedState {
    fn held_segments(&self) -> Vec<u32>;
    fn retain_segments(&mut self, retained: &BTreeSet<u32>);
    fn num_segment_values(&self, segment: u32) -> usize;
    fn segment(&self, segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError>;
    fn insert_segment(&mut self, segment: u32, values: Vec<f32>) -> Result<(), Error>;
}
