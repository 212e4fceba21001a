//! The rules that let a rank leave its world without losing a step. All ranks reach the same
//! decision, because it is based on metadata that they exchange in each step.

use super::{Phase, RankMachine};

/// The outcome for a world after a step in which some ranks announce that they are leaving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveOutcome {
    /// No rank is leaving.
    NoneLeaving,
    /// The remaining ranks hold the complete state, and there are enough of them to continue.
    Continues,
    /// All ranks write a checkpoint and run no more steps. The leaving ranks exit once it is
    /// committed, and the others wait for a new world.
    Suspended,
}

/// The progress of the checkpoint that a leaving process writes by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SaveState {
    /// The process has not started saving.
    Idle,
    /// The process is writing the files or waiting for the commit. `is_retry` is set if an earlier
    /// attempt failed.
    InProgress { is_retry: bool },
    /// The files could not be written.
    Failed,
}

impl LeaveOutcome {
    /// Decides the outcome when `num_leaving` of `size` ranks leave and the job needs at least
    /// `min_ranks`. `is_optimizer_sharded` means that no rank holds the complete state.
    #[must_use]
    pub fn decide(size: u32, num_leaving: u32, min_ranks: u32, is_optimizer_sharded: bool) -> Self {
        let num_staying = size.saturating_sub(num_leaving);
        match num_leaving {
            0 => Self::NoneLeaving,
            _ if is_optimizer_sharded || num_staying < min_ranks.max(1) => Self::Suspended,
            _ => Self::Continues,
        }
    }
}

impl RankMachine {
    /// Records the outcome that the ranks decided for the step about to be applied.
    pub fn set_leave_outcome(&mut self, leave_outcome: LeaveOutcome) {
        self.leave_outcome = leave_outcome;
    }

    /// Whether a rank of this world was ordered to stop, so that all stop after the current step.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Whether this world stops training although the job is not finished. If so, completion is not
    /// reported at [`NextAction::End`](super::NextAction::End).
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.leave_outcome == LeaveOutcome::Suspended
            && !self.is_stopping
            && self.step() < self.settings.total_steps
    }

    /// Whether this process can exit without losing anything, because its state is not needed or is
    /// in a committed checkpoint. A process that has run the last step stays, since the coordinator
    /// will soon order it to exit.
    #[must_use]
    pub fn may_leave(&self) -> bool {
        let is_standby = self.plan.size == 0;
        !self.is_finished && (is_standby || self.is_state_committed())
    }

    /// Whether a committed checkpoint has every step that this process has applied.
    #[must_use]
    pub fn is_state_committed(&self) -> bool {
        let step = self.holdings.step.filter(|step| *step > 0);
        step.is_none_or(|step| self.snapshots.is_committed(step))
    }

    /// Whether a leaving process must write a checkpoint by itself. This is the case if its world
    /// is closed and it holds a complete state that has not been checkpointed.
    #[must_use]
    pub fn must_save(&self) -> bool {
        let has_full_state = !self.settings.is_optimizer_sharded && !self.holdings.lacks_parameters;
        self.phase == Phase::Closed && has_full_state && !self.is_saving() && !self.may_leave()
    }

    /// Records that the process has started writing all files of its state. It also sends the
    /// records up to that step, even if another rank has already sent them.
    pub fn begin_save(&mut self) {
        let is_retry = self.has_failed_to_save();
        self.save_state = SaveState::InProgress { is_retry };
        self.records.mark_all_unsent();
    }

    /// Records that the files could not be written, so the process must try again.
    pub fn on_save_failed(&mut self) {
        if self.is_saving() {
            self.save_state = SaveState::Failed;
        }
    }

    /// Whether the process is writing a checkpoint on its own.
    #[must_use]
    pub fn is_saving(&self) -> bool {
        matches!(self.save_state, SaveState::InProgress { .. })
    }

    /// Whether the process has failed to save its state since it was last in a world.
    #[must_use]
    pub fn has_failed_to_save(&self) -> bool {
        matches!(
            self.save_state,
            SaveState::Failed | SaveState::InProgress { is_retry: true }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn world_is_suspended_if_too_few_ranks_remain_or_the_state_is_sharded() {
        let decide =
            |num_leaving, min_ranks| LeaveOutcome::decide(3, num_leaving, min_ranks, false);
        assert_eq!(decide(0, 3), LeaveOutcome::NoneLeaving);
        assert_eq!(decide(1, 1), LeaveOutcome::Continues);
        assert_eq!(decide(1, 3), LeaveOutcome::Suspended);
        assert_eq!(decide(3, 0), LeaveOutcome::Suspended);
        assert_eq!(LeaveOutcome::decide(3, 1, 1, true), LeaveOutcome::Suspended);
    }
}
