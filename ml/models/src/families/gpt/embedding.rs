//! Token and position embeddings, with a deterministic backward pass.

use muster_tensor::{Indices, Tensor};
use muster_trainer::sequential::Contribution;

use super::ops::apply_mask;
use super::weights::{Embeddings, WPE, WTE};
use crate::dropout::Dropout;
use crate::token_sums::sum_by_token;

/// Returns one embedded row per token, and the dropout mask that was applied.
pub(super) fn forward(
    embeddings: &Embeddings,
    tokens: &Indices,
    num_tokens: usize,
    dropout: Dropout<'_>,
) -> (Tensor<2>, Option<Tensor<2>>) {
    let [context, width] = embeddings.wpe.dims();
    let rows = embeddings.wte.clone().take_rows(tokens);
    let samples = rows.reshape([num_tokens / context, context, width]);
    let positions = embeddings.wpe.clone().reshape([1, context, width]);
    let rows = (samples + positions).reshape([num_tokens, width]);
    let mask = dropout.mask("embedding", rows.dims(), &rows.device());
    (apply_mask(rows, mask.clone()), mask)
}

/// Returns the gradients of the token embedding `wte` (excluding the part from the output head) and
/// of the position embedding `wpe`, each with its parameter index.
pub(super) fn backward(
    gradient: Tensor<2>,
    tokens: &[u32],
    context: usize,
) -> [(usize, Contribution); 2] {
    let [num_tokens, width] = gradient.dims();
    let samples = gradient
        .clone()
        .reshape([num_tokens / context, context, width]);
    let grad_positions = samples.sum_dim(0);
    let device = gradient.device();
    let (distinct, sums) = sum_by_token(gradient, tokens);
    [
        (
            WTE,
            Contribution::Rows(Indices::new(distinct, &device), sums),
        ),
        (WPE, Contribution::Values(grad_positions.flat())),
    ]
}
