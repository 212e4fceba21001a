//! The dimensions of a GPT model, read from a job's options.

use muster_trainer::job::{Table, TableError};

use crate::family::SampleShape;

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
            layers: options.value("model.layers")?,
            heads: options.value("model.heads")?,
            width: options.value("model.width")?,
            context: options.value("model.context")?,
            vocabulary: samples.num_classes,
        })
    }
}
