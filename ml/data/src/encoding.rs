//! Text input: encoding detection, decoding, and splitting into numbered lines.

use std::collections::HashSet;
use std::io::Read;
use std::path::Path;

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{
    BIG5, Decoder, DecoderResult, EUC_JP, EUC_KR, Encoding, GBK, SHIFT_JIS, UTF_8, UTF_16BE,
    UTF_16LE,
};

use crate::decompress::{self, read_up_to};
use crate::error::{DataError, quoted};
use crate::source::Source;

/// The number of bytes decoded at a time.
const CHUNK_BYTES: usize = 1 << 16;

/// Detects a file's encoding. Checks for a byte-order mark, for the zero bytes of UTF-16, and for
/// valid UTF-8. If none applies, picks the most likely code page. Reads the whole file unless it is
/// UTF-16.
///
/// # Errors
/// Returns an error if the file is unreadable, is not text, or is UTF-8 except for a few bytes. In
/// the last case no code page fits the whole file, and the error gives the line of the first
/// invalid byte.
pub(crate) fn detect_encoding<'a>(
    source: impl Into<Source<'a>>,
) -> Result<&'static Encoding, DataError> {
    let source: Source<'_> = source.into();
    let path = source.path;
    match detect_encoding_lossy(source)? {
        (encoding, None) => Ok(encoding),
        (_, Some(line)) => {
            let problem = "this line has an invalid byte in an otherwise UTF-8 file; retype the character \
                 and save the file as UTF-8";
            Err(DataError::row(path, line, problem))
        }
    }
}

/// Like [`detect_encoding`], but accepts a file that is mostly UTF-8, and also returns the number
/// of its first invalid line.
///
/// # Errors
/// Returns an error if the file is unreadable, is not text, or has several plausible encodings.
pub(crate) fn detect_encoding_lossy<'a>(
    source: impl Into<Source<'a>>,
) -> Result<(&'static Encoding, Option<u64>), DataError> {
    let source: Source<'_> = source.into();
    let path = source.path;
    let mut bytes = decompress::open(source)?.bytes;
    let io_error = |error| DataError::io(path, error);
    let mut chunk = vec![0; CHUNK_BYTES];
    let length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    let head = &chunk[..length];
    let bom_encoding = Encoding::for_bom(head).map(|(encoding, _)| encoding);
    if let Some(encoding) = bom_encoding.filter(|encoding| *encoding != UTF_8) {
        return Ok((encoding, None));
    }
    if let Some(encoding) = detect_utf16_without_bom(head) {
        return Ok((encoding, None));
    }
    let num_controls = head.iter().filter(|byte| is_control(**byte)).count();
    if num_controls * 100 > head.len() {
        let problem =
            "this is not a text file; expected text, or token ids with data.format = \"tokens\"";
        return Err(DataError::unsuitable(path, problem));
    }
    let mut counter = Utf8Counter::default();
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    let mut length = length;
    let mut sample = Vec::new();
    while length > 0 {
        if sample.len() < MAX_SAMPLE_BYTES && !chunk[..length].is_ascii() {
            sample.extend_from_slice(&chunk[..length]);
        }
        counter.feed(&chunk[..length]);
        detector.feed(&chunk[..length], false);
        length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    }
    counter.finish();
    detector.feed(&[], true);
    let Some(line) = counter.first_invalid_line else {
        return Ok((UTF_8, None));
    };
    if counter.num_valid > counter.num_invalid || bom_encoding.is_some() {
        return Ok((UTF_8, Some(line)));
    }
    let guess = detector.guess(None, Utf8Detection::Deny);
    if let Some(other) = find_ambiguous_code_page(&sample, guess) {
        let problem = format!(
            "the file is not UTF-8 and has too few non-ASCII characters to distinguish {} \
             from {}; save the file as UTF-8",
            guess.name(),
            other.name()
        );
        return Err(DataError::row(path, line, problem));
    }
    Ok((guess, None))
}

/// The size, in bytes, of the sample used to compare code pages.
const MAX_SAMPLE_BYTES: usize = 1 << 20;

/// Text with fewer distinct non-ASCII characters may be valid in several East Asian code pages.
const MIN_DISTINCT_CHARS: usize = 60;

/// Returns another East Asian code page that decodes the sample as well as `guess` does. These code
/// pages map the same bytes to different characters, so only character frequencies distinguish
/// them.
fn find_ambiguous_code_page(sample: &[u8], guess: &'static Encoding) -> Option<&'static Encoding> {
    let code_pages = [GBK, BIG5, EUC_KR, SHIFT_JIS, EUC_JP];
    if !code_pages.contains(&guess) {
        return None;
    }
    let (text, _) = guess.decode_without_bom_handling(sample);
    let distinct_chars: HashSet<char> = text.chars().filter(|letter| !letter.is_ascii()).collect();
    // The sample may end in the middle of a character.
    let can_decode = |page: &&'static Encoding| {
        **page != *guess
            && page
                .decode_without_bom_handling_and_without_replacement(sample)
                .is_some()
    };
    (distinct_chars.len() < MIN_DISTINCT_CHARS)
        .then(|| code_pages.into_iter().find(|page| can_decode(page)))?
}

/// Decodes a file saved by any text editor, such as a job file. Converts classic Mac line endings
/// to newlines.
///
/// # Errors
/// Returns an error with the location of the problem if the text is neither UTF-8 nor UTF-16.
pub fn decode_text(bytes: &[u8]) -> Result<String, String> {
    let encoding = Encoding::for_bom(bytes).map(|(encoding, _)| encoding);
    let encoding = encoding
        .or_else(|| detect_utf16_without_bom(bytes))
        .unwrap_or(UTF_8);
    let text = match encoding.decode_with_bom_removal(bytes) {
        (text, false) => text.into_owned(),
        (_, true) if encoding == UTF_8 => {
            let valid_len =
                std::str::from_utf8(bytes).map_or_else(|error| error.valid_up_to(), str::len);
            let line = 1 + bytes[..valid_len]
                .iter()
                .filter(|byte| **byte == b'\n')
                .count();
            return Err(format!(
                "line {line} is not valid UTF-8; save the file as UTF-8"
            ));
        }
        (_, true) => {
            return Err(format!(
                "the file is not valid {}; save the file as UTF-8",
                encoding.name()
            ));
        }
    };
    let is_old_mac = text.contains('\r') && !text.contains('\n');
    Ok(if is_old_mac {
        text.replace('\r', "\n")
    } else {
        text
    })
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

/// Whether a byte indicates binary data: a control character other than white space or the escape
/// character of terminal colours.
fn is_control(byte: u8) -> bool {
    byte < 0x20 && !b"\t\n\x0b\x0c\r\x1b".contains(&byte)
}

/// Detects UTF-16 by its zero bytes. Most Western characters contain a zero byte, which is always
/// first or always second, depending on the byte order.
fn detect_utf16_without_bom(head: &[u8]) -> Option<&'static Encoding> {
    let pairs = head.as_chunks::<2>().0;
    let zeros = |side: usize| pairs.iter().filter(|pair| pair[side] == 0).count();
    let first = zeros(0);
    let second = zeros(1);
    let is_majority = |count: usize| count * 2 > pairs.len();
    match (is_majority(first), is_majority(second)) {
        (false, true) if first == 0 => Some(UTF_16LE),
        (true, false) if second == 0 => Some(UTF_16BE),
        _ => None,
    }
}

/// Counts valid non-ASCII UTF-8 characters and invalid bytes.
#[derive(Default)]
struct Utf8Counter {
    num_valid: u64,
    num_invalid: u64,
    num_lines: u64,
    first_invalid_line: Option<u64>,
    /// Trailing bytes that may start a character which the next chunk completes.
    incomplete: Vec<u8>,
}

impl Utf8Counter {
    fn feed(&mut self, bytes: &[u8]) {
        let joined;
        let mut bytes = if self.incomplete.is_empty() {
            bytes
        } else {
            joined = [&self.incomplete[..], bytes].concat();
            self.incomplete.clear();
            &joined[..]
        };
        loop {
            let (valid, problem) = match std::str::from_utf8(bytes) {
                Ok(text) => (text, None),
                Err(error) => {
                    let (valid, _) = bytes.split_at(error.valid_up_to());
                    let text = std::str::from_utf8(valid).expect("the prefix was validated");
                    (text, Some(error.error_len()))
                }
            };
            self.num_lines += valid.bytes().filter(|byte| *byte == b'\n').count() as u64;
            if !valid.is_ascii() {
                self.num_valid += valid.chars().filter(|c| !c.is_ascii()).count() as u64;
            }
            match problem {
                None => return,
                Some(None) => {
                    self.incomplete = bytes[valid.len()..].to_vec();
                    return;
                }
                Some(Some(length)) => {
                    self.record_invalid();
                    bytes = &bytes[valid.len() + length..];
                }
            }
        }
    }

    fn record_invalid(&mut self) {
        self.num_invalid += 1;
        self.first_invalid_line.get_or_insert(self.num_lines + 1);
    }

    fn finish(&mut self) {
        if !self.incomplete.is_empty() {
            self.record_invalid();
        }
    }
}

/// A stream that decodes any encoding to UTF-8 and strips the byte-order mark.
pub(crate) struct TextDecoder {
    bytes: Box<dyn Read>,
    decoder: Decoder,
    encoding: &'static Encoding,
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
            decoder: encoding.new_decoder_with_bom_removal(),
            encoding,
            raw: vec![0; CHUNK_BYTES],
            pending: 0..0,
            is_eof: false,
        }
    }

    /// Appends the next decoded chunk to `out`. Appends nothing at the end of the input.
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
                DecoderResult::Malformed(..) => return Err(TextError::Malformed(self.encoding)),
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
