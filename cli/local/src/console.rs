//! Prepares the lines of a rank's log for display. The log has the program's output, snapshots of
//! its progress bars, and the records of the rank's own logger.

use muster_program::failure::{LOOP_END_LOG_TARGET, RESTART_LOG_TARGET};
use muster_program::input::PROMPT_END;
use muster_proto::v1;
use muster_rank::FAILURE_LOG_TARGET;
use muster_runs::notice::{self, Notice};

/// The start of the note that a rank prints when it skips a breakpoint.
const BREAKPOINT_NOTE: &str = "note: only the first rank stops";

/// The sequence with which tqdm returns from a nested bar. Among other lines, it would make the
/// next one overwrite its predecessor.
const CURSOR_UP: &str = "\x1b[A";

/// Sends log lines to the user as notices.
#[derive(Debug, Default)]
pub(crate) struct Console {
    /// Whether the rank's own records are shown unchanged.
    is_verbose: bool,
    /// The previous line, if it was a progress bar.
    last_bar: Option<String>,
    /// Whether the previous line was a prompt.
    is_at_prompt: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Line {
    Text(String),
    /// An unfinished progress bar, which the next line replaces on a terminal.
    Bar(String),
    /// A line on which the user is about to type.
    Prompt(String),
    Hidden,
}

impl Console {
    pub(crate) fn new() -> Self {
        let is_verbose = std::env::var_os("MUSTER_LOG").is_some_and(|filter| !filter.is_empty());
        Self {
            is_verbose,
            last_bar: None,
            is_at_prompt: false,
        }
    }

    pub(crate) fn print(&mut self, prefix: &str, line: &v1::LogRecord) {
        match self.classify(&line.text) {
            Line::Text(text) => notice::send(Notice::ProgramLine(&format!("{prefix}{text}"))),
            Line::Bar(text) => notice::send(Notice::ProgramBar {
                text: &format!("{prefix}{text}"),
                time_s: line.time,
            }),
            Line::Prompt(text) => notice::send(Notice::ProgramPrompt {
                text: &format!("{prefix}{text}"),
                time_s: line.time,
            }),
            Line::Hidden => {}
        }
    }

    fn classify(&mut self, text: &str) -> Line {
        // The note would appear where the user is typing, and the first rank has stopped anyway.
        if self.is_at_prompt && text.starts_with(BREAKPOINT_NOTE) {
            return Line::Hidden;
        }
        self.is_at_prompt = text.ends_with(PROMPT_END);
        if let Some(prompt) = text.strip_suffix(PROMPT_END) {
            return Line::Prompt(prompt.to_owned());
        }
        let text = match split_loop_end(text) {
            Some(unfinished) if !unfinished.is_empty() && !self.is_verbose => unfinished,
            _ => text,
        };
        let text = text.replace(CURSOR_UP, "");
        // tqdm redraws unchanged bars, and moves between nested bars with empty lines.
        if self
            .last_bar
            .as_ref()
            .is_some_and(|bar| *bar == text || text.trim().is_empty())
        {
            return Line::Hidden;
        }
        self.last_bar = is_progress_bar(&text).then(|| text.clone());
        if self.last_bar.is_some() && !text.contains("100%|") {
            return Line::Bar(text);
        }
        match rank_record(&text).filter(|_| !self.is_verbose) {
            // The job's events report the same changes, and the same failure.
            Some(("INFO", ..) | (_, FAILURE_LOG_TARGET, _)) => Line::Hidden,
            // Like the event for a lost rank, this asks nothing of the user.
            Some((_, RESTART_LOG_TARGET, message)) => Line::Text(message.to_owned()),
            Some(("WARN", _, message)) => Line::Text(format!("warning: {message}")),
            _ => Line::Text(text),
        }
    }
}

/// Whether a line is a tqdm bar with nothing after it: `Epoch 1:  5%|# | 1/20 [00:01<00:19, 1it/s]`.
fn is_progress_bar(text: &str) -> bool {
    let statistics = text
        .split_once("| ")
        .and_then(|(_, rest)| rest.split_once(" ["));
    let statistics = statistics.and_then(|(_, rest)| rest.strip_suffix(']'));
    statistics.is_some_and(|text| {
        !text.contains(']') && text.contains('<') && (text.contains("/s") || text.contains("s/"))
    })
}

/// If a line ends with the record with which a rank ends its program's loop, returns the text before
/// that: an unfinished line of the program, or nothing.
pub(crate) fn split_loop_end(text: &str) -> Option<&str> {
    const TIME_LENGTH: usize = "2000-01-01T00:00:00.000000Z".len();
    let (start, _) = text.split_once(&format!("  INFO {LOOP_END_LOG_TARGET}: "))?;
    start.get(..start.len().saturating_sub(TIME_LENGTH))
}

/// Returns the level, target and message of a line in the format of the binary's logger.
fn rank_record(text: &str) -> Option<(&str, &str, &str)> {
    let (header, message) = text.split_once(": ")?;
    match header.split_whitespace().collect::<Vec<_>>()[..] {
        [time, level, target] if time.ends_with('Z') && target.starts_with("muster_") => {
            Some((level, target, message))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bars_and_the_ranks_own_records_are_changed() {
        let bar = " 5%|# | 1/20 [00:01<00:19, 1it/s]";
        let full = "100%|##| 2/2 [00:04<00:00, 2s/it]";
        let text = |text: &str| Line::Text(text.to_owned());
        let joined = format!("{bar}losses [1, 2]");
        let failure = format!("12:00Z ERROR {FAILURE_LOG_TARGET}: the job cannot continue");
        let mut console = Console::default();
        for (line, expected) in [
            ("", text("")),
            (&format!("{bar}{CURSOR_UP}"), Line::Bar(bar.to_owned())),
            ("", Line::Hidden),
            (&joined, text(&joined)),
            (full, text(full)),
            (full, Line::Hidden),
            (&failure, Line::Hidden),
            ("12:00Z  INFO muster_rank: joined", Line::Hidden),
            (
                "12:00Z  WARN muster_rank::code: a: b",
                text("warning: a: b"),
            ),
            ("12:00Z  WARN muster_program::restart: a", text("a")),
            (
                &format!("...2027-01-04T02:03:17.250192Z  INFO {LOOP_END_LOG_TARGET}: end"),
                text("..."),
            ),
            ("12:00Z  INFO train: done", text("12:00Z  INFO train: done")),
        ] {
            assert_eq!(console.classify(line), expected, "{line:?}");
        }
    }
}
