//! The built-in model families (architectures) and their job file schema. This crate turns a job
//! into a [`Learner`](muster_trainer::Learner), which computes a model's loss and gradients. It
//! does not deal with ranks, steps or optimizer updates.
//!
//! 1. `family`: the [`Family`] trait. `output`: the [`Output`]s that a family can declare.
//!    [`families`]: the registry, and one module per family with its options, layers and forward
//!    pass. `gpt` has its own learner with a manual backward pass. `shared_keys`: the options that
//!    several families have.
//! 2. [`jobs`]: the job file schema and its validation. [`limits`]: model size limits.
//! 3. [`build()`]: builds a job's learner on a device.
//! 4. `learner`: the learner for a network. It validates batches, and runs the forward and backward
//!    passes. `loss`: the loss function and metrics of each objective.
//! 5. `network`: layers, their parameters, and sections (groups of layers that are never split
//!    across ranks). `ops` and `recurrent`: computations that several families share.
//!    `embedding`: the first layer of a network whose samples hold ids. `token_sums`: the
//!    gradient of an embedding table.
//! 6. `init`: parameter initialization. `statistics`: values computed from the training set.
//!    `dropout`: dropout masks.
//! 7. [`canary()`]: a hash that fingerprints this machine's floating-point behaviour. [`smoke()`]:
//!    checks that a device's results match the host's, using each family's [`TestCase`]s.
//! 8. [`saved`]: maps parameters to the tensors in a model file. [`fine_tuning`]: fine-tuning from
//!    such a file.
//!
//! To add a family, create a file in `families/` with its `Network` and `Family`, and
//! add a line to [`FAMILIES`]. The layout, initial values and gradients are derived from the
//! layers. The job keys, their reference text and their validation are derived from the options.
//!
//! Initial values and dropout masks come only from Muster's own random number generator.

mod build;
mod canary;
mod dropout;
mod embedding;
pub mod families;
mod family;
pub mod fine_tuning;
mod init;
pub mod jobs;
mod learner;
pub mod limits;
mod loss;
mod network;
mod ops;
mod output;
mod recurrent;
pub mod saved;
mod shared_keys;
mod smoke;
mod statistics;
mod test_case;
mod token_sums;

pub use build::{build, build_model, tensors};
pub use canary::{canary, canary_hex};
pub use embedding::is_indexed_by_ids;
pub use families::{FAMILIES, options};
pub use family::{ComputeOptions, Family, InputKind, SampleShape};
pub use jobs::{check, estimate_rank_memory, resolve_draft, resolve_job, schema};
pub use output::{Output, OutputKind};
pub use smoke::{KernelCheck, OperationCheck, check_kernels, smoke};
pub use statistics::TARGET_DEVIATION;
pub use test_case::TestCase;
