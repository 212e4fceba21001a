//! Causal multi-head self-attention on the host, fused into one pass per head.
//!
//! Each sample is first rearranged so that every head is contiguous and stays in the CPU's caches.
//! Queries are processed in *bands*. A band skips the keys that come after its last query, which
//! saves almost half of the work.

use std::ops::Range;

use rayon::prelude::*;

use crate::device::Device;
use crate::exponential::exp;
use crate::product::{Matrix, multiply, multiply_accumulate};
use crate::reduce::{maximum, sum};
use crate::simd::vectorized;
use crate::tensor::Tensor;
use crate::threads;

/// The number of queries in a band. Changing it changes the results.
const BAND_ROWS: usize = 32;

/// The values that attention saves for its backward pass.
#[derive(Debug)]
pub struct CausalAttention {
    heads: Heads,
    /// Scaled queries, keys and values, `[samples, 3, heads, context, head width]`.
    qkv: Vec<f32>,
    /// For each sample, the probabilities of every head and band. A band is `[queries, keys]`.
    probabilities: Vec<Vec<f32>>,
}

impl CausalAttention {
    /// Returns the attention output, `[samples * context, width]`. `qkv` is the concatenation of
    /// queries, keys and values, `[samples * context, 3 * width]`. The probabilities are multiplied
    /// by `dropout_mask`, which is `[samples, heads, context, context]`.
    ///
    /// # Panics
    /// Panics if the shapes do not match, or a tensor is not on the host.
    #[must_use]
    pub fn forward(
        qkv: Tensor<2>,
        num_heads: usize,
        context: usize,
        dropout_mask: Option<Tensor<4>>,
    ) -> (Tensor<2>, Self) {
        let [num_rows, columns] = qkv.dims();
        assert!(
            num_rows.is_multiple_of(context) && columns.is_multiple_of(3 * num_heads),
            "cannot split {qkv:?} into {num_heads} heads and samples of {context} tokens"
        );
        let heads = Heads {
            count: num_heads,
            context,
            width: columns / 3 / num_heads,
            dropout_mask: dropout_mask.map(|mask| mask.into_host().into_vec()),
        };
        let mut qkv = qkv.into_host().into_vec();
        let len = heads.sample_len();
        let mut outputs = vec![0.0; qkv.len() / 3];
        let samples = qkv
            .chunks_mut(3 * len)
            .zip(outputs.chunks_mut(len))
            .collect();
        let probabilities = heads.map_samples(samples, |sample, (qkv, outputs)| {
            heads.forward(sample, qkv, outputs)
        });
        let saved = Self {
            heads,
            qkv,
            probabilities,
        };
        (
            Tensor::new(outputs, [num_rows, columns / 3], &Device::Host),
            saved,
        )
    }

    /// Returns the gradient of `qkv`. `output` is the result of the forward pass.
    ///
    /// # Panics
    /// Panics under the same conditions as [`Self::forward`].
    #[must_use]
    pub fn backward(self, gradient: Tensor<2>, output: Tensor<2>) -> Tensor<2> {
        let Self {
            heads,
            mut qkv,
            probabilities,
        } = self;
        let [num_rows, width] = gradient.dims();
        let len = heads.sample_len();
        let arrays = [gradient, output].map(|tensor| tensor.into_host().contiguous());
        let [gradient, output] = arrays
            .each_ref()
            .map(|array| array.as_slice().unwrap_or_default());
        heads.map_samples(qkv.chunks_mut(3 * len).collect(), |sample, qkv| {
            let [gradient, output] = [gradient, output].map(|all| &all[sample * len..][..len]);
            heads.backward(sample, qkv, &probabilities[sample], gradient, output);
        });
        Tensor::new(qkv, [num_rows, 3 * width], &Device::Host)
    }
}

/// The sizes and the dropout mask of the attention heads.
#[derive(Debug)]
struct Heads {
    count: usize,
    context: usize,
    /// The width of one head.
    width: usize,
    dropout_mask: Option<Vec<f32>>,
}

impl Heads {
    /// Returns the number of output values per sample.
    fn sample_len(&self) -> usize {
        self.count * self.context * self.width
    }

    /// Returns the queries of each band. A band's keys are `0..band.end`.
    fn bands(&self) -> impl Iterator<Item = Range<usize>> {
        let starts = (0..self.context).step_by(BAND_ROWS);
        starts.map(|start| start..self.context.min(start + BAND_ROWS))
    }

    /// Returns the position of some tokens of a head in a sample that is arranged by head.
    fn rows(&self, head: usize, tokens: &Range<usize>) -> Range<usize> {
        let start = |token| (head * self.context + token) * self.width;
        start(tokens.start)..start(tokens.end)
    }

    /// Calls `work` with each sample's index and buffers, and returns the results in order.
    fn map_samples<T: Send, R: Send>(
        &self,
        samples: Vec<T>,
        work: impl Fn(usize, T) -> R + Sync,
    ) -> Vec<R> {
        let work = |(index, sample)| work(index, sample);
        if threads::should_parallelize(samples.len() * self.sample_len() * self.context) {
            samples.into_par_iter().enumerate().map(work).collect()
        } else {
            samples.into_iter().enumerate().map(work).collect()
        }
    }

    /// Writes the outputs of a sample, and returns its probabilities. Arranges `qkv` by head.
    fn forward(&self, sample: usize, qkv: &mut [f32], outputs: &mut [f32]) -> Vec<f32> {
        let len = self.sample_len();
        let width = self.width;
        let mut buffer = qkv.to_vec();
        transpose(&buffer, qkv, self.context, width);
        self.scale(&mut qkv[..len]);
        let [queries, keys, values] = [0, 1, 2].map(|part| &qkv[part * len..][..len]);
        let head_len: usize = self.bands().map(|band| band.len() * band.end).sum();
        let mut probabilities = Vec::with_capacity(self.count * head_len);
        let mut scores = vec![0.0; BAND_ROWS * self.context];
        for head in 0..self.count {
            for band in self.bands() {
                let num_queries = band.len();
                let num_keys = band.end;
                let rows = self.rows(head, &band);
                let key_rows = self.rows(head, &(0..num_keys));
                let scores = &mut scores[..num_queries * num_keys];
                multiply(
                    scores,
                    [num_queries, width, num_keys],
                    Matrix::rows(&queries[rows.clone()], width),
                    Matrix::columns(&keys[key_rows.clone()], width),
                );
                causal_softmax(scores, &band);
                probabilities.extend_from_slice(scores);
                self.drop_out(sample, head, &band, scores);
                multiply(
                    &mut buffer[rows],
                    [num_queries, num_keys, width],
                    Matrix::rows(scores, num_keys),
                    Matrix::rows(&values[key_rows], width),
                );
            }
        }
        transpose(&buffer[..len], outputs, self.count, width);
        probabilities
    }

    /// Replaces a sample's `qkv` with its gradient, which is arranged by token again.
    fn backward(
        &self,
        sample: usize,
        qkv: &mut [f32],
        mut saved: &[f32],
        gradient: &[f32],
        output: &[f32],
    ) {
        let len = self.sample_len();
        let width = self.width;
        let [queries, keys, values] = [0, 1, 2].map(|part| &qkv[part * len..][..len]);
        let dots = row_dots(gradient, output, width);
        let mut grad_output = vec![0.0; len];
        let mut grad_qkv = vec![0.0; 3 * len];
        transpose(gradient, &mut grad_output, self.context, width);
        let (grad_queries, rest) = grad_qkv.split_at_mut(len);
        let (grad_keys, grad_values) = rest.split_at_mut(len);
        let mut buffer = vec![0.0; BAND_ROWS * self.context];
        for head in 0..self.count {
            for band in self.bands() {
                let num_queries = band.len();
                let num_keys = band.end;
                let rows = self.rows(head, &band);
                let key_rows = self.rows(head, &(0..num_keys));
                let probabilities;
                (probabilities, saved) = saved.split_at(num_queries * num_keys);
                let grad_output = Matrix::rows(&grad_output[rows.clone()], width);
                let buffer = &mut buffer[..probabilities.len()];
                buffer.copy_from_slice(probabilities);
                self.drop_out(sample, head, &band, buffer);
                multiply_accumulate(
                    &mut grad_values[key_rows.clone()],
                    [num_keys, num_queries, width],
                    Matrix::columns(buffer, num_keys),
                    grad_output,
                );
                let grad_scores = buffer;
                multiply(
                    grad_scores,
                    [num_queries, width, num_keys],
                    grad_output,
                    Matrix::columns(&values[key_rows.clone()], width),
                );
                self.drop_out(sample, head, &band, grad_scores);
                let dots = dots[band.start * self.count + head..]
                    .iter()
                    .step_by(self.count);
                softmax_backward(grad_scores, probabilities, dots, num_keys);
                multiply(
                    &mut grad_queries[rows.clone()],
                    [num_queries, num_keys, width],
                    Matrix::rows(grad_scores, num_keys),
                    Matrix::rows(&keys[key_rows.clone()], width),
                );
                multiply_accumulate(
                    &mut grad_keys[key_rows],
                    [num_keys, num_queries, width],
                    Matrix::columns(grad_scores, num_keys),
                    Matrix::rows(&queries[rows], width),
                );
            }
        }
        self.scale(grad_queries);
        transpose(&grad_qkv, qkv, 3 * self.count, width);
    }

    /// Divides queries or their gradients by the square root of the head width.
    fn scale(&self, queries: &mut [f32]) {
        let scale = (1.0 / (self.width as f64).sqrt()) as f32;
        vectorized(
            #[inline(always)]
            move || {
                for query in queries {
                    *query *= scale;
                }
            },
        );
    }

    /// Multiplies a band by its part of the dropout mask, if there is one.
    fn drop_out(&self, sample: usize, head: usize, band: &Range<usize>, values: &mut [f32]) {
        let Some(mask) = &self.dropout_mask else {
            return;
        };
        let first_row = (sample * self.count + head) * self.context + band.start;
        let mask = mask[first_row * self.context..][..band.len() * self.context]
            .chunks_exact(self.context);
        for (row, mask) in values.chunks_exact_mut(band.end).zip(mask) {
            for (value, mask) in row.iter_mut().zip(mask) {
                *value *= mask;
            }
        }
    }
}

/// Copies `source`, which is `[rows, columns, width]`, to `target` as `[columns, rows, width]`.
fn transpose(source: &[f32], target: &mut [f32], num_rows: usize, width: usize) {
    for (row, source) in source.chunks_exact(source.len() / num_rows).enumerate() {
        for (column, source) in source.chunks_exact(width).enumerate() {
            target[(column * num_rows + row) * width..][..width].copy_from_slice(source);
        }
    }
}

/// Replaces a band's scores with their softmax over the keys up to each query.
fn causal_softmax(scores: &mut [f32], band: &Range<usize>) {
    for (row, query) in scores.chunks_exact_mut(band.end).zip(band.clone()) {
        row[query + 1..].fill(f32::NEG_INFINITY);
    }
    vectorized(
        #[inline(always)]
        || {
            for row in scores.chunks_exact_mut(band.end) {
                let max = maximum(row);
                for score in row {
                    *score -= max;
                }
            }
            // One long loop keeps more exponentials in flight than a loop per row.
            for score in scores.iter_mut() {
                *score = exp(*score);
            }
            for row in scores.chunks_exact_mut(band.end) {
                let scale = 1.0 / sum(row);
                for score in row {
                    *score *= scale;
                }
            }
        },
    );
}

/// Returns the dot product of each pair of rows.
fn row_dots(left: &[f32], right: &[f32], width: usize) -> Vec<f32> {
    let mut dots = vec![0.0; left.len() / width];
    vectorized(
        #[inline(always)]
        || {
            let products: Vec<f32> = left.iter().zip(right).map(|(a, b)| a * b).collect();
            for (dot, row) in dots.iter_mut().zip(products.chunks_exact(width)) {
                *dot = sum(row);
            }
        },
    );
    dots
}

/// Turns the gradient of a band's probabilities into the gradient of its scores. That needs each
/// query's sum of probability times gradient, which equals the dot product of its output and the
/// output's gradient (Dao et al. 2022).
fn softmax_backward<'a>(
    gradient: &mut [f32],
    probabilities: &[f32],
    dots: impl Iterator<Item = &'a f32>,
    num_keys: usize,
) {
    let rows = gradient
        .chunks_exact_mut(num_keys)
        .zip(probabilities.chunks_exact(num_keys));
    vectorized(
        #[inline(always)]
        || {
            for ((row, probabilities), &dot) in rows.zip(dots) {
                for (value, probability) in row.iter_mut().zip(probabilities) {
                    *value = probability * (*value - dot);
                }
            }
        },
    );
}
