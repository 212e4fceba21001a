//! The errors of a job file: one line per problem, written for the file's author.
//!
//! No code branches on these errors, so they are plain strings. Input that they echo is quoted,
//! shortened and stripped of control characters, so that each message stays on one line in any
//! terminal.

use std::fmt;

use super::lookalikes::escape_note;

/// The problems in a job file, in the order in which they were found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Error {
    lines: Vec<String>,
}

impl Error {
    /// The maximum number of problems reported. Users fix the first ones first, and a file with a
    /// million bad lines costs no more than one with twenty.
    pub const MAX_LINES: usize = 20;

    /// Returns one line per problem: the location, what is wrong, what was expected and what to do.
    #[must_use]
    pub fn lines(&self) -> &[String] {
        &self.lines
    }

    /// Creates an error with one problem.
    #[must_use]
    pub fn new(location: &str, message: impl fmt::Display) -> Self {
        let mut error = Self::default();
        error.push(location, message);
        error
    }

    pub(crate) fn push(&mut self, location: &str, message: impl fmt::Display) {
        if !self.is_full() {
            let line = one_line(&format!("{location}: {message}"));
            let note = escape_note(&line).unwrap_or_default();
            self.lines.push(line + &note);
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.lines.len() == Self::MAX_LINES
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(crate) fn or<T>(self, value: T) -> Result<T, Self> {
        if self.is_empty() {
            Ok(value)
        } else {
            Err(self)
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.lines.join("\n"))
    }
}

impl std::error::Error for Error {}

/// Returns `text` quoted and shortened, with terminal control characters escaped.
pub(crate) fn quoted(text: &str) -> String {
    format!("{:?}", shortened(text))
}

/// Like [`quoted`], but without the quotes. Used for key and section names.
pub(crate) fn escaped(text: &str) -> String {
    shortened(text).escape_debug().to_string()
}

fn shortened(text: &str) -> String {
    const MAX_CHARS: usize = 60;
    let mut short: String = text.chars().take(MAX_CHARS).collect();
    if short.len() < text.len() {
        short.push_str("...");
    }
    short
}

fn one_line(text: &str) -> String {
    let escape = |c: char| {
        if c.is_control() {
            c.escape_default().to_string()
        } else {
            c.to_string()
        }
    };
    text.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echoed_input_stays_on_one_line() {
        let mut error = Error::new("a\nb.toml", quoted("\u{1b}[2J\u{202e}\n"));
        error.push("c", escaped(&"x".repeat(1_000_000)));
        let expected = format!(
            "a\\nb.toml: \"\\u{{1b}}[2J\\u{{202e}}\\n\" (\\u{{202e}} is an invisible formatting \
             character)\nc: {}...",
            "x".repeat(60)
        );
        assert_eq!(error.to_string(), expected);
    }
}
