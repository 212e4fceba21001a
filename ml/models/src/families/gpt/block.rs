//! A pre-norm transformer block: `x + attention(norm(x))`, then `x + mlp(norm(x))`.

use muster_tensor::{Normalized, Tensor};

use super::attention::{Attention, SavedAttention};
use super::ops::{self, LayerNorm, Linear, SavedGelu, apply_mask};
use crate::dropout::Dropout;

/// The parameters of a block.
pub(super) struct Block {
    pub(super) ln_1: LayerNorm,
    /// The projection to the concatenated queries, keys and values.
    pub(super) c_attn: Linear,
    pub(super) c_proj: Linear,
    pub(super) ln_2: LayerNorm,
    /// The projection to the MLP's hidden layer, which is four times the model width.
    pub(super) c_fc: Linear,
    pub(super) mlp_proj: Linear,
}

/// Activations saved for a block's backward pass.
pub(super) struct SavedBlock {
    ln_1: Normalized,
    /// The input of `c_attn`, in matmul precision.
    attention_input: Tensor<2>,
    attention: SavedAttention,
    /// The input of `c_proj`, in matmul precision.
    attended: Tensor<2>,
    attention_mask: Option<Tensor<2>>,
    ln_2: Normalized,
    /// The input of `c_fc`, in matmul precision.
    mlp_input: Tensor<2>,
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
        let (rows, hidden, saved) = self.forward_to_hidden(rows, attention, site, dropout);
        let branch_output = self
            .mlp_proj
            .forward(attention.precision().downcast(hidden));
        let rows = rows + apply_mask(branch_output, saved.mlp_mask.clone());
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
        let (_, _, saved) = self.forward_to_hidden(rows, attention, site, dropout);
        saved
    }

    /// Runs the forward pass up to the MLP's hidden layer. Returns the residual stream after
    /// attention, the hidden activations, and the saved activations.
    fn forward_to_hidden(
        &self,
        rows: Tensor<2>,
        attention: &Attention,
        site: &str,
        dropout: Dropout<'_>,
    ) -> (Tensor<2>, Tensor<2>, SavedBlock) {
        let precision = attention.precision();
        let shape = rows.dims();
        let device = rows.device();
        let mask = |part: &str| dropout.mask(&format!("{site}.{part}"), shape, &device);

        let (attention_input, ln_1) = self.ln_1.forward(rows.clone());
        let attention_input = precision.downcast(attention_input);
        let qkv = self.c_attn.forward(attention_input.clone());
        let (attended, saved_attention) =
            attention.forward(qkv, &format!("{site}.attn.probabilities"), dropout);
        let attention_mask = mask("attn");
        let branch_output = apply_mask(
            self.c_proj.forward(attended.clone()),
            attention_mask.clone(),
        );
        let rows = rows + branch_output;

        let (mlp_input, ln_2) = self.ln_2.forward(rows.clone());
        let mlp_input = precision.downcast(mlp_input);
        let (hidden, gelu) = ops::gelu(self.c_fc.forward(mlp_input.clone()), precision);
        let saved = SavedBlock {
            ln_1,
            attention_input,
            attention: saved_attention,
            attended,
            attention_mask,
            ln_2,
            mlp_input,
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
        let precision = attention.precision();
        let (hidden, gelu_derivative) = saved.gelu.into_results();
        let grad_branch = apply_mask(gradient.clone(), saved.mlp_mask);
        let (grad_hidden, mlp_proj) = self
            .mlp_proj
            .backward(grad_branch, precision.downcast(hidden));
        let (grad_mlp_input, c_fc) = self
            .c_fc
            .backward(grad_hidden * gelu_derivative, saved.mlp_input);
        let (grad_rows, ln_2) = self.ln_2.backward(grad_mlp_input, saved.ln_2);
        let gradient = gradient + grad_rows;

        let grad_branch = apply_mask(gradient.clone(), saved.attention_mask);
        let (grad_attended, c_proj) = self.c_proj.backward(grad_branch, saved.attended.clone());
        let grad_qkv = attention.backward(grad_attended, saved.attended, saved.attention);
        let (grad_attention_input, c_attn) = self.c_attn.backward(grad_qkv, saved.attention_input);
        let (grad_rows, ln_1) = self.ln_1.backward(grad_attention_input, saved.ln_1);
        let grad_parameters = [ln_1, c_attn, c_proj, ln_2, c_fc, mlp_proj];
        (
            gradient + grad_rows,
            grad_parameters.into_iter().flatten().collect(),
        )
    }
}
