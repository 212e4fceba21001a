//! Forward and backward passes of causal multi-head self-attention (Vaswani et al. 2017). The input
//! and output projections are in `block`.

use muster_tensor::{CausalAttention, Device, Tensor};

use super::ops::{MixedPrecision, apply_mask};
use crate::dropout::Dropout;

/// Attention dimensions and the causal mask. Created once per model and shared by all blocks.
#[derive(Debug)]
pub(super) struct Attention {
    heads: usize,
    context: usize,
    precision: MixedPrecision,
    /// The causal mask added to the scores, `[1, 1, context, context]`: minus infinity where a key
    /// comes after its query, and 0 elsewhere.
    /// `None` on the host in f32, where a fused kernel replaces the tensor operations.
    causal_mask: Option<Tensor<4>>,
}

/// Values saved for the backward pass.
pub(super) enum SavedAttention {
    Fused(CausalAttention),
    Unfused(SavedTensors),
}

/// Tensors saved for the backward pass. Queries, keys and values are
/// `[samples, heads, context, width / heads]`. The probabilities (the softmax of the scores) are
/// `[samples, heads, context, context]`.
pub(super) struct SavedTensors {
    /// Queries, already divided by the square root of the head dimension.
    queries: Tensor<4>,
    keys: Tensor<4>,
    values: Tensor<4>,
    probabilities: Tensor<4>,
    dropout_mask: Option<Tensor<4>>,
}

impl Attention {
    pub(super) fn new(
        heads: usize,
        context: usize,
        precision: MixedPrecision,
        device: &Device,
    ) -> Attention {
        let row = |query: usize| {
            (0..context).map(move |key| if key > query { f32::NEG_INFINITY } else { 0.0 })
        };
        let is_fused = matches!(device, Device::Host) && !precision.is_bf16();
        let causal_mask = (!is_fused).then(|| {
            let values = (0..context).flat_map(row).collect();
            Tensor::new(values, [1, 1, context, context], device)
        });
        Attention {
            heads,
            context,
            precision,
            causal_mask,
        }
    }

    pub(super) fn precision(&self) -> MixedPrecision {
        self.precision
    }

    /// Returns the attention output, `[rows, width]`, in matmul precision. `qkv` is the
    /// concatenation of queries, keys and values, `[rows, 3 * width]`. `site` names the layer, and
    /// seeds its dropout mask.
    pub(super) fn forward(
        &self,
        qkv: Tensor<2>,
        site: &str,
        dropout: Dropout<'_>,
    ) -> (Tensor<2>, SavedAttention) {
        let [num_rows, columns] = qkv.dims();
        let heads = self.heads;
        let context = self.context;
        let num_samples = num_rows / context;
        let width = columns / 3;
        let dropout_mask =
            dropout.mask(site, [num_samples, heads, context, context], &qkv.device());
        let Some(causal_mask) = &self.causal_mask else {
            let (attended, saved) = CausalAttention::forward(qkv, heads, context, dropout_mask);
            return (attended, SavedAttention::Fused(saved));
        };
        let scale = 1.0 / ((width / heads) as f64).sqrt();
        // These are views, so nothing is copied.
        let qkv_heads = qkv
            .reshape([num_samples, context, 3 * heads, width / heads])
            .swap_dims(1, 2);
        let heads_at = |index: usize| {
            qkv_heads
                .clone()
                .slice_dim(1, index * heads..(index + 1) * heads)
        };
        let queries = self.precision.downcast(heads_at(0).mul_scalar(scale));
        let keys = self.precision.downcast(heads_at(1));
        let values = self.precision.downcast(heads_at(2));
        let scores = queries.clone().matmul(keys.clone().swap_dims(2, 3));
        let scores = self.precision.upcast(scores) + causal_mask.clone();
        let probabilities = self.precision.downcast(scores.softmax());
        let dropout_mask = dropout_mask.map(|dropout_mask| self.precision.downcast(dropout_mask));
        let attended =
            apply_mask(probabilities.clone(), dropout_mask.clone()).matmul(values.clone());
        let saved = SavedTensors {
            queries,
            keys,
            values,
            probabilities,
            dropout_mask,
        };
        (
            attended.swap_dims(1, 2).reshape([num_rows, width]),
            SavedAttention::Unfused(saved),
        )
    }

    /// Returns the input gradient in f32. `attended` is the output of the forward pass.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        attended: Tensor<2>,
        saved: SavedAttention,
    ) -> Tensor<2> {
        let SavedTensors {
            queries,
            keys,
            values,
            probabilities,
            dropout_mask,
        } = match saved {
            SavedAttention::Fused(saved) => return saved.backward(gradient, attended),
            SavedAttention::Unfused(saved) => saved,
        };
        let [num_rows, width] = gradient.dims();
        let heads = self.heads;
        let context = self.context;
        let num_samples = num_rows / context;
        let scale = 1.0 / ((width / heads) as f64).sqrt();
        let split = |rows: Tensor<2>| {
            let shape = [num_samples, context, heads, width / heads];
            rows.reshape(shape).swap_dims(1, 2)
        };
        // The sum of probability times gradient over all keys equals the dot product of the output
        // and its gradient (Dao et al. 2022). Using the latter saves a pass over the scores.
        let products = gradient.clone() * self.precision.upcast(attended);
        let dot = split(products).sum_dim(3);
        let gradient = split(self.precision.downcast(gradient));
        let dropped_probabilities = apply_mask(probabilities.clone(), dropout_mask.clone());
        let grad_values = dropped_probabilities
            .swap_dims(2, 3)
            .matmul(gradient.clone());
        let grad_dropped = gradient.matmul(values.swap_dims(2, 3));
        let grad_probabilities = self
            .precision
            .upcast(apply_mask(grad_dropped, dropout_mask));
        // Masked positions have probability 0, so their gradient is also 0.
        let grad_scores = self.precision.upcast(probabilities) * (grad_probabilities - dot);
        let grad_scores = self.precision.downcast(grad_scores);
        let grad_queries = grad_scores.clone().matmul(keys);
        let grad_keys = grad_scores.swap_dims(2, 3).matmul(queries);
        let grad_queries = self.precision.upcast(grad_queries).mul_scalar(scale);
        let grad_qkv = vec![
            grad_queries,
            self.precision.upcast(grad_keys),
            self.precision.upcast(grad_values),
        ];
        Tensor::cat(grad_qkv, 1)
            .swap_dims(1, 2)
            .reshape([num_rows, 3 * width])
    }
}
