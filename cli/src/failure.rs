//! Prints the failure of a command. The types are those of `muster-runs`.

use std::process::ExitCode;

pub(crate) use muster_runs::failure::{Failure, INTERRUPTED, Outcome, exit_code_for_state};

use crate::render::output::eprint_line;

/// Prints a failure's message and returns its exit code.
pub(crate) fn report(failure: &Failure) -> ExitCode {
    for line in failure.text.lines() {
        eprint_line(&format!("error: {line}"));
    }
    failure.exit_code()
}
