//! The [`StepReport`] that every update returns.

use std::collections::BTreeMap;

use muster_cluster::Step;

use crate::finite::NonFiniteCause;
use crate::spike::Verdict;

/// The result of a step.
#[derive(Clone, Debug, PartialEq)]
pub struct StepReport {
    /// The number of completed steps, including this one and any skipped steps.
    pub step: Step,
    /// The reason the update was skipped, if the job skips non-finite steps.
    pub skipped: Option<NonFiniteCause>,
    /// The step's loss spike, and any other reason for skipping the update.
    pub verdict: Verdict,
    /// The mean of each metric over the global batch.
    pub means: BTreeMap<String, f64>,
    /// The global gradient norm before clipping; NaN for a skipped step.
    pub grad_norm: f64,
    /// The digest of the reduced gradient; empty if a program's package is too old to compute it.
    pub grad_digest: String,
    /// The digest of the step's samples.
    pub sample_digest: String,
    /// The learning rate that was used.
    pub learning_rate: f64,
}
