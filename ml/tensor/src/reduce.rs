//! Sums, means and maxima along a dimension.
//!
//! The order of additions is part of a sum's bits. Where the summed elements lie one after the other they are
//! added in [`LANES`] lanes, else one by one; which of the two follows from shape and strides alone.

use crate::array::{Array, vectorized};
use crate::exponential::exp;
use crate::layout::Layout;

/// As many as the widest vectors of today's processors hold. Narrower ones add the same numbers in the same order.
const LANES: usize = 16;

type Lanes = [f32; LANES];

#[inline(always)]
fn plus(mut left: Lanes, right: Lanes) -> Lanes {
    for (left, right) in left.iter_mut().zip(right) {
        *left += right;
    }
    left
}

#[inline(always)]
fn lanes(values: &[f32]) -> Lanes {
    let mut lanes = [0.0; LANES];
    lanes.copy_from_slice(values);
    lanes
}

/// The sum of values in eight times [`LANES`] lanes, then in [`LANES`], which are added by halves; last what is
/// left over.
#[inline(always)]
pub(crate) fn sum(values: &[f32]) -> f32 {
    let mut blocks = values.chunks_exact(8 * LANES);
    let mut sum = [0.0; LANES];
    if blocks.len() > 0 {
        let mut sums = [[0.0; LANES]; 8];
        for block in &mut blocks {
            for (sum, values) in sums.iter_mut().zip(block.chunks_exact(LANES)) {
                *sum = plus(*sum, lanes(values));
            }
        }
        let [a, b, c, d, e, f, g, h] = sums;
        sum = plus(plus(plus(a, b), plus(c, d)), plus(plus(e, f), plus(g, h)));
    }
    let mut rest = blocks.remainder().chunks_exact(LANES);
    for values in &mut rest {
        sum = plus(sum, lanes(values));
    }
    let mut half = LANES / 2;
    while half > 0 {
        for at in 0..half {
            sum[at] += sum[at + half];
        }
        half /= 2;
    }
    sum[0] + rest.remainder().iter().sum::<f32>()
}

impl Array {
    /// The sums along `dim`, which has one element then.
    pub(crate) fn sum_dim(self, dim: usize) -> Self {
        let rank = self.shape().len();
        // Elements before and behind `dim` are walked over with one stride each.
        let is_simple = dim <= 1 && rank - dim <= 2;
        let array = if is_simple { self } else { self.contiguous() };
        let &Layout {
            shape,
            strides,
            start,
        } = array.layout();
        let (size, stride) = (shape[dim], strides[dim]);
        let num_outer: usize = shape[..dim].iter().product();
        let num_inner: usize = shape[dim + 1..].iter().product();
        let [of_outer, of_inner] = if array.layout().is_contiguous() {
            [size * num_inner, 1]
        } else {
            [
                if dim > 0 { strides[dim - 1] } else { 0 },
                strides.get(dim + 1).copied().unwrap_or(1),
            ]
        };
        let in_lanes = stride == 1 && (dim + 1 == rank || strides[rank - 1] != 1);
        let values = array.memory();
        let mut sums = vec![0.0; num_outer * num_inner];
        vectorized(
            #[inline(always)]
            || {
                for (outer, sums) in sums.chunks_exact_mut(num_inner.max(1)).enumerate() {
                    let start = start + outer * of_outer;
                    if in_lanes {
                        for (inner, own) in sums.iter_mut().enumerate() {
                            let start = start + inner * of_inner;
                            *own = sum(&values[start..start + size]);
                        }
                    } else if of_inner == 1 {
                        for at in 0..size {
                            let start = start + at * stride;
                            for (sum, value) in sums.iter_mut().zip(&values[start..]) {
                                *sum += value;
                            }
                        }
                    } else {
                        for (inner, sum) in sums.iter_mut().enumerate() {
                            for at in 0..size {
                                *sum += values[start + inner * of_inner + at * stride];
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

    /// The means along `dim`, which has one element then.
    pub(crate) fn mean_dim(self, dim: usize) -> Self {
        let size = self.shape()[dim] as f32;
        self.sum_dim(dim).map(|sum| sum / size)
    }

    /// The highest value of each row and its place in it: of equal ones the first, and before all a value that is
    /// no number.
    pub(crate) fn highest(self) -> (Self, Vec<u32>) {
        let mut shape = self.shape();
        let rank = shape.len();
        let size = std::mem::replace(&mut shape[rank - 1], 1);
        let rows = self.contiguous();
        let rows = rows.rows().unwrap_or_default().chunks_exact(size.max(1));
        let (values, places) = rows.map(highest).unzip();
        (Self::new(values, shape), places)
    }

    /// The softmax of each row.
    pub(crate) fn softmax(self) -> Self {
        let (shape, size) = (self.shape(), self.shape().last().copied().unwrap_or(1));
        let mut values = self.into_vec();
        vectorized(
            #[inline(always)]
            || {
                for row in values.chunks_exact_mut(size.max(1)) {
                    let max = maximum(row);
                    for value in row.iter_mut() {
                        *value = exp(*value - max);
                    }
                    let share = 1.0 / sum(row);
                    for value in row {
                        *value *= share;
                    }
                }
            },
        );
        Self::new(values, shape)
    }
}

#[inline(always)]
fn maximum(row: &[f32]) -> f32 {
    let highest = |max: f32, value: &f32| if *value > max { *value } else { max };
    let ((blocks, rest), mut lanes) = (row.as_chunks::<LANES>(), [f32::NEG_INFINITY; LANES]);
    for block in blocks {
        for (lane, value) in lanes.iter_mut().zip(block) {
            *lane = highest(*lane, value);
        }
    }
    lanes.iter().chain(rest).fold(f32::NEG_INFINITY, highest)
}

fn highest(row: &[f32]) -> (f32, u32) {
    let mut best = (f32::NEG_INFINITY, 0);
    for (place, &value) in row.iter().enumerate() {
        if value.is_nan() {
            return (value, place as u32);
        }
        if value > best.0 {
            best = (value, place as u32);
        }
    }
    best
}

/// What the gradient of [`Array::log_softmax`] needs: the powers, and their sum in each row.
pub(crate) struct Softmaxed {
    powers: Vec<f32>,
    sums: Vec<f32>,
}

impl Array {
    /// The logarithm of each row's softmax.
    pub(crate) fn log_softmax(self) -> (Self, Softmaxed) {
        let shape = self.shape();
        let size = shape.last().copied().unwrap_or(1).max(1);
        let mut results = self.into_vec();
        let mut powers = vec![0.0; results.len()];
        let mut sums = Vec::with_capacity(results.len() / size);
        for (row, powers) in results
            .chunks_exact_mut(size)
            .zip(powers.chunks_exact_mut(size))
        {
            let (max, _) = highest(row);
            for (value, power) in row.iter_mut().zip(powers.iter_mut()) {
                *value -= max;
                *power = value.exp();
            }
            let sum = vectorized(
                #[inline(always)]
                || sum(powers),
            );
            let logarithm = sum.ln();
            for value in row {
                *value -= logarithm;
            }
            sums.push(sum);
        }
        (Self::new(results, shape), Softmaxed { powers, sums })
    }
}

impl Softmaxed {
    /// The gradient of the rows from that of the results.
    pub(crate) fn backward(&self, gradient: Array) -> Array {
        let shape = gradient.shape();
        let size = shape.last().copied().unwrap_or(1).max(1);
        let mut results = gradient.into_vec();
        let rows = results
            .chunks_exact_mut(size)
            .zip(self.powers.chunks_exact(size));
        let mut negated = vec![0.0; size];
        for ((row, powers), own) in rows.zip(&self.sums) {
            for (negated, value) in negated.iter_mut().zip(row.iter()) {
                *negated = -value;
            }
            let of_sum = 0.0
                + vectorized(
                    #[inline(always)]
                    || sum(&negated),
                ) * (1.0 / own);
            for (value, power) in row.iter_mut().zip(powers) {
                *value += of_sum * power;
            }
        }
        Array::new(results, shape)
    }
}
