//! The errors of training: [`Error`], and the [`LearnerError`] that a built-in model returns.

use muster_cluster::job::TableError;
use muster_cluster::{ShardId, Step};
use muster_tensor::HostCopyError;

use crate::finite::NonFiniteCause;
use crate::vector::DeviceError;

/// An error from a trainer call. The trainer's state is unchanged.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The job is incompatible with its data or model.
    #[error("{0}")]
    Incompatible(String),
    /// A learner's layout and its initial values differ in length.
    #[error("the model's layout has {expected} elements but its initial values have {found}")]
    WrongInit {
        /// The number of elements in the layout.
        expected: usize,
        /// The number of initial values.
        found: usize,
    },
    /// The learner rejected a training batch, or its device failed.
    #[error("step {step}, shard {shard}: the model could not process the samples")]
    Learner {
        /// The number of updates applied before the step.
        step: Step,
        /// The shard being computed.
        shard: ShardId,
        /// The learner's error.
        #[source]
        source: LearnerError,
    },
    /// The learner rejected a validation batch, or its device failed.
    #[error("evaluation after step {step}, chunk {chunk}: the model could not process the samples")]
    Evaluation {
        /// The number of updates applied so far.
        step: Step,
        /// The zero-based validation chunk.
        chunk: u32,
        /// The learner's error.
        #[source]
        source: LearnerError,
    },
    /// The device that holds the state could not be read. The rank cannot continue.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The training process has exited or its machine cannot continue. Another rank may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The user's program exited with an error, or was terminated by a signal.
    #[error("{message}")]
    Program {
        /// A description of the program's exit, with the last error in its log.
        message: String,
        /// The exit code, or 128 plus the number of the signal.
        exit_code: u8,
        /// Whether a signal terminated the program, in which case another rank may succeed.
        was_killed: bool,
    },
    /// The logical shard does not exist.
    #[error("there is no logical shard {shard}; the job has {num_shards}")]
    NoSuchShard {
        /// The requested shard.
        shard: ShardId,
        /// The job's `train.logical_shards`.
        num_shards: u32,
    },
    /// The validation chunk does not exist.
    #[error("there is no evaluation chunk {chunk}; the job has {num_chunks}")]
    NoSuchChunk {
        /// The requested chunk.
        chunk: u32,
        /// The number of chunks, which are numbered from 0.
        num_chunks: u32,
    },
    /// A vector has the wrong length.
    #[error("step {step}: a vector has {found} elements, expected {expected}")]
    WrongLength {
        /// The number of updates applied so far.
        step: Step,
        expected: usize,
        /// The actual length.
        found: usize,
    },
    /// The per-shard metadata does not cover every shard exactly once, in order.
    #[error(
        "step {step}: expected metadata for each of shards 0 to {last} in order, found {found}"
    )]
    WrongMetadata {
        /// The number of updates applied before the step.
        step: Step,
        /// The id of the job's last shard.
        last: u32,
        /// The shard ids in the metadata, formatted as a list.
        found: String,
    },
    /// The gradient contains NaN or infinity, and the job's policy is to stop.
    #[error("step {} was not applied: {fault}. {}", step.next(), remedy(extreme_input))]
    NotFinite {
        /// The number of updates applied before the step; the message counts steps from 1.
        step: Step,
        /// The affected shard and parameter.
        fault: NonFiniteCause,
        /// The extreme input value that caused the overflow, if any.
        extreme_input: Option<ExtremeInput>,
    },
}

/// An error for invalid learner input. The message states what was found and what was expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LearnerError(pub String);

impl LearnerError {
    /// Creates the error for an empty shard.
    #[must_use]
    pub fn no_samples() -> Self {
        Self("cannot compute the mean loss of a shard without samples".to_owned())
    }
}

impl From<HostCopyError> for LearnerError {
    fn from(error: HostCopyError) -> Self {
        Self(error.to_string())
    }
}

impl From<TableError> for LearnerError {
    fn from(error: TableError) -> Self {
        Self(error.to_string())
    }
}

/// An input value so large in magnitude that products with it overflow.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ExtremeInput {
    /// The zero-based row of the data.
    pub row: u64,
    /// The value as the model receives it, after preprocessing.
    pub value: f32,
}

/// Returns advice for the user. A lower learning rate does not help if an input value is the cause.
fn remedy(extreme_input: &Option<ExtremeInput>) -> String {
    match extreme_input {
        Some(ExtremeInput { row, value }) => format!(
            "Row {row} contains the value {value:e}, which is too large to train on: rerun \
             the job with train.not_finite = \"skip\" to skip such steps, or fix the row and \
             start over with --fresh"
        ),
        None => {
            "Rerun the job with a lower optimizer.learning_rate, with train.clip_norm, or with \
             train.not_finite = \"skip\" to skip such steps. It resumes from its last \
             checkpoint; if that has already diverged, start over with --fresh"
                .to_owned()
        }
    }
}
