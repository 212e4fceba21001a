//! The errors of a trainer.

use muster_cluster::{ShardId, Step};

use crate::finite::Fault;
use crate::learner::LearnerError;
use crate::vector::DeviceError;

/// Why a trainer refused a call; its state is as it was before.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The job and its data or model do not go together.
    #[error("{0}")]
    Unfit(String),
    /// A learner's layout and its initial values differ in length.
    #[error("the model's layout has {expected} elements and its initial values have {found}")]
    WrongInit {
        /// The number of elements of the layout.
        expected: usize,
        /// The number of initial values.
        found: usize,
    },
    /// The learner refused its samples.
    #[error("step {step}, shard {shard}: the model refused the samples")]
    Learner {
        /// The number of updates applied before the step.
        step: Step,
        /// The shard whose contribution was asked for.
        shard: ShardId,
        /// The learner's reason.
        #[source]
        source: LearnerError,
    },
    /// The learner refused held-out samples.
    #[error("evaluation after step {step}, chunk {chunk}: the model refused the samples")]
    Evaluation {
        /// The number of updates applied so far.
        step: Step,
        /// The chunk of held-out samples, from 0.
        chunk: u32,
        /// The learner's reason.
        #[source]
        source: LearnerError,
    },
    /// The device that holds the state could not be read; the rank cannot go on.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The process that computes is gone, or its machine cannot go on; another rank may.
    #[error("{0}")]
    Gone(String),
    /// The user's program exited with an error, or was terminated by a signal.
    #[error("{message}")]
    Program {
        /// How the program ended, with the last error in its log.
        message: String,
        /// The exit code, or 128 plus the number of the signal.
        exit_code: u8,
        /// Whether a signal terminated the program, in which case another rank may succeed.
        was_killed: bool,
    },
    /// No such logical shard.
    #[error("there is no logical shard {shard}; the job has {num_shards}")]
    NoSuchShard {
        /// The shard that was asked for.
        shard: ShardId,
        /// The job's `train.logical_shards`.
        num_shards: u32,
    },
    /// No such chunk of held-out samples.
    #[error("there is no evaluation chunk {chunk}; the job has {num_chunks}")]
    NoSuchChunk {
        /// The chunk that was asked for.
        chunk: u32,
        /// The number of chunks; they count from 0.
        num_chunks: u32,
    },
    /// A vector has not the length that it must have.
    #[error("step {step}: a vector has {found} elements, and the arena {expected}")]
    WrongLength {
        /// The number of updates that led to the state.
        step: Step,
        /// The length that was expected.
        expected: usize,
        /// The length of the vector that was given.
        found: usize,
    },
    /// The notes are not those of every shard, once each, in order.
    #[error("step {step}: expected a note of each shard 0 to {last} in order, found {found}")]
    WrongNotes {
        /// The number of updates applied before the step.
        step: Step,
        /// The number of the job's last shard.
        last: u32,
        /// The shards that the notes are of, as text.
        found: String,
    },
    /// The gradient holds NaN or an infinity, and the job is to stop then.
    #[error("step {} was not applied: {fault}. {}", step.next(), remedy(extreme))]
    NotFinite {
        /// The number of updates applied before the step; the message counts steps from 1.
        step: Step,
        /// The shard and the parameter at fault.
        fault: Fault,
        /// The value of the data that no model can compute with, where it is the cause.
        extreme: Option<Extreme>,
    },
}

/// A value of the data that is so far from 0 that products with it overflow.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Extreme {
    /// The row of the data, counted from 0.
    pub row: u64,
    /// The value, as the model is given it.
    pub value: f32,
}

/// Advice to the user. A lower learning rate does not help where a value of the data is the cause.
fn remedy(extreme: &Option<Extreme>) -> String {
    match extreme {
        Some(Extreme { row, value }) => format!(
            "Row {row} holds the value {value:e}, with which no model computes: run the job again with \
             train.not_finite = \"skip\" to leave such steps out, or mend the row and start over with \
             --fresh"
        ),
        None => "Run the job again with a lower optimizer.learning_rate, with train.clip_norm, or with \
                 train.not_finite = \"skip\" to leave such steps out: it goes on from its last checkpoint; \
                 where that is spoilt already, start over with --fresh"
            .to_owned(),
    }
}
