//! The few keys of built-in models that the control plane reads.

use crate::job::key::{Affects, Key};
use crate::job::limits::MAX_STEPS;

/// The maximum number of epochs, chosen so that the step count fits in 64 bits for any dataset.
const MAX_EPOCHS: u64 = 1_000_000;

/// The path of the digest of the data, which submission adds to a job's table.
pub const DATA_DIGEST: &str = "data.digest";
/// The path of the digest of the model in `model.from`, likewise.
pub const MODEL_DIGEST: &str = "model.from_digest";
/// The path of the settings with which the data is parsed.
pub const DATA_READING: &str = "data.reading";

crate::declare_keys! {
    /// The keys of `[train]` that make up a [`StopSpec`](crate::job::spec::StopSpec).
    pub STOP_KEYS:
    EPOCHS: u64 = Key::integer("train.epochs", 1, MAX_EPOCHS, "30")
        .optional()
        .affects(Affects::StopOrReports)
        .about(
            "Number of passes over the training set. Set either this or steps; default: 200 \
             with patience = 10.",
        );
    STEPS: u64 = Key::integer("train.steps", 1, MAX_STEPS, "600")
        .optional()
        .affects(Affects::StopOrReports)
        .about("Number of training steps. Set either this or epochs.");
}
