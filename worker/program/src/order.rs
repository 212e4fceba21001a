//! The order in which a `muster.Run` program reads its samples. Reproduces PyTorch's `randperm`, so
//! that a job's trace (the running hash of the samples read) can be recomputed without running the
//! program.

use std::ops::Range;

use muster_training::Progress;
use rand_mt::Mt;
use sha2::{Digest as _, Sha256};

/// Marks the start of the trailer: the last bytes of a program's saved state, which describe the
/// sample order.
const MAGIC: &[u8; 8] = b"samples\x01";
pub(crate) const TRAILER_BYTES: usize = 32;

/// PyTorch uses a different algorithm for larger datasets.
const MAX_SAMPLES: u64 = (u32::MAX / 20) as u64;

/// The parameters that determine the samples of each step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleOrder {
    /// The number of samples in the dataset.
    pub num_samples: u64,
    /// The number of samples per step.
    pub batch_size: u64,
    seed: i64,
}

impl SampleOrder {
    /// Parses the trailer of a state. Returns `None` if it is missing or invalid.
    #[must_use]
    pub fn from_state(state: &[u8]) -> Option<Self> {
        let [num_samples, batch_size, seed] = trailer_numbers(state, *MAGIC)?;
        let order = Self {
            num_samples: u64::from_le_bytes(num_samples),
            batch_size: u64::from_le_bytes(batch_size),
            seed: i64::from_le_bytes(seed),
        };
        let is_valid = (1..MAX_SAMPLES).contains(&order.num_samples)
            && (1..=u64::from(u32::MAX)).contains(&order.batch_size);
        is_valid.then_some(order)
    }

    /// Returns the sample indices of a shard, in the next step after `num_steps` completed steps.
    pub(crate) fn shard_samples(self, num_steps: u64, shard: u32, num_shards: u32) -> Vec<u64> {
        let mut replay = Replay::new(self, num_shards);
        self.positions(num_steps, shard, num_shards.max(1))
            .map(|index| replay.sample(index).unsigned_abs())
            .collect()
    }

    /// Returns the positions of those samples among all that the job reads. The sizes of a step's
    /// shards differ by at most 1.
    fn positions(self, num_steps: u64, shard: u32, num_shards: u32) -> Range<u64> {
        let first = num_steps.saturating_mul(self.batch_size);
        let start_of =
            |shard: u64| first.saturating_add(self.batch_size * shard / u64::from(num_shards));
        start_of(shard.into())..start_of(u64::from(shard) + 1)
    }

    /// Returns the sample indices of an epoch, in order.
    fn permutation(&self, epoch: u64) -> Vec<i64> {
        let seed = i128::from(self.seed) * 1_000_003 + i128::from(epoch);
        let seed = if seed < 0 {
            i128::from(u64::MAX) + seed
        } else {
            seed
        };
        // PyTorch seeds its generator with the low 32 bits only.
        let mut rng = Mt::new(seed as u32);
        let mut order: Vec<i64> = (0..self.num_samples as i64).collect();
        for index in 0..order.len().saturating_sub(1) {
            let remaining = order.len() - index;
            order.swap(index, index + rng.next_u32() as usize % remaining);
        }
        order
    }
}

/// The totals that a program records if its sample order cannot be replayed here, as with a
/// `DataLoader`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleCounts {
    /// The number of samples in all steps so far.
    pub num_samples: u64,
    /// The number of completed epochs.
    pub num_epochs: u64,
}

impl SampleCounts {
    /// Parses the trailer of a state. Returns `None` if the trailer has a different type.
    #[must_use]
    pub fn from_state(state: &[u8]) -> Option<Self> {
        let [num_samples, num_epochs, _] = trailer_numbers(state, *b"counted\x01")?;
        Some(Self {
            num_samples: u64::from_le_bytes(num_samples),
            num_epochs: u64::from_le_bytes(num_epochs),
        })
    }
}

/// Returns the three numbers of a trailer that starts with `magic`.
fn trailer_numbers(state: &[u8], magic: [u8; 8]) -> Option<[[u8; 8]; 3]> {
    let (_, trailer) = state.split_last_chunk::<TRAILER_BYTES>()?;
    let (numbers, _) = trailer.strip_prefix(&magic)?.as_chunks::<8>();
    numbers.try_into().ok()
}

/// Replays the steps of a job without reading any data.
#[derive(Debug)]
pub struct Replay {
    order: SampleOrder,
    num_shards: u32,
    progress: Progress,
    epoch: (u64, Vec<i64>),
}

impl Replay {
    /// Creates a replay positioned before the first step.
    #[must_use]
    pub fn new(order: SampleOrder, num_shards: u32) -> Self {
        Self {
            order,
            num_shards: num_shards.max(1),
            progress: Progress::start(),
            epoch: (0, order.permutation(0)),
        }
    }

    /// Returns the number of steps so far and their trace.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// Returns the number of samples consumed so far.
    #[must_use]
    pub fn num_read(&self) -> u64 {
        self.progress.step.0.saturating_mul(self.order.batch_size)
    }

    /// Advances by one step.
    pub fn advance(&mut self) {
        let num_steps = self.progress.step.0;
        let digests: Vec<[u8; 32]> = (0..self.num_shards)
            .map(|shard| {
                let mut digest = Sha256::new();
                for index in self.order.positions(num_steps, shard, self.num_shards) {
                    digest.update(self.sample(index).to_le_bytes());
                }
                digest.finalize().into()
            })
            .collect();
        self.progress = self.progress.next(digests);
    }

    fn sample(&mut self, index: u64) -> i64 {
        let epoch = index / self.order.num_samples;
        if self.epoch.0 != epoch {
            self.epoch = (epoch, self.order.permutation(epoch));
        }
        self.epoch.1[(index % self.order.num_samples) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(num_samples: u64, seed: i64) -> SampleOrder {
        SampleOrder {
            num_samples,
            batch_size: 4,
            seed,
        }
    }

    #[test]
    fn sample_order_matches_pytorch() {
        // From torch.randperm(n, generator=torch.Generator().manual_seed(seed * 1000003 + epoch))
        // in PyTorch 1.13 and 2.15.
        assert_eq!(order(5, 0).permutation(0), [4, 0, 1, 3, 2]);
        assert_eq!(
            order(1437, 0).permutation(3)[..5],
            [610, 1097, 719, 1152, 829]
        );
        let first = &order(100_000, 7).permutation(2)[..5];
        assert_eq!(first, [76_244, 26_647, 46_103, 54_644, 53_130]);
    }

    #[test]
    fn shard_can_span_two_epochs() {
        let order = order(5, 0);
        assert_eq!(order.shard_samples(0, 1, 2), [1, 3]);
        let next_epoch = order.permutation(1)[0].unsigned_abs();
        assert_eq!(order.shard_samples(1, 0, 2), [2, next_epoch]);
    }

    #[test]
    fn shards_of_unequal_sizes_cover_the_batch() {
        let shards = [0, 1, 2].map(|shard| order(5, 0).shard_samples(0, shard, 3));
        assert_eq!(shards, [vec![4], vec![0], vec![1, 3]]);
    }

    #[test]
    fn order_is_parsed_from_the_state_trailer() {
        let trailer = |numbers: [u64; 3]| {
            let numbers = numbers.map(u64::to_le_bytes).concat();
            [&[9; 40], &MAGIC[..], &numbers].concat()
        };
        assert_eq!(
            SampleOrder::from_state(&trailer([5, 4, 7])),
            Some(order(5, 7))
        );
        for invalid in [
            trailer([0, 4, 7]),
            trailer([u64::MAX, 4, 7]),
            trailer([5, 0, 7]),
            vec![0; 64],
            vec![],
        ] {
            assert_eq!(SampleOrder::from_state(&invalid), None);
        }
    }
}
