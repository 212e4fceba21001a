//! The `[train]` section of a job that runs a user's program. The program gets these keys as
//! `launch_plan().keys`, whose type is `JobKeys` in `python/muster/_plan.py`.
//!
//! Built-in models declare their own section, and derive the keys that they share from these.

use crate::job::choices::Reduction;
use crate::job::key::{Affects, Key, Kind};
use crate::job::limits::{MAX_SHARDS, MAX_STEPS};

crate::declare_keys! {
    /// The section's keys.
    pub KEYS:
    LOGICAL_SHARDS: u32 = Key::integer("train.logical_shards", 1, MAX_SHARDS as u64, "8")
        .optional()
        .about(
            "Number of shards of a step's batch to distribute among ranks, for a program that \
             trains with muster.Run; default: one per rank or replica group with auto_shards, \
             adapt or group_size, and otherwise the program manages its own state.",
        );
    AUTO_SHARDS: bool = Key::of("train.auto_shards", Kind::Flag, "true")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Let a program that trains with muster.Run choose logical_shards when the job first \
             starts, by default workers.max; default: false.",
        );
    NOT_FINITE: String = Key::choice(
        "train.not_finite",
        "train.not_finite policy",
        &["skip", "stop"],
        "\"stop\"",
    )
    .optional()
    .affects(Affects::Steps)
    .about(
        "Action when a step's gradient contains NaN or infinity: \"stop\" the job or \"skip\" \
         the update; default: the not_finite argument of muster.Run.",
    );
    ALLOW: Vec<String> = Key::of("train.allow", Kind::TextList, "[\"truncated-epoch\"]")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Names of refusals that become warnings, because the program is meant to train that way. \
             Each refusal states its name.",
        );
    AUDIT_EVERY: u64 = Key::integer("train.audit_every", 1, MAX_STEPS, "100")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Every this many steps, recompute each shard of muster.Run on another rank and compare the \
             gradients; default: never.",
        );
    REDUCTION: Reduction = Key::choice(
        "train.reduction",
        "reduction",
        &["canonical", "fast"],
        "\"canonical\"",
    )
    .optional()
    .affects(Affects::Steps)
    .about(
        "How muster.Run sums gradients: \"canonical\" (the default) gives the same result for any \
         number of ranks, and \"fast\" uses the all-reduce of NCCL or gloo.",
    );
    DETERMINISTIC: bool = Key::of("train.deterministic", Kind::Flag, "true")
        .optional()
        .affects(Affects::Steps)
        .about(
            "Whether Muster turns on PyTorch's deterministic algorithms for a model on a GPU. \
             Without them, results vary from run to run; default: the deterministic argument of \
             muster.Run or of the trainer.",
        );
    MASTER_WEIGHTS: bool = Key::of("train.master_weights", Kind::Flag, "true")
        .optional()
        .about(
            "Whether bfloat16 and float16 parameters get float32 master weights, gradients and \
             optimizer state; default: true, but false for a new job with program.adapt.",
        );
    ON_SPIKE: String = Key::choice(
        "train.on_spike",
        "train.on_spike policy",
        &["report", "skip"],
        "\"report\"",
    )
    .optional()
    .affects(Affects::Steps)
    .about(
        "Action when a shard's loss or gradient norm is far above those of recent steps: \
         \"report\" it (the default), or also \"skip\" the update.",
    );
    SKIP_STEPS: Vec<String> = Key::of("train.skip_steps", Kind::TextList, "[\"120..130\"]")
        .optional()
        .affects(Affects::Steps)
        .about(
            "Steps that consume their samples without an update: numbers from 1, or ranges that \
             include both ends.",
        );
}
