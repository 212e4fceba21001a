//! Tracks the steps that an immediate stop would discard.

use muster_proto::event::EventKind;

/// The steps since a run's last checkpoint.
#[derive(Debug, Default)]
pub(crate) struct UnsavedSteps {
    last_saved: u64,
    last_applied: u64,
}

impl UnsavedSteps {
    pub(crate) fn record(&mut self, event: &EventKind) {
        match *event {
            EventKind::Step { step, .. } => self.last_applied = step,
            EventKind::Checkpoint { step, .. } => self.last_saved = step,
            _ => {}
        }
    }

    /// Starts counting at the checkpoint from which the run resumes.
    pub(crate) fn start_at(step: u64) -> Self {
        Self {
            last_saved: step,
            last_applied: step,
        }
    }

    /// Returns the message for a first stop request.
    pub(crate) fn stopping_message(&self) -> String {
        let cost = self.range().map(|range| format!(" and discard {range}"));
        format!(
            "saving a checkpoint and stopping at the next step; press Ctrl-C again to stop \
             immediately{}",
            cost.unwrap_or_default()
        )
    }

    /// Returns the message for a second one.
    pub(crate) fn stopped_message(&self) -> String {
        let range = self.range();
        let cost = range.map_or_else(
            || "kept every reported step".to_owned(),
            |range| format!("discarded {range}"),
        );
        match self.last_saved {
            0 => format!("stopped immediately, and {cost}; there is no checkpoint"),
            step => {
                format!("stopped immediately, and {cost}; the last checkpoint is at step {step}")
            }
        }
    }

    fn range(&self) -> Option<String> {
        let first = self.last_saved + 1;
        match self.last_applied.checked_sub(first)? {
            0 => Some(format!("step {first}")),
            _ => Some(format!("steps {first} to {}", self.last_applied)),
        }
    }
}
