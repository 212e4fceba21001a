//! Checks the steps of a built-in model for loss spikes.

use muster_cluster::ShardId;

use super::Trainer;
use crate::metadata::ShardMetadata;
use crate::spike::squares::Squares;
use crate::spike::{ShardValues, SkipState, SpikeHistory, Verdict};

/// The maximum number of data rows that are reported for a shard.
const MAX_SAMPLES: usize = 256;

impl Trainer {
    /// Returns the verdict on the next step, given its shards' metadata.
    pub(super) fn check_spike(&mut self, metadata: &[ShardMetadata]) -> Verdict {
        let values = metadata.iter().map(|entry| ShardValues {
            weight: entry.metrics.num_samples as f64,
            loss: entry.metrics.mean("loss"),
            grad_norm: Some(Squares::decode(&entry.payload).norm()),
        });
        let step = self.step.next().0;
        let values = Vec::from_iter(values);
        let mut verdict = self
            .skip_policy
            .check(step, &mut self.skips.history, &values);
        self.skips.num_skipped += u64::from(verdict.skipped.is_some());
        for outlier in verdict.spike.iter_mut().flat_map(|spike| &mut spike.shards) {
            outlier.samples = self.rows(self.step, ShardId(outlier.shard));
            outlier.num_samples = outlier.samples.len() as u64;
            outlier.samples.truncate(MAX_SAMPLES);
        }
        verdict
    }

    /// Returns the part of the skip state that affects results, if any does.
    pub(super) fn saved_skips(&self) -> Option<SkipState> {
        let mut skips = self.skips;
        if !self.skip_policy.skips_spikes {
            skips.history = SpikeHistory::default();
        }
        (skips != SkipState::default()).then_some(skips)
    }

    /// Returns the optimizer's number for the next update, counted from 1.
    pub(super) fn update_number(&self) -> u64 {
        self.step.0.saturating_sub(self.skips.num_skipped) + 1
    }
}
