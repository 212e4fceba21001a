//! The order in which a job reads its training samples. Each epoch is a permutation of the samples.
//! The infinite sequence of epochs is split into one global batch per step, and each batch into a
//! fixed number of equal slices, called logical shards.
//!
//! ```text
//! epoch 0                epoch 1                epoch 2
//! | p0(0) p0(1) ...      | p1(0) p1(1) ...      | ...
//! | step 0 | step 1 | step 2 | step 3 | ...           steps can cross epoch boundaries
//! ```
//! A sample index is a pure function of the seed and the position in the sequence, so shuffling
//! needs no memory. The samples themselves are in [`crate::samples`].

use muster_cluster::ShardId;
use muster_cluster::job::spec::StopSpec;

use crate::philox::philox;

/// The number of Feistel rounds. Four suffice for a large domain (Luby and Rackoff 1988), but a
/// small domain has only a few bits per half, and rounds are cheap.
const ROUNDS: u32 = 12;

/// A keyed permutation of `0..len` that needs no memory: a Feistel network over the smallest even
/// number of bits that covers `len`, with cycle walking until the value is below `len` (Black and
/// Rogaway 2002).
#[derive(Clone, Copy, Debug)]
pub struct Permutation {
    len: u64,
    half_bits: u32,
    key: [u32; 2],
}

impl Permutation {
    /// Creates the permutation of `0..len` for a key.
    ///
    /// # Panics
    /// Panics if `len` is 0 or greater than 2^62.
    #[must_use]
    pub fn new(key: u64, len: u64) -> Self {
        assert!(
            (1..=1 << 62).contains(&len),
            "permutation length must be from 1 to 2^62"
        );
        let bits = (len - 1).checked_ilog2().map_or(0, |log| log + 1);
        Self {
            len,
            half_bits: bits.div_ceil(2).max(1),
            key: [key as u32, (key >> 32) as u32],
        }
    }

    /// Returns the value at an index of the permutation.
    ///
    /// # Panics
    /// Panics if the index is out of range.
    #[must_use]
    pub fn get(&self, position: u64) -> u64 {
        assert!(
            position < self.len,
            "index {position} is out of range for length {}",
            self.len
        );
        // The domain is at most four times the length, and the walk follows a cycle that returns to
        // the starting index, so the loop terminates.
        let mut value = self.feistel(position);
        while value >= self.len {
            value = self.feistel(value);
        }
        value
    }

    fn feistel(&self, value: u64) -> u64 {
        let mask = (1_u64 << self.half_bits) - 1;
        let mut left = value >> self.half_bits;
        let mut right = value & mask;
        for round in 0..ROUNDS {
            // Each half has at most 31 bits, so it fits in one word.
            let words = philox([right as u32, round, 0, 0], self.key);
            (left, right) = (right, left ^ (u64::from(words[0]) & mask));
        }
        left << self.half_bits | right
    }
}

/// The order in which a job reads its training samples.
#[derive(Clone, Debug)]
pub struct SampleOrder {
    seed: u64,
    num_samples: u64,
    batch_size: u32,
    num_shards: u32,
}

impl SampleOrder {
    /// Creates the order for `num_samples` samples and a given `batch_size`, with each batch
    /// split into `logical_shards` shards.
    ///
    /// # Panics
    /// Panics if there are no samples or no shards, or if the shard count does not divide the batch
    /// size. Job validation rules this out.
    #[must_use]
    pub fn new(seed: u64, num_samples: u64, batch_size: u32, logical_shards: u32) -> Self {
        assert!(num_samples > 0, "there must be at least one sample");
        assert!(
            batch_size > 0 && logical_shards > 0 && batch_size.is_multiple_of(logical_shards),
            "the shard count must divide the batch size"
        );
        Self {
            seed,
            num_samples,
            batch_size,
            num_shards: logical_shards,
        }
    }

    /// Returns the indices of the samples in one logical shard of a step.
    ///
    /// # Panics
    /// Panics if the shard is out of range.
    #[must_use]
    pub fn ids(&self, step: u64, shard: ShardId) -> Vec<u64> {
        assert!(
            shard.0 < self.num_shards,
            "shard {shard} is out of range for {} shards",
            self.num_shards
        );
        let per_shard = self.batch_size / self.num_shards;
        let start = u128::from(step) * u128::from(self.batch_size)
            + u128::from(shard.0) * u128::from(per_shard);
        let num_samples = u128::from(self.num_samples);
        let mut epoch = start / num_samples;
        let mut position = (start % num_samples) as u64;
        let mut permutation = self.epoch_permutation(epoch);
        let ids = (0..per_shard).map(|_| {
            if position == self.num_samples {
                epoch += 1;
                position = 0;
                permutation = self.epoch_permutation(epoch);
            }
            position += 1;
            permutation.get(position - 1)
        });
        ids.collect()
    }

    fn epoch_permutation(&self, epoch: u128) -> Permutation {
        let mut hasher = blake3::Hasher::new_derive_key("muster 1: order of an epoch");
        hasher.update(&self.seed.to_le_bytes());
        hasher.update(&epoch.to_le_bytes());
        let hash = hasher.finalize();
        let (keys, _) = hash.as_bytes().as_chunks();
        Permutation::new(u64::from_le_bytes(keys[0]), self.num_samples)
    }
}

/// Returns a job's total number of steps. A partial final batch counts as a step. Returns `None` if
/// the count overflows a `u64` or the batch size is 0.
#[must_use]
pub fn total_steps(stop: StopSpec, num_samples: u64, batch_size: u32) -> Option<u64> {
    if batch_size == 0 {
        return None;
    }
    match stop {
        StopSpec::Steps(steps) => Some(steps),
        StopSpec::Epochs(epochs) => {
            let samples = u128::from(epochs) * u128::from(num_samples);
            u64::try_from(samples.div_ceil(u128::from(batch_size))).ok()
        }
    }
}

#[cfg(test)]
mod tests;
