//! Inference with a trained model on the CPUs of one machine. This crate does not deal with job
//! names, clusters or terminals.
//!
//! 1. [`Model`]: loads a model from its files, and exports it as a single file.
//! 2. `source`: opens the samples to evaluate. `chunks`: splits samples into the same fixed-size
//!    chunks that validation uses during training, and processes them in parallel. `predictions`
//!    interprets the model's outputs, and `totals` sums them into metrics. `ranking` computes
//!    the AUC.
//! 3. [`predict`], [`evaluate`], [`sample`]: prediction, evaluation and text generation.
//! 4. [`groups`]: metrics per group of rows. [`subset`]: permutation importance and robustness to
//!    noise. [`Map`]: the grid of a self-organizing map.
//! 5. [`ProgramWeights`]: exports the weights in the checkpoint of a PyTorch program.
//!    [`GroupCheckpoint`] does so for a program that runs in replica groups.
//!
//! Guarantees:
//!
//! - Results do not depend on the number of threads or ranks. An evaluation is bitwise identical to
//!   the one during training.
//! - The memory used for prediction does not grow with the input file.

mod chunks;
pub mod evaluate;
mod group_checkpoint;
pub mod groups;
mod map;
mod model;
pub mod predict;
mod predictions;
mod ranking;
pub mod sample;
mod source;
pub mod subset;
#[cfg(test)]
mod tests;
mod totals;
mod weights;

use muster_data::DataError;
use muster_trainer::LearnerError;
use muster_trainer::checkpoint::CheckpointError;

pub use group_checkpoint::GroupCheckpoint;
pub use map::Map;
pub use model::Model;
pub use muster_data::Objective;
pub use muster_models::{Output, OutputKind};
pub use muster_trainer::best::Score;
pub use muster_trainer::checkpoint::{ModelCard, ParameterChoice, SavedError, SavedModel};
pub use muster_trainer::use_threads;
pub use weights::ProgramWeights;

/// An inference error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The model's files are invalid, or the model does not support the operation.
    #[error(transparent)]
    Saved(#[from] SavedError),
    /// The input data is invalid.
    #[error(transparent)]
    Data(#[from] DataError),
    /// The request is incompatible with the model.
    #[error("{0}")]
    Unsuitable(String),
    /// Writing an exported model failed.
    #[error(transparent)]
    Export(#[from] CheckpointError),
    /// Writing the results failed.
    #[error("could not write the results")]
    Output(#[from] std::io::Error),
}

impl Error {
    /// Creates the error for a second pass over the data that finds other samples than the first.
    fn data_changed() -> Self {
        Self::Unsuitable(
            "the data changed while it was being read; wait until it is completely written"
                .to_owned(),
        )
    }
}

impl From<LearnerError> for Error {
    fn from(error: LearnerError) -> Self {
        Self::Unsuitable(error.0)
    }
}
