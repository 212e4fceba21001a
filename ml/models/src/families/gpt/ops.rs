//! Layer norm, linear layers and GELU, each with its backward pass, and the casts for mixed
//! precision.

use muster_tensor::Tensor;
use muster_trainer::recipe::Precision;

/// Added to the variance, as in PyTorch and GPT-2.
const NORM_EPSILON: f64 = 1e-5;

/// Casts for mixed precision. `narrow` converts matmul inputs to bf16 (the matmul precision), and
/// `wide` converts the output back to f32. With f32 precision, both return the tensor unchanged,
/// whatever the arena's type.
#[derive(Clone, Copy, Debug)]
pub(super) struct Casts {
    is_bf16: bool,
}

impl Casts {
    pub(super) fn new(precision: Precision) -> Casts {
        Casts {
            is_bf16: precision == Precision::Bf16,
        }
    }

    pub(super) fn narrow<const D: usize>(self, tensor: Tensor<D>) -> Tensor<D> {
        if self.is_bf16 {
            tensor.into_bf16()
        } else {
            tensor
        }
    }

    pub(super) fn wide<const D: usize>(self, tensor: Tensor<D>) -> Tensor<D> {
        if self.is_bf16 {
            tensor.into_f32()
        } else {
            tensor
        }
    }
}

/// Multiplies `tensor` by `mask`, if there is one.
pub(super) fn masked<const D: usize>(tensor: Tensor<D>, mask: Option<Tensor<D>>) -> Tensor<D> {
    match mask {
        Some(mask) => tensor * mask,
        None => tensor,
    }
}

/// Layer normalization over the rows of a matrix (Ba et al. 2016). Both parameters are
/// `[1, width]`.
pub(super) struct Norm {
    pub(super) weight: Tensor<2>,
    pub(super) bias: Tensor<2>,
}

/// Tensors saved for the layer norm's backward pass.
pub(super) struct SavedNorm {
    normalized: Tensor<2>,
    /// The reciprocal of each row's standard deviation, `[rows, 1]`.
    scale: Tensor<2>,
}

impl Norm {
    pub(super) fn forward(&self, rows: Tensor<2>) -> (Tensor<2>, SavedNorm) {
        let mean = rows.clone().mean_dim(1);
        let centred = rows - mean;
        let variance = (centred.clone() * centred.clone()).mean_dim(1);
        let scale = variance.add_scalar(NORM_EPSILON).sqrt().recip();
        let normalized = centred * scale.clone();
        let result = normalized.clone() * self.weight.clone() + self.bias.clone();
        (result, SavedNorm { normalized, scale })
    }

    /// Returns the input gradient, and the weight and bias gradients.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        saved: SavedNorm,
    ) -> (Tensor<2>, [Tensor<1>; 2]) {
        let SavedNorm { normalized, scale } = saved;
        let grad_weight = (gradient.clone() * normalized.clone()).sum_dim(0);
        let grad_bias = gradient.clone().sum_dim(0);
        let inner = gradient * self.weight.clone();
        let mean = inner.clone().mean_dim(1);
        let projection = (inner.clone() * normalized.clone()).mean_dim(1);
        let grad_rows = (inner - mean - normalized * projection) * scale;
        (grad_rows, [grad_weight.flat(), grad_bias.flat()])
    }
}

/// A linear layer. `weight` is `[inputs, outputs]` in matmul precision, and `bias` is
/// `[1, outputs]` in f32.
pub(super) struct Linear {
    pub(super) weight: Tensor<2>,
    pub(super) bias: Tensor<2>,
    pub(super) casts: Casts,
}

impl Linear {
    /// Takes inputs in matmul precision and returns outputs in f32.
    pub(super) fn forward(&self, inputs: Tensor<2>) -> Tensor<2> {
        self.casts.wide(inputs.matmul(self.weight.clone())) + self.bias.clone()
    }

    /// Returns the input gradient, and the weight and bias gradients. `inputs` are the inputs of
    /// the forward pass.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        inputs: Tensor<2>,
    ) -> (Tensor<2>, [Tensor<1>; 2]) {
        let grad_bias = gradient.clone().sum_dim(0);
        let gradient = self.casts.narrow(gradient);
        let grad_weight = self.casts.wide(inputs.transpose().matmul(gradient.clone()));
        let grad_inputs = self
            .casts
            .wide(gradient.matmul(self.weight.clone().transpose()));
        let grad_parameters = [grad_weight.flat(), grad_bias.flat()];
        (grad_inputs, grad_parameters)
    }
}

/// Tensors saved for GELU's backward pass. The input is always saved. In f32 the sigmoid is saved
/// too, because exponentials are slow on a CPU. In bf16 it is recomputed, because saving it would
/// lose precision.
pub(super) struct SavedGelu {
    argument: Tensor<2>,
    gate: Option<Tensor<2>>,
}

pub(super) fn gelu(argument: Tensor<2>, casts: Casts) -> (Tensor<2>, SavedGelu) {
    // Round the input before using it, so that the gradient matches the value that was computed.
    let saved = casts.narrow(argument);
    let argument = casts.wide(saved.clone());
    let gate = argument.clone().gelu_gate();
    let result = argument * gate.clone();
    let saved = SavedGelu {
        argument: saved,
        gate: (!casts.is_bf16).then_some(gate),
    };
    (result, saved)
}

/// Recomputes GELU's output. Also returns a function that maps the output gradient to the input
/// gradient.
pub(super) fn recompute_gelu(
    saved: SavedGelu,
    casts: Casts,
) -> (Tensor<2>, impl FnOnce(Tensor<2>) -> Tensor<2>) {
    let argument = casts.wide(saved.argument);
    let gate = saved.gate.unwrap_or_else(|| argument.clone().gelu_gate());
    let result = argument.clone() * gate.clone();
    let backward = move |gradient: Tensor<2>| gradient.gelu_gradient(argument, gate);
    (result, backward)
}
