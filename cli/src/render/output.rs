//! Printing: results go to standard output, remarks to standard error. Neither panics when nobody
//! reads.

use std::io::{self, IsTerminal as _, Write};

/// Prints a remark to standard error. `eprintln!` would panic where nobody reads it or the disk
/// behind it is full, and neither is a reason to stop the command.
pub(crate) fn eprint_line(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// Prints lines; false when nobody reads any more, such as behind `| head`.
pub(crate) fn print_lines(lines: impl IntoIterator<Item = String>) -> bool {
    let mut stdout = std::io::stdout().lock();
    lines
        .into_iter()
        .all(|line| writeln!(stdout, "{line}").is_ok())
}

/// A text of a person or a file, with nothing in it that a terminal obeys.
pub(crate) fn plain(text: &str) -> String {
    let shown = |letter: char| match letter.is_control() {
        true => letter.escape_debug().to_string(),
        false => letter.to_string(),
    };
    text.chars().map(shown).collect()
}

/// Standard output for what a model gives: as it is into files and pipes, and as [`plain`] lines on a terminal.
pub(crate) struct Results {
    /// On a terminal: the beginning of a character.
    begun: Option<Vec<u8>>,
}

impl Results {
    pub(crate) fn new() -> Self {
        Self {
            begun: io::stdout().is_terminal().then(Vec::new),
        }
    }
}

impl Write for Results {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(begun) = &mut self.begun else {
            return io::stdout().write(bytes);
        };
        begun.extend(bytes);
        io::stdout().write_all(take_text(begun).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

/// Takes all bytes but those at the end that may still become a character.
fn take_text(bytes: &mut Vec<u8>) -> String {
    let open = bytes
        .utf8_chunks()
        .last()
        .map_or(0, |chunk| chunk.invalid().len());
    let whole: Vec<u8> = bytes.drain(..bytes.len() - open).collect();
    let text = String::from_utf8_lossy(&whole)
        .replace('\r', "")
        .replace('\t', "    ");
    text.split('\n').map(plain).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_gets_whole_characters_and_no_commands() {
        let mut begun = Vec::new();
        let shown = b"\xc3\xa9\x1b[2J\xff\n".map(|byte| {
            begun.push(byte);
            take_text(&mut begun)
        });
        assert_eq!(shown.concat(), "\u{e9}\\u{1b}[2J\u{fffd}\n");
    }
}
