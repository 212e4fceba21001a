//! Printing helpers. Results go to stdout and diagnostics to stderr. No helper panics on a closed
//! pipe. Control characters are escaped here, so that no command can forget to escape them.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

pub(crate) use muster_runs::text::{escape_control_chars, shell_quote};

/// Whether the terminal shows a line of [`print_transient`]. It changes only while stdout is locked.
static HAS_TRANSIENT_LINE: AtomicBool = AtomicBool::new(false);

/// Prints a line to stderr. `eprintln!` would panic on a closed pipe or a full disk, and neither
/// should stop the command. A downloaded file is named by its URL instead of its path in the cache.
pub(crate) fn eprint_line(text: &str) {
    let text = muster_storage::local_copy::with_origins(text);
    // Locking stdout in any other case could wait for a full pipe.
    let _stdout = HAS_TRANSIENT_LINE
        .load(Ordering::Relaxed)
        .then(stdout_at_empty_line);
    let _ = writeln!(std::io::stderr().lock(), "{}", escape_lines(&text));
}

/// Like [`eprint_line`], but prints each line once, even if the command covers several jobs.
pub(crate) fn eprint_once(text: &str) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    if printed.insert(text.to_owned()) {
        eprint_line(text);
    }
}

/// Prints lines to stdout. Returns false if the output is closed, as with `| head`.
pub(crate) fn print_lines(lines: impl IntoIterator<Item = String>) -> bool {
    print_verbatim(lines.into_iter().map(|line| escape_lines(&line)))
}

/// Like [`print_lines`], for plots and stored program output. A terminal receives their colors but
/// no other control sequences. A file or pipe receives the text unchanged.
pub(crate) fn print_colored(lines: impl IntoIterator<Item = String>) -> bool {
    if io::stdout().is_terminal() {
        print_verbatim(lines.into_iter().map(|line| escape_except_colors(&line)))
    } else {
        print_verbatim(lines)
    }
}

/// Like [`print_lines`], without escaping. Only for the output of a program that the user runs in
/// the foreground.
pub(crate) fn print_verbatim(lines: impl IntoIterator<Item = String>) -> bool {
    let mut stdout = stdout_at_empty_line();
    lines
        .into_iter()
        .all(|line| writeln!(stdout, "{line}").is_ok())
}

/// Like [`print_verbatim`], but on a terminal, the next line replaces this one.
pub(crate) fn print_transient(line: &str) {
    let mut stdout = stdout_at_empty_line();
    if stdout.is_terminal() && has_cursor_control() {
        // Line wrapping is turned off, because only one row can be erased.
        let _ = write!(stdout, "\x1b[?7l{line}\x1b[?7h\r").and_then(|()| stdout.flush());
        HAS_TRANSIENT_LINE.store(true, Ordering::Relaxed);
    } else {
        let _ = writeln!(stdout, "{line}");
    }
}

/// Like [`print_verbatim`], but on a terminal, the user types on the same line.
pub(crate) fn print_prompt(text: &str) {
    let is_echoed = io::stdin().is_terminal();
    let mut stdout = stdout_at_empty_line();
    let end = if is_echoed && stdout.is_terminal() {
        ""
    } else {
        "\n"
    };
    let _ = write!(stdout, "{text}{end}").and_then(|()| stdout.flush());
}

/// Locks stdout, and erases the transient line if there is one.
fn stdout_at_empty_line() -> io::StdoutLock<'static> {
    let mut stdout = io::stdout().lock();
    if HAS_TRANSIENT_LINE.swap(false, Ordering::Relaxed) {
        let _ = write!(stdout, "\r\x1b[K").and_then(|()| stdout.flush());
    }
    stdout
}

/// Whether `TERM` names a terminal that can move its cursor.
pub(crate) fn has_cursor_control() -> bool {
    std::env::var_os("TERM").is_some_and(|name| !name.is_empty() && name != "dumb")
}

/// Returns the number of columns of the terminal, or `None` if stdout is not a terminal.
pub(crate) fn terminal_width() -> Option<usize> {
    let size = io::stdout()
        .is_terminal()
        .then(ratatui::crossterm::terminal::size)?;
    let (columns, _) = size.ok()?;
    (columns > 0).then_some(columns.into())
}

/// Escapes untrusted text for the content of an HTML or SVG element. Not for attribute values.
pub(crate) fn escape_markup(text: &str) -> String {
    escape_control_chars(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

/// Escapes control characters other than line feeds and tabs. JSON stays valid and keeps its value.
pub(crate) fn escape_lines(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\t' => escaped.push(c),
            _ if c < ' ' => escaped.extend(c.escape_debug()),
            // These characters may appear unescaped in JSON strings, so use JSON's escape syntax to
            // keep the text valid.
            '\x7f'..='\u{9f}' => escaped += &format!("\\u{:04x}", u32::from(c)),
            _ => escaped.push(c),
        }
    }
    escaped
}

/// Like [`escape_lines`], but keeps color sequences (SGR) and resets the color at the end.
fn escape_except_colors(text: &str) -> String {
    const CSI: &str = "\x1b[";
    let mut parts = text.split(CSI);
    let mut escaped = escape_lines(parts.next().unwrap_or_default());
    let mut reset = "";
    for part in parts {
        let command = part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';' || c == ':');
        if command.starts_with('m') {
            escaped += CSI;
            reset = if part.starts_with("0m") {
                ""
            } else {
                "\x1b[0m"
            };
        } else {
            escaped += &escape_lines(CSI);
        }
        escaped += &escape_lines(part);
    }
    escaped + reset
}

/// A stdout writer for model output and CSV. Writes raw bytes to files and pipes, and escapes
/// control characters on a terminal.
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

    #[test]
    fn escaped_lines_keep_their_layout_and_json_keeps_its_value() {
        let text = "a\tb\n\x1b[2J\r\\\u{9b}\x7f";
        assert_eq!(escape_lines(text), "a\tb\n\\u{1b}[2J\\r\\\\u009b\\u007f");
        let json = escape_lines(&serde_json::json!(text).to_string());
        assert!(!json.contains(char::is_control), "{json:?}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }

    #[test]
    fn colored_output_keeps_only_colors() {
        assert_eq!(escape_except_colors("plain"), "plain");
        assert_eq!(
            escape_except_colors("\x1b[1;31mred\x1b[2J\x1b]0;title\x07"),
            "\x1b[1;31mred\\u{1b}[2J\\u{1b}]0;title\\u{7}\x1b[0m"
        );
    }
}
