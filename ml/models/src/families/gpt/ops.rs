//! Layer norm, linear layers and GELU, each with its backward pass, and the casts for mixed
//! precision.

use muster_tensor::{Normalized, Tensor};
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

    pub(super) fn is_bf16(self) -> bool {
        self.is_bf16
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

impl LayerNorm {
    pub(super) fn forward(&self, input: Tensor<2>) -> (Tensor<2>, Normalized) {
        input.layer_norm(&self.weight, &self.bias, NORM_EPSILON)
    }

    /// Returns the input gradient, and the weight and bias gradients.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        saved: Normalized,
    ) -> (Tensor<2>, [Tensor<1>; 2]) {
        saved.backward(gradient, &self.weight)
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
        let weight = self.weight.clone();
        let bias = self.bias.clone();
        if self.precision.is_bf16 {
            inputs.matmul(weight).into_f32() + bias
        } else {
            inputs.matmul_add(weight, bias)
        }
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

/// Tensors saved for GELU's backward pass.
pub(super) enum SavedGelu {
    /// In f32, nothing is recomputed, because exponentials are slow on a CPU.
    Results {
        output: Tensor<2>,
        derivative: Tensor<2>,
    },
    /// In bf16, only the input is saved, because rounding the derivative would lose precision.
    Input(Tensor<2>),
}

pub(super) fn gelu(input: Tensor<2>, precision: MixedPrecision) -> (Tensor<2>, SavedGelu) {
    if !precision.is_bf16 {
        let (output, derivative) = input.gelu_with_derivative();
        return (output.clone(), SavedGelu::Results { output, derivative });
    }
    // Round the input before using it, so that the gradient matches the value that was computed.
    let saved = input.into_bf16();
    let input = saved.clone().into_f32();
    (input.clone() * input.gelu_gate(), SavedGelu::Input(saved))
}

impl SavedGelu {
    /// Returns GELU's output and its derivative, in f32.
    pub(super) fn into_results(self) -> (Tensor<2>, Tensor<2>) {
        match self {
            Self::Results { output, derivative } => (output, derivative),
            Self::Input(input) => input.into_f32().gelu_with_derivative(),
        }
    }
}
