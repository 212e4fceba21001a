//! Splits text into rows, and rows into fields. Empty rows are skipped.

mod objects;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use csv_core::ReadRecordResult;
use serde_json::{Map, Value};

use super::cleanup::{Cleanup, is_spreadsheet_error};
use super::settings::Separator;
use crate::encoding::{Lines, TextError};
use crate::error::DataError;

/// A quoted field may span lines. A row longer than this many bytes is assumed to have an unclosed
/// quote.
const MAX_ROW_BYTES: usize = 1 << 22;

/// The maximum number of columns in any parser version: 2^24 features and a label.
pub(super) const MAX_FIELDS: usize = (1 << 24) + 1;

/// A row.
#[derive(Debug, Default)]
pub(super) struct Record {
    text: Vec<u8>,
    /// The start and end offsets of each field in `text`.
    fields: Vec<(usize, usize)>,
    /// The 1-based line on which the row starts.
    pub(super) line: u64,
    /// Whether the row is empty because it held totals.
    pub(super) is_total: bool,
}

impl Record {
    pub(super) fn len(&self) -> usize {
        self.fields.len()
    }

    /// Returns a field with surrounding white space trimmed.
    pub(super) fn field(&self, index: usize) -> &str {
        let (start, end) = self.fields[index];
        let bytes = self.text[start..end].trim_ascii();
        let text = std::str::from_utf8(bytes).unwrap_or_default();
        // Text copied from web pages can contain non-ASCII white space.
        if text.is_ascii() { text } else { text.trim() }
    }

    pub(super) fn fields(&self) -> impl ExactSizeIterator<Item = &str> {
        (0..self.len()).map(|index| self.field(index))
    }

    /// Replaces a field, if the row has it.
    pub(super) fn set_field(&mut self, index: usize, text: &str) {
        if let Some(field) = self.fields.get_mut(index) {
            *field = (self.text.len(), self.text.len() + text.len());
            self.text.extend_from_slice(text.as_bytes());
        }
    }

    /// Whether a quoted field spans several lines.
    pub(super) fn is_multiline(&self) -> bool {
        memchr::memchr(b'\n', &self.text).is_some()
    }

    /// Whether the row is empty and has no separators.
    pub(super) fn is_blank_line(&self) -> bool {
        self.len() <= 1 && self.is_empty()
    }

    /// Whether all fields are empty or contain only control characters, such as the DOS end-of-file
    /// marker or the zeros left by a power loss. Missing-value placeholders such as `-` count as
    /// content, because they may be classes.
    pub(super) fn is_empty(&self) -> bool {
        self.fields()
            .all(|field| field.bytes().all(|byte| byte < b' '))
    }
}

/// A row reader.
pub(super) struct Records {
    path: PathBuf,
    lines: Lines,
    separator: Separator,
    parser: csv_core::Reader,
    field_ends: Vec<usize>,
    /// The sorted keys of a JSON Lines file. If empty, they are taken from the first line.
    pub(super) keys: Vec<String>,
    pub(super) cleanup: Cleanup,
}

impl Records {
    pub(super) fn new(path: &Path, lines: Lines, separator: Separator) -> Self {
        let parser = csv_core::ReaderBuilder::new()
            .delimiter(separator.byte())
            .build();
        Self {
            path: path.to_owned(),
            lines,
            separator,
            parser,
            field_ends: vec![0; 64],
            keys: Vec::new(),
            cleanup: Cleanup::default(),
        }
    }

    /// Returns the number of the line after the last row read.
    pub(super) fn next_line(&self) -> u64 {
        self.lines.line_number + 1
    }

    /// Returns the sorted keys of the first lines of a JSON Lines file. Invalid lines are ignored.
    pub(super) fn into_json_keys(mut self, max_lines: u64) -> Vec<String> {
        let mut keys = BTreeSet::new();
        while self.lines.line_number < max_lines
            && let Ok(Some(line)) = self.lines.next()
        {
            let object: Map<String, Value> = serde_json::from_slice(line).unwrap_or_default();
            keys.extend(object.into_iter().map(|(key, _)| key));
        }
        keys.into_iter().collect()
    }

    /// Skips the lines before `line`.
    pub(super) fn skip_to(&mut self, line: u64) -> Result<(), DataError> {
        while self.lines.line_number + 1 < line {
            let next = self.lines.next();
            if next
                .map_err(|problem| text_error(&self.path, &problem, line))?
                .is_none()
            {
                break;
            }
        }
        Ok(())
    }

    /// Reads the next non-empty row. Returns `false` at the end of the file.
    pub(super) fn read(&mut self, record: &mut Record) -> Result<bool, DataError> {
        while self.read_next(record)? {
            if !record.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads the next row, even if it is empty.
    pub(super) fn read_next(&mut self, record: &mut Record) -> Result<bool, DataError> {
        let is_at_end = self
            .cleanup
            .end_line
            .is_some_and(|end| self.next_line() >= end);
        if is_at_end || !self.split_next(record)? {
            return Ok(false);
        }
        record.is_total = self.cleanup.total_lines.binary_search(&record.line).is_ok();
        if record.is_total {
            record.fields.fill((0, 0));
        }
        for index in &self.cleanup.note_columns {
            record.set_field(*index, "");
        }
        if self.cleanup.has_errors {
            for index in 0..record.len() {
                if is_spreadsheet_error(record.field(index)) {
                    record.set_field(index, "#N/A");
                }
            }
        }
        Ok(true)
    }

    fn split_next(&mut self, record: &mut Record) -> Result<bool, DataError> {
        record.text.clear();
        record.fields.clear();
        let line_number = self.lines.line_number + 1;
        let next = self.lines.next();
        let Some(line) = next.map_err(|problem| text_error(&self.path, &problem, line_number))?
        else {
            return Ok(false);
        };
        if self.separator == Separator::JsonLines {
            record.line = line_number;
            if !line.trim_ascii().is_empty() {
                let result = objects::parse_object(
                    line,
                    &mut self.keys,
                    &mut record.text,
                    &mut record.fields,
                );
                result.map_err(|problem| DataError::row(&self.path, line_number, problem))?;
            }
            return Ok(true);
        }
        let is_quoted = memchr::memchr(b'"', line).is_some();
        if !is_quoted {
            record.text.extend_from_slice(line);
            record.line = line_number;
            split_line(&record.text, self.separator, &mut record.fields);
            return Ok(true);
        }
        if self.separator == Separator::Whitespace {
            record.line = line_number;
            split_quoted_whitespace(line, record);
            return Ok(true);
        }
        let line = line.to_vec();
        record.line = line_number;
        self.read_quoted(line, record)?;
        Ok(true)
    }

    /// Reads a row that contains quotes and may continue on the following lines.
    fn read_quoted(&mut self, mut line: Vec<u8>, record: &mut Record) -> Result<(), DataError> {
        let unclosed_quote_error = |line| {
            DataError::row(
                &self.path,
                line,
                "a quote is opened here and never closed; close it, or write \"\" for a \
                 quote inside a quoted field",
            )
        };
        let mut num_bytes = 0;
        let mut num_fields = 0;
        let mut in_quotes = false;
        self.parser.reset();
        loop {
            in_quotes = trim_before_quotes(&mut line, self.separator.byte(), in_quotes);
            line.push(b'\n');
            let mut input = &line[..];
            while !input.is_empty() {
                if record.text.len() < num_bytes + input.len() + 1 {
                    record.text.resize(num_bytes + input.len() + 1, 0);
                }
                let (result, read, written, ends) = self.parser.read_record(
                    input,
                    &mut record.text[num_bytes..],
                    &mut self.field_ends[num_fields..],
                );
                input = &input[read..];
                num_bytes += written;
                num_fields += ends;
                match result {
                    ReadRecordResult::Record => {
                        record.text.truncate(num_bytes);
                        let mut start = 0;
                        for &end in &self.field_ends[..num_fields] {
                            record.fields.push((start, end));
                            start = end;
                        }
                        return Ok(());
                    }
                    ReadRecordResult::OutputEndsFull => {
                        self.field_ends.resize(2 * self.field_ends.len(), 0);
                    }
                    ReadRecordResult::InputEmpty
                    | ReadRecordResult::OutputFull
                    | ReadRecordResult::End => {}
                }
            }
            if num_bytes > MAX_ROW_BYTES {
                return Err(unclosed_quote_error(record.line));
            }
            match self.lines.next() {
                Ok(Some(next)) => line = next.to_vec(),
                Ok(None) => return Err(unclosed_quote_error(record.line)),
                Err(problem) => return Err(text_error(&self.path, &problem, record.line)),
            }
        }
    }
}

/// Removes spaces between a separator and an opening quote, which the parser would otherwise treat
/// as literal text. Returns whether the line ends inside quotes.
fn trim_before_quotes(line: &mut Vec<u8>, separator: u8, mut in_quotes: bool) -> bool {
    // The start of the current field, if the field has contained only spaces so far.
    let mut start = (!in_quotes).then_some(0);
    let mut end = 0;
    for offset in 0..line.len() {
        let byte = line[offset];
        if byte == b'"' {
            if let Some(start) = start.take() {
                end = start;
                in_quotes = true;
            } else {
                // A doubled quote inside quotes is an escaped quote.
                in_quotes = !in_quotes && end > 0 && line[end - 1] == b'"';
            }
        }
        line[end] = byte;
        end += 1;
        if !in_quotes && byte == separator {
            start = Some(end);
        } else if byte != b' ' {
            start = None;
        }
    }
    line.truncate(end);
    in_quotes
}

/// Splits a line without quotes.
fn split_line(line: &[u8], separator: Separator, fields: &mut Vec<(usize, usize)>) {
    if separator == Separator::Whitespace {
        let mut start = None;
        for (offset, byte) in line.iter().chain(b" ").enumerate() {
            match (start, byte.is_ascii_whitespace()) {
                (None, false) => start = Some(offset),
                (Some(first), true) => {
                    fields.push((first, offset));
                    start = None;
                }
                _ => {}
            }
        }
        return;
    }
    let mut start = 0;
    for end in memchr::memchr_iter(separator.byte(), line).take(MAX_FIELDS) {
        fields.push((start, end));
        start = end + 1;
    }
    fields.push((start, line.len()));
}

/// Splits a line at white space outside quotes, as in tables written by R.
fn split_quoted_whitespace(line: &[u8], record: &mut Record) {
    let mut in_quotes = false;
    let mut start = None;
    for byte in line.iter().chain(b" ") {
        let offset = record.text.len();
        match byte {
            b'"' => {
                in_quotes = !in_quotes;
                start.get_or_insert(offset);
            }
            blank if blank.is_ascii_whitespace() && !in_quotes => {
                if let Some(first) = start.take() {
                    record.fields.push((first, offset));
                }
            }
            other => {
                start.get_or_insert(offset);
                record.text.push(*other);
            }
        }
    }
}

/// Converts a read or decode failure at `line` into a [`DataError`].
pub(super) fn text_error(path: &Path, problem: &TextError, line: u64) -> DataError {
    match problem {
        TextError::Io(error) => {
            DataError::io(path, std::io::Error::new(error.kind(), error.to_string()))
        }
        TextError::Malformed(encoding) => {
            let name = encoding.name();
            let problem =
                format!("the text is not valid {name} from this line on; save the file as UTF-8");
            DataError::row(path, line, problem)
        }
    }
}
