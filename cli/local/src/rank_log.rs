//! Recognizes the lines that Muster itself adds to a rank's log: the records of the rank's logger,
//! and stack dumps. The stored log keeps them, and they are shortened or hidden only for display.

use muster_program::failure::{LOOP_END_LOG_TARGET, RESTART_LOG_TARGET};
use muster_rank::FAILURE_LOG_TARGET;

/// A line in the format of the binary's logger.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Record<'a> {
    pub(crate) level: &'a str,
    pub(crate) target: &'a str,
    message: &'a str,
}

impl<'a> Record<'a> {
    pub(crate) fn parse(line: &'a str) -> Option<Self> {
        let (header, message) = line.split_once(": ")?;
        match header.split_whitespace().collect::<Vec<_>>()[..] {
            [time, level, target] if time.ends_with('Z') => {
                let is_own = target.starts_with("muster_") || target.starts_with("muster::");
                is_own.then_some(Self {
                    level,
                    target,
                    message,
                })
            }
            _ => None,
        }
    }

    /// Returns the message with the label of its level, and without the number of its world.
    pub(crate) fn text(&self) -> String {
        let words = self.message.split(' ');
        let words: Vec<&str> = words.filter(|it| !it.starts_with("generation=")).collect();
        let label = match self.level {
            // Like the event for a lost rank, this asks nothing of the user.
            _ if self.target == RESTART_LOG_TARGET => "",
            "WARN" => "warning: ",
            "ERROR" => "error: ",
            _ => "",
        };
        format!("{label}{}", words.join(" "))
    }
}

/// Whether the user has set `MUSTER_LOG`, and so gets every line as it is stored.
#[must_use]
pub fn is_verbose() -> bool {
    std::env::var_os("MUSTER_LOG").is_some_and(|filter| !filter.is_empty())
}

/// Returns a stored line as `muster logs` shows it, or `None` if it is hidden. Beside the job's
/// events, this also hides the details of the stalls and failures that they report.
#[must_use]
pub fn display(line: &str, is_beside_events: bool) -> Option<String> {
    if let Some(unfinished) = split_loop_end(line) {
        return (!unfinished.is_empty()).then(|| unfinished.to_owned());
    }
    match Record::parse(line) {
        Some(record) if is_beside_events && record.target == FAILURE_LOG_TARGET => None,
        Some(record) => Some(record.text()),
        None if is_beside_events && is_stack_dump(line) => None,
        None => Some(line.to_owned()),
    }
}

/// Whether a line belongs to a worker's dump of a rank's stacks.
pub(crate) fn is_stack_dump(line: &str) -> bool {
    line.strip_prefix("stack: ").is_some_and(|rest| {
        let process = rest.strip_prefix("process ");
        let pid = process.and_then(|process| process.split_once(": "));
        let is_heading = pid.is_some_and(|(pid, _)| pid.parse::<u32>().is_ok());
        is_heading || rest == "end" || rest.starts_with("  ")
    })
}

/// If a line ends with the record with which a rank ends its program's loop, returns the text before
/// that: an unfinished line of the program, or nothing.
pub(crate) fn split_loop_end(text: &str) -> Option<&str> {
    const TIME_LENGTH: usize = "2000-01-01T00:00:00.000000Z".len();
    let (start, _) = text.split_once(&format!("  INFO {LOOP_END_LOG_TARGET}: "))?;
    start.get(..start.len().saturating_sub(TIME_LENGTH))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &str = "2027-01-04T02:03:17.250192Z";

    #[test]
    fn records_lose_their_header_and_the_programs_lines_stay() {
        let loop_end = format!("{TIME}  INFO {LOOP_END_LOG_TARGET}: end");
        for (line, expected) in [
            (format!("{TIME}  INFO muster_rank: a: b"), Some("a: b")),
            (
                format!("{TIME}  WARN muster_rank::links: a generation=2 step=3"),
                Some("warning: a step=3"),
            ),
            (format!("{TIME} ERROR muster_rank: a"), Some("error: a")),
            (format!("{TIME}  WARN {RESTART_LOG_TARGET}: a"), Some("a")),
            (format!("...{loop_end}"), Some("...")),
            (loop_end, None),
            ("stack: [1, 2]".to_owned(), Some("stack: [1, 2]")),
            ("1Z INFO train: a".to_owned(), Some("1Z INFO train: a")),
        ] {
            assert_eq!(display(&line, true).as_deref(), expected);
        }
    }

    #[test]
    fn details_of_stalls_and_failures_are_hidden_only_beside_events() {
        let failure = format!("{TIME} ERROR {FAILURE_LOG_TARGET}: the job cannot continue");
        for line in [
            "stack: process 7: python a.py",
            "stack:   File \"a.py\", line 3",
            "stack: end",
            &failure,
        ] {
            assert_eq!(display(line, true), None);
            assert!(display(line, false).is_some(), "{line}");
        }
    }
}
