//! Text input: decoding, and splitting into numbered lines. An encoding is never guessed. It comes
//! from a byte-order mark, or else from `data.encoding`, and is otherwise UTF-8.

mod utf8_counts;

use std::io::Read;
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};
use muster_cluster::job::JobDraft;

use self::utf8_counts::Utf8Counts;
use crate::binary_table::BinaryTable;
use crate::decompress::{self, read_up_to};
use crate::error::{DataError, quoted};
use crate::keys;
use crate::source::Source;

/// The number of bytes decoded at a time.
const CHUNK_BYTES: usize = 1 << 16;

/// The labels that an error suggests besides windows-1252.
const OTHER_LABELS: &str = "windows-1251 for Cyrillic, gbk for Simplified Chinese, big5 for \
                            Traditional Chinese, or shift_jis for Japanese";

/// Reads the label in `data.encoding`.
///
/// # Errors
/// Returns an error if the label is unknown.
pub(crate) fn parse_hint(draft: &JobDraft) -> Result<Option<String>, String> {
    let label = draft.text(keys::ENCODING);
    label.map(for_label).transpose()?;
    Ok(label.map(str::to_owned))
}

fn for_label(label: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label_no_replacement(label.as_bytes()).ok_or_else(|| {
        format!(
            "unknown encoding {}; expected a WHATWG label such as \"utf-8\", \"windows-1252\" or \
             \"shift_jis\"",
            quoted(label)
        )
    })
}

/// Returns the encoding that a user has named for the file at `path`, or else UTF-8.
///
/// # Errors
/// Returns an error if the label is unknown.
pub(crate) fn named(path: &Path, label: Option<&str>) -> Result<&'static Encoding, DataError> {
    let encoding = label.map_or(Ok(UTF_8), for_label);
    encoding.map_err(|problem| DataError::unsuitable(path, problem))
}

/// Looks up an encoding by the name recorded in a job's parse settings (`data.reading`).
///
/// # Errors
/// Returns an error if the name is unknown.
pub(crate) fn lookup(path: &Path, name: &str) -> Result<&'static Encoding, DataError> {
    Encoding::for_label(name.as_bytes()).ok_or_else(|| {
        let name = quoted(name);
        let problem =
            format!("data.reading specifies the unknown encoding {name}; remove data.reading");
        DataError::unsuitable(path, problem)
    })
}

/// Returns the label of the encoding in a job's `data.reading`, if it records one.
#[must_use]
pub fn stored_encoding(parse_settings: &str) -> Option<String> {
    let settings: serde_json::Value = serde_json::from_str(parse_settings).ok()?;
    settings.get("encoding")?.as_str().map(str::to_owned)
}

/// Returns the encoding of a file's byte-order mark, or else the one that `label` names, or else
/// UTF-8.
///
/// # Errors
/// Returns an error if the label is unknown or contradicts the file, or the file is unreadable or
/// is not text.
pub(crate) fn select(
    source: Source<'_>,
    label: Option<&str>,
) -> Result<&'static Encoding, DataError> {
    let path = source.path;
    let named = named(path, label)?;
    let mut head = vec![0; CHUNK_BYTES];
    let length = read_up_to(&mut *decompress::open(source)?.bytes, &mut head);
    head.truncate(length.map_err(|error| DataError::io(path, error))?);
    // The mark of UTF-32 begins like that of UTF-16.
    if head.starts_with(b"\xff\xfe\0\0") {
        return Err(DataError::row(
            path,
            1,
            "the file is UTF-32; save it as UTF-8",
        ));
    }
    let encoding = match Encoding::for_bom(&head) {
        Some((encoding, _)) => encoding,
        // Such a table has been converted to text.
        None if BinaryTable::detect(path).is_some() => UTF_8,
        None => named,
    };
    if encoding == UTF_16LE || encoding == UTF_16BE {
        return Ok(encoding);
    }
    if let Some(label) = utf16_label(&head) {
        let problem = format!(
            "the file looks like UTF-16 without a byte-order mark; save it as UTF-8, or {}",
            how_to_name(label)
        );
        return Err(DataError::row(path, 1, problem));
    }
    if head.iter().filter(|byte| is_control(**byte)).count() * 100 > head.len() {
        let problem = "this is not a text file; expected text, or token ids with data.format = \
                       \"tokens\"; if it is UTF-16 without a byte-order mark, save it as UTF-8";
        return Err(DataError::unsuitable(path, problem));
    }
    // A code page would garble such a file without an error.
    if encoding != UTF_8 && Utf8Counts::of(source)?.rules_out(encoding) {
        let name = encoding.name();
        let problem = format!(
            "the file is UTF-8, not {name}; remove data.encoding or --encoding, or restore the \
             original file to resume a job that started with it"
        );
        return Err(DataError::row(path, 1, problem));
    }
    Ok(encoding)
}

/// Like [`select`], but also checks that the whole file is valid in that encoding.
///
/// # Errors
/// Returns the errors of [`select`], or one with the first invalid line.
pub(crate) fn validate(
    source: Source<'_>,
    label: Option<&str>,
) -> Result<&'static Encoding, DataError> {
    let encoding = select(source, label)?;
    let Some(line) = find_invalid_line(source, encoding)? else {
        return Ok(encoding);
    };
    let problem = describe_invalid_line(source, encoding)?;
    Err(DataError::row(source.path, line, problem))
}

/// Returns the number of the first line that is not valid in `encoding`.
pub(crate) fn find_invalid_line(
    source: Source<'_>,
    encoding: &'static Encoding,
) -> Result<Option<u64>, DataError> {
    let mut text = TextDecoder::new(decompress::open(source)?.bytes, encoding);
    let mut chunk = Vec::new();
    // Lines end in LF, CRLF or CR, so the more frequent byte counts them.
    let mut num_line_feeds = 0;
    let mut num_returns = 0;
    loop {
        chunk.clear();
        let result = text.read_more(&mut chunk);
        num_line_feeds += memchr::memchr_iter(b'\n', &chunk).count() as u64;
        num_returns += memchr::memchr_iter(b'\r', &chunk).count() as u64;
        match result {
            Ok(()) if chunk.is_empty() => return Ok(None),
            Ok(()) => {}
            Err(TextError::Io(error)) => return Err(DataError::io(source.path, error)),
            Err(TextError::Malformed(_)) => return Ok(Some(1 + num_line_feeds.max(num_returns))),
        }
    }
}

/// Returns the message for a line that is not valid in `encoding`. It suggests no code page that
/// would garble the file's other lines.
pub(crate) fn describe_invalid_line(
    source: Source<'_>,
    encoding: &'static Encoding,
) -> Result<String, DataError> {
    if encoding == UTF_8 && Utf8Counts::of(source)?.has_utf8_text() {
        return Ok(format!(
            "this line is not valid UTF-8, unlike other text in the file; retype it, and save the \
             file as UTF-8. If the whole file is in a Cyrillic or East Asian code page, {}",
            how_to_name(OTHER_LABELS)
        ));
    }
    let labels = format!("windows-1252 for Western European text, {OTHER_LABELS}");
    Ok(format!(
        "this line is not valid {}; save the file as UTF-8, or {}",
        encoding.name(),
        how_to_name(&labels)
    ))
}

fn how_to_name(labels: &str) -> String {
    format!(
        "name its encoding with --set data.encoding=LABEL (--encoding with init, predict and \
         evaluate): {labels}"
    )
}

/// Decodes a file that is UTF-8 or has a byte-order mark, such as a job file. Converts classic Mac
/// line endings to newlines.
///
/// # Errors
/// Returns an error with the location of the problem for any other file.
pub fn decode_text(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, is_invalid) = UTF_8.decode(bytes);
    if encoding == UTF_8 && utf16_label(bytes).is_some() {
        let problem = "the file looks like UTF-16 without a byte-order mark; save it as UTF-8";
        return Err(problem.to_owned());
    }
    let text = if text.contains('\n') {
        text.into_owned()
    } else {
        text.replace('\r', "\n")
    };
    if is_invalid {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next();
        let line = 1 + valid.unwrap_or_default().matches('\n').count();
        let name = encoding.name();
        return Err(format!(
            "line {line} is not valid {name}; save the file as UTF-8"
        ));
    }
    Ok(text)
}

/// Whether a byte indicates binary data: a control character other than white space or the escape
/// character of terminal colours.
fn is_control(byte: u8) -> bool {
    byte < 0x20 && !b"\t\n\x0b\x0c\r\x1b".contains(&byte)
}

/// Returns the label that an error suggests for text with the zero bytes of UTF-16. Most Western
/// characters have one, which is always first or always second.
fn utf16_label(head: &[u8]) -> Option<&'static str> {
    let pairs = head.as_chunks::<2>().0;
    let zeros = |side: usize| pairs.iter().filter(|pair| pair[side] == 0).count();
    match (zeros(0), zeros(1)) {
        (0, second) if second * 2 > pairs.len() => Some("utf-16le"),
        (first, 0) if first * 2 > pairs.len() => Some("utf-16be"),
        _ => None,
    }
}

/// A stream that decodes to UTF-8. A byte-order mark overrides the encoding, and is stripped.
pub(crate) struct TextDecoder {
    bytes: Box<dyn Read>,
    decoder: Decoder,
    raw: Vec<u8>,
    /// The undecoded part of `raw`.
    pending: std::ops::Range<usize>,
    is_eof: bool,
}

/// The maximum line length in bytes, which fits a row with the maximum number of features.
const MAX_LINE_BYTES: usize = 1 << 27;

/// An error while decoding text.
pub(crate) enum TextError {
    Io(std::io::Error),
    /// The text has bytes that are not valid in this encoding.
    Malformed(&'static Encoding),
}

impl TextDecoder {
    pub(crate) fn new(bytes: Box<dyn Read>, encoding: &'static Encoding) -> Self {
        Self {
            bytes,
            decoder: encoding.new_decoder(),
            raw: vec![0; CHUNK_BYTES],
            pending: 0..0,
            is_eof: false,
        }
    }

    /// Appends the next decoded chunk to `out`. Appends nothing at the end of the input. Before
    /// it reports invalid bytes, it appends the text that precedes them.
    pub(crate) fn read_more(&mut self, out: &mut Vec<u8>) -> Result<(), TextError> {
        let start = out.len();
        while out.len() == start && !(self.is_eof && self.pending.is_empty()) {
            if self.pending.is_empty() {
                let read = read_up_to(&mut *self.bytes, &mut self.raw).map_err(TextError::Io)?;
                self.pending = 0..read;
                self.is_eof = read < self.raw.len();
            }
            let source = &self.raw[self.pending.clone()];
            let capacity = self
                .decoder
                .max_utf8_buffer_length_without_replacement(source.len());
            out.resize(start + capacity.unwrap_or(3 * CHUNK_BYTES).max(16), 0);
            let (result, read, written) = self.decoder.decode_to_utf8_without_replacement(
                source,
                &mut out[start..],
                self.is_eof,
            );
            out.truncate(start + written);
            self.pending.start += read;
            match result {
                DecoderResult::InputEmpty | DecoderResult::OutputFull => {}
                DecoderResult::Malformed(..) => {
                    return Err(TextError::Malformed(self.decoder.encoding()));
                }
            }
            if self.is_eof && result == DecoderResult::InputEmpty {
                break;
            }
        }
        Ok(())
    }
}

/// Splits text into lines, accepting LF, CRLF and CR line endings.
pub(crate) struct Lines {
    text: TextDecoder,
    buffer: Vec<u8>,
    start: usize,
    /// The 1-based number of the line returned last.
    pub(crate) line_number: u64,
    is_eof: bool,
}

impl Lines {
    pub(crate) fn new(text: TextDecoder) -> Self {
        Self {
            text,
            buffer: Vec::new(),
            start: 0,
            line_number: 0,
            is_eof: false,
        }
    }

    /// Returns the next line as UTF-8 without its line ending, or `None` at the end of the input.
    pub(crate) fn next(&mut self) -> Result<Option<&[u8]>, TextError> {
        let mut scanned = 0;
        loop {
            let rest = &self.buffer[self.start + scanned..];
            let end =
                memchr::memchr2(b'\n', b'\r', rest).map(|offset| self.start + scanned + offset);
            // A trailing carriage return may be the first half of a CRLF.
            let needs_more = match end {
                Some(end) => self.buffer[end] == b'\r' && end + 1 == self.buffer.len(),
                None => true,
            };
            if needs_more && !self.is_eof {
                if self.buffer.len() - self.start > MAX_LINE_BYTES {
                    let problem = format!(
                        "line {} is longer than 128 MiB; expected one table row per line",
                        self.line_number + 1
                    );
                    return Err(TextError::Io(std::io::Error::other(problem)));
                }
                scanned = end.unwrap_or(self.buffer.len()) - self.start;
                self.buffer.drain(..self.start);
                self.start = 0;
                let length = self.buffer.len();
                self.text.read_more(&mut self.buffer)?;
                self.is_eof = self.buffer.len() == length;
                continue;
            }
            let line_start = self.start;
            let (end, next) = match end {
                Some(end) if self.buffer[end..].starts_with(b"\r\n") => (end, end + 2),
                Some(end) => (end, end + 1),
                None if line_start == self.buffer.len() => return Ok(None),
                None => (self.buffer.len(), self.buffer.len()),
            };
            self.start = next;
            self.line_number += 1;
            return Ok(Some(&self.buffer[line_start..end]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_file_is_utf8_or_has_a_byte_order_mark() {
        let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in ["a\né".into(), "\u{feff}a\ré".into(), utf16("\u{feff}a\né")] {
            assert_eq!(decode_text(&bytes).as_deref(), Ok("a\né"));
        }
        for (bytes, expected) in [
            (b"a\n\xe9\n".to_vec(), "line 2 is not valid UTF-8; save"),
            (utf16("a = 1"), "UTF-16 without a byte-order mark"),
        ] {
            let problem = decode_text(&bytes).expect_err(expected);
            assert!(problem.contains(expected), "{problem}");
        }
    }

    #[test]
    fn no_remedy_garbles_a_file_in_another_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (bytes, label, expected) in [
            (
                &b"caf\xc3\xa9\n\xa0\n"[..],
                None,
                ":2: this line is not valid UTF-8, unlike",
            ),
            (
                b"\xa0\n\xa0\xa0\ncaf\xc3\xa9\n",
                None,
                ":1: this line is not valid UTF-8, unlike",
            ),
            (
                b"\xa0 \xc3\xa9t\xc3\xa9",
                None,
                ":1: this line is not valid UTF-8, unlike",
            ),
            (
                b"\xef\xbb\xbf\xe9t\xe9\n",
                None,
                ":1: this line is not valid UTF-8, unlike",
            ),
            (
                b"\xa0\n\xc3\xa9t\xc3\xa9\n",
                Some("latin1"),
                "is UTF-8, not windows-1252; remove",
            ),
            (
                b"a\n\xc3\xa9\xe9\n",
                None,
                ":2: this line is not valid UTF-8; save",
            ),
            (
                b"caf\xc3\xa9\n",
                Some("latin1"),
                "is UTF-8, not windows-1252; remove",
            ),
            (b"\xff\xfe\0\0a\0\0\0", None, "is UTF-32"),
        ] {
            std::fs::write(&file, bytes).unwrap();
            let problem = validate(file.path().into(), label).unwrap_err().to_string();
            assert!(problem.contains(expected), "{problem}");
        }
    }

    #[test]
    fn one_utf8_line_keeps_the_error_from_suggesting_windows_1252() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let bytes = [&b"K\xf6ln\n".repeat(200)[..], "Köln\n".as_bytes()].concat();
        std::fs::write(&file, bytes).unwrap();
        let problem = validate(file.path().into(), None).unwrap_err().to_string();
        assert!(problem.contains("unlike other text"), "{problem}");
        assert!(!problem.contains("1252"), "{problem}");
    }

    #[test]
    fn code_page_whose_words_are_valid_utf8_by_chance_is_accepted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // In GBK, the first character is valid UTF-8, and the second is not.
        let text = "女\n".repeat(9) + "男\n";
        std::fs::write(&file, encoding_rs::GBK.encode(&text).0).unwrap();
        let problem = validate(file.path().into(), None).unwrap_err().to_string();
        assert!(problem.contains("gbk for Simplified Chinese"), "{problem}");
        let encoding = validate(file.path().into(), Some("gbk")).unwrap();
        assert_eq!(encoding, encoding_rs::GBK);
    }

    #[test]
    fn endless_line_is_rejected() {
        let text = TextDecoder::new(Box::new(std::io::repeat(b'a')), UTF_8);
        let Err(TextError::Io(problem)) = Lines::new(text).next() else {
            panic!("expected an error for an endless line");
        };
        assert!(
            problem.to_string().starts_with("line 1 is longer than"),
            "{problem}"
        );
    }
}
