//! The [trace](muster_training::trace) of a built-in model. [`Replay`] recomputes it without
//! training.
//!
//! The trainer takes the shard digests from the metadata that is sent with each gradient. A
//! [`Replay`] computes the digests from the samples that the ranks should have read, and counts
//! those samples.

use muster_cluster::{ShardId, Step};
pub(crate) use muster_training::trace::{after_step, start};

use crate::data::Dataset;
use crate::permutation::SampleOrder;
use crate::recipe::Recipe;

/// Hashes the row numbers of a shard's samples.
pub(crate) fn shard_digest(dataset: &Dataset, ids: &[u64]) -> [u8; 32] {
    let mut digest = blake3::Hasher::new();
    for &id in ids {
        digest.update(&dataset.row(id).to_le_bytes());
    }
    digest.finalize().into()
}

/// An error for a sample that is read twice in one epoch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("step {step}, shard {shard} reads data row {row}, which was already read in epoch {epoch}")]
pub struct DuplicateSample {
    /// The zero-based step.
    pub step: Step,
    /// The shard that reads the sample again.
    pub shard: ShardId,
    /// The zero-based row of the data file.
    pub row: u64,
    /// The zero-based epoch.
    pub epoch: u64,
}

/// Replays a job's sample order from its data and seed, without a model. Computes the trace and
/// checks that each epoch reads every sample once. Steps span epoch boundaries, so no samples are
/// dropped; a job's last epoch may be incomplete.
#[derive(Debug)]
pub struct Replay<'a> {
    dataset: &'a Dataset,
    order: SampleOrder,
    num_shards: u32,
    step: Step,
    trace: [u8; 32],
    num_whole_epochs: u64,
    /// Whether each sample has been read in the current epoch.
    seen: Vec<bool>,
    num_seen: u64,
}

impl<'a> Replay<'a> {
    /// Starts a replay before the first step. Returns `None` if there are no training samples.
    #[must_use]
    pub fn new(recipe: &Recipe, dataset: &'a Dataset) -> Option<Self> {
        let train = &recipe.train;
        let num_samples = dataset.train_len();
        (num_samples > 0).then(|| Self {
            dataset,
            order: SampleOrder::new(
                train.seed,
                num_samples,
                train.global_batch_size,
                train.logical_shards,
            ),
            num_shards: train.logical_shards,
            step: Step(0),
            trace: start(),
            num_whole_epochs: 0,
            seen: vec![false; dataset.train_len() as usize],
            num_seen: 0,
        })
    }

    /// Replays the next step.
    ///
    /// # Errors
    /// Returns an error if an epoch reads a sample twice. The replay cannot continue after that.
    pub fn advance(&mut self) -> Result<(), DuplicateSample> {
        let mut shards = Vec::new();
        for shard in (0..self.num_shards).map(ShardId) {
            let ids = self.order.ids(self.step.0, shard);
            for &id in &ids {
                self.record_sample(shard, id)?;
            }
            shards.push(shard_digest(self.dataset, &ids));
        }
        self.trace = after_step(self.trace, self.step, shards);
        self.step = self.step.next();
        Ok(())
    }

    /// Records a sample. An epoch is complete once it has read as many distinct samples as the
    /// dataset has.
    fn record_sample(&mut self, shard: ShardId, id: u64) -> Result<(), DuplicateSample> {
        if std::mem::replace(&mut self.seen[id as usize], true) {
            return Err(DuplicateSample {
                step: self.step,
                shard,
                row: self.dataset.row(id),
                epoch: self.num_whole_epochs,
            });
        }
        self.num_seen += 1;
        if self.num_seen == self.dataset.train_len() {
            self.num_whole_epochs += 1;
            self.num_seen = 0;
            self.seen.fill(false);
        }
        Ok(())
    }

    /// The number of steps replayed so far.
    #[must_use]
    pub fn step(&self) -> Step {
        self.step
    }

    /// Returns the current trace, in hex.
    #[must_use]
    pub fn sample_hash(&self) -> String {
        blake3::Hash::from(self.trace).to_hex().to_string()
    }

    /// The number of complete epochs, in which every sample was read exactly once.
    #[must_use]
    pub fn num_whole_epochs(&self) -> u64 {
        self.num_whole_epochs
    }

    /// The number of samples read so far in the current, incomplete epoch.
    #[must_use]
    pub fn num_seen(&self) -> u64 {
        self.num_seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trainer::tests::{ADAMW, job, run, trainer};

    #[test]
    fn replay_matches_the_trainers_trace_at_every_step() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let spec = job(folder.path(), ADAMW);
        let dataset = Dataset::load(&spec.data).expect("valid rows");
        let mut trainer = trainer(&spec);
        let mut replay = Replay::new(&spec, &dataset).expect("samples");
        assert_eq!(replay.sample_hash(), trainer.sample_hash());
        for step in 1..=25 {
            run(&mut trainer, 1);
            replay.advance().expect("each sample once");
            assert_eq!(
                (replay.step(), replay.sample_hash()),
                (Step(step), trainer.sample_hash())
            );
        }
        // 25 steps of 16 samples are ten epochs of 40.
        assert_eq!((replay.num_whole_epochs(), replay.num_seen()), (10, 0));
        replay.advance().expect("each sample once");
        assert_eq!((replay.num_whole_epochs(), replay.num_seen()), (10, 16));
    }

    #[test]
    fn different_seed_gives_a_different_trace() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut spec = job(folder.path(), ADAMW);
        let dataset = Dataset::load(&spec.data).expect("valid rows");
        let first_trace = |recipe: &Recipe| {
            let mut replay = Replay::new(recipe, &dataset).expect("samples");
            replay.advance().expect("each sample once");
            replay.sample_hash()
        };
        let first = first_trace(&spec);
        spec.train.seed += 1;
        assert_ne!(first_trace(&spec), first);
    }

    #[test]
    fn sample_read_twice_is_reported() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let spec = job(folder.path(), ADAMW);
        let dataset = Dataset::load(&spec.data).expect("valid rows");
        let mut replay = Replay::new(&spec, &dataset).expect("samples");
        // Pretend that a sample of shard 1 was already read in the first step.
        let id = replay.order.ids(0, ShardId(1))[0];
        replay.record_sample(ShardId(3), id).expect("first read");
        let error = replay.advance().expect_err("second read");
        assert_eq!(
            error,
            DuplicateSample {
                step: Step(0),
                shard: ShardId(1),
                row: dataset.row(id),
                epoch: 0
            }
        );
    }
}
