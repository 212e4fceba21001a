//! Layer norm, linear layers and GELU, each with its backward pass, and the casts for mixed
//! precision.

use muster_tensor::Tensor;
use muster_trainer::recipe::Precision;

/// Added to the variance, as in PyTorch and GPT-2.
const NORM_EPSILON: f64 = 1e-5;

/// Casts for mixed precision. `downcast` converts matmul inputs to bf16 (the matmul precision), and
/// `upcast` converts the output back to f32. With f32 precision, both return the tensor unchanged,
/// whatever type the parameters are stored in.
#[derive(Clone, Copy, Debug)]
pub(super) struct MixedPrecision {
    is_bf16: bool,
}

impl MixedPrecision {
    pub(super) fn new(precision: Precision) -> MixedPrecision {
        MixedPrecision {
            is_bf16: precision == Precision::Bf16,
        }
    }

    pub(super) fn downcast<const D: usize>(self, tensor: Tensor<D>) -> Tensor<D> {
        if self.is_bf16 {
            tensor.into_bf16()
        } else {
            tensor
        }
    }

    pub(super) fn upcast<const D: usize>(self, tensor: Tensor<D>) -> Tensor<D> {
        if self.is_bf16 {
            tensor.into_f32()
        } else {
            tensor
        }
    }
}

/// Multiplies `tensor` by `mask`, if there is one.
pub(super) fn apply_mask<const D: usize>(tensor: Tensor<D>, mask: Option<Tensor<D>>) -> Tensor<D> {
    match mask {
        Some(mask) => tensor * mask,
        None => tensor,
    }
}

/// Layer normalization over the rows of a matrix (Ba et al. 2016). Both parameters are
/// `[1, width]`.
pub(super) struct LayerNorm {
    pub(super) weight: Tensor<2>,
    pub(super) bias: Tensor<2>,
}

/// Tensors saved for the layer norm's backward pass.
pub(super) struct SavedNorm {
    normalized: Tensor<2>,
    /// The reciprocal of each row's standard deviation, `[rows, 1]`.
    rstd: Tensor<2>,
}

impl LayerNorm {
    pub(super) fn forward(&self, input: Tensor<2>) -> (Tensor<2>, SavedNorm) {
        let mean = input.clone().mean_dim(1);
        let centered = input - mean;
        let variance = (centered.clone() * centered.clone()).mean_dim(1);
        let rstd = variance.add_scalar(NORM_EPSILON).sqrt().recip();
        let normalized = centered * rstd.clone();
        let output = normalized.clone() * self.weight.clone() + self.bias.clone();
        (output, SavedNorm { normalized, rstd })
    }

    /// Returns the input gradient, and the weight and bias gradients.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        saved: SavedNorm,
    ) -> (Tensor<2>, [Tensor<1>; 2]) {
        let SavedNorm { normalized, rstd } = saved;
        let grad_weight = (gradient.clone() * normalized.clone()).sum_dim(0);
        let grad_bias = gradient.clone().sum_dim(0);
        let grad_normalized = gradient * self.weight.clone();
        let mean = grad_normalized.clone().mean_dim(1);
        let projection = (grad_normalized.clone() * normalized.clone()).mean_dim(1);
        let grad_input = (grad_normalized - mean - normalized * projection) * rstd;
        (grad_input, [grad_weight.flat(), grad_bias.flat()])
    }
}

/// A linear layer. `weight` is `[inputs, outputs]` in matmul precision, and `bias` is
/// `[1, outputs]` in f32.
pub(super) struct Linear {
    pub(super) weight: Tensor<2>,
    pub(super) bias: Tensor<2>,
    pub(super) precision: MixedPrecision,
}

impl Linear {
    /// Takes inputs in matmul precision and returns outputs in f32.
    pub(super) fn forward(&self, inputs: Tensor<2>) -> Tensor<2> {
        self.precision.upcast(inputs.matmul(self.weight.clone())) + self.bias.clone()
    }

    /// Returns the input gradient, and the weight and bias gradients. `inputs` are the inputs of
    /// the forward pass.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        inputs: Tensor<2>,
    ) -> (Tensor<2>, [Tensor<1>; 2]) {
        let grad_bias = gradient.clone().sum_dim(0);
        let gradient = self.precision.downcast(gradient);
        let grad_weight = self
            .precision
            .upcast(inputs.transpose().matmul(gradient.clone()));
        let grad_inputs = self
            .precision
            .upcast(gradient.matmul(self.weight.clone().transpose()));
        let grad_parameters = [grad_weight.flat(), grad_bias.flat()];
        (grad_inputs, grad_parameters)
    }
}

/// Tensors saved for GELU's backward pass. The input is always saved. In f32 the sigmoid is saved
/// too, because exponentials are slow on a CPU. In bf16 it is recomputed, because saving it would
/// lose precision.
pub(super) struct SavedGelu {
    input: Tensor<2>,
    sigmoid: Option<Tensor<2>>,
}

pub(super) fn gelu(input: Tensor<2>, precision: MixedPrecision) -> (Tensor<2>, SavedGelu) {
    // Round the input before using it, so that the gradient matches the value that was computed.
    let saved = precision.downcast(input);
    let input = precision.upcast(saved.clone());
    let sigmoid = input.clone().gelu_gate();
    let output = input * sigmoid.clone();
    let saved = SavedGelu {
        input: saved,
        sigmoid: (!precision.is_bf16).then_some(sigmoid),
    };
    (output, saved)
}

/// Recomputes GELU's output. Also returns a function that maps the output gradient to the input
/// gradient.
pub(super) fn recompute_gelu(
    saved: SavedGelu,
    precision: MixedPrecision,
) -> (Tensor<2>, impl FnOnce(Tensor<2>) -> Tensor<2>) {
    let input = precision.upcast(saved.input);
    let sigmoid = saved.sigmoid.unwrap_or_else(|| input.clone().gelu_gate());
    let output = input.clone() * sigmoid.clone();
    let backward = move |gradient: Tensor<2>| gradient.gelu_gradient(input, sigmoid);
    (output, backward)
}
