//! From tokens to activations, and the gradient of the two embeddings.
//!
//! The gradient of a token's row is the sum over all positions that have the token. Where the threads of a
//! GPU add these in any order, the bits differ each time. Where one thread for each column adds them one after the
//! other, the device is idle but for a few threads. So the positions of each token are summed here in a balanced
//! binary tree over their order in the batch. Every level is two selections and an addition, of half as
//! many rows as the level before, and its index lists are made on the host, where the tokens are. One row
//! for each distinct token remains, and no two of them are added to the same row of the table.

use std::collections::BTreeMap;

use muster_tensor::{Places, Tensor};
use muster_trainer::chain::Contribution;

use super::ops::masked;
use super::weights::{Embeddings, WPE, WTE};
use crate::dropout::Dropout;

/// The embedded tokens, one row each, and the mask of dropout that was multiplied in.
pub(super) fn forward(
    tables: &Embeddings,
    tokens: &Places,
    num_tokens: usize,
    dropout: Dropout<'_>,
) -> (Tensor<2>, Option<Tensor<2>>) {
    let [context, width] = tables.wpe.dims();
    let rows = tables.wte.clone().take_rows(tokens);
    let samples = rows.reshape([num_tokens / context, context, width]);
    let positions = tables.wpe.clone().reshape([1, context, width]);
    let rows = (samples + positions).reshape([num_tokens, width]);
    let mask = dropout.mask("embedding", rows.dims(), &rows.device());
    (masked(rows, mask.clone()), mask)
}

/// The gradients of `wte`, as far as it comes from the tokens, and of `wpe`.
pub(super) fn backward(
    gradient: Tensor<2>,
    tokens: &[u32],
    context: usize,
) -> [(usize, Contribution); 2] {
    let [num_tokens, width] = gradient.dims();
    let samples = gradient
        .clone()
        .reshape([num_tokens / context, context, width]);
    let of_positions = samples.sum_dim(0);
    let device = gradient.device();
    let (distinct, sums) = sum_by_token(gradient, tokens);
    [
        (
            WTE,
            Contribution::Rows(Places::new(distinct, &device), sums),
        ),
        (WPE, Contribution::Values(of_positions.flat())),
    ]
}

/// The distinct tokens in order, and for each the sum of its rows.
fn sum_by_token(rows: Tensor<2>, tokens: &[u32]) -> (Vec<u32>, Tensor<2>) {
    let mut places: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for (place, &token) in (1..).zip(tokens) {
        // Row 0 has zeros, which are added to a row without a partner.
        places.entry(token).or_default().push(place);
    }
    let [_, width] = rows.dims();
    let device = rows.device();
    let zeros = Tensor::zeros([1, width], &device);
    let mut rows = Tensor::cat(vec![zeros, rows], 0);
    while places.values().any(|places| places.len() > 1) {
        let (mut left, mut right) = (vec![0], vec![0]);
        for places in places.values_mut() {
            let first = left.len();
            for pair in places.chunks(2) {
                left.push(pair[0]);
                right.push(pair.get(1).copied().unwrap_or(0));
            }
            *places = (first as u32..left.len() as u32).collect();
        }
        let left = rows.clone().take_rows(&Places::new(left, &device));
        rows = left + rows.take_rows(&Places::new(right, &device));
    }
    let last = places.values().map(|places| places[0]).collect();
    let sums = rows.take_rows(&Places::new(last, &device));
    (places.keys().copied().collect(), sums)
}

#[cfg(test)]
mod tests {
    use muster_tensor::Device;

    use super::*;

    #[test]
    fn rows_of_a_token_are_summed_in_a_tree_over_their_order() {
        let tokens = [7, 3, 7, 7, 9, 7, 7, 3];
        // Numbers whose sum depends on the order of additions.
        let values = [1.0, 2.0, 1e8, -1e8, 5.0, 0.5, 3.0, 0.25_f32];
        let rows = Tensor::new(values.to_vec(), [8, 1], &Device::Host);
        let (distinct, sums) = sum_by_token(rows, &tokens);
        assert_eq!(distinct, [3, 7, 9]);
        let tree = ((1.0 + 1e8) + (-1e8 + 0.5)) + 3.0_f32;
        let found = sums.into_vec().expect("readable");
        assert_eq!(found, [2.25, tree, 5.0]);
        let line = 1.0 + 1e8 - 1e8 + 0.5 + 3.0_f32;
        assert_ne!(tree, line, "the numbers tell orders apart");
    }
}
