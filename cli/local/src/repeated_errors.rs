//! Shows an error once if several ranks print it. `muster logs` still has the copy of each rank.

use std::collections::{BTreeMap, VecDeque};

use muster_program::failure::without_rank;
use muster_proto::v1::LogRecord;

/// The first line of a Python traceback.
pub(crate) const TRACEBACK_HEADER: &str = "Traceback (most recent call last)";

/// The length at which an unfinished traceback is shown regardless.
const MAX_HELD_LINES: usize = 500;

/// The number of shown lines among which an earlier copy is searched.
const MAX_SHOWN_LINES: usize = 1000;

/// The number of lines after an error that may belong to it, such as the rest of its message.
const MAX_FOLLOWING_LINES: usize = 10;

/// The number of lines that are taken to be on the screen.
const NUM_VISIBLE_LINES: usize = 20;

/// A filter for the lines of all ranks.
#[derive(Debug, Default)]
pub(crate) struct RepeatedErrors {
    /// The unfinished traceback of each rank.
    held: BTreeMap<u32, Vec<LogRecord>>,
    shown: VecDeque<LogRecord>,
    /// For each rank whose error was left out, the lines that followed the original.
    expected: BTreeMap<u32, VecDeque<String>>,
}

impl RepeatedErrors {
    /// Takes the next line, and returns the lines to show now.
    pub(crate) fn filter(&mut self, line: &LogRecord) -> Vec<LogRecord> {
        let text = without_rank(&line.text);
        let is_header = text.starts_with(TRACEBACK_HEADER);
        let expected = self
            .expected
            .get_mut(&line.rank)
            .and_then(VecDeque::pop_front);
        if !is_header && expected.is_some_and(|expected| expected == text) {
            return Vec::new();
        }
        self.expected.remove(&line.rank);

        let mut lines = self.held.remove(&line.rank).unwrap_or_default();
        let is_in_traceback = !lines.is_empty();
        lines.push(line.clone());
        let is_unfinished = is_header || is_in_traceback && text.starts_with(' ');
        if is_unfinished && lines.len() < MAX_HELD_LINES {
            self.held.insert(line.rank, lines);
            return Vec::new();
        }
        if (is_in_traceback || text.starts_with("error: "))
            && let Some(following) = self.find_original(&lines)
        {
            self.expected.insert(line.rank, following);
            return Vec::new();
        }
        self.shown.extend(lines.iter().cloned());
        let num_excess = self.shown.len().saturating_sub(MAX_SHOWN_LINES);
        self.shown.drain(..num_excess);
        lines
    }

    /// Returns the lines of the tracebacks that never ended.
    pub(crate) fn finish(&mut self) -> Vec<LogRecord> {
        std::mem::take(&mut self.held)
            .into_values()
            .flatten()
            .collect()
    }

    /// Iterates over the last lines that were shown.
    pub(crate) fn visible_lines(&self) -> impl Iterator<Item = &str> {
        let last = self.shown.iter().rev().take(NUM_VISIBLE_LINES);
        last.map(|line| without_rank(&line.text))
    }

    /// If another rank of the same world has shown this error, returns its next lines.
    fn find_original(&mut self, error: &[LogRecord]) -> Option<VecDeque<String>> {
        let is_copy = |(a, b): (&LogRecord, &LogRecord)| {
            a.rank != b.rank
                && a.generation == b.generation
                && without_rank(&a.text) == without_rank(&b.text)
        };
        let shown = self.shown.make_contiguous();
        let mut windows = shown.windows(error.len());
        let start = windows.rposition(|window| window.iter().zip(error).all(is_copy))?;
        let later = shown[start + error.len()..].iter();
        let following = later.filter(|line| line.rank == shown[start].rank);
        let texts = following.map(|line| without_rank(&line.text).to_owned());
        Some(texts.take(MAX_FOLLOWING_LINES).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the shown lines, each after its rank.
    fn shown(lines: &[(u32, &str)]) -> Vec<String> {
        let mut errors = RepeatedErrors::default();
        let mut shown = Vec::new();
        for &(rank, text) in lines {
            let text = text.replace("TRACE", TRACEBACK_HEADER);
            shown.extend(errors.filter(&LogRecord {
                rank,
                text,
                ..LogRecord::default()
            }));
        }
        shown.extend(errors.finish());
        let describe = |line: &LogRecord| {
            format!(
                "{} {}",
                line.rank,
                line.text.replace(TRACEBACK_HEADER, "TRACE")
            )
        };
        shown.iter().map(describe).collect()
    }

    #[test]
    fn interleaved_copies_of_a_traceback_are_shown_once() {
        let lines = [
            (0, "TRACE"),
            (1, "TRACE"),
            (1, " a.py"),
            (0, " a.py"),
            (1, "Error"),
            (1, "hint"),
            (0, "Error"),
            (0, "hint"),
            (0, "own"),
        ];
        assert_eq!(
            shown(&lines),
            ["1 TRACE", "1  a.py", "1 Error", "1 hint", "0 own"]
        );
        assert_eq!(shown(&[(0, "error: x"), (1, "error: x")]), ["0 error: x"]);
    }

    #[test]
    fn other_lines_are_all_shown() {
        let lines = [
            (0, "same"),
            (1, "same"),
            (0, "TRACE"),
            (0, "Error"),
            (0, "TRACE"),
            (0, "Error"),
            (1, "TRACE"),
            (1, "Other"),
            (1, "TRACE"),
            (1, " cut"),
        ];
        assert_eq!(
            shown(&lines),
            lines.map(|(rank, text)| format!("{rank} {text}"))
        );
    }
}
