//! What a rank computes, read from the table of its job: data, steps, optimizer and schedule. The options of
//! the model stay in the table, for its family.

use std::collections::BTreeMap;

use muster_cluster::job::key::{Decides, Key};
use muster_cluster::job::spec::{MAX_SHARDS, MAX_STEPS};
use muster_cluster::job::table::identity;
use muster_cluster::job::{JobSpec, Resolved, Section, Table, TableError};
use muster_data::DataSpec;

use crate::best::Selection;
use crate::optimizers::{self, OptimizerSpec};
use crate::schedule::{self, ScheduleSpec};

pub use muster_cluster::job::spec::StopSpec;

/// The work of a job, by type.
#[derive(Clone, Debug)]
pub struct Recipe {
    /// Names what decides the job's bits.
    pub identity: String,
    /// The samples.
    pub data: DataSpec,
    /// Steps, batches and seeds.
    pub train: TrainSpec,
    /// How the parameters follow the gradients.
    pub optimizer: OptimizerSpec,
    /// How the learning rate moves.
    pub schedule: ScheduleSpec,
    /// Every key of the job, those of its model among them.
    pub table: Table,
}

/// Steps, batches and seeds.
#[derive(Clone, Debug, PartialEq)]
pub struct TrainSpec {
    /// Decides every random draw of the job.
    pub seed: u64,
    /// Samples in one step.
    pub global_batch_size: u32,
    /// Slices of a step's batch; divides `global_batch_size`.
    pub logical_shards: u32,
    /// Where to stop.
    pub stop: StopSpec,
    /// The largest global norm of a gradient; larger ones are scaled down to it.
    pub clip_norm: Option<f64>,
    /// What comes of a step whose gradient is not finite.
    pub not_finite: NotFinitePolicy,
    /// Evaluate after every so many steps; always once at the end.
    pub evaluate_every_steps: Option<u64>,
    /// How the best evaluation is chosen, where its parameters are kept.
    pub selection: Option<Selection>,
    /// One shard of every so many steps is computed a second time, by another rank.
    pub audit_every: Option<u64>,
    /// In which numbers the model computes.
    pub precision: Precision,
    /// In which order ranks sum their contributions.
    pub reduction: Reduction,
    /// What the backward pass computes again. It decides no bits.
    pub recompute: Recompute,
}

/// In which numbers a model computes. Parameters, gradients and the optimizer's state are f32 in
/// any case, and so is what needs it in a model: norms, softmax and the loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    /// All of it in f32.
    F32,
    /// Products of matrices, and what is kept of activations, in bf16.
    Bf16,
}

/// In which order the contributions of a step are summed over the ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reduction {
    /// Along the canonical tree over logical shards: the same bits for any number of ranks.
    Canonical,
    /// On GPUs as NCCL's all-reduce does, which moves fewer bytes: the bits depend on the number of
    /// ranks. Where vectors go over the host it is the canonical order all the same.
    Fast,
}

/// What of a model's activations is computed again in the backward pass, with the same bits, instead
/// of being kept for it (Chen et al. 2016).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recompute {
    /// Nothing.
    None,
    /// What is inside a transformer block, from its input: a second forward pass but for its last
    /// product, which is a quarter to a third more computation. Of all blocks but the one at hand only
    /// the inputs are in memory.
    Blocks,
}

/// What comes of a step whose gradient holds NaN or an infinity. It is never applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotFinitePolicy {
    /// The job fails.
    Stop,
    /// The step counts without an update, and the job goes on.
    Skip,
}

/// Samples of a step.
const MAX_BATCH: u64 = 1 << 24;
/// TOML's integers end there.
const MAX_SEED: u64 = i64::MAX.unsigned_abs();
/// Passes over the data: with any number of samples, fewer steps than fill 64 bits.
const MAX_EPOCHS: u64 = 1_000_000;

/// The sections of a job file that say what a rank computes, but for its model.
#[must_use]
pub fn sections() -> [Section; 4] {
    let train = Section {
        name: "train",
        keys: TRAIN.to_vec(),
        choice: None,
    };
    [
        crate::data::section(),
        train,
        optimizers::section(),
        schedule::section(),
    ]
}

/// The keys of the section `[train]`.
const TRAIN: [Key; 14] = [
    Key::whole("seed", 0, MAX_SEED, "0")
        .or_example()
        .about("Decides every random draw."),
    Key::whole("global_batch_size", 1, MAX_BATCH, "32")
        .or_example()
        .about("Samples in one step, over all ranks together."),
    Key::whole("logical_shards", 1, MAX_SHARDS as u64, "4").or_example().about(
        "Slices of a step's batch that are handed to ranks; divides global_batch_size, decides bits, bounds \
         workers.max.",
    ),
    Key::whole("epochs", 1, MAX_EPOCHS, "30")
        .or_nothing()
        .decides(Decides::Course)
        .about("Stop after so many passes over the training samples; either this or steps; without both, \
             200 with patience = 10."),
    Key::whole("steps", 1, MAX_STEPS, "600")
        .or_nothing()
        .decides(Decides::Course)
        .about("Stop after so many steps; either this or epochs."),
    Key::positive("clip_norm", "1.0")
        .or_nothing()
        .decides(Decides::Steps)
        .about("Scale a gradient down to this global norm; default: no clipping."),
    Key::choice("not_finite", "policy of train.not_finite", &["skip", "stop"], "\"stop\"")
        .or_example()
        .decides(Decides::Steps)
        .later()
        .about(
            "What comes of a step whose gradient holds NaN or an infinity: \"stop\" the job, or \"skip\" the step.",
        ),
    Key::whole("evaluate_every_steps", 1, MAX_STEPS, "100")
        .or_nothing()
        .decides(Decides::Course)
        .about("Evaluate on the held-out samples so often; default: at the end alone, or with best once an epoch."),
    Key::choice("best", "metric", &["accuracy", "loss"], "\"loss\"")
        .or_nothing()
        .decides(Decides::Course)
        .about("Keep the parameters of the evaluation that is best by this; default: by the loss with patience, \
             or where the batch or the \
             optimizer is left to its default; else none."),
    Key::whole("patience", 1, MAX_STEPS, "10")
        .or_nothing()
        .decides(Decides::Course)
        .about("Stop early, when so many evaluations in a row were no better than the best."),
    Key::whole("audit_every", 1, MAX_STEPS, "100")
        .or_nothing()
        .decides(Decides::Nothing)
        .about(
            "Compute one shard of every so many steps a second time, on another rank, and compare; default: never.",
        ),
    Key::choice("precision", "precision", &["f32", "bf16"], "\"f32\"")
        .or_example()
        .later()
        .about("gpt: \"f32\", or \"bf16\" for matrix products and activations (parameters stay f32)."),
    Key::choice("reduction", "reduction", &["canonical", "fast"], "\"canonical\"")
        .or_example()
        .later()
        .about(
            "The order of a step's sum: \"canonical\", the same bits for any number of ranks; \"fast\", on GPUs \
             NCCL's own.",
        ),
    Key::choice("recompute", "choice of train.recompute", &["none", "blocks"], "\"none\"")
        .or_example()
        .decides(Decides::Nothing)
        .about(
            "gpt: \"none\", or \"blocks\" to compute a block's activations again in the backward pass instead of \
             keeping them: about a third more computation, far less memory, the same bits.",
        ),
];

impl Recipe {
    /// Reads the work of a job.
    ///
    /// # Errors
    /// Where its table was made by another build, and has other keys, or is not the one that its identity
    /// names.
    pub fn of(spec: &JobSpec) -> Result<Self, TableError> {
        let recipe = Self::read(&spec.work.table)?;
        if recipe.identity == spec.work.identity {
            return Ok(recipe);
        }
        let expected = "the one that its keys lead to";
        let found = Some(spec.work.identity.as_str());
        Err(TableError::new("its identity", found, expected))
    }

    /// Reads a table, and names it.
    ///
    /// # Errors
    /// Where the table has other keys than those of this build.
    pub fn read(table: &Table) -> Result<Self, TableError> {
        let mut table = table.clone();
        for section in sections() {
            section.complete(&mut table);
        }
        let mut recipe = Self {
            identity: String::new(),
            data: DataSpec::of(&table)?,
            train: TrainSpec::of(&table)?,
            optimizer: optimizers::of(&table)?,
            schedule: ScheduleSpec::of(&table)?,
            table,
        };
        recipe.identity = recipe.digest();
        Ok(recipe)
    }

    /// Names everything that decides the bits of the job, and nothing else.
    fn digest(&self) -> String {
        let decide = self.table.iter();
        let decide =
            decide.filter(|(_, entry)| matches!(entry.decides, Decides::State | Decides::Steps));
        let mut keys: BTreeMap<_, _> = decide
            .map(|(key, entry)| (key, entry.text.as_str()))
            .collect();
        // A decay over the whole job has another rate when the job ends elsewhere, so where to stop decides
        // bits there, and only there.
        let end = schedule::end_of(&self.schedule, self.train.stop);
        if let Some(end) = &end {
            keys.insert("schedule.decay_steps", end);
        }
        // The device decides bits through the numerics class, not here. Jobs said so when there were only
        // processors: the line stays as it was, so that their checkpoints remain theirs.
        keys.insert("workers.device", "cpu");
        identity(&keys)
    }

    /// Refuses what values of these sections must not be to each other. Each is sound alone.
    pub fn judge(&self, resolved: &mut Resolved<'_>) {
        let (batch, shards) = (self.train.global_batch_size, self.train.logical_shards);
        if !batch.is_multiple_of(shards) {
            let message =
                format!("logical_shards = {shards} does not divide global_batch_size = {batch}");
            let near = nearest_divisors(batch, shards);
            resolved.refuse("train.logical_shards", format!("{message}; {near}"));
        }
        schedule::judge(&self.schedule, self.train.stop, resolved);
    }
}

impl TrainSpec {
    fn of(table: &Table) -> Result<Self, TableError> {
        // Whether a key has the second of its two values. A third one is a later build's.
        let is_second = |key: &str, [first, second]: [&str; 2]| -> Result<bool, TableError> {
            match table.text(key)? {
                text if text == first => Ok(false),
                text if text == second => Ok(true),
                _ => Err(table.unknown(key, "a value that this build knows")),
            }
        };
        Ok(Self {
            seed: table.value("train.seed")?,
            global_batch_size: table.value("train.global_batch_size")?,
            logical_shards: table.value("train.logical_shards")?,
            stop: StopSpec::of(table)?,
            clip_norm: table.optional("train.clip_norm")?,
            not_finite: match is_second("train.not_finite", ["stop", "skip"])? {
                true => NotFinitePolicy::Skip,
                false => NotFinitePolicy::Stop,
            },
            evaluate_every_steps: table.optional("train.evaluate_every_steps")?,
            selection: Selection::of(table)?,
            audit_every: table.optional("train.audit_every")?,
            precision: match is_second("train.precision", ["f32", "bf16"])? {
                true => Precision::Bf16,
                false => Precision::F32,
            },
            reduction: match is_second("train.reduction", ["canonical", "fast"])? {
                true => Reduction::Fast,
                false => Reduction::Canonical,
            },
            recompute: match is_second("train.recompute", ["none", "blocks"])? {
                true => Recompute::Blocks,
                false => Recompute::None,
            },
        })
    }

    /// Samples in one logical shard.
    #[must_use]
    pub fn samples_per_shard(&self) -> u32 {
        self.global_batch_size / self.logical_shards
    }
}

/// Refuses a job that says twice where it stops. One that does not say it stops when it gets no better; one
/// that leaves its batch or optimizer to the defaults keeps its best parameters wherever it stops.
pub fn judge_stop(resolved: &mut Resolved<'_>) {
    let draft = resolved.draft();
    let is_written = |path| draft.value(path).is_some();
    let own = [
        "train.global_batch_size",
        "train.logical_shards",
        "optimizer.kind",
        "optimizer.learning_rate",
    ];
    let keeps_best = !own.into_iter().all(is_written) && !is_written("train.best");
    match (is_written("train.steps"), is_written("train.epochs")) {
        (true, true) => {
            let message = "both epochs and steps say where to stop; remove one of them";
            resolved.refuse("train.steps", message);
        }
        (false, false) => {
            resolved.table.set("train.epochs", 200, Decides::Course);
            if resolved.table.get("train.patience").is_none() {
                resolved.table.set("train.patience", 10, Decides::Course);
            }
        }
        _ => {}
    }
    if keeps_best {
        resolved.table.set("train.best", "loss", Decides::Course);
    }
}

/// "the nearest that do are 4 and 8": what to write instead of a number of shards that does not
/// divide the batch.
fn nearest_divisors(batch: u32, shards: u32) -> String {
    let divides = |candidate: &u32| batch.is_multiple_of(*candidate);
    let below = (1..shards).rev().find(divides);
    let above = (shards..=batch.min(MAX_SHARDS)).find(divides);
    match (below, above) {
        (Some(below), Some(above)) => format!("the nearest that do are {below} and {above}"),
        (Some(one), None) | (None, Some(one)) => format!("the nearest that does is {one}"),
        (None, None) => "1 does".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_of_a_later_build_is_refused_and_not_taken_for_the_default() {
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
            table.set(key, text, Decides::State);
        }
        let train = TrainSpec::of(&table).expect("values of this build");
        assert_eq!(train.precision, Precision::Bf16);
        table.set("train.precision", "fp8", Decides::State);
        let refused = TrainSpec::of(&table).expect_err("a later build's");
        let refused = refused.to_string();
        assert!(refused.contains("\"fp8\" for train.precision"), "{refused}");
    }
}
