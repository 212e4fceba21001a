//! How a job ends, and why it is told to.

use std::collections::BTreeMap;

use crate::ids::{RankId, Step};

/// How a job ended.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// Whether it completed, was stopped, or failed.
    pub kind: OutcomeKind,
    /// Why it ended so, in one sentence; empty where the kind says it all.
    pub reason: String,
    /// How many steps were applied to its final state.
    pub step: Step,
    /// BLAKE3 of the parameters, in hex.
    pub arena_hash: String,
    /// BLAKE3 of the optimizer's state, in hex.
    pub optimizer_hash: String,
    /// The running hash of the samples that were read, in hex.
    pub trace: String,
    /// The metrics of the last evaluation.
    pub metrics: BTreeMap<String, f64>,
    /// The most resident memory of each rank that was there at the end, by rank; 0 where not known.
    pub peak_memory_bytes: Vec<u64>,
    /// Set if the job failed because its program did.
    pub program_failure: Option<ProgramFailure>,
}

/// The failure of a user's program on one rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgramFailure {
    /// The rank that ran the program.
    pub rank: RankId,
    /// The exit code, or 128 plus the number of the signal that terminated the program.
    pub exit_code: u8,
}

impl ProgramFailure {
    /// Returns `None` unless `exit_code` is in `1..=255`.
    #[must_use]
    pub fn new(rank: RankId, exit_code: u32) -> Option<Self> {
        let exit_code = u8::try_from(exit_code).ok().filter(|code| *code > 0)?;
        Some(Self { rank, exit_code })
    }
}

impl From<StopWhy> for OutcomeKind {
    /// How a job ends that was told to stop.
    fn from(why: StopWhy) -> Self {
        match why {
            StopWhy::Interrupted => OutcomeKind::Interrupted,
            StopWhy::Cancelled => OutcomeKind::Cancelled,
        }
    }
}

/// How a job ended, in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeKind {
    /// The job ran to its end.
    Completed,
    /// The user interrupted the job; the same submission goes on from its last checkpoint.
    Interrupted,
    /// The user cancelled the job; the same submission goes on from its last checkpoint.
    Cancelled,
    /// The job could not go on.
    Failed,
}

impl OutcomeKind {
    /// The word for people and scripts.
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

/// Why a job is told to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopWhy {
    /// The user interrupted a run in the foreground.
    Interrupted,
    /// The user cancelled the job.
    Cancelled,
}
