//! Command failures and exit codes.

use std::process::ExitCode;

use muster_client::Error;
use muster_cluster::{error_chain, job};
use muster_proto::JobState;

/// A command's error message and exit code.
#[derive(Debug)]
pub struct Failure {
    code: u8,
    /// The message, which may span several lines.
    pub text: String,
}

/// The result of a command: an exit code or a failure.
pub type Outcome<T = ExitCode> = Result<T, Failure>;

/// The exit code of an interrupted run, following the shell convention for SIGINT.
pub const INTERRUPTED: u8 = 130;

/// Returns the numeric exit code of an outcome.
#[must_use]
pub fn numeric_exit_code(outcome: &Outcome) -> u8 {
    match outcome {
        Ok(code) => (0..=u8::MAX)
            .find(|number| ExitCode::from(*number) == *code)
            .unwrap_or(1),
        Err(failure) => failure.code,
    }
}

impl Failure {
    /// Creates a failure with exit code 2: the input was invalid, and nothing was changed.
    pub fn bad_input(text: impl Into<String>) -> Self {
        Self {
            code: 2,
            text: text.into(),
        }
    }

    /// Creates a failure with exit code 1: the operation was attempted, but failed.
    pub fn failed(text: impl Into<String>) -> Self {
        Self {
            code: 1,
            text: text.into(),
        }
    }

    /// Creates a failure with the exit code of an interrupted run.
    pub fn interrupted(text: impl Into<String>) -> Self {
        Self {
            code: INTERRUPTED,
            text: text.into(),
        }
    }

    /// Creates a failure with exit code 255, as in ssh: a remote command's own code is unknown.
    pub fn disconnected(text: impl Into<String>) -> Self {
        Self {
            code: 255,
            text: text.into(),
        }
    }

    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::failed(error.to_string())
    }
}

/// Reports an invalid job file, with one line per error.
impl From<job::Error> for Failure {
    fn from(error: job::Error) -> Self {
        Self::bad_input(error.to_string())
    }
}

impl From<muster_security::Error> for Failure {
    fn from(error: muster_security::Error) -> Self {
        Self::bad_input(error.to_string())
    }
}

impl From<muster_job::Error> for Failure {
    fn from(error: muster_job::Error) -> Self {
        Self::bad_input(error.to_string())
    }
}

impl From<muster_data::DataError> for Failure {
    fn from(error: muster_data::DataError) -> Self {
        Self::bad_input(error_chain(&error))
    }
}

impl From<muster_inference::Error> for Failure {
    fn from(error: muster_inference::Error) -> Self {
        match error {
            muster_inference::Error::Output(_) => Self::failed(error_chain(&error)),
            _ => Self::bad_input(error_chain(&error)),
        }
    }
}

/// A rejected request changed nothing, so it counts as bad input. An unanswered request also counts
/// as bad input, even though it may have taken effect if only the response was lost.
impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let text = error_chain(&error);
        match error {
            Error::BadAddress(_) | Error::NoAnswer { .. } | Error::Refused { .. } => {
                Self::bad_input(text)
            }
            Error::StreamRefused(_) | Error::Random(_) => Self::failed(text),
        }
    }
}

/// Returns the exit code for a job's final state.
pub fn exit_code_for_state(state: &str) -> ExitCode {
    match JobState::parse(state) {
        Some(JobState::Completed) => ExitCode::SUCCESS,
        Some(JobState::Interrupted) => ExitCode::from(INTERRUPTED),
        _ => ExitCode::FAILURE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_input_and_failures_have_different_exit_codes() {
        assert_eq!(Failure::bad_input("").exit_code(), ExitCode::from(2));
        assert_eq!(Failure::failed("").exit_code(), ExitCode::from(1));
        let error = std::io::Error::other("the disk is gone");
        assert_eq!(Failure::from(error).exit_code(), ExitCode::from(1));
        let error = Error::BadAddress("a: missing port".to_owned());
        assert_eq!(Failure::from(error).exit_code(), ExitCode::from(2));
        let error = Error::StreamRefused("no job named \"a\"".to_owned());
        assert_eq!(Failure::from(error).exit_code(), ExitCode::from(1));
    }

    #[test]
    fn only_a_completed_job_is_a_success() {
        assert_eq!(exit_code_for_state("completed"), ExitCode::SUCCESS);
        assert_eq!(exit_code_for_state("interrupted"), ExitCode::from(130));
        for state in [
            "failed",
            "cancelled",
            "",
            "a state added in a later version",
        ] {
            assert_eq!(exit_code_for_state(state), ExitCode::from(1), "{state:?}");
        }
    }
}
