//! A rank's holdings: the training state and the partial results that it has for the current step.
//! They are reported to the coordinator after a failure, so that they need not be recomputed.

use muster_cluster::tree::{self, IndexRange};
use muster_proto::{convert, v1};

/// A description of one rank's holdings. The caller owns the actual vectors.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    /// The number of applied steps, or `None` while there is no state.
    pub(super) step: Option<u64>,
    /// The shards of the step that this rank has computed or is computing.
    shards: Vec<IndexRange>,
    /// Whether the rank has the previous step's all-reduced gradient vector.
    pub(super) has_reduced_vector: bool,
    /// Whether the evaluation after the last applied step is done.
    pub(super) is_evaluated: bool,
    /// The segments (slices) of the optimizer state that this rank holds, if that state is sharded.
    pub(super) segments: Vec<IndexRange>,
    /// Whether the rank is missing parameters that the last step changed.
    pub(super) lacks_parameters: bool,
    /// The state of a rank in a replica group, which uses no other field than `step`.
    pub(super) group: Option<v1::GroupHoldings>,
}

impl Holdings {
    /// Resets the holdings when the state is replaced by one at `step`.
    pub(super) fn reset(&mut self, step: u64) {
        *self = Self {
            step: Some(step),
            // The coordinator's plan has already set this flag for the new state.
            is_evaluated: self.is_evaluated,
            ..Self::default()
        };
    }

    pub(super) fn shards(&self) -> &[IndexRange] {
        &self.shards
    }

    pub(super) fn add_shard(&mut self, shard: u32) {
        self.shards.push(IndexRange::new(shard, shard + 1));
        self.shards = tree::union(&self.shards);
    }

    pub(super) fn clear_shards(&mut self) {
        self.shards.clear();
    }

    /// Advances past an applied step: drops the per-shard gradients and keeps the all-reduced
    /// vector. `lacks_parameters` means that only the parameters of this rank's segments were
    /// updated.
    pub(super) fn advance(&mut self, lacks_parameters: bool) {
        self.step = self.step.map(|step| step + 1);
        self.lacks_parameters = lacks_parameters;
        self.shards.clear();
        self.has_reduced_vector = true;
        self.is_evaluated = false;
    }

    /// Converts the holdings to the message that is reported to the coordinator.
    pub(super) fn to_proto(&self) -> v1::Holdings {
        v1::Holdings {
            step: self.step,
            shards: convert::ranges_to_proto(&self.shards),
            reduced: self.has_reduced_vector,
            evaluated: self.is_evaluated,
            segments: convert::ranges_to_proto(&self.segments),
            partial: self.lacks_parameters,
            group: self.group.clone(),
        }
    }
}
