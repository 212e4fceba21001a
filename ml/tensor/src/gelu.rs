//! GPT-2's GELU, which is the tanh approximation (Hendrycks and Gimpel 2016). It is written in the
//! equivalent form `x * sigmoid(x * (LINEAR_COEFFICIENT + CUBIC_COEFFICIENT * x^2))`, which needs
//! only one exponential. The sigmoid factor is called the *gate*.
//!
//! Each formula has two implementations with bitwise-identical results. One uses tensor operations,
//! which a GPU fuses. The other is a single loop for the host, where each tensor operation would be
//! a separate pass over memory. All tensors are f32.

use crate::array::Array;
use crate::exponential::sigmoid;
use crate::simd::vectorized;
use crate::tensor::{Storage, Tensor};

const LINEAR_COEFFICIENT: f64 = 1.595_769_121_605_731;
const CUBIC_COEFFICIENT: f64 = LINEAR_COEFFICIENT * 0.044_715;

/// The number of gates that are computed at once, and kept in the L1 cache.
const CHUNK_LEN: usize = 256;

impl Tensor<2> {
    /// Returns the GELU gate of each element.
    #[must_use]
    pub fn gelu_gate(self) -> Self {
        let Some(arguments) = self.as_slice() else {
            return gate_unfused(self);
        };
        let mut gates = arguments.to_vec();
        vectorized(
            #[inline(always)]
            || {
                for value in &mut gates {
                    *value = gate(*value);
                }
            },
        );
        Self(Storage::Host(Array::new(gates, self.dims())))
    }

    /// Returns GELU's output and its derivative at each element.
    #[must_use]
    pub fn gelu_with_derivative(self) -> (Self, Self) {
        if self.as_slice().is_none() {
            let gate = gate_unfused(self.clone());
            return (self.clone() * gate.clone(), derivative_unfused(self, gate));
        }
        let shape = self.dims();
        let mut values = self.into_host().into_vec();
        let mut outputs: Vec<f32> = Vec::with_capacity(values.len());
        vectorized(
            #[inline(always)]
            || {
                let mut gates = [0.0; CHUNK_LEN];
                for values in values.chunks_mut(CHUNK_LEN) {
                    for (value, x) in gates.iter_mut().zip(&*values) {
                        *value = gate(*x);
                    }
                    outputs.extend(values.iter().zip(&gates).map(|(x, gate)| x * gate));
                    for (value, gate) in values.iter_mut().zip(&gates) {
                        *value = derivative(*value, *gate);
                    }
                }
            },
        );
        let tensor = |values| Self(Storage::Host(Array::new(values, shape)));
        (tensor(outputs), tensor(values))
    }
}

#[inline(always)]
fn gate(x: f32) -> f32 {
    sigmoid(x * (x * x * CUBIC_COEFFICIENT as f32 + LINEAR_COEFFICIENT as f32))
}

#[inline(always)]
fn derivative(x: f32, gate: f32) -> f32 {
    let slope = x * x * (3.0 * CUBIC_COEFFICIENT) as f32 + LINEAR_COEFFICIENT as f32;
    gate + x * gate * (1.0 - gate) * slope
}

fn gate_unfused(argument: Tensor<2>) -> Tensor<2> {
    let square = argument.clone() * argument.clone();
    (argument
        * square
            .mul_scalar(CUBIC_COEFFICIENT)
            .add_scalar(LINEAR_COEFFICIENT))
    .sigmoid()
}

/// Computes the derivative with tensor operations. For `g = x*s` and `s = sigmoid(w)`, it is
/// `g' = s + x*s*(1-s)*w'`, where `w' = LINEAR_COEFFICIENT + 3*CUBIC_COEFFICIENT*x^2`.
fn derivative_unfused(argument: Tensor<2>, gate: Tensor<2>) -> Tensor<2> {
    let result = argument.clone() * gate.clone();
    let slope = (argument.clone() * argument)
        .mul_scalar(3.0 * CUBIC_COEFFICIENT)
        .add_scalar(LINEAR_COEFFICIENT);
    let one_minus_gate = gate.clone().mul_scalar(-1.0).add_scalar(1.0);
    gate + result * one_minus_gate * slope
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
        let gate = argument.clone().gelu_gate();
        assert_eq!(bits(gate.clone()), bits(gate_unfused(argument.clone())));
        let expected = derivative_unfused(argument.clone(), gate.clone());
        let (output, derivative) = argument.clone().gelu_with_derivative();
        assert_eq!(bits(output), bits(argument * gate));
        assert_eq!(bits(derivative), bits(expected));
    }
}
