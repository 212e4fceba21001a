//! The job file keys that trade exactness for speed or memory: deterministic algorithms, and
//! float32 master weights. See ADR 71.

use muster_cluster::job::{Affects, JobSpec, Key, Kind, Table, TableError, source};

use super::is_adapted;

/// The path of the key that `--no-deterministic` sets.
pub const DETERMINISTIC_PATH: &str = "train.deterministic";

pub(super) const MASTER_WEIGHTS_PATH: &str = "train.master_weights";

pub(super) const KEYS: [Key; 2] = [
    Key::of("deterministic", Kind::Flag, "true")
        .optional()
        .affects(Affects::Steps)
        .about(
            "Whether Muster turns on PyTorch's deterministic algorithms for a model on a GPU. \
             Without them, results vary from run to run; default: the deterministic argument of \
             muster.Run or of the trainer.",
        ),
    Key::of("master_weights", Kind::Flag, "true")
        .optional()
        .about(
            "Whether bfloat16 and float16 parameters get float32 master weights, gradients and \
             optimizer state; default: true, but false for a new job with program.adapt.",
        ),
];

/// A job's settings for the arithmetic of its program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Numerics {
    /// Whether to turn on deterministic algorithms. `None` leaves that to the program.
    pub is_deterministic: Option<bool>,
    /// Whether half-precision parameters get float32 master weights.
    pub has_master_weights: bool,
}

impl Numerics {
    pub(super) fn from_table(table: &Table) -> Result<Self, TableError> {
        let by_default = table.source_value(source::MASTER_WEIGHTS) != Some("false");
        Ok(Self {
            is_deterministic: table.optional(DETERMINISTIC_PATH)?,
            has_master_weights: table.optional(MASTER_WEIGHTS_PATH)?.unwrap_or(by_default),
        })
    }
}

/// Records that an adapted job keeps the precision of its trainer. Jobs from before this default
/// have no such record, and keep their master weights.
#[must_use]
pub fn with_precision_of_new_job(spec: JobSpec) -> JobSpec {
    let has_default = is_adapted(spec.table()) && spec.table().get(MASTER_WEIGHTS_PATH).is_none();
    spec.with_source_value(source::MASTER_WEIGHTS, has_default.then_some("false"))
}
