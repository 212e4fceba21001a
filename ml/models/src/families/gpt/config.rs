//! The dimensions of a GPT model, read from a job's options.

use muster_trainer::job::{Key, Table, TableError};

use crate::family::SampleShape;
use crate::shared_keys;

/// Upper limit for both the number of transformer blocks and the number of attention heads.
const MAX_BLOCKS: u64 = 1024;
/// Maximum context length, in tokens.
const MAX_CONTEXT: u64 = 1 << 16;

muster_trainer::declare_keys! {
    /// The family's keys in `[model]`.
    pub OPTIONS:
    LAYERS: usize = Key::integer("model.layers", 1, MAX_BLOCKS, "12")
        .default_to_example()
        .about("Number of transformer blocks.");
    HEADS: usize = Key::integer("model.heads", 1, MAX_BLOCKS, "12")
        .default_to_example()
        .about("Number of attention heads per block; must divide width.");
    WIDTH: usize = shared_keys::WIDTH
        .example("768")
        .about("Embedding dimension (the width of the residual stream).");
    CONTEXT: u32 = Key::integer("model.context", 1, MAX_CONTEXT, "1024")
        .default_to_example()
        .about("Context length: the number of tokens per sample.");
    DROPOUT: f64 = shared_keys::DROPOUT.key;
}

/// Model dimensions. Each is at least 1, and `heads` divides `width`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GptConfig {
    pub(crate) layers: usize,
    pub(crate) heads: usize,
    pub(crate) width: usize,
    pub(crate) context: usize,
    pub(crate) vocabulary: usize,
}

impl GptConfig {
    pub(super) fn new(options: &Table, samples: &SampleShape) -> Result<Self, TableError> {
        Ok(Self {
            layers: options.value(LAYERS)?,
            heads: options.value(HEADS)?,
            width: options.value(WIDTH)?,
            context: options.value(CONTEXT)? as usize,
            vocabulary: samples.num_classes,
        })
    }
}
