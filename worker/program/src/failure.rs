//! Summarizes why a program failed in one sentence, based on its exit status and log.

mod advice;

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::time::{Duration, Instant};

use muster_cluster::device::GpuError;
use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;

use crate::keeper::{ExitReason, UNKNOWN_SIGNAL};
pub(crate) use advice::{FailedBatch, describe_run};

/// The target of the log record about a killed program that its rank restarts.
pub const RESTART_LOG_TARGET: &str = "muster_program::restart";

/// The target of the log record that separates a loop's output from that of the code after it.
pub const LOOP_END_LOG_TARGET: &str = "muster_program::loop_end";

/// Writes that record. The program must be waiting for the command to leave its loop.
pub(crate) fn log_loop_end() {
    tracing::info!(target: LOOP_END_LOG_TARGET, "the training loop has ended");
}

/// The maximum number of bytes read from the end of a log.
const MAX_LOG_TAIL_BYTES: u64 = 256 << 10;

/// The variable that names the log of a job with secrets. Standard error is then a pipe to the
/// process that masks them.
const MASKED_LOG_ENV_VAR: &str = "MUSTER_RANK_LOG";

/// The time limit for output to pass through the process that masks secrets.
const MASKING_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum length of an error message; longer ones are truncated.
const MAX_MESSAGE_CHARS: usize = 400;

/// Describes how a program exited, including the last error in its log, if any.
#[must_use]
pub fn describe(exit_reason: &ExitReason, log: &str) -> String {
    let description = describe_exit(exit_reason, log);
    match gpu_error(exit_reason, log) {
        Some((GpuError::OutOfMemory, _)) => format!(
            "the GPU is out of memory: {description}; turn on activation checkpointing, or else \
             use smaller micro-batches"
        ),
        // Only a `muster.Run` program without groups lacks torchrun's variables.
        _ if description.contains("environment variable RANK expected") => format!(
            "{description}; to shard a model or use collectives across K processes, pass \
             --group-size K, and data_mesh to muster.Run; otherwise remove init_process_group. A \
             script without muster.Run needs --torchrun"
        ),
        _ => description,
    }
}

/// Returns the CUDA error that ended a program, with the line that reports it. Only the final
/// error counts, because the program may have handled earlier ones.
#[must_use]
pub fn gpu_error(exit_reason: &ExitReason, log: &str) -> Option<(GpuError, String)> {
    let lines: Vec<&str> = log.lines().map(visible_text).map(without_rank).collect();
    let errors = match exit_reason {
        ExitReason::Code(0) | ExitReason::NotStarted(_) => return None,
        ExitReason::Code(_) => exception_chain(&lines),
        // An uncaught C++ exception aborts the process, as in PyTorch's NCCL watchdog. It may do so
        // while Python is exiting with the same error.
        ExitReason::Signal(signal) if *signal == Signal::ABORT.as_raw() => {
            let mut reversed = lines.iter().rev();
            let what = reversed.find_map(|line| line.trim_start().strip_prefix("what():"));
            what.map_or_else(|| exception_chain(&lines), |what| vec![what])
        }
        ExitReason::Signal(_) => return None,
    };
    let classify = |line: &str| Some((GpuError::classify(line)?, truncate(line.trim())));
    errors.into_iter().find_map(classify)
}

/// Returns the last exception in a log and those that led to it, newest first. Without a traceback,
/// returns the last lines, because PyTorch appends a few lines of advice to a CUDA error.
fn exception_chain<'a>(lines: &[&'a str]) -> Vec<&'a str> {
    const NUM_LAST_LINES: usize = 6;
    let is_start = |line: &&str| line.starts_with("Traceback (most recent call last)");
    let is_link = |line: &&str| {
        line.starts_with("During handling of the above exception")
            || line.starts_with("The above exception was the direct cause")
    };
    let mut chain = Vec::new();
    let mut rest = lines;
    while let Some(start) = rest.iter().rposition(is_start) {
        let is_error = |line: &&&str| !line.is_empty() && !line.starts_with(' ');
        chain.extend(rest[start + 1..].iter().find(is_error));
        rest = &rest[..start];
        if !rest.iter().rev().take(2).any(is_link) {
            break;
        }
    }
    if chain.is_empty() {
        chain.extend(lines.iter().rev().take(NUM_LAST_LINES));
    }
    chain
}

fn describe_exit(exit_reason: &ExitReason, log: &str) -> String {
    let summary = match exit_reason {
        ExitReason::NotStarted(reason) => return reason.clone(),
        ExitReason::Code(code) => format!("its program exited with code {code}"),
        ExitReason::Signal(signal) => {
            let crash = is_crash(*signal).then(|| last_crash(log)).flatten();
            let crash = crash.map_or_else(String::new, |crash| format!(": {crash}"));
            return format!("its program {}{crash}", describe_kill(*signal));
        }
    };
    match last_error(log) {
        Some(error) => format!("{summary}: {error}"),
        None => summary,
    }
}

/// Returns the predicate of a sentence about a killed program.
pub(crate) fn describe_kill(signal: i32) -> String {
    match signal {
        UNKNOWN_SIGNAL => "was killed".to_owned(),
        _ => format!("was killed by signal {signal}"),
    }
}

/// Returns the tail of the log, starting no earlier than offset `start`. The log is the file that
/// standard error is redirected to. It holds the output of both this process and its program.
///
/// # Errors
/// Returns an error if standard error is not a file.
pub fn log_since(start: u64) -> io::Result<String> {
    let mut log = open_log()?;
    let end = log.metadata()?.len();
    log.seek(SeekFrom::Start(
        start.max(end.saturating_sub(MAX_LOG_TAIL_BYTES)),
    ))?;
    let mut bytes = Vec::new();
    log.take(MAX_LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the number of bytes that this process and its program have printed so far.
#[must_use]
pub fn log_length() -> u64 {
    let metadata = match std::env::var_os(MASKED_LOG_ENV_VAR) {
        Some(_) => open_log().and_then(|log| log.metadata()),
        None => std::fs::metadata("/proc/self/fd/2"),
    };
    metadata.map_or(0, |metadata| metadata.len())
}

/// Ends the log's last line if the program has left it unfinished, as a progress bar does.
pub fn end_log_line() {
    let mut last = *b"\n";
    if let Some(position) = log_length().checked_sub(1)
        && let Ok(log) = open_log()
        && rustix::io::pread(&log, &mut last, position).is_ok()
        && last != *b"\n"
    {
        let _ = rustix::io::write(io::stderr(), b"\n");
    }
}

/// Opens the log once it contains the output so far.
fn open_log() -> io::Result<File> {
    let Some(path) = std::env::var_os(MASKED_LOG_ENV_VAR) else {
        return File::open("/proc/self/fd/2");
    };
    let log = File::open(path)?;
    let deadline = Instant::now() + MASKING_TIMEOUT;
    // The masking process locks the log from before it reads the pipe until it has written.
    let is_written = || {
        rustix::io::ioctl_fionread(io::stderr()) == Ok(0)
            && flock(&log, FlockOperation::NonBlockingLockShared).is_ok()
    };
    while !is_written() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    let _ = flock(&log, FlockOperation::Unlock);
    Ok(log)
}

/// Returns the error and source location of the last traceback in a log, or else the last line.
fn last_error(log: &str) -> Option<String> {
    let lines = log.lines().map(visible_text).map(without_rank);
    let lines: Vec<&str> = lines.collect();
    let is_traceback_start = |line: &&str| line.starts_with("Traceback (most recent call last)");
    let Some(start) = lines.iter().rposition(is_traceback_start) else {
        let last = lines.iter().rev().find(|line| !line.trim().is_empty());
        return last.map(|line| truncate(line.trim()));
    };
    let traceback = &lines[start + 1..];
    let is_frame_line = |line: &&str| line.is_empty() || line.starts_with(' ');
    let error = traceback.iter().find(|line| !is_frame_line(line))?;
    let frames = traceback.iter().take_while(|line| is_frame_line(line));
    let frames: Vec<&str> = frames.copied().collect();
    let location = own_location(frames.into_iter().rev());
    let location = location.map_or_else(String::new, |location| format!(" ({location})"));
    Some(truncate(error) + &location)
}

/// Whether a signal indicates a crash in the program itself, as opposed to an external kill.
pub(crate) fn is_crash(signal: i32) -> bool {
    let crashes = [
        Signal::SEGV,
        Signal::FPE,
        Signal::BUS,
        Signal::ILL,
        Signal::ABORT,
    ];
    crashes.iter().any(|crash| crash.as_raw() == signal)
}

/// Returns the cause and source location of the last crash that Python's `faulthandler` printed.
fn last_crash(log: &str) -> Option<String> {
    let (_, report) = log.rsplit_once("Fatal Python error: ")?;
    let cause = truncate(report.lines().next()?.trim());
    let is_header = |line: &str| line.starts_with("Current thread") || line.starts_with("Stack (");
    let frames = report.lines().skip_while(|line| !is_header(line)).skip(1);
    match own_location(frames.take_while(|line| line.starts_with(' '))) {
        Some(location) => Some(format!("{cause} ({location})")),
        None => Some(cause),
    }
}

/// Returns the location of the innermost frame in the user's code, or else of the innermost one.
/// `lines` are those of a stack, starting with that frame.
fn own_location<'a>(mut lines: impl Iterator<Item = &'a str> + Clone) -> Option<String> {
    let mut own_lines = lines.clone().filter(|line| !is_library_frame(line));
    own_lines
        .find_map(parse_location)
        .or_else(|| lines.find_map(parse_location))
}

fn is_library_frame(line: &str) -> bool {
    let markers = ["/lib/python", "/lib64/python", "-packages/", "File \"<"];
    // Muster's package may be on PYTHONPATH instead. All of its modules are private.
    let in_muster = line.rsplit_once("/muster/").map(|(_, path)| path);
    markers.iter().any(|marker| line.contains(marker))
        || in_muster.is_some_and(|path| path.starts_with('_') || path.contains("/_"))
}

/// Returns a line as a terminal would show it, without overwritten text such as progress bars.
fn visible_text(line: &str) -> &str {
    line.trim_end().rsplit('\r').next().unwrap_or_default()
}

/// Strips the rank prefix, such as `[rank1]: `, that PyTorch writes before an error.
#[must_use]
pub fn without_rank(line: &str) -> &str {
    let rest = line
        .strip_prefix("[rank")
        .and_then(|rest| rest.split_once("]: "));
    let rest = rest.filter(|(rank, _)| rank.bytes().all(|byte| byte.is_ascii_digit()));
    rest.map_or(line, |(_, rest)| rest)
}

/// Returns the location in a traceback line: `File "/a/train.py", line 12, in step` becomes
/// `train.py, line 12`.
fn parse_location(line: &str) -> Option<String> {
    let rest = line.trim_start().strip_prefix("File \"")?;
    let (file, rest) = rest.split_once("\", line ")?;
    let number: String = rest.chars().take_while(char::is_ascii_digit).collect();
    let file = Path::new(file).file_name()?.to_string_lossy();
    Some(format!("{file}, line {number}"))
}

fn truncate(text: &str) -> String {
    match text.char_indices().nth(MAX_MESSAGE_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_is_reported_with_the_innermost_line_of_the_script() {
        let log = "Fatal Python error: Segmentation fault\n\n\
                   Thread 0x1 (most recent call first):\n  File \"/a/other.py\", line 1 in f\n\n\
                   Current thread 0x2 (most recent call first):\n  \
                   File \"/usr/lib/python3.11/ctypes/__init__.py\", line 519 in string_at\n  \
                   File \"/a/train.py\", line 48 in <module>\n  File \"<string>\", line 1 in run\n";
        assert_eq!(
            describe(&ExitReason::Signal(11), log),
            "its program was killed by signal 11: Segmentation fault (train.py, line 48)"
        );
        // The crash in the log came from a child process.
        assert_eq!(
            describe(&ExitReason::Signal(9), log),
            "its program was killed by signal 9"
        );
    }

    #[test]
    fn only_the_error_that_ended_a_program_is_blamed_on_its_gpu() {
        const ECC: &str = "CUDA error: uncorrectable ECC error encountered";
        let traceback = |error: &str| {
            format!(
                "Traceback (most recent call last):\n    check(\"{ECC}\")\nRuntimeError: {error}\n"
            )
        };
        let cause = |exit_reason, log: &str| gpu_error(&exit_reason, log).map(|(cause, _)| cause);
        let ecc = traceback(ECC);
        let bug = traceback("a bug");
        let link = "\nDuring handling of the above exception, another exception occurred:\n\n";
        let abort = format!("terminate called\n  what():  [Rank 1] watchdog: {ECC}\nframe #0\n");
        let hardware = Some(GpuError::Hardware);
        assert_eq!(cause(ExitReason::Code(1), &ecc), hardware);
        assert_eq!(
            cause(ExitReason::Code(1), &format!("{ecc}{link}{bug}")),
            hardware
        );
        assert_eq!(
            cause(ExitReason::Code(1), &format!("{ECC}\nadvice\n")),
            hardware
        );
        assert_eq!(cause(ExitReason::Signal(6), &abort), hardware);
        assert_eq!(
            cause(ExitReason::Code(1), &format!("{ecc}retrying\n{bug}")),
            None
        );
        assert_eq!(cause(ExitReason::Code(0), &ecc), None);
        assert_eq!(cause(ExitReason::Signal(9), &ecc), None);
    }

    #[test]
    fn last_error_is_reported_with_its_location() {
        let log = "epoch 1\nTraceback (most recent call last):\n  File \"/a/b.py\", line 3, in <module>\n    f()\n  \
                   File \"/a/train.py\", line 12, in f\n    model(x)\n  \
                   File \"/src/muster/_loop/step.py\", line 7, in g\n  \
                   File \"/env/site-packages/torch/linear.py\", line 134, in forward\nValueError: bad\nafter\n";
        assert_eq!(
            describe(&ExitReason::Code(1), log),
            "its program exited with code 1: ValueError: bad (train.py, line 12)"
        );
        assert_eq!(
            describe(&ExitReason::Code(3), "one\nno such file\n\n"),
            "its program exited with code 3: no such file"
        );
        assert_eq!(
            describe(&ExitReason::Code(3), ""),
            "its program exited with code 3"
        );
        assert_eq!(
            describe(&ExitReason::Code(3), "\r 1%\r 2%\r\n"),
            "its program exited with code 3: 2%"
        );
        let prefixed = log.replace("\n", "\n[rank1]: ");
        assert!(
            describe(&ExitReason::Code(1), &prefixed)
                .ends_with("ValueError: bad (train.py, line 12)")
        );
        assert_eq!(
            describe(&ExitReason::Signal(9), log),
            "its program was killed by signal 9"
        );
        assert_eq!(ExitReason::Code(3).exit_code(), 3);
        assert_eq!(ExitReason::Signal(9).exit_code(), 137);
    }
}
