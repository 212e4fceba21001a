//! The job file keys that trade exactness for speed or memory: deterministic algorithms, and
//! float32 master weights. See ADR 71.

use muster_cluster::job::{JobSpec, Table, TableError, keys, source};

use super::is_adapted;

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
            is_deterministic: table.optional(keys::train::DETERMINISTIC)?,
            has_master_weights: table
                .optional(keys::train::MASTER_WEIGHTS)?
                .unwrap_or(by_default),
        })
    }
}

/// Records that an adapted job keeps the precision of its trainer. Jobs from before this default
/// have no such record, and keep their master weights.
#[must_use]
pub fn with_precision_of_new_job(spec: JobSpec) -> JobSpec {
    let has_default =
        is_adapted(spec.table()) && spec.table().get(keys::train::MASTER_WEIGHTS).is_none();
    spec.with_source_value(source::MASTER_WEIGHTS, has_default.then_some("false"))
}
