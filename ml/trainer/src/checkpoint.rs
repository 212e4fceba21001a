//! The checkpoint files of [`muster_training::checkpoint`], and the models that they contain.
//!
//! A checkpoint includes a model card (`card`), which describes the model's architecture and
//! inputs. The model can therefore be loaded or exported without its job (`saved`).

mod card;
mod saved;

pub use card::ModelCard;
pub use muster_training::checkpoint::*;
pub use saved::{ParameterChoice, SavedError, SavedModel, StoredTensor, export};
