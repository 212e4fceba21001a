//! The `[train]` section of a built-in model's job.

use muster_cluster::job::keys::{built_in, train as program};
use muster_cluster::job::spec::MAX_STEPS;
use muster_cluster::job::{Affects, Key, Reduction};

use crate::best;
use crate::recipe::{NotFinitePolicy, Precision, Recompute};

/// The maximum number of samples per step.
const MAX_BATCH: u64 = 1 << 24;
/// The largest TOML integer.
const MAX_SEED: u64 = i64::MAX.unsigned_abs();

muster_cluster::declare_keys! {
    /// The section's keys.
    pub KEYS:
    SEED: u64 = Key::integer("train.seed", 0, MAX_SEED, "0")
        .default_to_example()
        .about("Random seed for everything in the job; the same seed gives reproducible results.");
    GLOBAL_BATCH_SIZE: u32 = Key::integer("train.global_batch_size", 1, MAX_BATCH, "32")
        .default_to_example()
        .about("Samples per step, summed over all ranks.");
    LOGICAL_SHARDS: u32 = program::LOGICAL_SHARDS.key
        .example("4")
        .default_to_example()
        .about(
            "Number of equal shards of the global batch, distributed over the ranks (gradient \
             accumulation if a rank has several). Must divide global_batch_size, affects the \
             results, and limits workers.max.",
        );
    EPOCHS: u64 = built_in::EPOCHS.key;
    STEPS: u64 = built_in::STEPS.key;
    CLIP_NORM: f64 = Key::positive("train.clip_norm", "1.0")
        .optional()
        .affects(Affects::Steps)
        .about("Gradient clipping: the maximum global norm of the gradient; default: no clipping.");
    NOT_FINITE: NotFinitePolicy = program::NOT_FINITE.key
        .default_to_example()
        .added_later()
        .about(
            "Action when a step's gradient contains NaN or infinity: \"stop\" the job or \
             \"skip\" the step.",
        );
    EVALUATE_EVERY_STEPS: u64 = Key::integer("train.evaluate_every_steps", 1, MAX_STEPS, "100")
        .optional()
        .affects(Affects::StopOrReports)
        .about(
            "Steps between evaluations on the validation set; default: only at the end, or once \
             per epoch if best is set.",
        );
    BEST: String = best::BEST.key;
    PATIENCE: u64 = best::PATIENCE.key;
    AUDIT_EVERY: u64 = program::AUDIT_EVERY.key.about(
        "Every this many steps, recompute one shard on another rank and compare the results; \
         default: never.",
    );
    PRECISION: Precision = Key::choice("train.precision", "precision", &["f32", "bf16"], "\"f32\"")
        .default_to_example()
        .added_later()
        .about(
            "gpt only: \"f32\", or \"bf16\" for mixed precision (bf16 matrix products and \
             activations, f32 parameters).",
        );
    REDUCTION: Reduction = program::REDUCTION.key
        .default_to_example()
        .affects(Affects::State)
        .added_later()
        .about(
            "Summation order of the gradient all-reduce: \"canonical\" is bitwise identical \
             for any number of ranks; \"fast\" uses NCCL's order on GPUs.",
        );
    RECOMPUTE: Recompute = Key::choice(
        "train.recompute",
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
    );
    ON_SPIKE: String = program::ON_SPIKE.key;
    SKIP_STEPS: Vec<String> = program::SKIP_STEPS.key;
}
