//! The outcome of a job, and the reasons for stopping one.

use std::collections::BTreeMap;

use crate::ids::{RankId, Step};

/// The final result of a job.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// The kind of outcome: completed, interrupted, cancelled or failed.
    pub kind: OutcomeKind,
    /// The reason, in one sentence; empty if the kind needs no explanation.
    pub reason: String,
    /// The same as a value, if it affects what a later command does with the job.
    pub cause: Option<EndCause>,
    /// The number of steps applied to the final state.
    pub step: Step,
    /// BLAKE3 of the parameters, in hex.
    pub arena_hash: String,
    /// BLAKE3 of the optimizer state, in hex.
    pub optimizer_hash: String,
    /// The running hash of the samples that were read, in hex.
    pub trace: String,
    /// The metrics of the last evaluation.
    pub metrics: BTreeMap<String, f64>,
    /// The peak resident memory of each rank in the final world; 0 if unknown.
    pub peak_memory_bytes: Vec<u64>,
    /// Set if the job failed because the user's program failed, or if the program of a finished job
    /// failed when it ran again.
    pub program_failure: Option<ProgramFailure>,
}

/// A way in which a program completes without training its last step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndCause {
    /// It has succeeded without a training loop, as for `--help`.
    NoTraining,
    /// It has left its loop with steps remaining.
    LeftLoop,
}

impl EndCause {
    /// Returns the start of the outcome's reason. Stored records have this text, so it must not change.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::NoTraining => "the program exited without training",
            Self::LeftLoop => "the program left its training loop",
        }
    }

    /// Returns the cause of a record that has only the text: an event, or an outcome of 0.6.0.
    #[must_use]
    pub fn of_stored_reason(reason: &str) -> Option<Self> {
        let mut causes = [Self::NoTraining, Self::LeftLoop].into_iter();
        causes.find(|cause| reason.starts_with(cause.text()))
    }
}

/// The failure of a user's program on one rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgramFailure {
    /// The rank that ran the program.
    pub rank: RankId,
    /// The exit code, or 128 plus the number of the signal that terminated the program.
    pub exit_code: u8,
    /// The step that the program was computing, if it is known to have failed in one.
    pub step: Option<Step>,
}

impl ProgramFailure {
    /// Returns `None` unless `exit_code` is in `1..=255`.
    #[must_use]
    pub fn new(rank: RankId, exit_code: u32) -> Option<Self> {
        let exit_code = u8::try_from(exit_code).ok().filter(|code| *code > 0)?;
        Some(Self {
            rank,
            exit_code,
            step: None,
        })
    }

    /// Returns the failure with the step in which it occurred.
    #[must_use]
    pub fn in_step(self, step: Option<Step>) -> Self {
        Self { step, ..self }
    }
}

impl From<StopReason> for OutcomeKind {
    /// Returns the outcome of a job that was stopped for this reason.
    fn from(reason: StopReason) -> Self {
        match reason {
            StopReason::Interrupted | StopReason::Signal(_) => OutcomeKind::Interrupted,
            StopReason::Cancelled => OutcomeKind::Cancelled,
        }
    }
}

/// The kind of a job's outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeKind {
    /// The job ran to completion.
    Completed,
    /// The user interrupted the job. Submitting it again resumes from its last checkpoint.
    Interrupted,
    /// The user cancelled the job. Submitting it again resumes from its last checkpoint.
    Cancelled,
    /// The job could not continue.
    Failed,
}

impl OutcomeKind {
    /// Returns the name shown to users and scripts.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            OutcomeKind::Completed => "completed",
            OutcomeKind::Interrupted => "interrupted",
            OutcomeKind::Cancelled => "cancelled",
            OutcomeKind::Failed => "failed",
        }
    }
}

/// The reason for stopping a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The user interrupted a foreground run.
    Interrupted,
    /// The user cancelled the job.
    Cancelled,
    /// A foreground run was interrupted by this signal. The signal is forwarded to a user program
    /// that has a handler for it.
    Signal(StopSignal),
}

/// A signal that asks a run to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopSignal {
    /// SIGINT.
    Int,
    /// SIGTERM.
    Term,
    /// SIGHUP.
    Hup,
    /// SIGUSR1.
    Usr1,
    /// SIGUSR2.
    Usr2,
}
