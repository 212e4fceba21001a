//! How a rank's work ends before its end.

use muster_cluster::error_chain;
use muster_trainer::Error as TrainerError;

/// How a rank's work ends before its end.
#[derive(Clone, Debug, PartialEq)]
pub enum Trouble {
    /// This world is closed: what comes next is another one.
    Closed,
    /// The checkpoint to start from is not whole.
    Damaged {
        /// The history that the checkpoint belongs to.
        history: u64,
        /// Its step.
        step: u64,
        /// What is wrong with it.
        reason: String,
    },
    /// This process cannot go on; another one may, perhaps on another machine.
    Fault(String),
    /// Neither this process nor another one on this machine can go on, until a person mends that.
    Unable(String),
    /// The job cannot go on anywhere.
    Failed(String),
    /// The user's program failed. If a signal terminated it, only this process is lost; otherwise
    /// the job fails.
    Program {
        /// How the program ended, with the last error in its log.
        message: String,
        /// The exit code, or 128 plus the number of the signal.
        exit_code: u8,
        /// Whether a signal terminated the program.
        was_killed: bool,
    },
    /// The job cannot go on anywhere, since ranks have different results, and nobody can tell whose are
    /// right.
    Undecided {
        /// What they differ in.
        message: String,
        /// The ranks whose results differ.
        ranks: Vec<u32>,
    },
}

/// The trouble that an error of the trainer leads to: where only this process is gone, the others go on.
#[must_use]
pub fn trouble(error: &TrainerError) -> Trouble {
    match error {
        TrainerError::Gone(what) => Trouble::Fault(what.clone()),
        TrainerError::Program {
            message,
            exit_code,
            was_killed,
        } => Trouble::Program {
            message: message.clone(),
            exit_code: *exit_code,
            was_killed: *was_killed,
        },
        error => failed(error),
    }
}

/// The trouble behind an error with which the job can go on nowhere.
#[must_use]
pub fn failed(error: &(dyn std::error::Error + 'static)) -> Trouble {
    let message = error_chain(error);
    match error.downcast_ref() {
        Some(TrainerError::Program { exit_code, .. }) => Trouble::Program {
            message,
            exit_code: *exit_code,
            was_killed: false,
        },
        _ => Trouble::Failed(message),
    }
}
