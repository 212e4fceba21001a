//! Graceful exit: a rank that is asked to exit does so once no step would be lost.

use std::time::Duration;

use muster_proto::v1;

use super::Control;

/// The time that a leaving rank waits for a world to hand its state to. Meanwhile it retries a
/// failed attempt to save the state.
const WITHOUT_WORLD: Duration = Duration::from_secs(10);

/// The next action of a process that is in no world.
#[derive(Debug)]
pub(crate) enum Outside {
    Enters(v1::Assignment),
    /// Write a complete checkpoint alone: the process is leaving and may hold the only copy of the
    /// state.
    Saves,
    Dismissed,
}

/// The grace period of a leaving rank.
#[derive(Debug)]
pub struct Leaving {
    /// The last time at which the rank was making progress on saving or handing over its state.
    had_time: Duration,
    /// Whether the rank is saving its state alone. An attempt in progress is not interrupted.
    is_saving: bool,
}

impl<L> Control<L> {
    /// Asks the process to exit as soon as no step would be lost, which may be immediately.
    pub fn leave(&mut self, now: Duration) -> Leaving {
        self.leaves_since.get_or_insert(now);
        if self.machine.step() > 0 {
            tracing::info!(
                "this rank will exit once its state is in a checkpoint or held by other ranks"
            );
        }
        Leaving {
            had_time: now,
            is_saving: false,
        }
    }

    /// Whether a leaving rank's grace period has expired without it saving or handing over its
    /// state.
    pub fn is_late(&self, leaving: &mut Leaving, now: Duration) -> bool {
        let machine = &self.machine;
        leaving.is_saving = machine.is_saving();
        if machine.is_open() || leaving.is_saving && !machine.has_failed_to_save() {
            leaving.had_time = now;
        }
        let is_late = now >= leaving.had_time + WITHOUT_WORLD && !leaving.is_saving;
        if is_late {
            tracing::warn!(
                "cannot write a checkpoint of this rank's state; steps after the last \
                 checkpoint may be lost"
            );
        }
        is_late
    }

    /// Returns the time at which the process was asked to exit, if it was.
    pub(crate) fn leaves_since(&self) -> Option<Duration> {
        self.leaves_since
    }

    /// Returns the next action of a process that is in no world.
    pub(crate) fn outside(&mut self) -> Option<Outside> {
        if let Some(next) = self.next_world() {
            return Some(next.map_or(Outside::Dismissed, Outside::Enters));
        }
        let saves = self.leaves_since.is_some() && self.machine.has_to_save();
        saves.then_some(Outside::Saves)
    }
}
