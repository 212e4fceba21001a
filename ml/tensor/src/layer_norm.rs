//! Layer normalization over the rows of a matrix (Ba et al. 2016), and its gradients.
//!
//! Like GELU, each formula has two implementations with bitwise-identical results: tensor
//! operations, and a host loop that finishes each row while it is in the L1 cache.

use crate::device::Device;
use crate::reduce::sum;
use crate::simd::vectorized;
use crate::tensor::Tensor;

/// The values that [`Tensor::layer_norm`] saves for the backward pass.
#[derive(Clone, Debug)]
pub struct Normalized {
    /// The rows with mean 0 and variance 1.
    rows: Tensor<2>,
    /// The reciprocal of each row's standard deviation, `[rows, 1]`.
    rstd: Tensor<2>,
}

impl Tensor<2> {
    /// Normalizes each row, then scales it by `weight` and adds `bias`, which are `[1, width]`.
    /// `epsilon` is added to the variance.
    #[must_use]
    pub fn layer_norm(self, weight: &Self, bias: &Self, epsilon: f64) -> (Self, Normalized) {
        let [num_rows, width] = self.dims();
        let slices = [&self, weight, bias].map(Self::as_f32_slice);
        let ([Some(inputs), Some(weight), Some(bias)], 1..) = (slices, width) else {
            return forward_unfused(self, weight, bias, epsilon);
        };
        let [mut outputs, mut rows] = [(); 2].map(|()| Vec::<f32>::with_capacity(inputs.len()));
        let mut rstds = Vec::with_capacity(num_rows);
        let mut squares = vec![0.0; width];
        vectorized(
            #[inline(always)]
            || {
                for input in inputs.chunks_exact(width) {
                    let mean = sum(input) / width as f32;
                    for (square, x) in squares.iter_mut().zip(input) {
                        *square = (x - mean) * (x - mean);
                    }
                    let rstd = 1.0 / (sum(&squares) / width as f32 + epsilon as f32).sqrt();
                    rstds.push(rstd);
                    rows.extend(input.iter().map(|x| (x - mean) * rstd));
                    let row = rows[rows.len() - width..].iter().zip(weight).zip(bias);
                    outputs.extend(row.map(|((x, weight), bias)| x * weight + bias));
                }
            },
        );
        let normalized = Normalized {
            rows: Self::new(rows, [num_rows, width], &Device::Host),
            rstd: Self::new(rstds, [num_rows, 1], &Device::Host),
        };
        (
            Self::new(outputs, [num_rows, width], &Device::Host),
            normalized,
        )
    }
}

impl Normalized {
    /// Returns the input gradient, and the weight and bias gradients.
    #[must_use]
    pub fn backward(self, gradient: Tensor<2>, weight: &Tensor<2>) -> (Tensor<2>, [Tensor<1>; 2]) {
        let shape @ [_, width] = gradient.dims();
        assert_eq!(
            shape,
            self.rows.dims(),
            "the gradient must have the shape of the output"
        );
        let slices = [&self.rows, &self.rstd, weight].map(Tensor::as_f32_slice);
        let ([Some(rows), Some(rstds), Some(weight)], Some(_), 1..) =
            (slices, gradient.as_f32_slice(), width)
        else {
            return backward_unfused(self, gradient, weight);
        };
        let mut values = gradient.into_host().into_vec();
        let [mut grad_weight, mut grad_bias, mut products] = [(); 3].map(|()| vec![0.0; width]);
        vectorized(
            #[inline(always)]
            || {
                let rows = rows.chunks_exact(width).zip(rstds);
                for (values, (row, rstd)) in values.chunks_exact_mut(width).zip(rows) {
                    let sums = grad_weight.iter_mut().zip(&mut grad_bias);
                    for ((grad_weight, grad_bias), (value, x)) in sums.zip(values.iter().zip(row)) {
                        *grad_weight += value * x;
                        *grad_bias += value;
                    }
                    let outputs = values.iter_mut().zip(&mut products);
                    for ((value, product), (weight, x)) in outputs.zip(weight.iter().zip(row)) {
                        *value *= weight;
                        *product = *value * x;
                    }
                    let mean = sum(values) / width as f32;
                    let projection = sum(&products) / width as f32;
                    for (value, x) in values.iter_mut().zip(row) {
                        *value = (*value - mean - x * projection) * rstd;
                    }
                }
            },
        );
        let sums = [grad_weight, grad_bias].map(|sums| Tensor::new(sums, [width], &Device::Host));
        (Tensor::new(values, shape, &Device::Host), sums)
    }
}

fn forward_unfused(
    input: Tensor<2>,
    weight: &Tensor<2>,
    bias: &Tensor<2>,
    epsilon: f64,
) -> (Tensor<2>, Normalized) {
    let mean = input.clone().mean_dim(1);
    let centered = input - mean;
    let variance = (centered.clone() * centered.clone()).mean_dim(1);
    let rstd = variance.add_scalar(epsilon).sqrt().recip();
    let rows = centered * rstd.clone();
    let output = rows.clone() * weight.clone() + bias.clone();
    (output, Normalized { rows, rstd })
}

fn backward_unfused(
    Normalized { rows, rstd }: Normalized,
    gradient: Tensor<2>,
    weight: &Tensor<2>,
) -> (Tensor<2>, [Tensor<1>; 2]) {
    let grad_weight = (gradient.clone() * rows.clone()).sum_dim(0);
    let grad_bias = gradient.clone().sum_dim(0);
    let grad_rows = gradient * weight.clone();
    let mean = grad_rows.clone().mean_dim(1);
    let projection = (grad_rows.clone() * rows.clone()).mean_dim(1);
    let grad_input = (grad_rows - mean - rows * projection) * rstd;
    (grad_input, [grad_weight.flat(), grad_bias.flat()])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bits<const D: usize>(tensor: Tensor<D>) -> Vec<u32> {
        let values = tensor.into_vec().unwrap();
        values.into_iter().map(f32::to_bits).collect()
    }

    #[test]
    fn fused_loops_match_tensor_operations_bitwise() {
        for [num_rows, width] in [[1, 1], [3, 7], [5, 48], [19, 275]] {
            let tensor = |num_rows: usize, seed: f32| {
                let values = (0..num_rows * width).map(|index| (index as f32 * seed + 1.0).sin());
                Tensor::new(values.collect(), [num_rows, width], &Device::Host)
            };
            let input = tensor(num_rows, 0.7);
            let gradient = tensor(num_rows, 1.9);
            let weight = tensor(1, 2.3);
            let bias = tensor(1, 0.4);
            let (actual, saved) = input.clone().layer_norm(&weight, &bias, 1e-5);
            let (expected, saved_unfused) = forward_unfused(input, &weight, &bias, 1e-5);
            assert_eq!(bits(actual), bits(expected));
            let actual = saved.backward(gradient.clone(), &weight);
            let expected = backward_unfused(saved_unfused, gradient, &weight);
            assert_eq!(bits(actual.0), bits(expected.0));
            assert_eq!(actual.1.map(bits), expected.1.map(bits));
        }
    }
}
