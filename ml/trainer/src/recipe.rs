//! The recipe: a job's data, training, optimizer and schedule settings as typed values. They are
//! parsed from the job's [`Table`], which holds its resolved settings as strings. Model options
//! stay in the table for the model family to read.

mod choices;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

pub use muster_cluster::job::Reduction;
use muster_cluster::job::spec::MAX_SHARDS;
use muster_cluster::job::table::identity;
use muster_cluster::job::{Affects, JobSpec, Resolved, Section, Table, TableError, TypedKey};
use muster_data::{DataSpec, Objective};

use crate::best::Selection;
use crate::optimizers::{self, OptimizerSpec};
use crate::schedule::{self, ScheduleSpec};
use crate::{keys, spike};

pub use self::choices::{NotFinitePolicy, Precision, Recompute};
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

/// Returns the schemas of the job file sections that configure training, except the model's.
#[must_use]
pub fn sections() -> [Section; 4] {
    let train = Section {
        name: "train",
        keys: keys::train::KEYS.to_vec(),
        choice: None,
    };
    [
        crate::data::section(),
        train,
        optimizers::section(),
        schedule::section(),
    ]
}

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
            pretrained: table.get(keys::model::FROM).map(PathBuf::from),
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
        let mut settings: BTreeMap<_, _> = relevant
            .map(|(key, entry)| (key, entry.text.as_str()))
            .collect();
        // If the decay spans the whole job, the learning rate depends on the job's length. Only
        // then does the length affect results.
        let end = schedule::decay_end(&self.schedule, self.train.stop);
        if let Some(end) = &end {
            settings.insert(keys::schedule::DECAY_STEPS.path(), end);
        }
        // The job's actual device is not hashed, because hardware is compared separately. Existing
        // jobs have this constant in their digest, so removing it would invalidate their
        // checkpoints.
        settings.insert(keys::workers::DEVICE.path(), "cpu");
        identity(&settings)
    }

    /// Rejects combinations of settings that are individually valid but inconsistent.
    pub fn validate(&self, resolved: &mut Resolved<'_>) {
        let batch = self.train.global_batch_size;
        let shards = self.train.logical_shards;
        if !batch.is_multiple_of(shards) {
            let message =
                format!("logical_shards = {shards} does not divide global_batch_size = {batch}");
            let suggestion = nearest_divisors(batch, shards);
            resolved.refuse(
                keys::train::LOGICAL_SHARDS,
                format!("{message}; {suggestion}"),
            );
        }
        schedule::validate(&self.schedule, self.train.stop, resolved);
        spike::validate(resolved);
        let objective = self.data.objective;
        if let Some(metric) = self.table.get(keys::train::BEST)
            && !objective.metrics().contains(&metric)
        {
            let message = format!(
                "best = {metric:?} is not a metric of the objective \"{objective}\"; use one of {:?}",
                objective.metrics()
            );
            resolved.refuse(keys::train::BEST, message);
        }
        if self.data.holdout == 0.0 && objective != Objective::Unsupervised {
            let message = format!(
                "holdout = 0 leaves no samples to validate a {objective} model; use a value \
                 above 0, e.g. holdout = 0.2"
            );
            resolved.refuse(keys::data::HOLDOUT, message);
        }
    }
}

impl TrainSpec {
    fn from_table(table: &Table) -> Result<Self, TableError> {
        Ok(Self {
            seed: table.value(keys::train::SEED)?,
            global_batch_size: table.value(keys::train::GLOBAL_BATCH_SIZE)?,
            logical_shards: table.value(keys::train::LOGICAL_SHARDS)?,
            stop: StopSpec::from_table(table)?,
            clip_norm: table.optional(keys::train::CLIP_NORM)?,
            not_finite: choice(table, keys::train::NOT_FINITE)?,
            evaluate_every_steps: table.optional(keys::train::EVALUATE_EVERY_STEPS)?,
            selection: Selection::from_table(table)?,
            audit_every: table.optional(keys::train::AUDIT_EVERY)?,
            precision: choice(table, keys::train::PRECISION)?,
            reduction: choice(table, keys::train::REDUCTION)?,
            recompute: choice(table, keys::train::RECOMPUTE)?,
        })
    }

    /// The number of samples per logical shard.
    #[must_use]
    pub fn samples_per_shard(&self) -> u32 {
        self.global_batch_size / self.logical_shards
    }
}

/// Parses a key that chooses among names. An unknown name comes from a newer build.
fn choice<T: FromStr>(table: &Table, key: TypedKey<T>) -> Result<T, TableError> {
    let value = table.text(key)?.parse();
    value.map_err(|_| table.unknown(key, "a value supported by this build"))
}

/// Validates the stopping condition and applies its defaults. Setting both `epochs` and `steps` is
/// an error, and setting neither enables early stopping. A job that uses default batch or optimizer
/// settings always keeps its best parameters.
pub fn resolve_stop(resolved: &mut Resolved<'_>) {
    let draft = resolved.draft();
    let is_set = |path: &str| draft.value(path).is_some();
    let keeps_best = !keys::MAIN_KEYS.into_iter().all(is_set) && !is_set(keys::train::BEST.path());
    match (
        is_set(keys::built_in::STEPS.path()),
        is_set(keys::built_in::EPOCHS.path()),
    ) {
        (true, true) => {
            let message = "both epochs and steps are set; remove one of them";
            resolved.refuse(keys::built_in::STEPS, message);
        }
        (false, false) => {
            resolved
                .table
                .set(keys::built_in::EPOCHS, 200, Affects::StopOrReports);
            if resolved.table.get(keys::train::PATIENCE).is_none() {
                resolved
                    .table
                    .set(keys::train::PATIENCE, 10, Affects::StopOrReports);
            }
        }
        _ => {}
    }
    if keeps_best {
        resolved
            .table
            .set(keys::train::BEST, "loss", Affects::StopOrReports);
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
