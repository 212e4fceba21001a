//! The job keys of built-in models, by section. An optimizer, a data format or a model family
//! declares the keys that only it has in its own module.
//!
//! The sections that all jobs share are re-exported. `train` is not that of users' programs.

pub mod model;
pub mod optimizer;
pub mod schedule;
pub mod train;

pub use muster_cluster::job::keys::{built_in, checkpoint, program, queue, workers};
pub use muster_data::keys as data;

/// The main hyperparameters. A job that leaves one unset keeps its best parameters.
pub const MAIN_KEYS: [&str; 4] = [
    train::GLOBAL_BATCH_SIZE.path(),
    train::LOGICAL_SHARDS.path(),
    optimizer::KIND.path(),
    optimizer::LEARNING_RATE.path(),
];
