//! The `text` format: any text file, with each UTF-8 byte as one token.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use encoding_rs::UTF_8;
use muster_cluster::job::{JobDraft, Key, Kind};
use serde::{Deserialize, Serialize};

use super::{DataHints, Format, KeyError};
use crate::conversion::{Conversion, Metadata};
use crate::decompress::{self, read_up_to};
use crate::encoding::{self, TextDecoder, TextError};
use crate::error::{DataError, MapWriteError};
use crate::file_type::{describe_binary_format, describe_container, describe_idx_file};
use crate::findings::Inspection;
use crate::head::FileHead;
use crate::humanize::{format_count, notes_suffix};
use crate::keys;

/// The registry entry for this format.
pub static FORMAT: Format = Format {
    name: "text",
    about: "each byte is a token",
    keys: &KEYS,
    has_tokens: true,
    could_match: |_, encoding| encoding.is_some(),
    hints: parse_hints,
    inspect,
    write,
};

const KEYS: [Key; 2] = [
    keys::VOCABULARY
        .key
        .kind(Kind::Integer {
            min: 256,
            max: keys::MAX_VOCABULARY,
        })
        .example("256")
        .default_to_example(),
    keys::ENCODING.key,
];

/// The parse settings of a text file. The default is UTF-8, with the file's bytes as tokens. The
/// job stores the settings as a string in `data.reading`, and cannot resume if that string changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ParseSettings {
    /// The encoding to decode from, stripping the byte-order mark. `None` if the file's bytes are
    /// used as tokens unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<String>,
}

fn parse_hints(draft: &JobDraft, hints: &mut DataHints) -> Vec<KeyError> {
    match encoding::parse_hint(draft) {
        Ok(label) => hints.encoding = label,
        Err(problem) => return vec![(keys::ENCODING.path(), problem)],
    }
    Vec::new()
}

/// Describes an unsupported file type from the file's first bytes. Returns `None` if the file could
/// be text.
fn describe_unsupported(head: &[u8]) -> Option<String> {
    describe_binary_format(head, 1)
        .or_else(|| describe_idx_file(head))
        .or_else(|| describe_container(head))
}

/// Inspects a text file.
fn inspect(head: &FileHead<'_>, hints: &DataHints) -> Result<Inspection, DataError> {
    let path = head.path;
    if let Some(problem) = describe_unsupported(head.bytes) {
        return Err(DataError::unsuitable(path, problem));
    }
    let label = hints.encoding.as_deref();
    let encoding = encoding::select(path.into(), label)?;
    let invalid_line = encoding::find_invalid_line(path.into(), encoding)?;
    // Tokens are bytes, so a job may accept UTF-8 that is damaged or cut off mid-character.
    let keeps_invalid_bytes =
        encoding == UTF_8 && label.is_some() && encoding::named(path, label)? == UTF_8;
    if let Some(line) = invalid_line.filter(|_| !keeps_invalid_bytes) {
        let mut problem = encoding::describe_invalid_line(path.into(), encoding)?;
        if encoding == UTF_8 {
            problem += "; the encoding utf-8 keeps invalid bytes as tokens";
        }
        return Err(DataError::row(path, line, problem));
    }
    let has_bom = head.bytes.starts_with(b"\xef\xbb\xbf");
    let num_bytes = decompressed_len(path)?;
    let is_plain_utf8 = encoding == UTF_8 && !has_bom;
    let name = encoding.name().to_lowercase();
    let settings = ParseSettings {
        encoding: (!is_plain_utf8).then_some(name),
    };
    let mut notes: Vec<String> = head.compression.map(str::to_owned).into_iter().collect();
    if encoding != UTF_8 {
        notes.push(encoding.name().to_owned());
    }
    let warning = invalid_line
        .map(|line| format!("line {line} is not valid UTF-8; its bytes are used unchanged"));
    Ok(Inspection {
        parse_settings: crate::settings::serialize(&settings),
        num_classes: 256,
        summary: format!(
            "text of {}{}",
            format_count(num_bytes, "byte"),
            notes_suffix(&notes)
        ),
        warnings: warning.into_iter().collect(),
        count: num_bytes,
        ..Inspection::default()
    })
}

/// Returns the decompressed size of a file in bytes.
fn decompressed_len(path: &Path) -> Result<u64, DataError> {
    let mut bytes = decompress::open(path)?.bytes;
    let mut chunk = vec![0; 1 << 16];
    let mut num_bytes = 0;
    loop {
        let length = read_up_to(&mut *bytes, &mut chunk);
        match length.map_err(|error| DataError::io(path, error))? {
            0 => return Ok(num_bytes),
            length => num_bytes += length as u64,
        }
    }
}

/// Writes the tokens of a text file.
///
/// # Errors
/// Returns an error if the file is not in the job's encoding, or if IO fails.
fn write(
    conversion: &Conversion<'_>,
    out: &File,
    write_error: MapWriteError<'_>,
) -> Result<Metadata, DataError> {
    let path = conversion.source;
    let settings: ParseSettings = crate::settings::deserialize(conversion.parse_settings)
        .map_err(|problem| DataError::unsuitable(path, problem))?;
    let mut out = BufWriter::with_capacity(1 << 20, out);
    let count = match settings.encoding.as_deref() {
        // Bytes that are not valid UTF-8 are tokens, too.
        None => write_bytes(path, false, &mut out, write_error)?,
        Some("utf-8") => write_bytes(path, true, &mut out, write_error)?,
        Some(name) => write_decoded(path, name, &mut out, write_error)?,
    };
    out.flush().map_err(write_error)?;
    Ok(Metadata {
        count,
        token_bytes: 1,
        ..Metadata::default()
    })
}

/// Copies a file's bytes, skipping a byte-order mark if `may_have_bom`. Returns the byte count.
fn write_bytes(
    path: &Path,
    may_have_bom: bool,
    out: &mut dyn io::Write,
    write_error: MapWriteError<'_>,
) -> Result<u64, DataError> {
    let io_error = |error| DataError::io(path, error);
    let mut bytes = decompress::open(path)?.bytes;
    let mut chunk = vec![0; 1 << 16];
    let mut length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    let has_bom = may_have_bom && chunk[..length].starts_with(b"\xef\xbb\xbf");
    let mut start = if has_bom { 3 } else { 0 };
    let mut num_bytes = 0;
    while length > 0 {
        out.write_all(&chunk[start..length]).map_err(write_error)?;
        num_bytes += (length - start) as u64;
        start = 0;
        length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    }
    Ok(num_bytes)
}

/// Transcodes a file to UTF-8. Returns the number of bytes written.
fn write_decoded(
    path: &Path,
    encoding: &str,
    out: &mut dyn io::Write,
    write_error: MapWriteError<'_>,
) -> Result<u64, DataError> {
    let encoding = encoding::lookup(path, encoding)?;
    let mut text = TextDecoder::new(decompress::open(path)?.bytes, encoding);
    let mut chunk = Vec::new();
    let mut num_bytes = 0;
    loop {
        chunk.clear();
        text.read_more(&mut chunk)
            .map_err(|problem| match problem {
                TextError::Io(error) => DataError::io(path, error),
                TextError::Malformed(encoding) => {
                    let name = encoding.name();
                    let problem = format!("the file is not valid {name}; save the file as UTF-8");
                    DataError::unsuitable(path, problem)
                }
            })?;
        if chunk.is_empty() {
            return Ok(num_bytes);
        }
        out.write_all(&chunk).map_err(write_error)?;
        num_bytes += chunk.len() as u64;
    }
}

#[cfg(test)]
mod tests;
