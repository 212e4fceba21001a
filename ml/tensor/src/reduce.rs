//! Reductions along a dimension: sums, means, maxima and softmax.
//!
//! The order of additions affects rounding. Elements that are adjacent in memory are summed in
//! [`LANES`] parallel lanes; all others are summed sequentially. The choice depends only on the
//! shape and strides.

use crate::array::Array;
use crate::exponential::exp;
use crate::layout::Layout;
use crate::simd::vectorized;

/// The number of f32 values in the widest current SIMD registers. CPUs with narrower registers add
/// the same numbers in the same order.
const LANES: usize = 16;

type Lanes = [f32; LANES];

#[inline(always)]
fn add_lanes(mut left: Lanes, right: Lanes) -> Lanes {
    for (left, right) in left.iter_mut().zip(right) {
        *left += right;
    }
    left
}

/// Sums `values` in a fixed order: first in 8 × [`LANES`] accumulators, then in [`LANES`]
/// accumulators, which are combined by repeated halving. The remaining values are added last.
#[inline(always)]
pub(crate) fn sum(values: &[f32]) -> f32 {
    let (vectors, rest) = values.as_chunks::<LANES>();
    let (blocks, vectors) = vectors.as_chunks::<8>();
    let mut sum = [0.0; LANES];
    if !blocks.is_empty() {
        let mut sums = [[0.0; LANES]; 8];
        for block in blocks {
            for (sum, values) in sums.iter_mut().zip(block) {
                *sum = add_lanes(*sum, *values);
            }
        }
        let [a, b, c, d, e, f, g, h] = sums;
        sum = add_lanes(
            add_lanes(add_lanes(a, b), add_lanes(c, d)),
            add_lanes(add_lanes(e, f), add_lanes(g, h)),
        );
    }
    for values in vectors {
        sum = add_lanes(sum, *values);
    }
    let mut half = LANES / 2;
    while half > 0 {
        for index in 0..half {
            sum[index] += sum[index + half];
        }
        half /= 2;
    }
    sum[0] + rest.iter().sum::<f32>()
}

impl Array {
    /// Sums along `dim`, which is kept with size 1.
    pub(crate) fn sum_dim(self, dim: usize) -> Self {
        let rank = self.shape().len();
        // The dimensions before `dim`, and those after it, must each be traversable with a single
        // stride.
        let is_simple = dim <= 1 && rank - dim <= 2;
        let array = if is_simple { self } else { self.contiguous() };
        let &Layout {
            shape,
            strides,
            start,
        } = array.layout();
        let size = shape[dim];
        let stride = strides[dim];
        let num_outer: usize = shape[..dim].iter().product();
        let num_inner: usize = shape[dim + 1..].iter().product();
        let [outer_stride, inner_stride] = if array.layout().is_contiguous() {
            [size * num_inner, 1]
        } else {
            [
                if dim > 0 { strides[dim - 1] } else { 0 },
                strides.get(dim + 1).copied().unwrap_or(1),
            ]
        };
        let in_lanes = stride == 1 && (dim + 1 == rank || strides[rank - 1] != 1);
        let values = array.buffer();
        let mut sums = vec![0.0; num_outer * num_inner];
        vectorized(
            #[inline(always)]
            || {
                for (outer, sums) in sums.chunks_exact_mut(num_inner.max(1)).enumerate() {
                    let start = start + outer * outer_stride;
                    if in_lanes {
                        for (inner, total) in sums.iter_mut().enumerate() {
                            let start = start + inner * inner_stride;
                            *total = sum(&values[start..start + size]);
                        }
                    } else if inner_stride == 1 {
                        for index in 0..size {
                            let start = start + index * stride;
                            for (sum, value) in sums.iter_mut().zip(&values[start..]) {
                                *sum += value;
                            }
                        }
                    } else {
                        for (inner, sum) in sums.iter_mut().enumerate() {
                            for index in 0..size {
                                *sum += values[start + inner * inner_stride + index * stride];
                            }
                        }
                    }
                }
            },
        );
        let mut shape = shape;
        shape[dim] = 1;
        Self::new(sums, shape)
    }

    /// Averages along `dim`, which is kept with size 1.
    pub(crate) fn mean_dim(self, dim: usize) -> Self {
        let size = self.shape()[dim] as f32;
        self.sum_dim(dim).map(|sum| sum / size)
    }

    /// Returns the maximum of each row and its index. Ties go to the first element, and NaN counts
    /// as the maximum.
    pub(crate) fn max_with_index(self) -> (Self, Vec<u32>) {
        let mut shape = self.shape();
        let rank = shape.len();
        let size = std::mem::replace(&mut shape[rank - 1], 1);
        let rows = self.contiguous();
        let rows = rows
            .as_slice()
            .unwrap_or_default()
            .chunks_exact(size.max(1));
        let (values, indices) = rows.map(max_with_index).unzip();
        (Self::new(values, shape), indices)
    }

    /// Computes the softmax of each row.
    pub(crate) fn softmax(self) -> Self {
        let shape = self.shape();
        let size = self.shape().last().copied().unwrap_or(1);
        let mut values = self.into_vec();
        vectorized(
            #[inline(always)]
            || {
                for row in values.chunks_exact_mut(size.max(1)) {
                    let max = maximum(row);
                    for value in row.iter_mut() {
                        *value = exp(*value - max);
                    }
                    let scale = 1.0 / sum(row);
                    for value in row {
                        *value *= scale;
                    }
                }
            },
        );
        Self::new(values, shape)
    }
}

#[inline(always)]
pub(crate) fn maximum(row: &[f32]) -> f32 {
    let larger = |max: f32, value: &f32| if *value > max { *value } else { max };
    let (blocks, rest) = row.as_chunks::<LANES>();
    let mut lanes = [f32::NEG_INFINITY; LANES];
    for block in blocks {
        for (lane, value) in lanes.iter_mut().zip(block) {
            *lane = larger(*lane, value);
        }
    }
    let mut half = LANES / 2;
    while half > 0 {
        for index in 0..half {
            lanes[index] = larger(lanes[index], &lanes[index + half]);
        }
        half /= 2;
    }
    rest.iter().fold(lanes[0], larger)
}

fn max_with_index(row: &[f32]) -> (f32, u32) {
    let mut best = (f32::NEG_INFINITY, 0);
    for (index, &value) in row.iter().enumerate() {
        if value.is_nan() {
            return (value, index as u32);
        }
        if value > best.0 {
            best = (value, index as u32);
        }
    }
    best
}

/// The values saved for the backward pass of [`Array::log_softmax`]: the exponentials and their row
/// sums.
pub(crate) struct LogSoftmaxSaved {
    exps: Vec<f32>,
    sums: Vec<f32>,
}

impl Array {
    /// Computes the log-softmax of each row.
    pub(crate) fn log_softmax(self) -> (Self, LogSoftmaxSaved) {
        let shape = self.shape();
        let size = shape.last().copied().unwrap_or(1).max(1);
        let mut results = self.into_vec();
        let mut exps = vec![0.0; results.len()];
        let mut sums = Vec::with_capacity(results.len() / size);
        for (row, exps) in results
            .chunks_exact_mut(size)
            .zip(exps.chunks_exact_mut(size))
        {
            let (max, _) = max_with_index(row);
            for (value, exp_value) in row.iter_mut().zip(exps.iter_mut()) {
                *value -= max;
                *exp_value = value.exp();
            }
            let sum = vectorized(
                #[inline(always)]
                || sum(exps),
            );
            let logarithm = sum.ln();
            for value in row {
                *value -= logarithm;
            }
            sums.push(sum);
        }
        (Self::new(results, shape), LogSoftmaxSaved { exps, sums })
    }
}

impl LogSoftmaxSaved {
    /// Returns the input gradient for the given output gradient.
    pub(crate) fn backward(&self, gradient: Array) -> Array {
        let shape = gradient.shape();
        let size = shape.last().copied().unwrap_or(1).max(1);
        let mut results = gradient.into_vec();
        let rows = results
            .chunks_exact_mut(size)
            .zip(self.exps.chunks_exact(size));
        let mut negated = vec![0.0; size];
        for ((row, exps), row_sum) in rows.zip(&self.sums) {
            for (negated, value) in negated.iter_mut().zip(row.iter()) {
                *negated = -value;
            }
            let sum_gradient = 0.0
                + vectorized(
                    #[inline(always)]
                    || sum(&negated),
                ) * (1.0 / row_sum);
            for (value, exp_value) in row.iter_mut().zip(exps) {
                *value += sum_gradient * exp_value;
            }
        }
        Array::new(results, shape)
    }
}
