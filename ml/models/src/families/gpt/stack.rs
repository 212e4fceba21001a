//! Forward and backward passes through a stack of consecutive GPT sections. A section here is the
//! embedding or one transformer block; the output head is handled separately. Also implements
//! activation checkpointing, which decides what stays in memory between the two passes.

use muster_tensor::{Indices, Tensor};
use muster_trainer::recipe::Recompute;
use muster_trainer::sequential::{Contribution, GradientHook, Gradients};

use super::attention::Attention;
use super::block::{Block, SavedBlock};
use super::embedding;
use super::ops::apply_mask;
use super::weights::{Embeddings, block_entries};
use crate::dropout::Dropout;

/// Consecutive sections before the head, with their parameters and shared settings.
pub(super) struct Stack<'a> {
    /// Set if the stack starts with the embedding section.
    pub(super) embeddings: Option<Embeddings>,
    /// The blocks of the stack, each with its index in the model.
    pub(super) blocks: Vec<(usize, Block)>,
    pub(super) attention: &'a Attention,
    pub(super) dropout: Dropout<'a>,
    pub(super) recompute: Recompute,
}

/// The activations of a stack that are saved for the backward pass.
pub(super) struct SavedActivations {
    embedding_mask: Option<Tensor<2>>,
    blocks: Vec<BlockActivations>,
}

/// The activations of a block that stay in memory between its forward and backward passes.
pub(super) enum BlockActivations {
    /// All activations that the backward pass needs.
    All(Box<SavedBlock>),
    /// Only the block's input. The backward pass recomputes the rest.
    Input(Tensor<2>),
}

impl Stack<'_> {
    /// Returns the input of the first block, and the dropout mask that was applied to it.
    fn embed(&self, tokens: &[u32], input: Option<Tensor<2>>) -> (Tensor<2>, Option<Tensor<2>>) {
        match &self.embeddings {
            Some(embeddings) => {
                let token_ids = Indices::new(tokens.to_vec(), &embeddings.wte.device());
                embedding::forward(embeddings, &token_ids, tokens.len(), self.dropout)
            }
            None => {
                let rows = input.expect("invariant: only the first section takes tokens");
                (rows, None)
            }
        }
    }

    /// Returns the output of the last section without saving any activations.
    pub(super) fn infer(&self, tokens: &[u32], input: Option<Tensor<2>>) -> Tensor<2> {
        let (mut rows, _) = self.embed(tokens, input);
        for (index, block) in &self.blocks {
            (rows, _) = block.forward(rows, self.attention, &block_name(*index), self.dropout);
        }
        rows
    }

    /// Returns the output of the last section and the saved activations. `input` is the output of
    /// the preceding section.
    pub(super) fn forward(
        &self,
        tokens: &[u32],
        input: Option<Tensor<2>>,
    ) -> (Tensor<2>, SavedActivations) {
        let (mut rows, embedding_mask) = self.embed(tokens, input);
        let mut blocks = Vec::with_capacity(self.blocks.len());
        for (index, block) in &self.blocks {
            let input = match self.recompute {
                Recompute::None => None,
                Recompute::Blocks => Some(rows.clone()),
            };
            let (output, activations) =
                block.forward(rows, self.attention, &block_name(*index), self.dropout);
            blocks.push(match input {
                None => BlockActivations::All(Box::new(activations)),
                Some(input) => BlockActivations::Input(input),
            });
            rows = output;
        }
        let saved = SavedActivations {
            embedding_mask,
            blocks,
        };
        (rows, saved)
    }

    /// Computes the gradients of the stack from its output gradient.
    pub(super) fn backward(
        &self,
        mut gradient: Tensor<2>,
        saved: SavedActivations,
        tokens: &[u32],
        on_gradient: GradientHook<'_>,
    ) -> Gradients {
        let mut entries = Vec::new();
        for ((index, block), saved) in self.blocks.iter().zip(saved.blocks).rev() {
            let saved = match saved {
                BlockActivations::All(saved) => *saved,
                // Same operations, inputs and masks, so the results are bitwise identical.
                BlockActivations::Input(rows) => {
                    block.recompute(rows, self.attention, &block_name(*index), self.dropout)
                }
            };
            let (grad_input, grad_block) = block.backward(gradient, saved, self.attention);
            for (entry, values) in block_entries(*index).zip(grad_block) {
                on_gradient(entry, &values);
                entries.push((entry, Contribution::Values(values)));
            }
            gradient = grad_input;
        }
        let Some(embeddings) = &self.embeddings else {
            return Gradients {
                input: Some(gradient),
                entries,
            };
        };
        let gradient = apply_mask(gradient, saved.embedding_mask);
        let [context, _] = embeddings.wpe.dims();
        entries.extend(embedding::backward(gradient, tokens, context));
        Gradients {
            input: None,
            entries,
        }
    }
}

/// Returns the name of a block, which seeds its dropout masks.
fn block_name(index: usize) -> String {
    format!("h{}", index + 1)
}

#[cfg(test)]
mod tests {
    use muster_tensor::Device;
    use muster_trainer::recipe::Precision;
    use muster_trainer::rng::ShardRng;
    use muster_trainer::sequential::Parameters;

    use super::super::config::GptConfig;
    use super::super::ops::MixedPrecision;
    use super::super::weights::{initialize, layout};
    use super::*;

    #[test]
    fn activation_checkpointing_saves_only_block_inputs() {
        let config = GptConfig {
            layers: 3,
            heads: 2,
            width: 8,
            context: 4,
            vocabulary: 5,
        };
        let device = Device::Host;
        let precision = MixedPrecision::new(Precision::F32);
        let layout = layout(&config);
        let values = (0..).zip(layout.entries()).map(|(index, entry)| {
            let mut values = vec![0.0; entry.len()];
            initialize(entry, config.layers, 7, &mut values);
            (index, Tensor::new(values, [entry.len()], &device))
        });
        let parameters = Parameters::new(&layout, values);
        let attention = Attention::new(config.heads, config.context, precision, &device);
        let rng = ShardRng::new(1, 2, 3);
        let dropout = Dropout::On {
            rng: &rng,
            rate: 0.1,
        };
        let tokens = [0, 1, 2, 3, 4, 3, 2, 1];
        let stack = |blocks: std::ops::Range<usize>, recompute| Stack {
            embeddings: (blocks.is_empty()).then(|| Embeddings::new(&parameters, &config)),
            blocks: blocks
                .map(|index| (index, Block::new(&parameters, index, &config, precision)))
                .collect(),
            attention: &attention,
            dropout,
            recompute,
        };
        let rows = stack(0..0, Recompute::None).infer(&tokens, None);
        let forward = |recompute| {
            let (output, saved) = stack(0..3, recompute).forward(&tokens, Some(rows.clone()));
            (output, saved.blocks)
        };
        let values = |rows: Tensor<2>| rows.into_vec().expect("readable");

        let (output, saved) = forward(Recompute::None);
        let is_all = |saved: &BlockActivations| matches!(saved, BlockActivations::All(_));
        assert!(saved.len() == 3 && saved.iter().all(is_all));
        let (recomputed_output, saved) = forward(Recompute::Blocks);
        assert_eq!(values(recomputed_output), values(output));
        // Only one matrix per block is saved, the same size as the activations between blocks.
        let inputs: Vec<_> = saved
            .into_iter()
            .filter_map(|saved| match saved {
                BlockActivations::Input(rows) => Some(values(rows)),
                BlockActivations::All(_) => None,
            })
            .collect();
        assert_eq!(inputs.len(), 3);
        assert_eq!(inputs[0], values(rows.clone()));
        assert!(inputs.iter().all(|input| input.len() == 8 * 8));
    }
}
