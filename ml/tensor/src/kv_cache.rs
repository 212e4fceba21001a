//! Incremental causal attention on the host. A key-value (KV) cache reduces the cost of each new
//! token to one row of the attention matrix.

use crate::product::{Matrix, multiply};

/// The cached keys and values of all tokens so far.
#[derive(Clone, Debug)]
pub struct KvCache {
    /// The keys and values of each head, with one row per token.
    heads: Vec<[Vec<f32>; 2]>,
    head_width: usize,
}

impl KvCache {
    /// Creates an empty cache. `width` must be a multiple of `num_heads`.
    #[must_use]
    pub fn new(num_heads: usize, width: usize) -> Self {
        Self {
            heads: vec![Default::default(); num_heads],
            head_width: width / num_heads,
        }
    }

    /// Caches the next tokens and returns their attention outputs. Each token in `tokens` is its
    /// query, key and value concatenated.
    pub fn attend(&mut self, tokens: &[f32]) -> Vec<f32> {
        let size = self.head_width;
        let width = self.head_width * self.heads.len();
        let mut outputs = vec![0.0; tokens.len() / 3];
        let mut weights = Vec::new();
        let scale = (size as f32).sqrt().recip();
        for (head, [keys, values]) in self.heads.iter_mut().enumerate() {
            for (token, output) in tokens
                .chunks_exact(3 * width)
                .zip(outputs.chunks_exact_mut(width))
            {
                let part = |index: usize| &token[index * width + head * size..][..size];
                keys.extend_from_slice(part(1));
                values.extend_from_slice(part(2));
                let len = keys.len() / size;
                weights.resize(len, 0.0_f32);
                multiply(
                    &mut weights,
                    [1, size, len],
                    Matrix::rows(part(0), size),
                    Matrix::columns(keys, size),
                );
                let max = weights.iter().copied().fold(f32::NEG_INFINITY, f32::max);
                weights
                    .iter_mut()
                    .for_each(|weight| *weight = ((*weight - max) * scale).exp());
                let output = &mut output[head * size..][..size];
                let sum = weights.iter().sum::<f32>();
                multiply(
                    output,
                    [1, len, size],
                    Matrix::rows(&weights, len),
                    Matrix::rows(values, size),
                );
                output.iter_mut().for_each(|value| *value /= sum);
            }
        }
        outputs
    }
}
