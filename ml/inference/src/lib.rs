//! A trained model in use, on the processors of one machine. Knows nothing of jobs' names, clusters and terminals.
//!
//! 1. [`Model`]: from files to something that computes, and back to one file.
//! 2. `chunks`: samples as an evaluation in training cuts them, computed side by side.
//! 3. [`predict`], [`evaluate`], [`sample`]: what people ask of a model.
//!
//! Promises:
//!
//! - No result depends on the number of threads or ranks; an evaluation has the bits of the one in training.
//! - Predictions take a memory that does not grow with their file.

mod chunks;
pub mod evaluate;
mod model;
pub mod predict;
pub mod sample;

use muster_data::DataError;
use muster_trainer::LearnerError;
use muster_trainer::checkpoint::CheckpointError;

pub use model::Model;
pub use muster_trainer::checkpoint::{Card, SavedError, SavedModel, Which};
pub use muster_trainer::use_threads;

/// Why a model gives no answer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Its files are at fault, or it is no model for this.
    #[error(transparent)]
    Saved(#[from] SavedError),
    /// The data are at fault.
    #[error(transparent)]
    Data(#[from] DataError),
    /// What is asked does not fit the model.
    #[error("{0}")]
    Unfit(String),
    /// An exported file cannot be written.
    #[error(transparent)]
    Export(#[from] CheckpointError),
    /// Results cannot be written.
    #[error("could not write the results")]
    Output(#[from] std::io::Error),
}

impl From<LearnerError> for Error {
    fn from(error: LearnerError) -> Self {
        Self::Unfit(error.0)
    }
}
