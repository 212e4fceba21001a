//! Counts how much of a file is valid UTF-8, so that a code page is neither suggested nor accepted
//! for a file that it would garble.

use std::io::{BufRead as _, BufReader, Read as _};

use encoding_rs::{Encoding, WINDOWS_1252};

use crate::decompress;
use crate::error::DataError;
use crate::source::Source;

/// A longer line counts as several, which bounds the memory.
const MAX_LINE_BYTES: u64 = 1 << 20;

/// The characters and lines of a file that are not ASCII.
#[derive(Default)]
pub(super) struct Utf8Counts {
    has_bom: bool,
    num_valid_chars: u64,
    num_invalid_chars: u64,
    has_valid_line: bool,
}

impl Utf8Counts {
    pub(super) fn of(source: Source<'_>) -> Result<Self, DataError> {
        let io_error = |error| DataError::io(source.path, error);
        let mut bytes = BufReader::new(decompress::open(source)?.bytes);
        let head = bytes.fill_buf().map_err(io_error)?;
        let mut counts = Self {
            has_bom: head.starts_with(b"\xef\xbb\xbf"),
            ..Self::default()
        };
        let mut line = Vec::new();
        loop {
            line.clear();
            let mut limited = bytes.by_ref().take(MAX_LINE_BYTES);
            if limited.read_until(b'\n', &mut line).map_err(io_error)? == 0 {
                return Ok(counts);
            }
            if !line.is_ascii() {
                counts.add(&line);
            }
        }
    }

    fn add(&mut self, line: &[u8]) {
        let mut num_invalid = 0;
        for chunk in line.utf8_chunks() {
            let valid = chunk.valid().chars().filter(|letter| !letter.is_ascii());
            self.num_valid_chars += valid.count() as u64;
            num_invalid += u64::from(!chunk.invalid().is_empty());
        }
        self.num_invalid_chars += num_invalid;
        self.has_valid_line |= num_invalid == 0;
    }

    /// Whether the file is UTF-8, perhaps with damage, rather than `code_page`. Both margins let
    /// stored jobs resume, whose files may have as many valid characters as invalid ones.
    pub(super) fn rules_out(&self, code_page: &'static Encoding) -> bool {
        // Common Cyrillic and East Asian words are valid UTF-8 by chance, unlike Western ones.
        let margin = if code_page == WINDOWS_1252 { 1 } else { 20 };
        self.num_valid_chars > margin * self.num_invalid_chars
    }

    /// Whether windows-1252 would garble some of the file.
    pub(super) fn has_utf8_text(&self) -> bool {
        self.has_bom || self.has_valid_line || self.rules_out(WINDOWS_1252)
    }
}
