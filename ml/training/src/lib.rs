//! The interface between a rank and what it trains, and the state that passes through it. Built-in
//! models (`muster-trainer`) and programs (`muster-program`) both implement it. This crate knows no
//! model and no data format.
//!
//! 1. [`training`]: the traits. [`resident`]: the interface to programs that keep their state on a
//!    device. [`group`]: the interface to the members of a replica group.
//! 2. [`flat_params`]: all parameters of a model as one flat [`vector`], and the layout that names
//!    its tensors. [`segments`]: the split of the training state into 32 fixed slices, in which the
//!    [`optimizer_state`] is stored.
//! 3. [`metadata`]: the values sent with each shard's gradient, including its [`metrics`].
//!    [`trace`]: a hash of the samples read.
//! 4. The checks of a step: [`clip`] for the gradient's norm, [`finite`] for NaN and infinity,
//!    [`spike`] for loss spikes, and [`digest`] for the digests in its record.
//! 5. [`Snapshot`]: the state at a step boundary. [`checkpoint`]: its files. [`best`]: best-model
//!    selection and early stopping.
//! 6. [`WarningKind`]: the reason why a job may continue after a warning.

pub mod best;
pub mod checkpoint;
pub mod clip;
pub mod digest;
mod early_end;
mod error;
pub mod finite;
pub mod flat_params;
pub mod group;
pub mod metadata;
pub mod metrics;
pub mod optimizer_state;
pub mod resident;
pub mod segments;
mod shared_values;
mod snapshot;
pub mod spike;
mod step_report;
pub mod trace;
pub mod training;
pub mod vector;
mod warning;

pub use muster_cluster::{ShardId, Step};

pub use early_end::{EarlyEnd, StopVote};
pub use error::{Error, ExtremeInput, LearnerError};
pub use finite::NonFiniteCause;
pub use flat_params::Layout;
pub use metadata::ShardMetadata;
pub use metrics::Metrics;
pub use shared_values::SharedValues;
pub use snapshot::{HashScope, Progress, Snapshot};
pub use step_report::StepReport;
pub use training::{Evaluation, Program, ProgramFingerprint, ShardedState, TrainingState};
pub use vector::{DeviceError, PartHook, Vector, View};
pub use warning::WarningKind;
