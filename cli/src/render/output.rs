//! Printing helpers. Results go to stdout and diagnostics to stderr. Neither panics on a closed
//! pipe.

use std::io::{self, IsTerminal as _, Write};

/// Prints a line to stderr. `eprintln!` would panic on a closed pipe or a full disk, and neither
/// should stop the command.
pub(crate) fn eprint_line(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// Prints lines to stdout. Returns false if the output is closed, as with `| head`.
pub(crate) fn print_lines(lines: impl IntoIterator<Item = String>) -> bool {
    let mut stdout = std::io::stdout().lock();
    lines
        .into_iter()
        .all(|line| writeln!(stdout, "{line}").is_ok())
}

/// Escapes the control characters in untrusted text, so that it is safe to print to a terminal.
pub(crate) fn escape_control_chars(text: &str) -> String {
    let escaped = |c: char| match c.is_control() {
        true => c.escape_debug().to_string(),
        false => c.to_string(),
    };
    text.chars().map(escaped).collect()
}

/// A stdout writer for model output. Writes raw bytes to files and pipes, and escapes control
/// characters on a terminal.
pub(crate) struct ModelOutput {
    /// The bytes of an incomplete UTF-8 character, or `None` if stdout is not a terminal.
    pending: Option<Vec<u8>>,
}

impl ModelOutput {
    pub(crate) fn new() -> Self {
        Self {
            pending: io::stdout().is_terminal().then(Vec::new),
        }
    }
}

impl Write for ModelOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(pending) = &mut self.pending else {
            return io::stdout().write(bytes);
        };
        pending.extend(bytes);
        io::stdout().write_all(drain_text(pending).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

/// Drains and escapes all bytes except a trailing incomplete UTF-8 character.
fn drain_text(bytes: &mut Vec<u8>) -> String {
    let incomplete_len = bytes
        .utf8_chunks()
        .last()
        .map_or(0, |chunk| chunk.invalid().len());
    let complete: Vec<u8> = bytes.drain(..bytes.len() - incomplete_len).collect();
    let text = String::from_utf8_lossy(&complete)
        .replace('\r', "")
        .replace('\t', "    ");
    text.split('\n')
        .map(escape_control_chars)
        .collect::<Vec<_>>()
        .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_output_has_complete_characters_and_no_escape_codes() {
        let mut pending = Vec::new();
        let escaped = b"\xc3\xa9\x1b[2J\xff\n".map(|byte| {
            pending.push(byte);
            drain_text(&mut pending)
        });
        assert_eq!(escaped.concat(), "\u{e9}\\u{1b}[2J\u{fffd}\n");
    }
}
