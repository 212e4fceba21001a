//! The errors that interrupt a rank's work.

use muster_cluster::error_chain;
use muster_trainer::Error as TrainerError;

/// The reason why a rank's work was interrupted.
#[derive(Clone, Debug, PartialEq)]
pub enum RankError {
    /// The current process group is closed, and a new one will follow.
    Closed,
    /// The checkpoint to start from is corrupt.
    Damaged {
        /// The checkpoint's history id, which increases at each rollback or resubmission.
        history: u64,
        /// The step of the checkpoint.
        step: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// This process cannot continue, but a replacement might, possibly on another machine.
    Fault(String),
    /// No process on this machine can run the job until the user fixes the problem.
    HostUnusable(String),
    /// The job cannot continue on any machine.
    Failed(String),
    /// The user's program failed. If a signal terminated it, only this process is lost; otherwise
    /// the job fails.
    Program {
        /// A description of the program's exit, with the last error in its log.
        message: String,
        /// The exit code, or 128 plus the signal number.
        exit_code: u8,
        /// Whether a signal terminated the program.
        was_killed: bool,
    },
    /// The job cannot continue because ranks computed different results and the correct one cannot
    /// be determined.
    Inconclusive {
        /// A description of the mismatch.
        message: String,
        /// The ranks whose results differ.
        ranks: Vec<u32>,
    },
}

/// Classifies a trainer error. If only this process is affected, the other ranks continue.
#[must_use]
pub fn rank_error(error: &TrainerError) -> RankError {
    match error {
        TrainerError::Unavailable(reason) => RankError::Fault(reason.clone()),
        TrainerError::Program {
            message,
            exit_code,
            was_killed,
        } => RankError::Program {
            message: message.clone(),
            exit_code: *exit_code,
            was_killed: *was_killed,
        },
        error => fatal(error),
    }
}

/// Converts an error that is fatal to the whole job.
#[must_use]
pub fn fatal(error: &(dyn std::error::Error + 'static)) -> RankError {
    let message = error_chain(error);
    match error.downcast_ref() {
        Some(TrainerError::Program { exit_code, .. }) => RankError::Program {
            message,
            exit_code: *exit_code,
            was_killed: false,
        },
        _ => RankError::Failed(message),
    }
}
