//! The parts of a block that are not attention, each with its gradient: layer norm, linear layers,
//! GELU, and the places where the precision changes.

use muster_tensor::Tensor;
use muster_trainer::recipe::Precision;

/// Added to the variance, as in PyTorch and GPT-2.
const NORM_EPSILON: f64 = 1e-5;

/// Changes of precision: the inputs of a product of matrices are `narrow`, and its output is made `wide`
/// again. With f32 neither changes anything, whatever type the arena has.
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

/// `tensor` with a mask multiplied in, where there is one.
pub(super) fn masked<const D: usize>(tensor: Tensor<D>, mask: Option<Tensor<D>>) -> Tensor<D> {
    match mask {
        Some(mask) => tensor * mask,
        None => tensor,
    }
}

/// A layer norm over the rows of a matrix (Ba et al. 2016); both parameters are `[1, width]`.
pub(super) struct Norm {
    pub(super) weight: Tensor<2>,
    pub(super) bias: Tensor<2>,
}

/// The tensors of a norm that are saved for its backward pass.
pub(super) struct SavedNorm {
    normalized: Tensor<2>,
    /// `1 / deviation` of each row, `[rows, 1]`.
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

    /// The gradient of the rows, and those of weight and bias.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        saved: SavedNorm,
    ) -> (Tensor<2>, [Tensor<1>; 2]) {
        let SavedNorm { normalized, scale } = saved;
        let of_weight = (gradient.clone() * normalized.clone()).sum_dim(0);
        let of_bias = gradient.clone().sum_dim(0);
        let inner = gradient * self.weight.clone();
        let mean = inner.clone().mean_dim(1);
        let projection = (inner.clone() * normalized.clone()).mean_dim(1);
        let of_rows = (inner - mean - normalized * projection) * scale;
        (of_rows, [of_weight.flat(), of_bias.flat()])
    }
}

/// A linear layer: `weight` is `[inputs, outputs]` and narrow, `bias` `[1, outputs]` and wide.
pub(super) struct Linear {
    pub(super) weight: Tensor<2>,
    pub(super) bias: Tensor<2>,
    pub(super) casts: Casts,
}

impl Linear {
    /// From narrow inputs to wide outputs.
    pub(super) fn forward(&self, inputs: Tensor<2>) -> Tensor<2> {
        self.casts.wide(inputs.matmul(self.weight.clone())) + self.bias.clone()
    }

    /// The gradient of the inputs, and those of weight and bias; `inputs` are those of the forward
    /// pass.
    pub(super) fn backward(
        &self,
        gradient: Tensor<2>,
        inputs: Tensor<2>,
    ) -> (Tensor<2>, [Tensor<1>; 2]) {
        let of_bias = gradient.clone().sum_dim(0);
        let gradient = self.casts.narrow(gradient);
        let of_weight = self.casts.wide(inputs.transpose().matmul(gradient.clone()));
        let of_inputs = self
            .casts
            .wide(gradient.matmul(self.weight.clone().transpose()));
        let of_parameters = [of_weight.flat(), of_bias.flat()];
        (of_inputs, of_parameters)
    }
}

/// The tensors of GELU that are saved for its backward pass: the argument, and, in f32, the sigmoid, whose
/// exponentials are slow on a processor. In bf16 the sigmoid is computed again, as saving it would lose
/// digits.
pub(super) struct SavedGelu {
    argument: Tensor<2>,
    gate: Option<Tensor<2>>,
}

pub(super) fn gelu(argument: Tensor<2>, casts: Casts) -> (Tensor<2>, SavedGelu) {
    // The argument is rounded before it is used, so that the gradient belongs to the value that was computed.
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

/// The result, computed once more, and a function from the result's gradient to that of the argument.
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
