//! The running hash of the samples that a job read, and its computation without training.
//!
//! ```text
//! shard(step, s) = BLAKE3(row numbers of its samples, in order)          in a note beside each contribution
//! trace(0)       = BLAKE3("muster trace 1")
//! trace(step+1)  = BLAKE3(trace(step), step, shard(step, 0), shard(step, 1), ...)
//! ```
//! All numbers are little-endian u64. The trainer takes the shards' digests from the ranks' notes. A
//! [`Replay`] computes them from the samples that the ranks had to read, and counts those.

use muster_cluster::{ShardId, Step};

use crate::data::Dataset;
use crate::permutation::SampleOrder;
use crate::recipe::Recipe;

/// The trace before the first step.
pub(crate) fn start() -> [u8; 32] {
    blake3::hash(b"muster trace 1").into()
}

/// The digest of the rows that a shard's samples are.
pub(crate) fn shard_digest(dataset: &Dataset, ids: &[u64]) -> [u8; 32] {
    let mut digest = blake3::Hasher::new();
    for &id in ids {
        digest.update(&dataset.row(id).to_le_bytes());
    }
    digest.finalize().into()
}

/// The trace after a step, from the trace before it and the digests of its shards in shard order.
pub(crate) fn after_step(
    trace: [u8; 32],
    step: Step,
    shards: impl IntoIterator<Item = [u8; 32]>,
) -> [u8; 32] {
    let mut next = blake3::Hasher::new();
    next.update(&trace);
    next.update(&step.0.to_le_bytes());
    for shard in shards {
        next.update(&shard);
    }
    next.finalize().into()
}

/// A sample that a step reads although an earlier shard or step of the epoch has read it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("step {step} reads row {row} of the data in shard {shard}, which epoch {epoch} had before")]
pub struct ReadTwice {
    /// The step, by the number of steps before it.
    pub step: Step,
    /// The shard that reads the sample again.
    pub shard: ShardId,
    /// The row of the data file, from 0.
    pub row: u64,
    /// The epoch, from 0.
    pub epoch: u64,
}

/// The steps of a job as they follow from its data and its seed, without a model: the trace, and a count
/// of every sample of every epoch. Steps run over the ends of epochs, so that no tail of one is
/// dropped; the last epoch of a job may be incomplete.
#[derive(Debug)]
pub struct Replay<'a> {
    dataset: &'a Dataset,
    order: SampleOrder,
    num_shards: u32,
    step: Step,
    trace: [u8; 32],
    num_whole_epochs: u64,
    /// Whether the present epoch has read each sample, and the number of samples that it has read.
    had: Vec<bool>,
    num_had: u64,
}

impl<'a> Replay<'a> {
    /// A replay before the first step. `None` where there is no sample to train on.
    #[must_use]
    pub fn new(recipe: &Recipe, dataset: &'a Dataset) -> Option<Self> {
        let (train, num_samples) = (&recipe.train, dataset.train_len());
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
            had: vec![false; dataset.train_len() as usize],
            num_had: 0,
        })
    }

    /// Makes the next step.
    ///
    /// # Errors
    /// When an epoch reads a sample twice. The replay cannot go on then.
    pub fn advance(&mut self) -> Result<(), ReadTwice> {
        let mut shards = Vec::new();
        for shard in (0..self.num_shards).map(ShardId) {
            let ids = self.order.ids(self.step.0, shard);
            for &id in &ids {
                self.count(shard, id)?;
            }
            shards.push(shard_digest(self.dataset, &ids));
        }
        self.trace = after_step(self.trace, self.step, shards);
        self.step = self.step.next();
        Ok(())
    }

    /// Counts a sample. When an epoch has read as many samples as there are, and none twice, it has read
    /// each once.
    fn count(&mut self, shard: ShardId, id: u64) -> Result<(), ReadTwice> {
        if std::mem::replace(&mut self.had[id as usize], true) {
            return Err(ReadTwice {
                step: self.step,
                shard,
                row: self.dataset.row(id),
                epoch: self.num_whole_epochs,
            });
        }
        self.num_had += 1;
        if self.num_had == self.dataset.train_len() {
            self.num_whole_epochs += 1;
            self.num_had = 0;
            self.had.fill(false);
        }
        Ok(())
    }

    /// The number of steps made so far.
    #[must_use]
    pub fn step(&self) -> Step {
        self.step
    }

    /// The trace after these steps, in hex.
    #[must_use]
    pub fn trace(&self) -> String {
        blake3::Hash::from(self.trace).to_hex().to_string()
    }

    /// The epochs in which every sample was read exactly once.
    #[must_use]
    pub fn num_whole_epochs(&self) -> u64 {
        self.num_whole_epochs
    }

    /// The number of samples that the present, incomplete epoch has read, each once.
    #[must_use]
    pub fn num_had(&self) -> u64 {
        self.num_had
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trainer::tests::{ADAMW, job, run, trainer};

    #[test]
    fn a_replay_finds_the_trace_of_every_step_without_a_model() {
        let folder = tempfile::tempdir().expect("a folder");
        let spec = job(folder.path(), ADAMW);
        let dataset = Dataset::load(&spec.data).expect("good rows");
        let (mut trainer, mut replay) = (
            trainer(&spec),
            Replay::new(&spec, &dataset).expect("samples"),
        );
        assert_eq!(replay.trace(), trainer.trace());
        for step in 1..=25 {
            run(&mut trainer, 1);
            replay.advance().expect("each sample once");
            assert_eq!(
                (replay.step(), replay.trace()),
                (Step(step), trainer.trace())
            );
        }
        // 25 steps of 16 samples are ten epochs of 40.
        assert_eq!((replay.num_whole_epochs(), replay.num_had()), (10, 0));
        replay.advance().expect("each sample once");
        assert_eq!((replay.num_whole_epochs(), replay.num_had()), (10, 16));
    }

    #[test]
    fn a_replay_with_another_seed_is_another() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut spec = job(folder.path(), ADAMW);
        let dataset = Dataset::load(&spec.data).expect("good rows");
        let of = |recipe: &Recipe| {
            let mut replay = Replay::new(recipe, &dataset).expect("samples");
            replay.advance().expect("each sample once");
            replay.trace()
        };
        let first = of(&spec);
        spec.train.seed += 1;
        assert_ne!(of(&spec), first);
    }

    #[test]
    fn a_sample_that_comes_twice_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let spec = job(folder.path(), ADAMW);
        let dataset = Dataset::load(&spec.data).expect("good rows");
        let mut replay = Replay::new(&spec, &dataset).expect("samples");
        // As if the first step had read what the second shard of it reads.
        let id = replay.order.ids(0, ShardId(1))[0];
        replay.count(ShardId(3), id).expect("for the first time");
        let twice = replay.advance().expect_err("it was read");
        assert_eq!(
            twice,
            ReadTwice {
                step: Step(0),
                shard: ShardId(1),
                row: dataset.row(id),
                epoch: 0
            }
        );
    }
}
