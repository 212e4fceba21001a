//! Why a program failed, in one sentence, by what it printed or wrote down.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use crate::keeper::Ending;

/// How much of the end of a log is read.
const MAX_BYTES: u64 = 256 << 10;

/// The longest sentence of an error that is kept.
const MAX_CHARS: usize = 400;

/// How a program ended, with the error that its log names last, if there is one.
#[must_use]
pub fn describe(ending: &Ending, log: &str) -> String {
    let how = match ending {
        Ending::NotStarted(reason) => return reason.clone(),
        Ending::Code(code) => format!("its program ended with exit code {code}"),
        Ending::Signal(signal) => return format!("its program was ended by signal {signal}"),
    };
    match error_of(log) {
        Some(error) => format!("{how}: {error}"),
        None => how,
    }
}

/// The end of what this process and its program have printed: the file that standard error goes to, from `start` on.
///
/// # Errors
/// Where it is no file.
pub fn log_since(start: u64) -> io::Result<String> {
    let mut log = File::open("/proc/self/fd/2")?;
    let end = log.metadata()?.len();
    log.seek(SeekFrom::Start(start.max(end.saturating_sub(MAX_BYTES))))?;
    let mut bytes = Vec::new();
    log.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// How much this process and its program have printed so far.
#[must_use]
pub fn log_length() -> u64 {
    let metadata = std::fs::metadata("/proc/self/fd/2");
    metadata.map_or(0, |metadata| metadata.len())
}

/// The error of the last traceback of a log, with the place where it was raised; else the last line.
fn error_of(log: &str) -> Option<String> {
    let lines = log.lines().map(as_shown).map(without_rank);
    let lines: Vec<&str> = lines.collect();
    let begins = |line: &&str| line.starts_with("Traceback (most recent call last)");
    let Some(begin) = lines.iter().rposition(begins) else {
        let last = lines.iter().rev().find(|line| !line.trim().is_empty());
        return last.map(|line| shortened(line.trim()));
    };
    let traceback = &lines[begin + 1..];
    let is_inside = |line: &&str| line.is_empty() || line.starts_with(' ');
    let error = traceback.iter().find(|line| !is_inside(line))?;
    let frames = traceback.iter().take_while(|line| is_inside(line));
    let place = frames.filter_map(|line| place(line)).last();
    let place = place.map_or_else(String::new, |place| format!(" ({place})"));
    Some(shortened(error) + &place)
}

/// A line as a terminal shows it: what was written over, such as a bar that shows progress, is gone.
fn as_shown(line: &str) -> &str {
    line.trim_end().rsplit('\r').next().unwrap_or_default()
}

/// A line without the rank that PyTorch writes before an error: `[rank1]: `.
#[must_use]
pub fn without_rank(line: &str) -> &str {
    let rest = line
        .strip_prefix("[rank")
        .and_then(|rest| rest.split_once("]: "));
    let rest = rest.filter(|(rank, _)| rank.bytes().all(|one| one.is_ascii_digit()));
    rest.map_or(line, |(_, rest)| rest)
}

/// The place that a line of a traceback names: `File "/a/train.py", line 12, in step` is `train.py, line 12`.
fn place(line: &str) -> Option<String> {
    let rest = line.trim_start().strip_prefix("File \"")?;
    let (file, rest) = rest.split_once("\", line ")?;
    let number: String = rest.chars().take_while(char::is_ascii_digit).collect();
    let file = Path::new(file).file_name()?.to_string_lossy();
    Some(format!("{file}, line {number}"))
}

fn shortened(text: &str) -> String {
    text.chars().take(MAX_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_is_named_with_its_place() {
        let log = "epoch 1\nTraceback (most recent call last):\n  File \"/a/b.py\", line 3, in <module>\n    f()\n  \
                   File \"/a/train.py\", line 12, in f\n    raise ValueError(\"bad\")\nValueError: bad\nafter\n";
        assert_eq!(
            describe(&Ending::Code(1), log),
            "its program ended with exit code 1: ValueError: bad (train.py, line 12)"
        );
        assert_eq!(
            describe(&Ending::Code(3), "one\nno such file\n\n"),
            "its program ended with exit code 3: no such file"
        );
        assert_eq!(
            describe(&Ending::Code(3), ""),
            "its program ended with exit code 3"
        );
        assert_eq!(
            describe(&Ending::Code(3), "\r 1%\r 2%\r\n"),
            "its program ended with exit code 3: 2%"
        );
        let of_rank = log.replace("\n", "\n[rank1]: ");
        assert!(
            describe(&Ending::Code(1), &of_rank).ends_with("ValueError: bad (train.py, line 12)")
        );
        assert_eq!(
            describe(&Ending::Signal(9), log),
            "its program was ended by signal 9"
        );
        assert_eq!(Ending::Code(3).exit_code(), 3);
        assert_eq!(Ending::Signal(9).exit_code(), 137);
    }
}
