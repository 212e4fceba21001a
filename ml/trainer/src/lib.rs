//! The computations of a rank, without sockets or job control. The only use of a clock is to measure how
//! long samples were read.
//!
//! 1. [`learner`]: the trait that a model implements; [`chain`]: that of a model that can be cut.
//! 2. [`arena`]: all parameters of a model as one flat [`vector`], and the layout that names its parts.
//! 3. [`trainer`]: the state of a job, and the step that moves it. Where its parameters are divided over ranks,
//!    a [`passage`] takes a shard through some sections, [`sums`] has what a rank needs of the sum of all, and
//!    [`arena_hash`] puts the hash of all parameters together.
//! 4. [`data`]: the samples, in the order that [`permutation`] says.
//! 5. [`optimizers`], [`optimizer`], [`clip`] and [`schedule`]: how the parameters follow a gradient.
//!    [`recipe`]: what a job says of all this.
//! 6. [`rng`]: random numbers that depend on nothing but their place.
//! 7. [`segments`]: how an optimizer's state is cut, so that each rank may keep a part of it.
//! 8. [`notes`]: what travels beside a contribution; [`trace`]: which samples were read; [`finite`]:
//!    values that are no numbers.
//! 9. `device` (feature `cube`): the same over the memory of a device.
//! 10. [`checkpoint`]: the state as files, and the models in them. [`best`]: which parameters those are.
//!
//! The types of `muster-cluster` that its functions take and return, a job's specification above
//! all, are re-exported, so that an author of models needs this crate alone.
//!
//! Promises:
//!
//! - No result depends on how many ranks there are, on threads or on time.
//! - A vector with NaN or infinities moves neither parameters nor optimizer, and all ranks see in their notes
//!   whose it was (`finite`).

pub mod arena;
pub mod arena_hash;
pub mod best;
pub mod chain;
pub mod checkpoint;
pub mod clip;
pub mod data;
#[cfg(feature = "cube")]
pub mod device;
pub mod finite;
pub mod learner;
pub mod notes;
pub mod optimizer;
pub mod optimizers;
pub mod passage;
pub mod recipe;
pub mod rng;
pub mod schedule;
pub mod segments;
mod snapshot;
pub mod sums;
pub mod trace;
pub mod trainer;
pub mod training;
pub mod vector;

pub use muster_cluster::command::Submission;
pub use muster_cluster::job;
pub use muster_cluster::{Device, History, JobName, ShardId, Step, tree};
pub use muster_data::permutation;
pub use muster_tensor::{num_threads, use_threads};

pub use arena::{Arena, Entry, Group, Layout};
pub use data::{DataError, Dataset};
pub use finite::{Fault, NoNumber, NotFinite};
pub use learner::{Batch, Inputs, Learner, LearnerError, Metrics};
pub use notes::{NoteError, ShardNote};
pub use optimizer::Optimizer;
pub use trace::{ReadTwice, Replay};
pub use trainer::{Error, Head, Snapshot, StepReport, Trainer, Trial};
pub use training::{Origin, Training};
pub use vector::{DeviceError, Vector, View};
