//! The family `gpt`: GPT-2's architecture (Radford et al. 2019) as a learner of tokens.
//!
//! ```text
//! tokens -> wte + wpe -> [x + attention(norm(x)); x + mlp(norm(x))] * layers -> norm -> wte^T -> logits
//! ```
//! Unlike the other families this one writes out its gradients instead of recording its operations.
//! That is better for the three most expensive parts of a language model: the scores of attention (a
//! recorded softmax keeps four tensors of their size, one that is written out keeps one), the logits (they
//! are made and used in parts here, so that no tensor is as large as batch x context x vocabulary), and the
//! gradient of the embedding, in which many positions add to one row (a device would add them in any
//! order; see `embedding`). The activations that are saved for the backward pass are explicit, too, and so
//! is every change of precision.
//!
//! 1. `weights`: names, first values, and the tensors of each section.
//! 2. `learner`: the sections, which are the embedding, each block and the head, as a chain.
//! 3. `stack`, `block`, `attention`, `ops`: the blocks, forward and backward.
//! 4. `embedding` and `head`: from tokens to activations, and from those to a loss.
//! 5. `decoder`: the same model, as it writes a text.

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

use muster_trainer::chain::Parameters;
use muster_trainer::job::{Key, Table, TableError};
use muster_trainer::learner::LearnerError;
use muster_trainer::{Entry, Learner};

use self::config::GptConfig;
use self::decoder::GptDecoder;
use self::learner::GptLearner;
use crate::dropout::DROPOUT;
use crate::family::{self, Computing, Decoder, InPytorch, SampleShape, Size, Takes, Unfit};
use crate::limits::MAX_WIDTH;

/// The family's entry in the list.
#[derive(Debug)]
pub(crate) struct Family;

/// Transformer blocks, and the heads of one.
const MAX_BLOCKS: u64 = 1024;
/// The tokens of one sample.
const MAX_CONTEXT: u64 = 1 << 16;

const OPTIONS: [Key; 5] = [
    Key::whole("layers", 1, MAX_BLOCKS, "12")
        .or_example()
        .about("The number of transformer blocks."),
    Key::whole("heads", 1, MAX_BLOCKS, "12")
        .or_example()
        .about("The heads of each attention; divides width."),
    Key::whole("width", 1, MAX_WIDTH as u64, "768")
        .or_example()
        .about("The width of the residual stream."),
    Key::whole("context", 1, MAX_CONTEXT, "1024")
        .or_example()
        .about("The tokens of one sample."),
    DROPOUT,
];

impl family::Family for Family {
    fn name(&self) -> &'static str {
        "gpt"
    }

    fn options(&self) -> &'static [Key] {
        &OPTIONS
    }

    fn takes(&self) -> Takes {
        Takes::Tokens
    }

    fn has_precisions(&self) -> bool {
        true
    }

    fn context(&self, options: &Table) -> Result<Option<u32>, TableError> {
        options.value("model.context").map(Some)
    }

    fn size(&self, options: &Table, samples: &SampleShape) -> Result<Size, Unfit> {
        let config = GptConfig::of(options, samples)?;
        let GptConfig { heads, width, .. } = config;
        if !width.is_multiple_of(heads) {
            let message = format!("heads = {heads} does not divide width = {width}");
            let expected = "each head has its share of the width: change one of them";
            return Err(Unfit::new("model.heads", format!("{message}; {expected}")));
        }
        if samples.shape != [config.context] {
            let (found, context) = (&samples.shape, config.context);
            let message = format!(
                "the samples have shape {found:?}; a \"gpt\" of model.context = {context} needs [{context}]"
            );
            return Err(Unfit::new("model.context", message));
        }
        let [layers, heads, width, context, vocabulary] = [
            config.layers,
            heads,
            width,
            config.context,
            config.vocabulary,
        ]
        .map(|size| size as u64);
        // Two tables of rows; a block's four matrices, their biases and two norms; a norm.
        let tables = (vocabulary + context) * width;
        let block = 12 * width * width + 13 * width;
        // Scores of every token for every one, and the hidden layer. (Logits are made in parts.)
        let widest = (heads * context * context).max(4 * width * context);
        Ok(Size {
            num_parameters: layers * block + tables + 2 * width,
            widest,
        })
    }

    /// As nanoGPT has them.
    fn in_pytorch(&self, entry: &Entry) -> InPytorch {
        let of_block = entry
            .name
            .strip_prefix('h')
            .and_then(|name| name.split_once('.'));
        match of_block.and_then(|(number, rest)| Some((number.parse::<usize>().ok()? - 1, rest))) {
            Some((number, rest)) => InPytorch::named(format!("h.{number}.{rest}"), entry),
            None => InPytorch {
                is_transposed: false,
                ..InPytorch::named(entry.name.clone(), entry)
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
            &GptConfig::of(options, samples).ok()?,
            parameters,
        )))
    }

    fn build(
        &self,
        options: &Table,
        samples: &SampleShape,
        on: &Computing,
    ) -> Result<Box<dyn Learner>, LearnerError> {
        let config = GptConfig::of(options, samples)?;
        let dropout = options.value("model.dropout")?;
        Ok(Box::new(GptLearner::new(config, dropout, on)))
    }
}
