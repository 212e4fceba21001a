//! Tracks a rank's current activity and reports it if it is slow. When a job stalls, most ranks are
//! merely waiting in a reduction or a rendezvous. The coordinator compares the reports of all ranks
//! to find the one that is causing the stall.

use std::time::Duration;

use muster_proto::v1;

/// The minimum duration of an activity before it is reported.
const REPORT_THRESHOLD: Duration = Duration::from_secs(10);

/// An activity of a rank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ActivityKind {
    /// Waiting to be assigned to a process group, or for the order to exit.
    #[default]
    Idle,
    /// Connecting to the other ranks and transferring missing state.
    Connecting,
    /// Computing the gradient of a shard.
    Computing(u32),
    /// Reducing with the other ranks.
    Reducing,
    /// Sending or receiving parameters or activations.
    Transferring,
    /// Updating the parameters.
    Updating,
    /// Evaluating the validation set.
    Evaluating,
    /// Waiting for the previous checkpoint to be written.
    Checkpointing,
}

impl ActivityKind {
    fn description(self) -> String {
        match self {
            Self::Idle => String::new(),
            Self::Connecting => "has been connecting to its peers".to_owned(),
            Self::Computing(shard) => format!("has been computing shard {shard}"),
            Self::Reducing => "has been waiting in an all-reduce".to_owned(),
            Self::Transferring => "has been waiting for parameters or activations".to_owned(),
            Self::Updating => "has been updating the parameters".to_owned(),
            Self::Evaluating => "has been evaluating".to_owned(),
            Self::Checkpointing => "has been waiting for a checkpoint write".to_owned(),
        }
    }
}

/// A program's position relative to the operations of its process group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Collective {
    Outside,
    Running,
    /// The operation should have ended by now, because it was aborted.
    Stuck,
}

/// The progress of a rescue, in which a rank saves its state without a coordinator (ADR 69).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rescue {
    /// The coordinator is not known to be lost.
    #[default]
    Unneeded,
    /// The rank is waiting for its turn, or is writing.
    Attempting,
    /// It is the rank's turn, but its main task has not taken the snapshot yet.
    Requested,
    /// The last attempt has not completed a checkpoint.
    Incomplete,
    /// The job's folder has the state of this step, or a newer one.
    Complete(u64),
}

/// A program's progress in reading a stream again, at the time of its last report.
#[derive(Clone, Copy, Debug)]
pub(super) struct Skipping {
    pub(super) num_skipped: u64,
    pub(super) num_to_skip: u64,
    pub(super) time: Duration,
}

impl Skipping {
    fn description(self) -> String {
        format!(
            "has been skipping the used data of a stream ({} of {} steps)",
            self.num_skipped, self.num_to_skip
        )
    }
}

/// A rank's current activity, with its step and start time.
#[derive(Debug, Default)]
pub(super) struct Activity {
    pub(super) kind: ActivityKind,
    pub(super) step: u64,
    pub(super) since: Duration,
    /// The step that the rank has begun but not applied, counting from 1.
    pub(super) unfinished_step: Option<u64>,
    pub(super) skipping: Option<Skipping>,
}

impl Activity {
    /// Records the start of an activity after `step` steps.
    pub(super) fn begin(&mut self, kind: ActivityKind, step: u64, now: Duration) {
        let unfinished_step = match kind {
            ActivityKind::Computing(_) | ActivityKind::Updating => Some(step + 1),
            _ => self.unfinished_step.filter(|unfinished| *unfinished > step),
        };
        *self = Self {
            kind,
            step,
            since: now,
            unfinished_step,
            skipping: None,
        };
    }

    /// Returns the last time at which the activity was known to advance.
    pub(super) fn last_progress(&self) -> Duration {
        self.skipping.map_or(self.since, |skipping| skipping.time)
    }

    /// Returns a report if the activity has lasted at least [`REPORT_THRESHOLD`], or skips.
    pub(super) fn busy(&self, now: Duration) -> Option<v1::Busy> {
        let Activity {
            kind, step, since, ..
        } = *self;
        let elapsed = now.saturating_sub(since);
        let is_recent = |skipping: &Skipping| now < skipping.time + REPORT_THRESHOLD;
        let skipping = self.skipping.filter(is_recent);
        // A rank with many streams skips in many short activities.
        let is_due = elapsed >= REPORT_THRESHOLD || skipping.is_some();
        (kind != ActivityKind::Idle && is_due).then(|| v1::Busy {
            activity: skipping.map_or_else(|| kind.description(), Skipping::description),
            step,
            duration_ms: u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
            is_waiting: skipping.is_none()
                && matches!(
                    kind,
                    ActivityKind::Connecting | ActivityKind::Reducing | ActivityKind::Transferring
                ),
            is_pulling: false,
            is_skipping: skipping.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Control;

    #[test]
    fn only_long_activities_are_reported() {
        let start = Duration::from_secs(100);
        let later = Duration::from_secs(120);
        let mut control = Control::<()>::new(v1::Assignment::default());
        assert_eq!(control.busy(later), None);
        control.begin(ActivityKind::Computing(3), 7, start);
        assert_eq!(control.busy(start), None);
        let busy = control.busy(later).unwrap();
        assert_eq!(
            (
                busy.activity.as_str(),
                busy.step,
                busy.duration_ms,
                busy.is_waiting
            ),
            ("has been computing shard 3", 7, 20_000, false)
        );
        control.begin(ActivityKind::Reducing, 7, start);
        assert!(control.busy(later).unwrap().is_waiting);
    }
}
