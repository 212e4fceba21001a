//! A pre-norm transformer block: `x + attention(norm(x))`, then `x + mlp(norm(x))`.

use muster_tensor::Tensor;

use super::attention::{Attention, SavedAttention};
use super::ops::{self, Linear, Norm, SavedGelu, SavedNorm, masked};
use crate::dropout::Dropout;

/// The parameters of a block.
pub(super) struct Block {
    pub(super) ln_1: Norm,
    /// The projection to the concatenated queries, keys and values.
    pub(super) c_attn: Linear,
    pub(super) c_proj: Linear,
    pub(super) ln_2: Norm,
    /// The projection to the MLP's hidden layer, which is four times the model width.
    pub(super) c_fc: Linear,
    pub(super) mlp_proj: Linear,
}

/// Activations saved for a block's backward pass.
pub(super) struct SavedBlock {
    ln_1: SavedNorm,
    /// The input of `c_attn`, in matmul precision.
    first: Tensor<2>,
    attention: SavedAttention,
    /// The input of `c_proj`, in matmul precision.
    attended: Tensor<2>,
    attention_mask: Option<Tensor<2>>,
    ln_2: SavedNorm,
    /// The input of `c_fc`, in matmul precision.
    second: Tensor<2>,
    gelu: SavedGelu,
    mlp_mask: Option<Tensor<2>>,
}

impl Block {
    /// Runs the forward pass. `site` is the block's name, which seeds its dropout masks.
    pub(super) fn forward(
        &self,
        rows: Tensor<2>,
        attention: &Attention,
        site: &str,
        dropout: Dropout<'_>,
    ) -> (Tensor<2>, SavedBlock) {
        let (rows, hidden, saved) = self.up_to_hidden(rows, attention, site, dropout);
        let added = self.mlp_proj.forward(attention.casts().narrow(hidden));
        let rows = rows + masked(added, saved.mlp_mask.clone());
        (rows, saved)
    }

    /// Recomputes the activations that [`Self::forward`] saves, skipping the final projection.
    pub(super) fn recompute(
        &self,
        rows: Tensor<2>,
        attention: &Attention,
        site: &str,
        dropout: Dropout<'_>,
    ) -> SavedBlock {
        let (_, _, saved) = self.up_to_hidden(rows, attention, site, dropout);
        saved
    }

    /// Runs the forward pass up to the MLP's hidden layer. Returns the residual stream after
    /// attention, the hidden activations, and the saved activations.
    fn up_to_hidden(
        &self,
        rows: Tensor<2>,
        attention: &Attention,
        site: &str,
        dropout: Dropout<'_>,
    ) -> (Tensor<2>, Tensor<2>, SavedBlock) {
        let casts = attention.casts();
        let (shape, device) = (rows.dims(), rows.device());
        let mask = |part: &str| dropout.mask(&format!("{site}.{part}"), shape, &device);

        let (first, ln_1) = self.ln_1.forward(rows.clone());
        let first = casts.narrow(first);
        let parts = self.c_attn.forward(first.clone());
        let (attended, saved_attention) =
            attention.forward(parts, &format!("{site}.attn.probabilities"), dropout);
        let attention_mask = mask("attn");
        let added = masked(
            self.c_proj.forward(attended.clone()),
            attention_mask.clone(),
        );
        let rows = rows + added;

        let (second, ln_2) = self.ln_2.forward(rows.clone());
        let second = casts.narrow(second);
        let (hidden, gelu) = ops::gelu(self.c_fc.forward(second.clone()), casts);
        let saved = SavedBlock {
            ln_1,
            first,
            attention: saved_attention,
            attended,
            attention_mask,
            ln_2,
            second,
            gelu,
            mlp_mask: mask("mlp"),
        };
        (rows, hidden, saved)
    }

    /// Returns the input gradient, and the parameter gradients in layout order.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        saved: SavedBlock,
        attention: &Attention,
    ) -> (Tensor<2>, Vec<Tensor<1>>) {
        let casts = attention.casts();
        let (hidden, gelu_backward) = ops::recompute_gelu(saved.gelu, casts);
        let added = masked(gradient.clone(), saved.mlp_mask);
        let (grad_hidden, mlp_proj) = self.mlp_proj.backward(added, casts.narrow(hidden));
        let (grad_second, c_fc) = self.c_fc.backward(gelu_backward(grad_hidden), saved.second);
        let (grad_rows, ln_2) = self.ln_2.backward(grad_second, saved.ln_2);
        let gradient = gradient + grad_rows;

        let added = masked(gradient.clone(), saved.attention_mask);
        let (grad_attended, c_proj) = self.c_proj.backward(added, saved.attended.clone());
        let grad_parts = attention.backward(grad_attended, saved.attended, saved.attention);
        let (grad_first, c_attn) = self.c_attn.backward(grad_parts, saved.first);
        let (grad_rows, ln_1) = self.ln_1.backward(grad_first, saved.ln_1);
        let grad_parameters = [ln_1, c_attn, c_proj, ln_2, c_fc, mlp_proj];
        (
            gradient + grad_rows,
            grad_parameters.into_iter().flatten().collect(),
        )
    }
}
