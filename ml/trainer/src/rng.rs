//! Counter-based random numbers that depend only on a key and a position: Philox4x32-10 (Salmon et
//! al., "Parallel random numbers: as easy as 1, 2, 3", SC 2011).
//!
//! A stream is identified by its purpose: either a seed, step, shard and layer name, or a seed and
//! a parameter name. Element `i` can be computed without the preceding ones. No state is shared, so
//! drawing from one stream never affects another. Sample shuffling ([`muster_data::permutation`])
//! uses the same generator with separate keys.

pub use muster_data::philox::philox;
#[cfg(feature = "cube")]
pub(crate) use muster_data::philox::{MULTIPLIERS, ROUNDS, WEYL};

/// An infinite sequence of random words. The first half of the Philox counter is the position in
/// the stream. A 128-bit hash of the stream's name supplies the Philox key and the second half of
/// the counter, so streams do not overlap.
#[derive(Clone, Copy, Debug)]
struct PhiloxStream {
    key: [u32; 2],
    name: [u32; 2],
}

impl PhiloxStream {
    /// Derives a stream from `purpose` and `parts`. All parts except the last must have fixed
    /// lengths.
    fn new(purpose: &str, parts: &[&[u8]]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(purpose);
        for part in parts {
            hasher.update(part);
        }
        let hash = hasher.finalize();
        let (words, _) = hash.as_bytes().as_chunks::<4>();
        let word = |i: usize| u32::from_le_bytes(words[i]);
        Self {
            key: [word(0), word(1)],
            name: [word(2), word(3)],
        }
    }

    /// Returns words `4*block` to `4*block + 3`.
    fn block(self, block: u64) -> [u32; 4] {
        let counter = [
            block as u32,
            (block >> 32) as u32,
            self.name[0],
            self.name[1],
        ];
        philox(counter, self.key)
    }

    /// Sets element `i` of `out` to element `i % 4` of `sample(block i / 4)`.
    fn fill(self, out: &mut [f32], sample: impl Fn([u32; 4]) -> [f32; 4]) {
        for (block, out) in (0..).zip(out.chunks_mut(4)) {
            let values = sample(self.block(block));
            out.copy_from_slice(&values[..out.len()]);
        }
    }

    fn uniform(self, out: &mut [f32]) {
        self.fill(out, |words| words.map(to_unit_interval));
    }

    /// Applies the Box-Muller transform in f64 with `libm`, which is bitwise identical on every
    /// machine.
    fn normal(self, out: &mut [f32]) {
        let pair = |a: u32, b: u32| {
            // In (0, 1], so that the logarithm is finite.
            let radius = (-2.0 * libm::log((f64::from(a) + 1.0) / 4_294_967_296.0)).sqrt();
            let angle = std::f64::consts::TAU * (f64::from(b) / 4_294_967_296.0);
            [
                (radius * libm::cos(angle)) as f32,
                (radius * libm::sin(angle)) as f32,
            ]
        };
        self.fill(out, |[a, b, c, d]| {
            let [first, second] = pair(a, b);
            let [third, fourth] = pair(c, d);
            [first, second, third, fourth]
        });
    }
}

/// Converts the upper 24 bits exactly to a number in `[0, 1)`.
fn to_unit_interval(word: u32) -> f32 {
    (word >> 8) as f32 / 16_777_216.0
}

/// The random number generator for one logical shard in one step.
#[derive(Clone, Debug)]
pub struct ShardRng {
    seed: u64,
    step: u64,
    shard: u32,
}

impl ShardRng {
    /// Creates the generator for `shard` in the step that follows `step` completed steps.
    #[must_use]
    pub fn new(seed: u64, step: u64, shard: u32) -> Self {
        Self { seed, step, shard }
    }

    /// Returns the number of completed steps, for models whose training changes over time.
    #[must_use]
    pub fn step(&self) -> u64 {
        self.step
    }

    /// Returns the stream for the layer or operation called `name`. The same name always gives
    /// the same numbers.
    #[must_use]
    pub fn stream(&self, name: &str) -> RngStream {
        let parts = [
            &self.seed.to_le_bytes()[..],
            &self.step.to_le_bytes(),
            &self.shard.to_le_bytes(),
            name.as_bytes(),
        ];
        RngStream(PhiloxStream::new("muster 1: shard of a step", &parts))
    }
}

/// The random stream for one location in a model, such as a dropout layer, for one shard in one
/// step.
#[derive(Clone, Debug)]
pub struct RngStream(PhiloxStream);

impl RngStream {
    /// Fills `out` with an inverted dropout mask: `1 / keep_prob` with probability `keep_prob`,
    /// otherwise 0.
    ///
    /// # Panics
    /// Panics if `keep_prob` is not in `(0, 1]`.
    pub fn mask(&self, keep_prob: f32, out: &mut [f32]) {
        let (threshold, keep_scale) = self.threshold(keep_prob);
        self.0.fill(out, |words| {
            words.map(|word| {
                if word >> 8 < threshold {
                    keep_scale
                } else {
                    0.0
                }
            })
        });
    }

    /// Returns the keep threshold and the scale `1 / keep_prob`. The upper 24 bits of a random word
    /// are below the threshold with probability `keep_prob`.
    pub(crate) fn threshold(&self, keep_prob: f32) -> (u32, f32) {
        assert!(
            keep_prob > 0.0 && keep_prob <= 1.0,
            "the keep probability must be in (0, 1]"
        );
        // The product is exact, so this is equivalent to comparing numbers in [0, 1).
        let threshold = (f64::from(keep_prob) * 16_777_216.0).ceil() as u32;
        (threshold, 1.0 / keep_prob)
    }

    /// Returns the stream's Philox key, followed by the fixed half of its counter.
    #[cfg(feature = "cube")]
    pub(crate) fn seed_words(&self) -> [u32; 4] {
        let PhiloxStream { key, name } = self.0;
        [key[0], key[1], name[0], name[1]]
    }

    /// Fills `out` with uniform samples in `[0, 1)`.
    pub fn uniform(&self, out: &mut [f32]) {
        self.0.uniform(out);
    }

    /// Fills `out` with standard normal samples.
    pub fn normal(&self, out: &mut [f32]) {
        self.0.normal(out);
    }
}

/// The random stream for initializing one parameter.
#[derive(Clone, Debug)]
pub struct ParamRng(PhiloxStream);

impl ParamRng {
    /// Creates the stream for the parameter `name` in a job with `seed`.
    #[must_use]
    pub fn new(seed: u64, name: &str) -> Self {
        Self(PhiloxStream::new(
            "muster 1: first values of a parameter",
            &[&seed.to_le_bytes(), name.as_bytes()],
        ))
    }

    /// Fills `out` with uniform samples in `[0, 1)`.
    pub fn uniform(&self, out: &mut [f32]) {
        self.0.uniform(out);
    }

    /// Fills `out` with standard normal samples.
    pub fn normal(&self, out: &mut [f32]) {
        self.0.normal(out);
    }
}

#[cfg(test)]
mod tests;
