//! The recipe: a job's data, training, optimizer and schedule settings as typed values. They are
//! parsed from the job's [`Table`], which holds its resolved settings as strings. Model options
//! stay in the table for the model family to read.

use std::collections::BTreeMap;
use std::path::PathBuf;

pub use muster_cluster::job::Reduction;
use muster_cluster::job::key::{Affects, Key};
use muster_cluster::job::keys;
use muster_cluster::job::spec::{MAX_SHARDS, MAX_STEPS};
use muster_cluster::job::table::identity;
use muster_cluster::job::{JobSpec, Resolved, Section, Table, TableError};
use muster_data::{DataSpec, Objective};

use crate::best::{Score, Selection};
use crate::optimizers::{self, OptimizerSpec};
use crate::schedule::{self, ScheduleSpec};
use crate::spike;

pub use muster_cluster::job::spec::StopSpec;

/// The typed training configuration of a job.
#[derive(Clone, Debug)]
pub struct Recipe {
    /// A digest of all settings that affect the job's results.
    pub identity: String,
    /// The dataset settings.
    pub data: DataSpec,
    /// The local path of the model in `model.from`. Like `data.source`, it may be replaced by the
    /// path of a copy, while `table` keeps the job's own value.
    pub pretrained: Option<PathBuf>,
    /// The `[train]` settings.
    pub train: TrainSpec,
    /// The optimizer and its hyperparameters.
    pub optimizer: OptimizerSpec,
    /// The learning rate schedule.
    pub schedule: ScheduleSpec,
    /// All of the job's keys, including the model's.
    pub table: Table,
}

/// The `[train]` section of a job: steps, batches and seed.
#[derive(Clone, Debug, PartialEq)]
pub struct TrainSpec {
    /// The seed for all of the job's random numbers.
    pub seed: u64,
    /// The number of samples per step.
    pub global_batch_size: u32,
    /// The number of logical shards, the equal slices that the global batch is split into. Must
    /// divide `global_batch_size`.
    pub logical_shards: u32,
    /// The length of the job, in steps or epochs.
    pub stop: StopSpec,
    /// The global norm for gradient clipping. Larger gradients are scaled down to it.
    pub clip_norm: Option<f64>,
    /// The policy for a step with a non-finite gradient.
    pub not_finite: NotFinitePolicy,
    /// The evaluation interval in steps. There is always an evaluation at the end.
    pub evaluate_every_steps: Option<u64>,
    /// Best-model selection, if the job keeps its best parameters.
    pub selection: Option<Selection>,
    /// The interval in steps at which a second rank recomputes one shard to detect silent
    /// corruption.
    pub audit_every: Option<u64>,
    /// The floating-point precision of the model's computation.
    pub precision: Precision,
    /// The order in which ranks sum their gradients.
    pub reduction: Reduction,
    /// The activation checkpointing mode. It does not affect results.
    pub recompute: Recompute,
}

/// The floating-point precision of a model's computation. Parameters, gradients and optimizer state
/// are always f32, as are the sensitive operations: normalization, softmax and the loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    /// Everything in f32.
    F32,
    /// Mixed precision: matrix products and saved activations in bf16.
    Bf16,
}

/// Activation checkpointing (Chen et al. 2016): the activations that are recomputed in the backward
/// pass instead of being stored. Results are bitwise identical in every mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recompute {
    /// Store all activations.
    None,
    /// Recompute each transformer block from its input. This repeats the forward pass except for
    /// the block's last matrix product, adding a quarter to a third to the computation. For all
    /// blocks but the current one, only the inputs are in memory.
    Blocks,
}

/// The policy for a step whose gradient contains NaN or infinity. Such a gradient is never applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotFinitePolicy {
    /// The job fails.
    Stop,
    /// The update is skipped, but the step is counted and the job continues.
    Skip,
}

/// The maximum number of samples per step.
const MAX_BATCH: u64 = 1 << 24;
/// The largest TOML integer.
const MAX_SEED: u64 = i64::MAX.unsigned_abs();

/// Returns the schemas of the job file sections that configure training, except the model's.
#[must_use]
pub fn sections() -> [Section; 4] {
    let train = Section {
        name: "train",
        keys: TRAIN_KEYS
            .into_iter()
            .chain([keys::train::ON_SPIKE.key, keys::train::SKIP_STEPS.key])
            .collect(),
        choice: None,
    };
    [
        crate::data::section(),
        train,
        optimizers::section(),
        schedule::section(),
    ]
}

/// The keys of the `[train]` section. [`Affects`] gives the effect of changing each key.
const TRAIN_KEYS: [Key; 14] = [
    Key::integer("seed", 0, MAX_SEED, "0")
        .default_to_example()
        .about("Random seed for everything in the job; the same seed gives reproducible results."),
    Key::integer("global_batch_size", 1, MAX_BATCH, "32")
        .default_to_example()
        .about("Samples per step, summed over all ranks."),
    Key::integer("logical_shards", 1, MAX_SHARDS as u64, "4")
        .default_to_example()
        .about(
            "Number of equal shards of the global batch, distributed over the ranks (gradient \
             accumulation if a rank has several). Must divide global_batch_size, affects the \
             results, and limits workers.max.",
        ),
    keys::built_in::EPOCHS.key,
    keys::built_in::STEPS.key,
    Key::positive("clip_norm", "1.0")
        .optional()
        .affects(Affects::Steps)
        .about("Gradient clipping: the maximum global norm of the gradient; default: no clipping."),
    Key::choice(
        "not_finite",
        "train.not_finite policy",
        &["skip", "stop"],
        "\"stop\"",
    )
    .default_to_example()
    .affects(Affects::Steps)
    .added_later()
    .about(
        "Action when a step's gradient contains NaN or infinity: \"stop\" the job or \
         \"skip\" the step.",
    ),
    Key::integer("evaluate_every_steps", 1, MAX_STEPS, "100")
        .optional()
        .affects(Affects::StopOrReports)
        .about(
            "Steps between evaluations on the validation set; default: only at the end, or once \
             per epoch if best is set.",
        ),
    Key::choice("best", "metric", &Score::METRICS, "\"loss\"")
        .optional()
        .affects(Affects::StopOrReports)
        .about(
            "Keep the parameters with the best value of this validation metric; default: loss \
             if patience is set or the batch or optimizer settings are left at their defaults, \
             otherwise none.",
        ),
    Key::integer("patience", 1, MAX_STEPS, "10")
        .optional()
        .affects(Affects::StopOrReports)
        .about("Early stopping: stop after this many consecutive evaluations without improvement."),
    Key::integer("audit_every", 1, MAX_STEPS, "100")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Every this many steps, recompute one shard on another rank and compare the \
             results; default: never.",
        ),
    Key::choice("precision", "precision", &["f32", "bf16"], "\"f32\"")
        .default_to_example()
        .added_later()
        .about(
            "gpt only: \"f32\", or \"bf16\" for mixed precision (bf16 matrix products and \
             activations, f32 parameters).",
        ),
    Key::choice(
        "reduction",
        "reduction",
        &["canonical", "fast"],
        "\"canonical\"",
    )
    .default_to_example()
    .added_later()
    .about(
        "Summation order of the gradient all-reduce: \"canonical\" is bitwise identical \
         for any number of ranks; \"fast\" uses NCCL's order on GPUs.",
    ),
    Key::choice(
        "recompute",
        "choice of train.recompute",
        &["none", "blocks"],
        "\"none\"",
    )
    .default_to_example()
    .affects(Affects::Nothing)
    .about(
        "gpt only: \"none\", or \"blocks\" for activation checkpointing, which \
         recomputes each block's activations in the backward pass: about a third more \
         computation, far less memory, identical results.",
    ),
];

impl Recipe {
    /// Parses a job's recipe, and checks that the settings hash to the job's [`Self::identity`].
    ///
    /// # Errors
    /// Returns an error if the table was written by a build with a different set of keys, or does
    /// not match the job's identity.
    pub fn from_spec(spec: &JobSpec) -> Result<Self, TableError> {
        let recipe = Self::read(spec.table())?;
        if recipe.identity == spec.work.identity {
            return Ok(recipe);
        }
        let expected = "the digest of its settings";
        let found = Some(spec.work.identity.as_str());
        Err(TableError::new("its identity", found, expected))
    }

    /// Parses a table and computes the digest of its settings ([`Self::identity`]).
    ///
    /// # Errors
    /// Returns an error if the table's keys differ from those of this build.
    pub fn read(table: &Table) -> Result<Self, TableError> {
        let mut table = table.clone();
        for section in sections() {
            section.complete(&mut table);
        }
        let mut recipe = Self {
            identity: String::new(),
            data: DataSpec::from_table(&table)?,
            pretrained: table.get("model.from").map(PathBuf::from),
            train: TrainSpec::from_table(&table)?,
            optimizer: optimizers::from_table(&table)?,
            schedule: ScheduleSpec::from_table(&table)?,
            table,
        };
        recipe.identity = recipe.digest();
        Ok(recipe)
    }

    /// Hashes exactly the settings that affect the job's results.
    fn digest(&self) -> String {
        let relevant = self.table.iter();
        let relevant =
            relevant.filter(|(_, entry)| matches!(entry.affects, Affects::State | Affects::Steps));
        let mut keys: BTreeMap<_, _> = relevant
            .map(|(key, entry)| (key, entry.text.as_str()))
            .collect();
        // If the decay spans the whole job, the learning rate depends on the job's length. Only
        // then does the length affect results.
        let end = schedule::decay_end(&self.schedule, self.train.stop);
        if let Some(end) = &end {
            keys.insert("schedule.decay_steps", end);
        }
        // The job's actual device is not hashed, because hardware is compared separately. Existing
        // jobs have this constant in their digest, so removing it would invalidate their
        // checkpoints.
        keys.insert("workers.device", "cpu");
        identity(&keys)
    }

    /// Rejects combinations of settings that are individually valid but inconsistent.
    pub fn validate(&self, resolved: &mut Resolved<'_>) {
        let batch = self.train.global_batch_size;
        let shards = self.train.logical_shards;
        if !batch.is_multiple_of(shards) {
            let message =
                format!("logical_shards = {shards} does not divide global_batch_size = {batch}");
            let suggestion = nearest_divisors(batch, shards);
            resolved.refuse("train.logical_shards", format!("{message}; {suggestion}"));
        }
        schedule::validate(&self.schedule, self.train.stop, resolved);
        spike::validate(resolved);
        let objective = self.data.objective;
        if let Some(metric) = self.table.get("train.best")
            && !objective.metrics().contains(&metric)
        {
            let message = format!(
                "best = {metric:?} is not a metric of the objective \"{objective}\"; use one of {:?}",
                objective.metrics()
            );
            resolved.refuse("train.best", message);
        }
        if self.data.holdout == 0.0 && objective != Objective::Unsupervised {
            let message = format!(
                "holdout = 0 leaves no samples to validate a {objective} model; use a value \
                 above 0, e.g. holdout = 0.2"
            );
            resolved.refuse("data.holdout", message);
        }
    }
}

impl TrainSpec {
    fn from_table(table: &Table) -> Result<Self, TableError> {
        // Returns whether a two-valued key is set to `second`. An unknown value is an error,
        // because it comes from a newer build.
        let is_second = |key: &str, [first, second]: [&str; 2]| -> Result<bool, TableError> {
            match table.text(key)? {
                text if text == first => Ok(false),
                text if text == second => Ok(true),
                _ => Err(table.unknown(key, "a value supported by this build")),
            }
        };
        Ok(Self {
            seed: table.value("train.seed")?,
            global_batch_size: table.value("train.global_batch_size")?,
            logical_shards: table.value("train.logical_shards")?,
            stop: StopSpec::from_table(table)?,
            clip_norm: table.optional("train.clip_norm")?,
            not_finite: if is_second("train.not_finite", ["stop", "skip"])? {
                NotFinitePolicy::Skip
            } else {
                NotFinitePolicy::Stop
            },
            evaluate_every_steps: table.optional("train.evaluate_every_steps")?,
            selection: Selection::from_table(table)?,
            audit_every: table.optional("train.audit_every")?,
            precision: if is_second("train.precision", ["f32", "bf16"])? {
                Precision::Bf16
            } else {
                Precision::F32
            },
            reduction: if is_second("train.reduction", ["canonical", "fast"])? {
                Reduction::Fast
            } else {
                Reduction::Canonical
            },
            recompute: if is_second("train.recompute", ["none", "blocks"])? {
                Recompute::Blocks
            } else {
                Recompute::None
            },
        })
    }

    /// The number of samples per logical shard.
    #[must_use]
    pub fn samples_per_shard(&self) -> u32 {
        self.global_batch_size / self.logical_shards
    }
}

/// Validates the stopping condition and applies its defaults. Setting both `epochs` and `steps` is
/// an error, and setting neither enables early stopping. A job that uses default batch or optimizer
/// settings always keeps its best parameters.
pub fn resolve_stop(resolved: &mut Resolved<'_>) {
    let draft = resolved.draft();
    let is_set = |path| draft.value(path).is_some();
    let main_keys = [
        "train.global_batch_size",
        "train.logical_shards",
        "optimizer.kind",
        "optimizer.learning_rate",
    ];
    let keeps_best = !main_keys.into_iter().all(is_set) && !is_set("train.best");
    match (is_set("train.steps"), is_set("train.epochs")) {
        (true, true) => {
            let message = "both epochs and steps are set; remove one of them";
            resolved.refuse("train.steps", message);
        }
        (false, false) => {
            resolved
                .table
                .set("train.epochs", 200, Affects::StopOrReports);
            if resolved.table.get("train.patience").is_none() {
                resolved
                    .table
                    .set("train.patience", 10, Affects::StopOrReports);
            }
        }
        _ => {}
    }
    if keeps_best {
        resolved
            .table
            .set("train.best", "loss", Affects::StopOrReports);
    }
}

/// Suggests valid shard counts near one that does not divide the batch, for example "the nearest
/// divisors are 4 and 8".
fn nearest_divisors(batch: u32, shards: u32) -> String {
    let divides = |candidate: &u32| batch.is_multiple_of(*candidate);
    let below = (1..shards).rev().find(divides);
    let above = (shards..=batch.min(MAX_SHARDS)).find(divides);
    match (below, above) {
        (Some(below), Some(above)) => format!("the nearest divisors are {below} and {above}"),
        (Some(divisor), None) | (None, Some(divisor)) => {
            format!("the nearest divisor is {divisor}")
        }
        (None, None) => "use 1".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_from_a_newer_build_is_rejected_instead_of_defaulted() {
        let mut table = Table::default();
        for (key, text) in [
            ("train.seed", "0"),
            ("train.global_batch_size", "8"),
            ("train.logical_shards", "2"),
            ("train.steps", "1"),
            ("train.not_finite", "stop"),
            ("train.precision", "bf16"),
            ("train.reduction", "canonical"),
            ("train.recompute", "none"),
        ] {
            table.set(key, text, Affects::State);
        }
        let train = TrainSpec::from_table(&table).expect("supported values");
        assert_eq!(train.precision, Precision::Bf16);
        table.set("train.precision", "fp8", Affects::State);
        let error = TrainSpec::from_table(&table).expect_err("unsupported value");
        let error = error.to_string();
        assert!(error.contains("\"fp8\" for train.precision"), "{error}");
    }
}
