//! The states of a job, which job views and `finished` events carry as text.

use std::fmt;

/// The state of a job.
///
/// Messages keep the state as text, so that a client can display a state that a later release has
/// added. Compare that text with a variant (`job.state == JobState::Queued`), or
/// [parse](Self::parse) it. An unknown state equals no variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JobState {
    /// The job is waiting for a world.
    Queued,
    /// The job has a world, or is storing the outputs of its program.
    Running,
    /// The job will stop at the next step boundary, or once its outputs are stored.
    Stopping,
    /// The job ran to completion.
    Completed,
    /// The job was interrupted. Submitting it again resumes from its last checkpoint.
    Interrupted,
    /// The job was cancelled. Submitting it again resumes from its last checkpoint.
    Cancelled,
    /// The job could not continue.
    Failed,
}

impl JobState {
    const ALL: [Self; 7] = [
        Self::Queued,
        Self::Running,
        Self::Stopping,
        Self::Completed,
        Self::Interrupted,
        Self::Cancelled,
        Self::Failed,
    ];

    /// Returns the state with this name, or `None` if this build does not know it.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.as_str() == name)
    }

    /// Returns the name used in messages and shown to users.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Completed => "completed",
            Self::Interrupted => "interrupted",
            Self::Cancelled => "cancelled",
            Self::Failed => "failed",
        }
    }

    /// Whether the job has ended, successfully or not.
    #[must_use]
    pub fn has_ended(self) -> bool {
        !matches!(self, Self::Queued | Self::Running | Self::Stopping)
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl PartialEq<JobState> for str {
    fn eq(&self, state: &JobState) -> bool {
        self == state.as_str()
    }
}

impl PartialEq<JobState> for String {
    fn eq(&self, state: &JobState) -> bool {
        self == state.as_str()
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::state::{OutcomeKind, Phase, StopReason};

    use super::*;

    #[test]
    fn every_state_that_a_coordinator_reports_is_known() {
        let names = [
            Phase::Queued.as_str(),
            Phase::Running.as_str(),
            Phase::Stopping(StopReason::Cancelled).as_str(),
            OutcomeKind::Completed.as_str(),
            OutcomeKind::Interrupted.as_str(),
            OutcomeKind::Cancelled.as_str(),
            OutcomeKind::Failed.as_str(),
        ];
        assert_eq!(names.map(JobState::parse), JobState::ALL.map(Some));
    }

    #[test]
    fn unknown_state_equals_no_variant() {
        for name in ["", "Queued", "archived"] {
            assert_eq!(JobState::parse(name), None);
            assert!(JobState::ALL.iter().all(|state| *name != *state));
        }
    }
}
