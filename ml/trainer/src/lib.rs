//! The training computation of a rank, without collectives or job control. Clocks are used only for
//! timing measurements.
//!
//! 1. [`learner`]: the trait that a model implements. [`sequential`]: the trait for models that can
//!    be partitioned.
//! 2. [`flat_params`]: all parameters of a model as one flat [`vector`], and the layout that names
//!    its tensors.
//! 3. [`trainer`]: a job's training state and the training step. For a partitioned model,
//!    [`shard_pass`] runs one shard (a fixed slice of the global batch) through some of the layers.
//!    [`sums`] holds a rank's part of the gradient sum, and [`parameter_hash`] hashes all
//!    parameters. [`training`]: a rank's interface to a trainer or a program. [`resident`]: the
//!    interface to programs that keep their state on a device.
//! 4. [`data`]: the samples, in the order defined by [`permutation`].
//! 5. [`optimizers`], [`optimizer`], [`clip`] and [`schedule`]: optimizers, gradient clipping and
//!    learning rate schedules. [`recipe`]: the job settings that configure them, and their
//!    [`keys`].
//! 6. [`rng`]: counter-based random numbers that depend only on where they are used.
//! 7. [`segments`]: the split of the training state into 32 fixed slices, which can be distributed
//!    across ranks.
//! 8. [`metadata`]: the values sent with each shard's gradient. [`trace`]: a hash of the samples
//!    read. [`finite`]: NaN and infinity detection. [`digest`]: the digests in a step's record.
//!    [`spike`]: loss spikes and skipped steps.
//! 9. `device` (feature `cube`): the same operations on device memory.
//! 10. [`checkpoint`]: checkpoint files and saved models. [`best`]: best-model selection and early
//!     stopping. [`inputs`]: local copies of data and models that are stored elsewhere.
//!
//! The `muster-cluster` types used in this API, such as the job specification, are re-exported, and
//! so are the modules of `muster-training`, which programs share. Model authors need only this
//! crate.
//!
//! Guarantees:
//!
//! - Results do not depend on the number of ranks, on threads or on timing.
//! - A gradient with NaN or infinite values never changes the parameters or the optimizer state.
//!   Every rank learns from the metadata which shard produced it (`finite`).

pub mod checkpoint;
pub mod data;
#[cfg(feature = "cube")]
pub mod device;
pub mod inputs;
pub mod keys;
pub mod learner;
pub mod optimizer;
pub mod optimizers;
pub mod parameter_hash;
pub mod recipe;
pub mod regression;
pub mod rng;
pub mod schedule;
pub mod sequential;
pub mod shard_pass;
pub mod sums;
pub mod trace;
pub mod trainer;
pub mod training;
pub mod vector;

pub use muster_cluster::command::Submission;
pub use muster_cluster::{Device, History, JobName, ShardId, Step, declare_keys, job, tree};
pub use muster_data::{Objective, permutation};
pub use muster_tensor::{num_threads, use_threads};
pub use muster_training::{
    EarlyEnd, SharedValues, StopVote, WarningKind, best, clip, digest, finite, flat_params, group,
    log_warning, metadata, resident, segments, spike, warning,
};

pub use data::{DataError, Dataset};
pub use finite::{NonFiniteCause, NonFiniteKind, NotFinite};
pub use flat_params::{Entry, FlatParams, Group, Layout};
pub use learner::{Batch, Inputs, Learner, LearnerError, Metrics};
pub use metadata::{MetadataError, ShardMetadata};
pub use optimizer::Optimizer;
pub use trace::{DuplicateSample, Replay};
pub use trainer::{Error, Progress, SectionProfile, Snapshot, StepReport, Trainer};
pub use training::{
    Evaluation, Partitionable, Program, ProgramFingerprint, ShardedState, Training, TrainingState,
};
pub use vector::{DeviceError, Vector, View};
