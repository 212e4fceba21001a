//! The exit status of a program.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use serde::{Deserialize, Serialize};

/// The number in [`ExitReason::Signal`] if the signal is not known.
pub(crate) const UNKNOWN_SIGNAL: i32 = 0;

/// The exit status of a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitReason {
    /// The program exited with this code.
    Code(i32),
    /// The program was killed by this signal.
    Signal(i32),
    /// The program could not be started, for this reason.
    NotStarted(String),
}

impl ExitReason {
    /// Returns the exit code as a shell reports it: 128 plus the number for a signal. Returns 0 if
    /// the program did not start.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        let code = match self {
            ExitReason::Code(code) => *code,
            ExitReason::Signal(signal) => signal.saturating_add(128),
            ExitReason::NotStarted(_) => 0,
        };
        u8::try_from(code).unwrap_or(1)
    }
}

impl From<ExitStatus> for ExitReason {
    fn from(status: ExitStatus) -> Self {
        match status.code() {
            Some(code) => ExitReason::Code(code),
            None => ExitReason::Signal(status.signal().unwrap_or_default()),
        }
    }
}
