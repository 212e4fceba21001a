//! The rules by which ranks that are asked to exit leave their world without losing a step. All
//! ranks reach the same decision from the same step notes.

use super::{Phase, RankMachine};

/// The outcome for a world after a step in which some ranks announce that they are leaving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leaving {
    /// No rank is leaving.
    NoRank,
    /// The remaining ranks hold the complete state, and there are enough of them to continue.
    Continues,
    /// All ranks write a checkpoint and run no more steps. The leaving ranks exit once it is
    /// committed, and the others wait for a new world.
    Suspended,
}

/// The progress of a process in saving its state alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Saving {
    /// The process has not started saving.
    No,
    /// The process is writing the files or waiting for the commit. `again` is set if an earlier
    /// attempt failed.
    Yes { again: bool },
    /// The files could not be written.
    Failed,
}

impl Leaving {
    /// Decides the outcome when `num_leaving` of `size` ranks leave and the job needs at least
    /// `min`. `is_shared` means that no rank holds the complete state.
    #[must_use]
    pub fn of(size: u32, num_leaving: u32, min: u32, is_shared: bool) -> Self {
        let num_staying = size.saturating_sub(num_leaving);
        match num_leaving {
            0 => Self::NoRank,
            _ if is_shared || num_staying < min.max(1) => Self::Suspended,
            _ => Self::Continues,
        }
    }
}

impl RankMachine {
    /// Records the outcome derived from the notes of the step about to be applied.
    pub fn leave(&mut self, leaving: Leaving) {
        self.leaving = leaving;
    }

    /// Whether a rank of this world was ordered to stop, so that all stop after the current step.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stopping
    }

    /// Whether only this world's work ends while the job continues. If so, completion is not
    /// reported at [`Next::End`](super::Next::End).
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.leaving == Leaving::Suspended && !self.stopping && self.step() < self.rules.total_steps
    }

    /// Whether this process can exit without losing anything, because its state is not needed or is
    /// in a committed checkpoint. A process that has run the last step stays, since it will be
    /// dismissed soon.
    #[must_use]
    pub fn may_leave(&self) -> bool {
        let follows = self.plan.size == 0;
        let step = self.holdings.step.filter(|step| *step > 0);
        let counts = step.is_none_or(|step| self.snapshots.counts(step));
        !self.has_ended && (follows || counts)
    }

    /// Whether a leaving process must save its state alone: it holds the complete state, no
    /// committed checkpoint does, and it is in no world that could write one.
    #[must_use]
    pub fn has_to_save(&self) -> bool {
        let has_all = !self.rules.is_shared && !self.holdings.partial;
        self.phase == Phase::Closed && has_all && !self.is_saving() && !self.may_leave()
    }

    /// Records that the process has started writing all files of its state. It also sends the
    /// records up to that step, even if another rank has already sent them.
    pub fn save(&mut self) {
        let again = self.has_failed_to_save();
        self.saving = Saving::Yes { again };
        self.records.send_all_again();
    }

    /// Records that the files could not be written, so the process must try again.
    pub fn not_saved(&mut self) {
        if self.is_saving() {
            self.saving = Saving::Failed;
        }
    }

    /// Whether the process is saving its state alone.
    #[must_use]
    pub fn is_saving(&self) -> bool {
        matches!(self.saving, Saving::Yes { .. })
    }

    /// Whether the process has failed to save its state since it was last in a world.
    #[must_use]
    pub fn has_failed_to_save(&self) -> bool {
        matches!(self.saving, Saving::Failed | Saving::Yes { again: true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn world_is_suspended_if_too_few_ranks_remain_or_the_state_is_sharded() {
        let of = |num_leaving, min| Leaving::of(3, num_leaving, min, false);
        assert_eq!(of(0, 3), Leaving::NoRank);
        assert_eq!(of(1, 1), Leaving::Continues);
        assert_eq!(of(1, 3), Leaving::Suspended);
        assert_eq!(of(3, 0), Leaving::Suspended);
        assert_eq!(Leaving::of(3, 1, 1, true), Leaving::Suspended);
    }
}
