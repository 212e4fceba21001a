//! Graceful exit: a rank that is asked to exit does so once no step would be lost.

use std::time::Duration;

use muster_proto::v1;
use muster_trainer::log_warning;

use super::{Control, Rescue};

/// The time that a leaving rank waits for a new process group to take over its state. During this
/// time, the rank retries any failed attempt to save the state.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The next action of a process that is not in a process group.
#[derive(Debug)]
pub(crate) enum IdleAction {
    Enter(v1::Assignment),
    /// Write a complete checkpoint without the other ranks: the process is leaving and may hold the
    /// only copy of the state.
    Save,
    /// Write the state for a [`Rescue`]. The caller holds the checkpoint write lock.
    Rescue,
    ExitOrdered,
}

/// The grace period of a leaving rank.
#[derive(Debug)]
pub struct GracePeriod {
    /// The last time at which the rank was making progress on saving or handing over its state.
    last_progress: Duration,
    /// Whether the rank is writing a checkpoint on its own. An attempt in progress is not
    /// interrupted.
    is_saving: bool,
}

impl<L> Control<L> {
    /// Asks the process to exit as soon as no step would be lost, which may be immediately.
    pub fn leave(&mut self, now: Duration) -> GracePeriod {
        self.leave_requested_at.get_or_insert(now);
        if !self.machine.is_state_committed() {
            tracing::info!(
                "this rank will exit once its state is in a checkpoint or held by other ranks"
            );
        }
        GracePeriod {
            last_progress: now,
            is_saving: false,
        }
    }

    /// Whether the grace period expired before the leaving rank could save or hand over its state.
    pub fn is_grace_period_over(&self, grace: &mut GracePeriod, now: Duration) -> bool {
        let machine = &self.machine;
        let is_advancing = if self.rescue == Rescue::Unneeded {
            grace.is_saving = machine.is_saving();
            machine.is_open() || grace.is_saving && !machine.has_failed_to_save()
        } else {
            grace.is_saving = false;
            self.is_rescue_advancing()
        };
        if is_advancing || self.is_program_running {
            grace.last_progress = now;
        }
        let is_expired = now >= grace.last_progress + GRACE_PERIOD && !grace.is_saving;
        if is_expired {
            log_warning!(
                Service,
                "cannot write a checkpoint of this rank's state; steps after the last \
                 checkpoint may be lost"
            );
        }
        is_expired
    }

    /// Returns the time at which the process was asked to exit, if it was.
    pub(crate) fn leave_requested_at(&self) -> Option<Duration> {
        self.leave_requested_at
    }

    /// Wait condition for a rank that writes a checkpoint on its own: ready once it has stopped
    /// writing.
    pub(crate) fn poll_save_written(&self) -> Option<()> {
        (!self.is_writing).then_some(())
    }

    /// Wait condition for a rank that writes a checkpoint on its own: ready once the checkpoint is
    /// committed or the attempt has ended.
    pub(crate) fn poll_save_finished(&self) -> Option<()> {
        let machine = &self.machine;
        (machine.is_state_committed() || !machine.is_saving() || self.is_exit_ordered).then_some(())
    }

    /// Returns the next action of a process that is not in a process group. Only a process that
    /// `can_save` a whole checkpoint gets [`IdleAction::Save`].
    pub(crate) fn next_idle_action(&mut self, can_save: bool) -> Option<IdleAction> {
        let next = self.next_world();
        self.is_idle = next.is_none();
        if let Some(next) = next {
            self.rescue = Rescue::Unneeded;
            return Some(next.map_or(IdleAction::ExitOrdered, IdleAction::Enter));
        }
        if self.rescue == Rescue::Requested && !self.is_writing {
            self.rescue = Rescue::Attempting;
            self.is_writing = true;
            return Some(IdleAction::Rescue);
        }
        let must_save = can_save && self.is_leaving() && self.machine.must_save();
        (must_save && self.rescue == Rescue::Unneeded).then_some(IdleAction::Save)
    }
}
