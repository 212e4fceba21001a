//! The state of a job on one rank, and the step that moves it:
//! `state = update(state, reduced(contributions))`.
//!
//! ```text
//!   contribute(shard) for own shards --> (reduced over all ranks, elsewhere) --> apply(reduced, notes)
//!         reads arena, samples                                    moves arena, optimizer, step, trace
//! ```
//!
//! Nothing here knows how many ranks there are: a shard's contribution depends on the state, the
//! step and the shard's number alone. Not here: the files of a checkpoint ([`crate::checkpoint`]).

mod contribution;
mod costs;
mod divided;
mod error;
mod evaluations;
mod optimizer_segments;
mod parameters;
mod snapshot;
mod state_transfer;
mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_cluster::{ShardId, Step};

pub use self::costs::Trial;
pub use self::error::{Error, Extreme};
use self::evaluations::Evaluations;
use self::parameters::{Kept, place_state};
use crate::arena::Layout;
use crate::checkpoint::Card;
use crate::data::Dataset;
use crate::finite::{Fault, NotFinite, VectorFacts};
use crate::learner::{Batch, Learner, Metrics};
use crate::notes::ShardNote;
use crate::optimizer::{AnyOptimizer, Optimizer};
use crate::optimizers::OptimizerSpec;
use crate::permutation::{self, SampleOrder};
use crate::recipe::{NotFinitePolicy, Recipe, StopSpec};
use crate::schedule::{self, ScheduleSpec};
use crate::segments::Cut;
use crate::snapshot::hex;
pub use crate::snapshot::{Head, Snapshot};
use crate::trace;
use crate::vector::{DeviceError, Vector, View};

/// Held-out samples in one evaluation chunk. It decides the bits of an evaluation.
pub const SAMPLES_PER_EVAL_CHUNK: u64 = 64;

/// A model in training: parameters, optimizer, data, and how far it is.
pub struct Trainer {
    learner: Box<dyn Learner>,
    dataset: Dataset,
    layout: Layout,
    cut: Cut,
    arena: Kept,
    optimizer: AnyOptimizer,
    order: SampleOrder,
    schedule: ScheduleSpec,
    /// Its rule, and the learning rate before the schedule.
    optimizer_spec: OptimizerSpec,
    samples_per_shard: usize,
    clip_norm: Option<f64>,
    not_finite: NotFinitePolicy,
    seed: u64,
    num_shards: u32,
    total_steps: u64,
    step: Step,
    trace: [u8; 32],
    identity: String,
    reading: Duration,
    evaluations: Evaluations,
    /// What checkpoints say of the model.
    card: Option<Card>,
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq)]
pub struct StepReport {
    /// The number of steps made, this one and those that were skipped included.
    pub step: Step,
    /// Why no update was made, where the job skips such steps.
    pub skipped: Option<Fault>,
    /// The mean of each metric over the global batch.
    pub means: BTreeMap<String, f64>,
    /// The global norm of the gradient, before clipping; NaN for a step that was skipped.
    pub grad_norm: f64,
    /// The learning rate that was used.
    pub learning_rate: f64,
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
    /// The initial state of a job: values drawn from its seed, no step applied.
    ///
    /// # Errors
    /// [`Error::Unfit`] where the data and the job do not go together, [`Error::WrongInit`] for a
    /// learner that contradicts itself.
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
            return Err(Error::Unfit(format!(
                "the model's initial values are not finite: {}",
                not_finite.describe(&layout)
            )));
        }
        let (arena, optimizer) = place_state(learner.device(), values, &recipe.optimizer, &layout)?;
        let state = (Kept::Whole(arena), optimizer);
        Self::with_state(recipe, learner, dataset, layout, state)
    }

    /// [`Self::new`] for parameters that are divided over ranks. It keeps none before [`Self::keep`] has said which,
    /// and [`Self::begin`] or [`Self::restore`] has given them values.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn divided(
        recipe: &Recipe,
        learner: Box<dyn Learner>,
        dataset: Dataset,
    ) -> Result<Self, Error> {
        let layout = learner.layout();
        check_names(&layout)?;
        let optimizer = AnyOptimizer::Host(Optimizer::without_values(&recipe.optimizer, &layout));
        let state = (Kept::Divided(BTreeMap::new()), optimizer);
        Self::with_state(recipe, learner, dataset, layout, state)
    }

    fn with_state(
        recipe: &Recipe,
        learner: Box<dyn Learner>,
        dataset: Dataset,
        layout: Layout,
        (arena, optimizer): (Kept, AnyOptimizer),
    ) -> Result<Self, Error> {
        let train = &recipe.train;
        let num_samples = dataset.train_len();
        if num_samples == 0 || dataset.heldout_len() == 0 {
            return Err(Error::Unfit(format!(
                "data.holdout = {} leaves {num_samples} samples to train and {} to evaluate; \
                 each needs one at least",
                recipe.data.holdout,
                dataset.heldout_len()
            )));
        }
        let total_steps =
            permutation::total_steps(train.stop, num_samples, train.global_batch_size).ok_or_else(
                || {
                    let epochs = match train.stop {
                        StopSpec::Epochs(number) | StopSpec::Steps(number) => number,
                    };
                    Error::Unfit(format!(
                        "train.epochs = {epochs} is more steps than can be counted"
                    ))
                },
            )?;
        Ok(Self {
            evaluations: Evaluations::new(train, num_samples),
            card: Card::of(recipe, &dataset, &layout),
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
            seed: train.seed,
            num_shards: train.logical_shards,
            step: Step(0),
            trace: trace::start(),
            arena,
            learner,
            dataset,
            total_steps,
            cut: Cut::new(layout.len()),
            layout,
            identity: recipe.identity.clone(),
            reading: Duration::ZERO,
        })
    }

    /// The length of the arena, and so of every contribution.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        self.layout.len()
    }

    /// Whether the state is on a device.
    #[must_use]
    pub fn is_on_device(&self) -> bool {
        matches!(self.arena, Kept::Whole(Vector::Device(_)))
    }

    /// The device that the state is on; `None` where it is on the host.
    #[must_use]
    pub fn tensor_device(&self) -> Option<muster_tensor::Device> {
        match &self.arena {
            Kept::Whole(Vector::Device(tensor)) => Some(tensor.device()),
            Kept::Whole(Vector::Host(_)) | Kept::Divided(_) => None,
        }
    }

    /// The number of updates applied so far.
    #[must_use]
    pub fn step(&self) -> Step {
        self.step
    }

    /// The number of steps after which the job ends.
    #[must_use]
    pub fn total_steps(&self) -> u64 {
        self.total_steps
    }

    /// The rows of the data, counted from 0, that a shard of any step reads; none where there is no
    /// such shard.
    #[must_use]
    pub fn rows(&self, step: Step, shard: ShardId) -> Vec<u64> {
        if shard.0 >= self.num_shards {
            return Vec::new();
        }
        let ids = self.order.ids(step.0, shard);
        ids.into_iter().map(|id| self.dataset.row(id)).collect()
    }

    /// How long contributions spent reading samples since this was last asked.
    pub fn take_reading_time(&mut self) -> Duration {
        std::mem::take(&mut self.reading)
    }

    /// Makes the next step from the sum of all shards' contributions and their notes, which are in
    /// shard order. Only the parameters whose optimizer state is kept here are updated; those of other
    /// segments must be taken over from other ranks before anything is computed with them.
    ///
    /// A step whose gradient is not finite makes no update. Where the job skips such steps, this one
    /// counts all the same: its samples are read, and the schedule and the optimizer's count of
    /// updates go on with it, so that the state needs no number beside that of the step.
    ///
    /// # Errors
    /// When the vector or the notes are not those of a whole step, or a value is not finite and the
    /// job is to stop then; nothing was applied.
    pub fn apply<'a>(
        &mut self,
        reduced: impl Into<View<'a>>,
        notes: &[ShardNote],
    ) -> Result<StepReport, Error> {
        let reduced = reduced.into();
        self.check_len(reduced.len())?;
        // Divided, not multiplied by a rounded 1/L: each mean has one rounding.
        let facts = self.facts(reduced, self.num_shards as f32)?;
        self.make_step(facts, notes, |trainer, norm, learning_rate| {
            trainer.update(reduced, norm, learning_rate)
        })
    }

    /// Makes the next step, whose sum has these `facts`: `update` is given the norm and the learning rate, and is called
    /// where the step has an update.
    fn make_step(
        &mut self,
        facts: VectorFacts,
        notes: &[ShardNote],
        update: impl FnOnce(&mut Self, f64, f64) -> Result<(), Error>,
    ) -> Result<StepReport, Error> {
        self.check_notes(notes)?;
        let skipped = self.fault(facts.not_finite, notes);
        if let (Some(fault), NotFinitePolicy::Stop) = (&skipped, self.not_finite) {
            return Err(Error::NotFinite {
                step: self.step,
                fault: fault.clone(),
                extreme: self.extreme_of(fault),
            });
        }
        self.close_evaluation()?;
        let learning_rate = self.optimizer_spec.learning_rate
            * schedule::factor(&self.schedule, self.total_steps, self.step.0);
        let grad_norm = match skipped {
            None => {
                update(self, facts.norm, learning_rate)?;
                facts.norm
            }
            Some(_) => f64::NAN,
        };
        let mut metrics = Metrics::default();
        for note in notes {
            metrics.add(&note.metrics);
        }
        let digests = notes.iter().map(|note| note.digest);
        self.trace = trace::after_step(self.trace, self.step, digests);
        self.step = self.step.next();
        Ok(StepReport {
            step: self.step,
            skipped,
            means: metrics.means(),
            grad_norm,
            learning_rate,
        })
    }

    /// The number of chunks that the held-out samples are evaluated in, for any number of ranks.
    #[must_use]
    pub fn num_eval_chunks(&self) -> u32 {
        u32::try_from(self.dataset.heldout_len().div_ceil(SAMPLES_PER_EVAL_CHUNK))
            .unwrap_or(u32::MAX)
    }

    /// The metrics of one chunk of the held-out samples with the parameters as they are.
    ///
    /// # Errors
    /// When there is no such chunk, or the learner refuses the samples.
    pub fn evaluate_chunk(&mut self, chunk: u32) -> Result<Metrics, Error> {
        let batch = self.chunk(chunk)?;
        self.learner
            .evaluate(self.arena.whole()?, &batch)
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
        let end = (start + SAMPLES_PER_EVAL_CHUNK).min(self.dataset.heldout_len());
        Ok(self.dataset.heldout_batch(start..end))
    }

    /// BLAKE3 of the parameters and buffers, in hex.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn arena_hash(&self) -> Result<String, DeviceError> {
        Ok(self.arena.whole()?.hash()?.to_hex().to_string())
    }

    /// BLAKE3 of the optimizer's state, in hex; `None` where not all of it is kept here.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn optimizer_hash(&self) -> Result<Option<String>, DeviceError> {
        Ok(self.optimizer.state()?.hash())
    }

    /// The running hash of the samples that were read, per shard in shard order, in hex.
    #[must_use]
    pub fn trace(&self) -> String {
        hex(self.trace)
    }

    /// The digest of the job's identity, in hex.
    #[must_use]
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// The number of values that are kept here: the arena's, and those of the optimizer's state.
    #[must_use]
    pub fn num_state_values(&self) -> usize {
        let segments = self.optimizer.kept().into_iter();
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

    fn check_notes(&self, notes: &[ShardNote]) -> Result<(), Error> {
        if notes.iter().map(|note| note.shard.0).eq(0..self.num_shards) {
            return Ok(());
        }
        let found: Vec<_> = notes.iter().map(|note| note.shard.to_string()).collect();
        let found = if found.is_empty() {
            "none".to_owned()
        } else {
            found.join(", ")
        };
        Err(Error::WrongNotes {
            step: self.step,
            last: self.num_shards.saturating_sub(1),
            found,
        })
    }
}

/// An entry's name is the name of its tensor in checkpoint files.
fn check_names(layout: &Layout) -> Result<(), Error> {
    let mut seen = BTreeSet::new();
    let bad = layout.entries().iter().find(|entry| {
        let name = entry.name.as_str();
        name.is_empty() || name == "__metadata__" || !seen.insert(name)
    });
    bad.map_or(Ok(()), |entry| {
        Err(Error::Unfit(format!(
            "the model's layout has a second entry {:?}, or it is no name; each needs its own",
            entry.name
        )))
    })
}

#[cfg(test)]
pub(crate) mod tests;
