//! A rank's holdings: its results for the current step, which need not be recomputed if a peer
//! fails.

use muster_cluster::tree::{self, Run};
use muster_proto::{convert, v1};

/// A description of one rank's holdings. The caller owns the actual vectors.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    /// The number of applied steps, or `None` while there is no state.
    pub(super) step: Option<u64>,
    /// The shards that this rank has computed or is computing.
    shards: Vec<Run>,
    /// Whether the rank has the previous step's reduced vector.
    reduced: bool,
    /// Whether the evaluation after the last applied step is done.
    pub(super) evaluated: bool,
    /// The segments that this rank holds, if the optimizer state is sharded.
    pub(super) kept: Vec<Run>,
    /// Whether the rank is missing parameters that the last step changed.
    pub(super) partial: bool,
}

impl Holdings {
    /// Resets the holdings when the state is replaced by one at `step`.
    pub(super) fn restart(&mut self, step: u64) {
        *self = Self {
            step: Some(step),
            // This flag was set from the world's plan.
            evaluated: self.evaluated,
            ..Self::default()
        };
    }

    pub(super) fn shards(&self) -> &[Run] {
        &self.shards
    }

    pub(super) fn add(&mut self, shard: u32) {
        self.shards.push(Run::new(shard, shard + 1));
        self.shards = tree::union(&self.shards);
    }

    pub(super) fn clear(&mut self) {
        self.shards.clear();
    }

    /// Advances past an applied step: drops its contributions and keeps its reduced vector.
    /// `partial` means that only the parameters of this rank's segments were updated.
    pub(super) fn advance(&mut self, partial: bool) {
        self.step = self.step.map(|step| step + 1);
        self.partial = partial;
        self.shards.clear();
        self.reduced = true;
        self.evaluated = false;
    }

    pub(super) fn message(&self) -> v1::Holdings {
        v1::Holdings {
            step: self.step,
            shards: convert::shards(&self.shards),
            reduced: self.reduced,
            evaluated: self.evaluated,
            kept: convert::shards(&self.kept),
            partial: self.partial,
        }
    }
}
