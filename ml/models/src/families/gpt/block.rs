//! A transformer block with norms in front: `x + attention(norm(x))`, then `x + mlp(norm(x))`.

use muster_tensor::Tensor;

use super::attention::{Attention, SavedAttention};
use super::ops::{self, Linear, Norm, SavedGelu, SavedNorm, masked};
use crate::dropout::Dropout;

/// The parameters of a block.
pub(super) struct Block {
    pub(super) ln_1: Norm,
    /// The layer to queries, keys and values, side by side.
    pub(super) c_attn: Linear,
    pub(super) c_proj: Linear,
    pub(super) ln_2: Norm,
    /// The layer to the hidden activations, four times as wide.
    pub(super) c_fc: Linear,
    pub(super) mlp_proj: Linear,
}

/// The activations of a block that are saved for its backward pass.
pub(super) struct SavedBlock {
    ln_1: SavedNorm,
    /// The input of `c_attn`, narrow.
    first: Tensor<2>,
    attention: SavedAttention,
    /// The input of `c_proj`, narrow.
    attended: Tensor<2>,
    attention_mask: Option<Tensor<2>>,
    ln_2: SavedNorm,
    /// The input of `c_fc`, narrow.
    second: Tensor<2>,
    gelu: SavedGelu,
    mlp_mask: Option<Tensor<2>>,
}

impl Block {
    /// `site` is the block's name, from which the masks of dropout are made.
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

    /// Computes the activations that [`Self::forward`] saves once more, without the last product.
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

    /// The forward pass up to the hidden layer: the rows after the attention, the hidden activations, and
    /// the activations that are saved.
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

    /// The gradient of the block's input, and those of the parameters in the layout's order.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        saved: SavedBlock,
        attention: &Attention,
    ) -> (Tensor<2>, Vec<Tensor<1>>) {
        let casts = attention.casts();
        let (hidden, gelu_backward) = ops::recompute_gelu(saved.gelu, casts);
        let added = masked(gradient.clone(), saved.mlp_mask);
        let (of_hidden, mlp_proj) = self.mlp_proj.backward(added, casts.narrow(hidden));
        let (of_second, c_fc) = self.c_fc.backward(gelu_backward(of_hidden), saved.second);
        let (of_rows, ln_2) = self.ln_2.backward(of_second, saved.ln_2);
        let gradient = gradient + of_rows;

        let added = masked(gradient.clone(), saved.attention_mask);
        let (of_attended, c_proj) = self.c_proj.backward(added, saved.attended.clone());
        let of_parts = attention.backward(of_attended, saved.attended, saved.attention);
        let (of_first, c_attn) = self.c_attn.backward(of_parts, saved.first);
        let (of_rows, ln_1) = self.ln_1.backward(of_first, saved.ln_1);
        let of_parameters = [ln_1, c_attn, c_proj, ln_2, c_fc, mlp_proj];
        (
            gradient + of_rows,
            of_parameters.into_iter().flatten().collect(),
        )
    }
}
