//! Prepares the lines of a rank's log for display. The log has the program's output, snapshots of
//! its progress bars, and the records of the rank's own logger.

use muster_program::input::PROMPT_END;
use muster_proto::v1;
use muster_rank::FAILURE_LOG_TARGET;
use muster_runs::notice::{self, Notice};

use crate::rank_log::{Record, is_stack_dump, is_verbose, split_loop_end};

/// The start of the note that a rank prints when it skips a breakpoint.
const BREAKPOINT_NOTE: &str = "note: only the first rank stops";

/// The sequence with which tqdm returns from a nested bar. Among other lines, it would make the
/// next one overwrite its predecessor.
const CURSOR_UP: &str = "\x1b[A";

/// Sends log lines to the user as notices.
#[derive(Debug, Default)]
pub(crate) struct Console {
    /// Whether the rank's own records and stack dumps are shown unchanged.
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
        Self {
            is_verbose: is_verbose(),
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
        // The event of the stall names the command that prints the stacks.
        if is_stack_dump(text) && !self.is_verbose {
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
        match Record::parse(&text).filter(|_| !self.is_verbose) {
            // The job's events report the same changes, and the same failure.
            Some(record) if record.level == "INFO" || record.target == FAILURE_LOG_TARGET => {
                Line::Hidden
            }
            Some(record) => Line::Text(record.text()),
            None => Line::Text(text),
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

#[cfg(test)]
mod tests {
    use muster_program::failure::LOOP_END_LOG_TARGET;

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
            ("stack: process 7: python", Line::Hidden),
            ("12:00Z ERROR muster_rank: a", text("error: a")),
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
