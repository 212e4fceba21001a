//! Forward and backward passes of causal multi-head self-attention (Vaswani et al. 2017). The input
//! and output projections are in `block`.

use muster_tensor::{Device, Tensor};

use super::ops::{Casts, masked};
use crate::dropout::Dropout;

/// Attention dimensions and the causal mask. Created once per learner and shared by all blocks.
#[derive(Debug)]
pub(super) struct Attention {
    heads: usize,
    context: usize,
    casts: Casts,
    /// The causal mask added to the scores, `[1, 1, context, context]`: minus infinity where a key
    /// comes after its query, and 0 elsewhere.
    future: Tensor<4>,
}

/// Tensors saved for the backward pass. Queries, keys and values are
/// `[samples, heads, context, width / heads]`. The probabilities (the softmax of the scores) are
/// `[samples, heads, context, context]`.
pub(super) struct SavedAttention {
    /// Queries, already divided by the square root of the head dimension.
    queries: Tensor<4>,
    keys: Tensor<4>,
    values: Tensor<4>,
    probabilities: Tensor<4>,
    mask: Option<Tensor<4>>,
}

impl Attention {
    pub(super) fn new(heads: usize, context: usize, casts: Casts, device: &Device) -> Attention {
        let row = |query: usize| {
            (0..context).map(move |key| if key > query { f32::NEG_INFINITY } else { 0.0 })
        };
        let future: Vec<f32> = (0..context).flat_map(row).collect();
        Attention {
            heads,
            context,
            casts,
            future: Tensor::new(future, [1, 1, context, context], device),
        }
    }

    pub(super) fn casts(&self) -> Casts {
        self.casts
    }

    /// Returns the attention output, `[rows, width]`, in matmul precision. `rows` is the
    /// concatenation of queries, keys and values, `[rows, 3 * width]`.
    pub(super) fn forward(
        &self,
        rows: Tensor<2>,
        site: &str,
        dropout: Dropout<'_>,
    ) -> (Tensor<2>, SavedAttention) {
        let [num_rows, columns] = rows.dims();
        let (heads, context) = (self.heads, self.context);
        let (samples, width) = (num_rows / context, columns / 3);
        let scale = 1.0 / ((width / heads) as f64).sqrt();
        // These are views, so nothing is copied.
        let parts = rows
            .reshape([samples, context, 3 * heads, width / heads])
            .swap_dims(1, 2);
        let part = |number: usize| {
            parts
                .clone()
                .slice_dim(1, number * heads..(number + 1) * heads)
        };
        let queries = self.casts.narrow(part(0).mul_scalar(scale));
        let (keys, values) = (self.casts.narrow(part(1)), self.casts.narrow(part(2)));
        let scores = queries.clone().matmul(keys.clone().swap_dims(2, 3));
        let scores = self.casts.wide(scores) + self.future.clone();
        let probabilities = self.casts.narrow(scores.softmax());
        let mask = dropout
            .mask(site, [samples, heads, context, context], &parts.device())
            .map(|mask| self.casts.narrow(mask));
        let attended = masked(probabilities.clone(), mask.clone()).matmul(values.clone());
        let saved = SavedAttention {
            queries,
            keys,
            values,
            probabilities,
            mask,
        };
        (attended.swap_dims(1, 2).reshape([num_rows, width]), saved)
    }

    /// Returns the input gradient in f32. `attended` is the output of the forward pass.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        attended: Tensor<2>,
        saved: SavedAttention,
    ) -> Tensor<2> {
        let SavedAttention {
            queries,
            keys,
            values,
            probabilities,
            mask,
        } = saved;
        let [num_rows, width] = gradient.dims();
        let (heads, context) = (self.heads, self.context);
        let samples = num_rows / context;
        let scale = 1.0 / ((width / heads) as f64).sqrt();
        let split = |rows: Tensor<2>| {
            let shape = [samples, context, heads, width / heads];
            rows.reshape(shape).swap_dims(1, 2)
        };
        // The sum of probability times gradient over all keys equals the dot product of the output
        // and its gradient (Dao et al. 2022). Using the latter saves a pass over the scores.
        let products = gradient.clone() * self.casts.wide(attended);
        let dot = split(products).sum_dim(3);
        let gradient = split(self.casts.narrow(gradient));
        let used = masked(probabilities.clone(), mask.clone());
        let grad_values = used.swap_dims(2, 3).matmul(gradient.clone());
        let grad_used = gradient.matmul(values.swap_dims(2, 3));
        let grad_probabilities = self.casts.wide(masked(grad_used, mask));
        // Masked positions have probability 0, so their gradient is also 0.
        let grad_scores = self.casts.wide(probabilities) * (grad_probabilities - dot);
        let grad_scores = self.casts.narrow(grad_scores);
        let grad_queries = grad_scores.clone().matmul(keys);
        let grad_keys = grad_scores.swap_dims(2, 3).matmul(queries);
        let grad_queries = self.casts.wide(grad_queries).mul_scalar(scale);
        let parts = vec![
            grad_queries,
            self.casts.wide(grad_keys),
            self.casts.wide(grad_values),
        ];
        Tensor::cat(parts, 1)
            .swap_dims(1, 2)
            .reshape([num_rows, 3 * width])
    }
}
