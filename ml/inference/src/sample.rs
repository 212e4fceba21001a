//! Text generation: samples tokens from a language model to continue a prompt.

use std::fmt;

use muster_models::families::Decoder;
use muster_trainer::keys;
use muster_trainer::rng::ShardRng;

use crate::{Error, Model};

/// The settings for sampling the next token.
#[derive(Clone, Copy, Debug)]
pub struct SamplingOptions {
    /// The divisor applied to the logits. At 0, the most likely token is always chosen.
    pub temperature: f64,
    /// The number of most likely tokens to sample from, at least 1.
    pub top_k: usize,
    /// The nucleus sampling threshold, applied after `top_k`. The most likely tokens are kept until
    /// they cover this fraction of the remaining probability.
    pub top_p: f64,
    /// The random seed. The same seed produces the same text.
    pub seed: u64,
}

/// A generator that extends a prompt one token at a time.
pub struct Generator<'a> {
    model: &'a Model,
    sampling: SamplingOptions,
    decoder: Box<dyn Decoder>,
    /// The most recent tokens. The decoder has processed the first `num_cached` of them.
    window: Vec<u32>,
    num_cached: usize,
    num_generated: u64,
}

impl fmt::Debug for Generator<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Generator({} tokens)", self.num_generated)
    }
}

impl Model {
    /// Whether the model's tokens are text bytes rather than tokenizer ids.
    #[must_use]
    pub fn has_byte_tokens(&self) -> bool {
        self.card()
            .settings
            .get(keys::data::FORMAT.path())
            .is_some_and(|format| format == "text")
    }
}

impl<'a> Generator<'a> {
    /// Starts generating after a prompt. A prompt longer than the context is truncated on the left.
    ///
    /// # Errors
    /// Returns an error if the model does not generate text, or if the prompt is empty or has a
    /// token outside the vocabulary.
    pub fn new(model: &'a Model, prompt: &[u32], sampling: SamplingOptions) -> Result<Self, Error> {
        let decoder = model.decoder()?;
        let samples = model.samples();
        if let Some(index) = prompt
            .iter()
            .position(|token| *token as usize >= samples.num_classes)
        {
            return Err(Error::Unsuitable(format!(
                "the prompt has {} at position {}, which is outside the model's vocabulary; \
                 expected 0 to {}",
                prompt[index],
                index + 1,
                samples.num_classes - 1
            )));
        }
        if prompt.is_empty() {
            return Err(Error::Unsuitable(
                "the prompt is empty; expected at least one token to continue from".to_owned(),
            ));
        }
        let window = prompt[prompt.len().saturating_sub(samples.num_features())..].to_vec();
        Ok(Self {
            model,
            sampling,
            decoder,
            window,
            num_cached: 0,
            num_generated: 0,
        })
    }

    /// Samples the next token. Returns the token and its probability before temperature and
    /// filtering are applied.
    ///
    /// # Errors
    /// Returns an error if the model's output is not finite.
    pub fn next_token(&mut self) -> Result<(u32, f32), Error> {
        let context = self.model.samples().num_features();
        if self.window.len() > context {
            // KV cache entries are tied to their positions and cannot be shifted, so reprocess the
            // last half of the context.
            self.window.drain(..self.window.len() - context.div_ceil(2));
            self.decoder = self.model.decoder()?;
            self.num_cached = 0;
        }
        let mut logits = self.decoder.read(&self.window[self.num_cached..])?;
        if logits.iter().any(|logit| !logit.is_finite()) {
            return Err(Error::Unsuitable(
                "the model output is NaN or infinite; use a model whose training did not \
                 diverge"
                    .to_owned(),
            ));
        }
        if self.model.has_byte_tokens() {
            // The vocabulary may be padded beyond the 256 byte values.
            logits.truncate(256);
        }
        let mut random = [0.0];
        ShardRng::new(self.sampling.seed, self.num_generated, 0)
            .stream("sample")
            .uniform(&mut random);
        let token = self.sampling.sample(&logits, random[0].into());
        self.num_cached = self.window.len();
        self.num_generated += 1;
        self.window.push(token as u32);
        let normalizer: f64 = logits
            .iter()
            .map(|logit| f64::from((logit - logits[token]).exp()))
            .sum();
        Ok((token as u32, normalizer.recip() as f32))
    }
}

impl SamplingOptions {
    /// Picks a token, given a uniform random number in `[0, 1)`.
    fn sample(&self, logits: &[f32], random: f64) -> usize {
        let order = |a: &usize, b: &usize| logits[*b].total_cmp(&logits[*a]).then(a.cmp(b));
        let most_likely = (0..logits.len()).min_by(order).unwrap_or_default();
        if self.temperature == 0.0 {
            return most_likely;
        }
        let mut tokens: Vec<usize> = (0..logits.len()).collect();
        if self.top_k < tokens.len() {
            tokens.select_nth_unstable_by(self.top_k, order);
            tokens.truncate(self.top_k);
        }
        if self.top_k < logits.len() || self.top_p < 1.0 {
            tokens.sort_unstable_by(order);
        }
        let mut total = 0.0;
        let cumulative = tokens.iter().map(|token| {
            total += (f64::from(logits[*token] - logits[most_likely]) / self.temperature).exp();
            total
        });
        let cumulative: Vec<f64> = cumulative.collect();
        let last = cumulative.partition_point(|sum| *sum < self.top_p * total);
        tokens[cumulative[..last].partition_point(|sum| *sum <= random * cumulative[last])]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_frequencies_match_the_filtered_distribution() {
        let logits = [0.1_f32, 0.4, 0.2, 0.3].map(f32::ln);
        for (temperature, top_k, top_p, expected) in [
            (1.0, 9, 1.0, [63, 252, 126, 189]),
            (0.5, 9, 1.0, [21, 336, 84, 189]),
            (0.0, 9, 1.0, [0, 630, 0, 0]),
            (1e-300, 9, 1.0, [0, 630, 0, 0]),
            (1.0, 2, 1.0, [0, 360, 0, 270]),
            (1.0, 9, 0.75, [0, 280, 140, 210]),
            (1.0, 3, 0.75, [0, 360, 0, 270]),
        ] {
            let sampling = SamplingOptions {
                temperature,
                top_k,
                top_p,
                seed: 0,
            };
            let mut counts = [0; 4];
            (0..630).for_each(|index| {
                counts[sampling.sample(&logits, (f64::from(index) + 0.5) / 630.0)] += 1;
            });
            assert_eq!(counts, expected, "{sampling:?}");
        }
    }
}
