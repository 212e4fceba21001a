//! The `gpt` family: a language model with the GPT-2 architecture (Radford et al. 2019).
//!
//! ```text
//! tokens -> wte + wpe -> [x + attention(norm(x)); x + mlp(norm(x))] * layers
//!        -> norm -> wte^T -> logits
//! ```
//!
//! Unlike the other families, this one has a manual backward pass instead of using autodiff.
//! That benefits the three most expensive parts of a language model:
//!
//! - Attention scores: autodiff keeps four score-sized tensors for the softmax; this code keeps
//!   one.
//! - Logits: they are computed in chunks, so no tensor has size batch x context x vocabulary.
//! - The embedding gradient: many positions add to the same row. This code adds them in a fixed
//!   order, whereas a device's order would be nondeterministic (see `embedding`).
//!
//! The manual pass also makes the saved activations and every mixed precision cast explicit.
//!
//! 1. `config`, `weights`: dimensions, parameter names, initial values, and each layer's tensors.
//! 2. `learner`: the trainer's interface to the model, which computes the loss and gradients. It
//!    presents the model as a sequence of sections: the embedding, each block, and the head.
//! 3. `stack`, `block`, `attention`, `ops`: forward and backward passes of the transformer blocks.
//! 4. `embedding` maps tokens to activations, and `head` maps activations to the loss.
//! 5. `decoder`: incremental decoding for text generation.

mod attention;
mod block;
mod config;
mod decoder;
mod embedding;
mod head;
mod learner;
mod ops;
mod stack;
mod weights;

use muster_trainer::job::{Key, Table, TableError};
use muster_trainer::learner::LearnerError;
use muster_trainer::sequential::Parameters;
use muster_trainer::{Entry, Learner, Objective};

use self::config::GptConfig;
use self::decoder::GptDecoder;
use self::learner::GptLearner;
use crate::family::{
    self, ComputeOptions, ConfigError, Decoder, InputKind, ModelSize, PytorchMapping, SampleShape,
};
use crate::test_case::TestCase;

pub use self::config::{CONTEXT, DROPOUT, HEADS, LAYERS, OPTIONS, WIDTH};

/// The `gpt` entry in `FAMILIES`.
#[derive(Debug)]
pub(crate) struct Family;

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "gpt"
    }

    fn options(&self) -> &'static [Key] {
        OPTIONS
    }

    fn takes(&self) -> InputKind {
        InputKind::Tokens
    }

    fn test_cases(&self) -> &'static [TestCase] {
        const {
            &[TestCase::new(
                "gpt forward and backward pass",
                &[
                    "layers=2",
                    "heads=2",
                    "width=16",
                    "context=12",
                    "dropout=0.1",
                ],
                &[12],
                Objective::Classification,
            )]
        }
    }

    fn has_precisions(&self) -> bool {
        true
    }

    fn context(&self, options: &Table) -> Result<Option<u32>, TableError> {
        options.value(CONTEXT).map(Some)
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<ModelSize, ConfigError> {
        let config = GptConfig::new(options, samples)?;
        let GptConfig { heads, width, .. } = config;
        if !width.is_multiple_of(heads) {
            let message = format!("heads = {heads} does not divide width = {width}");
            let expected = "the width is split evenly across the heads: change heads or width";
            return Err(ConfigError::new(HEADS, format!("{message}; {expected}")));
        }
        if samples.shape != [config.context] {
            let found = &samples.shape;
            let context = config.context;
            let message = format!(
                "the samples have shape {found:?}; a \"gpt\" with model.context = {context} \
                 needs [{context}]"
            );
            return Err(ConfigError::new(CONTEXT, message));
        }
        let [layers, heads, width, context, vocabulary] = [
            config.layers,
            heads,
            width,
            config.context,
            config.vocabulary,
        ]
        .map(|size| size as u64);
        // Two embedding tables; four matrices, their biases and two norms per block; a final norm.
        let embedding_parameters = (vocabulary + context) * width;
        let block_parameters = 12 * width * width + 13 * width;
        // The larger of the attention scores and the MLP's hidden layer. Logits are computed in
        // chunks, so they do not count.
        let max_layer_width = (heads * context * context).max(4 * width * context);
        Ok(ModelSize {
            num_parameters: layers * block_parameters + embedding_parameters + 2 * width,
            max_layer_width,
        })
    }

    /// Uses nanoGPT's parameter names.
    fn in_pytorch(&self, entry: &Entry) -> PytorchMapping {
        let block_name = entry
            .name
            .strip_prefix('h')
            .and_then(|name| name.split_once('.'));
        match block_name.and_then(|(index, rest)| Some((index.parse::<usize>().ok()? - 1, rest))) {
            Some((index, rest)) => PytorchMapping::named(format!("h.{index}.{rest}"), entry),
            None => PytorchMapping {
                is_transposed: false,
                ..PytorchMapping::named(entry.name.clone(), entry)
            },
        }
    }

    fn decoder(
        &self,
        options: &Table,
        samples: &SampleShape,
        parameters: &Parameters,
    ) -> Option<Box<dyn Decoder>> {
        Some(Box::new(GptDecoder::new(
            &GptConfig::new(options, samples).ok()?,
            parameters,
        )))
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        compute: &ComputeOptions,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let config = GptConfig::new(options, samples)?;
        let dropout = options.value(DROPOUT)?;
        Ok(Box::new(GptLearner::new(config, dropout, compute)))
    }
}
