//! Decides when to take a snapshot of the state for a checkpoint. A snapshot is skipped if too many
//! earlier ones are waiting to be committed, and postponed while an earlier one is being uploaded.

use std::collections::VecDeque;

use super::{JobSettings, RankPlan};

#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The newest step whose checkpoint was written, started or skipped.
    last: Option<u64>,
    /// Whether a checkpoint is overdue. Either the set of ranks changed before the last one was
    /// committed, the job's only checkpoint belongs to another cluster, or one was postponed.
    is_overdue: bool,
    /// Whether a rank may still be uploading a checkpoint to a bucket. Waiting for it would let a
    /// slow store stop training.
    is_uploading: bool,
    /// The steps of the snapshots that cannot be committed yet. Each waits until all ranks know
    /// that the step records before it are durable.
    waiting: VecDeque<u64>,
    /// The step of the newest committed checkpoint.
    committed: Option<u64>,
}

impl Snapshots {
    /// Records that the rank restored the checkpoint of `step`, or has initial values if it is 0.
    pub(super) fn on_restored(&mut self, step: u64) {
        self.last = (step > 0).then_some(step);
        self.committed = self.last;
    }

    /// Schedules a checkpoint after the next step, because the restored one belongs to another
    /// cluster.
    pub(super) fn mark_overdue(&mut self) {
        self.is_overdue = true;
    }

    pub(super) fn enter(&mut self, plan: &RankPlan, settings: &JobSettings) {
        let committed = (plan.committed > 0).then_some(plan.committed);
        self.committed = self.committed.max(committed);
        // Being assigned to a new process group proves that the coordinator is reachable.
        self.waiting.clear();
        self.is_uploading = false;
        if plan.recovery_evaluated.is_some() {
            let step = plan.first_step;
            self.last = committed.filter(|committed| *committed == step);
            let every = settings.checkpoint_every.max(1);
            self.is_overdue = step / every * every > plan.committed;
        }
    }

    /// Whether a checkpoint is due at this step. The last step always needs one.
    pub(super) fn is_due(&self, step: u64, is_last: bool, settings: &JobSettings) -> bool {
        let is_wanted = self.is_overdue || Self::is_scheduled(step, settings);
        (is_last || is_wanted && !self.is_uploading) && self.last != Some(step)
    }

    fn is_scheduled(step: u64, settings: &JobSettings) -> bool {
        step > 0 && step.is_multiple_of(settings.checkpoint_every.max(1))
    }

    /// Records whether a rank may be uploading. `step` is the number of applied steps.
    pub(super) fn set_uploading(&mut self, is_uploading: bool, step: u64, settings: &JobSettings) {
        self.is_overdue |=
            self.is_uploading && Self::is_scheduled(step, settings) && self.last != Some(step);
        self.is_uploading = is_uploading;
    }

    /// Whether another checkpoint would only fill the disk, since old checkpoints are removed only
    /// after a commit.
    pub(super) fn is_full(&self, settings: &JobSettings) -> bool {
        self.waiting.len() > settings.checkpoint_keep as usize
    }

    pub(super) fn on_taken(&mut self, step: Option<u64>) {
        self.mark_handled(step);
        self.waiting.extend(step);
    }

    pub(super) fn mark_handled(&mut self, step: Option<u64>) {
        self.last = step;
        self.is_overdue = false;
    }

    /// Marks the records up to `step` as known by all ranks to be durable.
    pub(super) fn on_records_durable(&mut self, step: u64) {
        while self
            .waiting
            .pop_front_if(|waiting| *waiting <= step)
            .is_some()
        {}
    }

    /// Records that the checkpoint of `step` is committed, which covers all earlier ones.
    pub(super) fn on_committed(&mut self, step: u64) {
        self.committed = self.committed.max(Some(step));
    }

    /// Whether the checkpoint of a step, or a newer one, is committed.
    pub(super) fn is_committed(&self, step: u64) -> bool {
        self.committed >= Some(step)
    }
}
