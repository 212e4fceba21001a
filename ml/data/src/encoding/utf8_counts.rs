//! Counts how much of a file is valid UTF-8, so that a code page is neither suggested nor accepted
//! for a file that it would garble.

use std::io::{BufRead as _, BufReader, Read as _};

use crate::decompress;
use crate::error::DataError;
use crate::source::Source;

/// A longer line counts as several, which bounds the memory.
const MAX_LINE_BYTES: u64 = 1 << 20;

/// A few percent of the lines in an East Asian code page are valid UTF-8 by chance.
const MAX_INVALID_LINES_PER_VALID_LINE: u64 = 10;

/// The characters and lines of a file that are not ASCII.
#[derive(Default)]
pub(super) struct Utf8Counts {
    has_bom: bool,
    num_valid_chars: u64,
    num_invalid_chars: u64,
    num_valid_lines: u64,
    num_invalid_lines: u64,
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
        if num_invalid == 0 {
            self.num_valid_lines += 1;
        } else {
            self.num_invalid_lines += 1;
        }
    }

    /// Whether the file is UTF-8, perhaps with damage. A stricter test would refuse to resume stored
    /// jobs that read such a file as a code page.
    pub(super) fn is_mostly_valid(&self) -> bool {
        self.num_valid_chars > self.num_invalid_chars
    }

    /// Whether at least a part of the file is UTF-8.
    pub(super) fn has_utf8_text(&self) -> bool {
        self.has_bom
            || self.is_mostly_valid()
            || self.num_valid_lines * MAX_INVALID_LINES_PER_VALID_LINE >= self.num_invalid_lines
    }
}
