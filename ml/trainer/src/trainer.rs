//! A job's training state on one rank, and the training step:
//! `state = update(state, reduced(contributions))`.
//!
//! ```text
//!   contribute(shard) per local shard --> (all-reduce, elsewhere) --> apply(reduced, metadata)
//!         reads params, samples                       updates params, optimizer, step, trace
//! ```
//!
//! A *contribution* is the gradient of one shard, a fixed slice of the global batch. It comes with
//! metadata: the shard's metrics and a digest of its samples. A contribution depends only on the
//! state, the step and the shard id, so this module is independent of the number of ranks. The
//! model itself is a [`Learner`], and the *trace* is a running hash of the samples read. See
//! [`crate::checkpoint`] for checkpoint files.

mod contribution;
mod costs;
mod evaluations;
mod optimizer_segments;
mod parameters;
mod partitioned;
mod snapshot;
mod spikes;
mod state_transfer;
mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_cluster::{ShardId, Step};
use muster_data::formats::images::Augmentation;
pub use muster_training::{Error, ExtremeInput, Progress, Snapshot, StepReport};

pub use self::costs::SectionProfile;
use self::evaluations::Evaluations;
use self::parameters::{Storage, init_state};
use crate::checkpoint::ModelCard;
use crate::data::Dataset;
use crate::digest;
use crate::finite::{NotFinite, VectorStats};
use crate::flat_params::Layout;
use crate::learner::{Batch, Learner, Metrics};
use crate::metadata::ShardMetadata;
use crate::optimizer::{AnyOptimizer, Optimizer};
use crate::optimizers::OptimizerSpec;
use crate::permutation::{self, SampleOrder};
use crate::recipe::{NotFinitePolicy, Recipe, StopSpec};
use crate::schedule::{self, ScheduleSpec};
use crate::segments::SegmentLayout;
use crate::spike::{SkipPolicy, SkipState};
use crate::trace;
use crate::vector::{DeviceError, Vector, View};

/// The number of validation samples per evaluation chunk. Changing it changes evaluation results.
pub const SAMPLES_PER_EVAL_CHUNK: u64 = 64;

/// A model being trained: its parameters, optimizer, data and progress.
pub struct Trainer {
    learner: Box<dyn Learner>,
    dataset: Dataset,
    augmentation: Option<Augmentation>,
    layout: Layout,
    segment_layout: SegmentLayout,
    /// The parameters, as one flat buffer or as slices of it.
    flat_params: Storage,
    optimizer: AnyOptimizer,
    order: SampleOrder,
    schedule: ScheduleSpec,
    /// The update rule and base learning rate.
    optimizer_spec: OptimizerSpec,
    samples_per_shard: usize,
    clip_norm: Option<f64>,
    not_finite: NotFinitePolicy,
    skip_policy: SkipPolicy,
    skips: SkipState,
    seed: u64,
    num_shards: u32,
    total_steps: u64,
    step: Step,
    /// The running hash of the samples read.
    trace: [u8; 32],
    identity: String,
    read_time: Duration,
    evaluations: Evaluations,
    /// The description of the model's architecture and inputs, which is written to checkpoints.
    card: Option<ModelCard>,
}

impl std::fmt::Debug for Trainer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trainer")
            .field("num_elements", &self.layout.len())
            .field("step", &self.step)
            .field("total_steps", &self.total_steps)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl Trainer {
    /// Creates a job's initial state, with parameters initialized from its seed.
    ///
    /// # Errors
    /// Returns [`Error::Incompatible`] if the data or model does not match the job, and
    /// [`Error::WrongInit`] if the learner's initial values do not match its layout.
    pub fn new(
        recipe: &Recipe,
        learner: Box<dyn Learner>,
        dataset: Dataset,
    ) -> Result<Self, Error> {
        let layout = learner.layout();
        let values = learner.init(recipe.train.seed);
        if values.len() != layout.len() {
            return Err(Error::WrongInit {
                expected: layout.len(),
                found: values.len(),
            });
        }
        check_names(&layout)?;
        if let Some(not_finite) = NotFinite::find(&values) {
            return Err(Error::Incompatible(format!(
                "the model's initial values are not finite: {}",
                not_finite.describe(&layout)
            )));
        }
        let (flat_params, optimizer) =
            init_state(learner.device(), values, &recipe.optimizer, &layout)?;
        let state = (Storage::Full(flat_params), optimizer);
        Self::with_state(recipe, learner, dataset, layout, state)
    }

    /// Like [`Self::new`], but skips the initialization and leaves the parameters zero. The caller
    /// must replace the state, for example with [`Self::restore`] or [`Self::load_state`].
    ///
    /// # Errors
    /// Returns [`Error::Incompatible`] if the data or model does not match the job.
    pub fn uninitialized(
        recipe: &Recipe,
        learner: Box<dyn Learner>,
        dataset: Dataset,
    ) -> Result<Self, Error> {
        let layout = learner.layout();
        check_names(&layout)?;
        let values = vec![0.0; layout.len()];
        let (flat_params, optimizer) =
            init_state(learner.device(), values, &recipe.optimizer, &layout)?;
        let state = (Storage::Full(flat_params), optimizer);
        Self::with_state(recipe, learner, dataset, layout, state)
    }

    /// Like [`Self::new`], for parameters that are sharded across ranks. The trainer starts without
    /// parameters. Select its segments (slices of the state) with [`Self::retain_segments`], then
    /// fill them with [`Self::begin`] or [`Self::restore`].
    ///
    /// # Errors
    /// Returns the same errors as [`Self::new`].
    pub fn partitioned(
        recipe: &Recipe,
        learner: Box<dyn Learner>,
        dataset: Dataset,
    ) -> Result<Self, Error> {
        let layout = learner.layout();
        check_names(&layout)?;
        let optimizer = AnyOptimizer::Host(Optimizer::new_unallocated(&recipe.optimizer, &layout));
        let state = (Storage::Partitioned(BTreeMap::new()), optimizer);
        Self::with_state(recipe, learner, dataset, layout, state)
    }

    fn with_state(
        recipe: &Recipe,
        learner: Box<dyn Learner>,
        dataset: Dataset,
        layout: Layout,
        (flat_params, optimizer): (Storage, AnyOptimizer),
    ) -> Result<Self, Error> {
        let train = &recipe.train;
        let num_samples = dataset.train_len();
        if num_samples == 0 || dataset.validation_len() == 0 {
            return Err(Error::Incompatible(format!(
                "data.holdout = {} leaves {num_samples} training samples and {} validation \
                 samples; each set needs at least one",
                recipe.data.holdout,
                dataset.validation_len()
            )));
        }
        let total_steps =
            permutation::total_steps(train.stop, num_samples, train.global_batch_size).ok_or_else(
                || {
                    let epochs = match train.stop {
                        StopSpec::Epochs(number) | StopSpec::Steps(number) => number,
                    };
                    Error::Incompatible(format!(
                        "train.epochs = {epochs} is too large: the step count overflows"
                    ))
                },
            )?;
        Ok(Self {
            evaluations: Evaluations::new(train, num_samples),
            card: ModelCard::new(recipe, &dataset, &layout),
            optimizer,
            order: SampleOrder::new(
                train.seed,
                num_samples,
                train.global_batch_size,
                train.logical_shards,
            ),
            schedule: recipe.schedule,
            optimizer_spec: recipe.optimizer.clone(),
            samples_per_shard: train.samples_per_shard() as usize,
            clip_norm: train.clip_norm,
            not_finite: train.not_finite,
            skip_policy: SkipPolicy::from_table(&recipe.table)
                .map_err(|error| Error::Incompatible(error.to_string()))?,
            skips: SkipState::default(),
            seed: train.seed,
            num_shards: train.logical_shards,
            step: Step(0),
            trace: trace::start(),
            flat_params,
            learner,
            dataset,
            augmentation: Augmentation::from_table(&recipe.table)
                .map_err(|error| Error::Incompatible(error.to_string()))?,
            total_steps,
            segment_layout: SegmentLayout::new(layout.len()),
            layout,
            identity: recipe.identity.clone(),
            read_time: Duration::ZERO,
        })
    }

    /// The length of the flat parameter buffer, and therefore of every contribution.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        self.layout.len()
    }

    /// Whether the state is on a device.
    #[must_use]
    pub fn is_on_device(&self) -> bool {
        matches!(self.flat_params, Storage::Full(Vector::Device(_)))
    }

    /// Returns the device that holds the state, or `None` for the host.
    #[must_use]
    pub fn tensor_device(&self) -> Option<muster_tensor::Device> {
        match &self.flat_params {
            Storage::Full(Vector::Device(tensor)) => Some(tensor.device()),
            Storage::Full(Vector::Host(_)) | Storage::Partitioned(_) => None,
        }
    }

    /// The number of updates applied so far.
    #[must_use]
    pub fn step(&self) -> Step {
        self.step
    }

    /// The total number of steps in the job.
    #[must_use]
    pub fn total_steps(&self) -> u64 {
        self.total_steps
    }

    /// Returns the zero-based data rows that `shard` reads in `step`. Empty if the shard does not
    /// exist.
    #[must_use]
    pub fn rows(&self, step: Step, shard: ShardId) -> Vec<u64> {
        if shard.0 >= self.num_shards {
            return Vec::new();
        }
        let ids = self.order.ids(step.0, shard);
        ids.into_iter().map(|id| self.dataset.row(id)).collect()
    }

    /// Returns the time spent reading samples since the last call.
    pub fn take_data_loading_time(&mut self) -> Duration {
        std::mem::take(&mut self.read_time)
    }

    /// Applies the next step, given the sum of all shards' contributions and their metadata in
    /// shard order. Only parameters whose optimizer state this rank holds are updated. The other
    /// segments must be fetched from other ranks before they are used.
    ///
    /// A non-finite gradient is never applied. If the job skips such steps, the step still counts:
    /// its samples are consumed, and the schedule and the optimizer's update number advance. In a
    /// step that the job's [`SkipPolicy`] skips, that number does not advance.
    ///
    /// # Errors
    /// Returns an error if the vector and metadata do not form a complete step, or if a value is
    /// not finite and the job's policy is to stop. The state is then unchanged.
    pub fn apply<'a>(
        &mut self,
        reduced: impl Into<View<'a>>,
        metadata: &[ShardMetadata],
    ) -> Result<StepReport, Error> {
        let reduced = reduced.into();
        self.check_len(reduced.len())?;
        // Divide by the shard count instead of multiplying by its reciprocal, so that each mean is
        // rounded once.
        let (stats, checksum) = self.inspect_sum(reduced, self.num_shards as f32)?;
        self.run_step(stats, checksum, metadata, |trainer, norm, learning_rate| {
            trainer.update(reduced, norm, learning_rate)
        })
    }

    /// Advances by one step, given the `stats` of its gradient sum. Unless the step is skipped,
    /// calls `update` with the norm and the learning rate.
    fn run_step(
        &mut self,
        stats: VectorStats,
        checksum: u64,
        metadata: &[ShardMetadata],
        update: impl FnOnce(&mut Self, f64, f64) -> Result<(), Error>,
    ) -> Result<StepReport, Error> {
        self.check_metadata(metadata)?;
        let skipped = self.diagnose(stats.not_finite, metadata);
        let verdict = self.check_spike(if skipped.is_some() { &[] } else { metadata });
        let skipped = skipped.filter(|_| verdict.skipped.is_none());
        if let (Some(cause), NotFinitePolicy::Stop) = (&skipped, self.not_finite) {
            return Err(Error::NotFinite {
                step: self.step,
                fault: cause.clone(),
                extreme_input: self.find_extreme_input(cause),
            });
        }
        self.save_best_parameters()?;
        let learning_rate = self.optimizer_spec.learning_rate
            * schedule::factor(&self.schedule, self.total_steps, self.step.0);
        let grad_norm = match (&skipped, &verdict.skipped) {
            (None, None) => {
                update(self, stats.norm, learning_rate)?;
                stats.norm
            }
            _ => f64::NAN,
        };
        let digests = metadata.iter().map(|entry| entry.digest);
        self.trace = trace::after_step(self.trace, self.step, digests);
        self.step = self.step.next();
        Ok(StepReport {
            step: self.step,
            skipped,
            verdict,
            means: ShardMetadata::total(metadata).summary(),
            grad_norm,
            grad_digest: digest::of_gradient(stats.not_finite.is_none().then_some(checksum)),
            sample_digest: digest::of_samples(metadata),
            learning_rate,
        })
    }

    /// The number of chunks in the validation set. It does not depend on the number of ranks.
    #[must_use]
    pub fn num_eval_chunks(&self) -> u32 {
        u32::try_from(
            self.dataset
                .validation_len()
                .div_ceil(SAMPLES_PER_EVAL_CHUNK),
        )
        .unwrap_or(u32::MAX)
    }

    /// Computes the metrics of one validation chunk with the current parameters.
    ///
    /// # Errors
    /// Returns an error if the chunk does not exist or the learner rejects the samples.
    pub fn evaluate_chunk(&mut self, chunk: u32) -> Result<Metrics, Error> {
        let batch = self.chunk(chunk)?;
        self.learner
            .evaluate(self.flat_params.full()?, &batch)
            .map_err(|source| Error::Evaluation {
                step: self.step,
                chunk,
                source,
            })
    }

    fn chunk(&self, chunk: u32) -> Result<Batch, Error> {
        let num_chunks = self.num_eval_chunks();
        if chunk >= num_chunks {
            return Err(Error::NoSuchChunk { chunk, num_chunks });
        }
        let start = u64::from(chunk) * SAMPLES_PER_EVAL_CHUNK;
        let end = (start + SAMPLES_PER_EVAL_CHUNK).min(self.dataset.validation_len());
        Ok(self.dataset.validation_batch(start..end))
    }

    /// Returns the BLAKE3 hash of the parameters and buffers, in hex.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn parameter_hash(&self) -> Result<String, DeviceError> {
        let hash = crate::vector::hash(self.flat_params.full()?)?;
        Ok(hash.to_hex().to_string())
    }

    /// Returns the BLAKE3 hash of the optimizer state in hex, or `None` if this rank holds only
    /// part of it.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn optimizer_hash(&self) -> Result<Option<String>, DeviceError> {
        Ok(self.optimizer.state()?.hash())
    }

    /// Returns the running hash of the samples read (per shard, in shard order), in hex.
    #[must_use]
    pub fn sample_hash(&self) -> String {
        self.progress().sample_hash()
    }

    /// Returns the fingerprint of the settings that affect results, in hex.
    #[must_use]
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// The number of values in the parameter buffer plus the optimizer state that this rank holds.
    #[must_use]
    pub fn num_state_values(&self) -> usize {
        let segments = self.optimizer.segment_indices().into_iter();
        self.layout.len()
            + segments
                .map(|segment| self.num_segment_values(segment))
                .sum::<usize>()
    }

    fn check_len(&self, found: usize) -> Result<(), Error> {
        let expected = self.layout.len();
        if found == expected {
            Ok(())
        } else {
            Err(Error::WrongLength {
                step: self.step,
                expected,
                found,
            })
        }
    }

    fn check_metadata(&self, metadata: &[ShardMetadata]) -> Result<(), Error> {
        if metadata
            .iter()
            .map(|entry| entry.shard.0)
            .eq(0..self.num_shards)
        {
            return Ok(());
        }
        let found: Vec<_> = metadata
            .iter()
            .map(|entry| entry.shard.to_string())
            .collect();
        let found = if found.is_empty() {
            "none".to_owned()
        } else {
            found.join(", ")
        };
        Err(Error::WrongMetadata {
            step: self.step,
            last: self.num_shards.saturating_sub(1),
            found,
        })
    }
}

/// Checks that entry names are valid and unique, since they become tensor names in checkpoint
/// files.
fn check_names(layout: &Layout) -> Result<(), Error> {
    let mut seen = BTreeSet::new();
    let invalid = layout.entries().iter().find(|entry| {
        let name = entry.name.as_str();
        name.is_empty() || name == "__metadata__" || !seen.insert(name)
    });
    invalid.map_or(Ok(()), |entry| {
        Err(Error::Incompatible(format!(
            "the model's layout has a duplicate or invalid entry name {:?}; each entry \
             needs a unique name",
            entry.name
        )))
    })
}

#[cfg(test)]
pub(crate) mod tests;
