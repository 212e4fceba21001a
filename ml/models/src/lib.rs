//! The built-in model families (architectures) and their job file schema. This crate turns a job
//! into a [`Learner`](muster_trainer::Learner), which computes a model's loss and gradients. It
//! does not deal with ranks, steps or optimizer updates.
//!
//! 1. `family`: the [`Family`] trait. [`families`]: the registry, and one module per family with
//!    its options, layers and forward pass. `gpt` has its own learner with a manual backward
//!    pass.
//! 2. [`jobs`]: the job file schema and its validation. [`limits`]: model size limits.
//! 3. [`build()`]: builds a job's learner on a device.
//! 4. `classifier`: the learner for a network. It validates batches, runs the forward and backward
//!    passes, and computes metrics.
//! 5. `network`: layers, their parameters, and sections (groups of layers that are never split
//!    across ranks).
//! 6. `init`: parameter initialization. `dropout`: dropout masks.
//! 7. [`canary()`]: a hash that fingerprints this machine's floating-point behaviour. [`smoke()`]:
//!    checks that a device's results match the host's.
//! 8. [`saved`]: maps parameters to the tensors in a model file. [`fine_tuning`]: fine-tuning from
//!    such a file.
//!
//! To add a classifier family, create a file in `families/` with its `Network` and `Family`, and
//! add a line to [`FAMILIES`]. The layout, initial values and gradients are derived from the
//! layers. The job keys, their reference text and their validation are derived from the options.
//!
//! Initial values and dropout masks come only from Muster's own random number generator.

mod build;
mod canary;
mod classifier;
mod dropout;
pub mod families;
mod family;
pub mod fine_tuning;
mod init;
pub mod jobs;
pub mod limits;
mod network;
pub mod saved;
mod smoke;

pub use build::{build, build_model, tensors};
pub use canary::{canary, canary_hex};
#[expect(deprecated, reason = "keeps the former names available")]
pub use families::{Computing, Takes};
pub use families::{FAMILIES, options};
pub use family::{ComputeOptions, Family, InputKind, Output, OutputKind, SampleShape, TestCase};
#[expect(
    deprecated,
    reason = "keeps the former name of `resolve_job` available"
)]
pub use jobs::understand;
pub use jobs::{check, estimate_rank_memory, resolve_job, schema};
pub use smoke::{KernelCheck, OperationCheck, check_kernels, smoke};
