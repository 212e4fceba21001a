//! GPT-2's GELU, which is the tanh approximation (Hendrycks and Gimpel 2016). It is written in the
//! equivalent form `x * sigmoid(x * (SLOPE + CURVE * x^2))`, which needs only one exponential. The
//! sigmoid factor is called the *gate*.
//!
//! Each formula has two implementations with bitwise-identical results. One uses tensor operations,
//! which a GPU fuses. The other is a single loop for the host, where each tensor operation would be
//! a separate pass over memory. All tensors are f32.

use crate::array::{Array, vectorized};
use crate::exponential::sigmoid;
use crate::tensor::{Storage, Tensor};

const LINEAR_COEFFICIENT: f64 = 1.595_769_121_605_731;
const CUBIC_COEFFICIENT: f64 = LINEAR_COEFFICIENT * 0.044_715;

impl Tensor<2> {
    /// Returns the GELU gate of each element.
    #[must_use]
    pub fn gelu_gate(self) -> Self {
        let Some(arguments) = self.host_slice() else {
            return gate_unfused(self);
        };
        let inner = |x: f32| x * (x * x * CUBIC_COEFFICIENT as f32 + LINEAR_COEFFICIENT as f32);
        let mut gates = arguments.to_vec();
        vectorized(
            #[inline(always)]
            || {
                for gate in &mut gates {
                    *gate = sigmoid(inner(*gate));
                }
            },
        );
        Self(Storage::Host(Array::new(gates, self.dims())))
    }

    /// Returns the input gradient of GELU, where `self` is the gradient of the output
    /// `argument * gate`.
    #[must_use]
    pub fn gelu_gradient(self, argument: Self, gate: Self) -> Self {
        match (self.0, argument.host_slice().zip(gate.host_slice())) {
            (Storage::Host(gradient), Some((arguments, gates))) => {
                let mut values = gradient.into_vec();
                vectorized(
                    #[inline(always)]
                    || {
                        for ((value, x), gate) in values.iter_mut().zip(arguments).zip(gates) {
                            *value *= gate
                                + x * gate
                                    * (1.0 - gate)
                                    * (x * x * (3.0 * CUBIC_COEFFICIENT) as f32
                                        + LINEAR_COEFFICIENT as f32);
                        }
                    },
                );
                Self(Storage::Host(Array::new(values, argument.dims())))
            }
            (gradient, _) => gradient_unfused(Self(gradient), argument, gate),
        }
    }

    fn host_slice(&self) -> Option<&[f32]> {
        match &self.0 {
            Storage::Host(array) => array.as_slice(),
            #[cfg(feature = "cube")]
            Storage::Device(_) => None,
        }
    }
}

fn gate_unfused(argument: Tensor<2>) -> Tensor<2> {
    let square = argument.clone() * argument.clone();
    (argument
        * square
            .mul_scalar(CUBIC_COEFFICIENT)
            .add_scalar(LINEAR_COEFFICIENT))
    .sigmoid()
}

/// `g = x*s`, `s = sigmoid(w)`: `g' = s + x*s*(1-s)*w'`, `w' = SLOPE + 3*CURVE*x^2`.
fn gradient_unfused(gradient: Tensor<2>, argument: Tensor<2>, gate: Tensor<2>) -> Tensor<2> {
    let result = argument.clone() * gate.clone();
    let slope = (argument.clone() * argument)
        .mul_scalar(3.0 * CUBIC_COEFFICIENT)
        .add_scalar(LINEAR_COEFFICIENT);
    let one_minus_gate = gate.clone().mul_scalar(-1.0).add_scalar(1.0);
    gradient * (gate + result * one_minus_gate * slope)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::Device;

    #[test]
    fn fused_loops_match_tensor_operations_bitwise() {
        let values = (-2500..2496)
            .map(|index| index as f32 / 173.0)
            .chain([-0.0, -1e-45, 1e12, -1e12]);
        let argument = Tensor::new(values.collect(), [2, 2500], &Device::Host);
        let bits = |tensor: Tensor<2>| -> Vec<u32> {
            tensor
                .into_vec()
                .unwrap()
                .into_iter()
                .map(f32::to_bits)
                .collect()
        };
        let (gate, gradient) = (
            argument.clone().gelu_gate(),
            argument.clone().add_scalar(0.3),
        );
        assert_eq!(bits(gate.clone()), bits(gate_unfused(argument.clone())));
        let actual = gradient
            .clone()
            .gelu_gradient(argument.clone(), gate.clone());
        assert_eq!(
            bits(actual),
            bits(gradient_unfused(gradient, argument, gate))
        );
    }
}
