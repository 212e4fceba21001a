//! Runs a tool that prepares a program, such as uv or Apptainer. It runs under a keeper, like the
//! program itself, so its output goes to the rank's log, and none of its processes outlives the rank.

use std::io;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use muster_program::failure::{log_length, log_since};
use muster_program::keeper::{ExitReason, Program};
use muster_program::launch::Launch;
use muster_proto::v1;
use muster_rank_engine::RankError;

use crate::class::CURRENT_EXE;

/// The number of lines at the end of the output that a failure quotes, and their maximum length.
const NUM_QUOTED_LINES: usize = 6;
const MAX_LINE_CHARS: usize = 300;

/// Runs a tool, and returns its exit and the end of its output.
pub(crate) fn run(launch: Launch) -> Result<(ExitReason, String), RankError> {
    let ended = run_while(launch, Duration::MAX, || true)?;
    Ok(ended.expect("the tool is never stopped"))
}

/// Like [`run`], but calls `should_continue` at each `interval`. Returns `None` if that has stopped
/// the tool.
pub(crate) fn run_while(
    launch: Launch,
    interval: Duration,
    mut should_continue: impl FnMut() -> bool,
) -> Result<Option<(ExitReason, String)>, RankError> {
    let tool = launch.command[0].clone();
    let lost = |error: io::Error| RankError::Fault(format!("cannot supervise {tool}: {error}"));
    let (sender, exits) = channel();
    let keeper = Program::new(Path::new(CURRENT_EXE), None, move |exit_reason| {
        let _ = sender.send(exit_reason);
    });
    let mut keeper = keeper.map_err(lost)?;
    let log_start = log_length();
    keeper.run_setup(launch).map_err(lost)?;
    let exit_reason = loop {
        match exits.recv_timeout(interval) {
            Err(RecvTimeoutError::Timeout) if should_continue() => {}
            Err(RecvTimeoutError::Timeout) => break None,
            received => break Some(received.map_err(io::Error::other).flatten()),
        }
    };
    keeper.finish();
    let exit_reason = exit_reason.transpose().map_err(lost)?;
    Ok(exit_reason.map(|exit_reason| (exit_reason, output_since(log_start))))
}

/// Joins the last lines of the rank's log into one.
pub(crate) fn output_since(log_start: u64) -> String {
    let log = log_since(log_start).unwrap_or_default();
    let lines = log.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut lines = Vec::from_iter(lines.rev().take(NUM_QUOTED_LINES).map(shorten));
    lines.reverse();
    lines.join(" | ")
}

/// Removes the middle of a long line. A chain of errors ends with its cause.
fn shorten(line: &str) -> String {
    let mut chars = Vec::from_iter(line.chars());
    if chars.len() > MAX_LINE_CHARS {
        let middle = MAX_LINE_CHARS / 2..chars.len() - MAX_LINE_CHARS / 2;
        chars.splice(middle, "...".chars());
    }
    String::from_iter(chars)
}

/// Makes a tool's failure end only this process, unless the job is new. The tool has probably
/// succeeded before, so its server may be briefly down.
pub(crate) fn spare_running_job(failure: RankError, assignment: &v1::Assignment) -> RankError {
    let is_new_job = assignment.generation == 1 && assignment.source.is_none();
    match failure {
        RankError::Failed(reason) if !is_new_job => RankError::Fault(reason),
        other => other,
    }
}
