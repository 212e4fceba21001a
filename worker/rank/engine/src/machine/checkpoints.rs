//! Predicts and records the checkpoints of a rank.

use super::RankMachine;

impl RankMachine {
    /// Records that this step's snapshot was taken. Its files are reported later.
    pub fn on_snapshot_taken(&mut self) {
        self.snapshots.on_taken(self.holdings.step);
    }

    /// Predicts whether [`Self::next`] asks for a checkpoint once `step` steps are applied. `stop`
    /// means that training is known to end there.
    pub(crate) fn expects_checkpoint(&self, step: u64, stop: bool) -> bool {
        let is_ending = stop || self.ends_at(step);
        self.snapshots.is_due(step, is_ending, &self.settings)
            && (is_ending || !self.snapshots.is_surplus(step, &self.settings))
    }

    /// Records whether any rank may be uploading a checkpoint. All ranks must pass the same value.
    pub(crate) fn set_uploading(&mut self, is_uploading: bool) {
        let step = self.step();
        let settings = &self.settings;
        self.snapshots.set_uploading(is_uploading, step, settings);
    }

    /// Records that this step's checkpoint was skipped.
    pub fn on_checkpoint_skipped(&mut self) {
        self.snapshots.mark_handled(self.holdings.step);
    }
}
