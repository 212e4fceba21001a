//! Any text: each byte of it in UTF-8 is a token.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use muster_cluster::job::Key;
use serde::{Deserialize, Serialize};

use super::{DataHints, Format};
use crate::conversion::{Conversion, Metadata};
use crate::encoding::{self, Decoded, TextFault, detect_encoding};
use crate::error::{DataError, OutError};
use crate::file_type::{binary, container, pictures};
use crate::findings::Found;
use crate::head::Head;
use crate::humanize::{counted, suffix};
use crate::unpack::{self, read_up_to};

/// Its line in the list.
pub static FORMAT: Format = Format {
    name: "text",
    about: "each byte is a token",
    keys: &KEYS,
    has_tokens: true,
    fits: |_, encoding| encoding.is_some(),
    hints: |_, _| Vec::new(),
    look,
    write,
};

const KEYS: [Key; 1] = [Key::whole("vocabulary", 256, 1 << 20, "256")
    .or_example()
    .about("Token ids are the numbers from 0 to one less than this.")];

/// How a text is written, where it is not the plain form: UTF-8 whose bytes are tokens. The job carries it as text
/// (`data.reading`), and it is part of the job's identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Reading {
    /// The encoding from which the text is decoded without its byte-order mark; `None` where the bytes of the
    /// file are the tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<String>,
}

/// The type of a file with these first bytes, with advice for the user. `None` where it may be a text.
fn unsupported(head: &[u8]) -> Option<String> {
    binary(head, 1)
        .or_else(|| pictures(head))
        .or_else(|| container(head))
}

/// Inspects a text.
fn look(head: &Head<'_>, _: &DataHints) -> Result<Found, DataError> {
    let path = head.path;
    if let Some(fault) = unsupported(head.bytes) {
        return Err(DataError::unfit(path, fault));
    }
    let (encoding, slip) = detect_encoding(path)?;
    let has_mark = head.bytes.starts_with(b"\xef\xbb\xbf");
    let number = length_of(path)?;
    let is_plain = encoding == encoding_rs::UTF_8 && !has_mark;
    let name = encoding.name().to_lowercase();
    let reading = Reading {
        encoding: (!is_plain).then_some(name),
    };
    let mut notes: Vec<String> = head.packing.map(str::to_owned).into_iter().collect();
    if encoding != encoding_rs::UTF_8 {
        notes.push(encoding.name().to_owned());
    }
    // The tokens are bytes, so a byte that is no UTF-8 does no harm: texts are often cut within a character.
    let slip = slip.map(|line| {
        format!("line {line} has a byte that is no UTF-8, which the rest of the text is; it is learnt as it is")
    });
    Ok(Found {
        reading: crate::reading::to_text(&reading),
        num_classes: 256,
        summary: format!("text of {}{}", counted(number, "byte"), suffix(&notes)),
        warnings: slip.into_iter().collect(),
        number,
        ..Found::default()
    })
}

/// The number of bytes in an unpacked file.
fn length_of(path: &Path) -> Result<u64, DataError> {
    let mut bytes = unpack::open(path)?.bytes;
    let mut chunk = vec![0; 1 << 16];
    let mut number = 0;
    loop {
        let length = read_up_to(&mut *bytes, &mut chunk);
        match length.map_err(|error| DataError::io(path, error))? {
            0 => return Ok(number),
            length => number += length as u64,
        }
    }
}

/// Writes the tokens of a text.
///
/// # Errors
/// When it is not of the encoding that the job says, and when the system refuses.
fn write(
    settings: &Conversion<'_>,
    out: &File,
    out_error: OutError<'_>,
) -> Result<Metadata, DataError> {
    let path = settings.source;
    let reading: Reading =
        crate::reading::of_text(settings.reading).map_err(|fault| DataError::unfit(path, fault))?;
    let mut out = BufWriter::with_capacity(1 << 20, out);
    let number = match reading.encoding.as_deref() {
        // Bytes that are not valid UTF-8 are tokens, too.
        None => write_bytes(path, false, &mut out, out_error)?,
        Some("utf-8") => write_bytes(path, true, &mut out, out_error)?,
        Some(name) => write_decoded(path, name, &mut out, out_error)?,
    };
    out.flush().map_err(out_error)?;
    Ok(Metadata {
        number,
        width: 1,
        ..Metadata::default()
    })
}

/// Writes the bytes of a file, without a byte-order mark if `may_have_mark`; returns their number.
fn write_bytes(
    path: &Path,
    may_have_mark: bool,
    out: &mut dyn io::Write,
    out_error: OutError<'_>,
) -> Result<u64, DataError> {
    let io_error = |error| DataError::io(path, error);
    let mut bytes = unpack::open(path)?.bytes;
    let mut chunk = vec![0; 1 << 16];
    let mut length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    let has_mark = may_have_mark && chunk[..length].starts_with(b"\xef\xbb\xbf");
    let mut start = if has_mark { 3 } else { 0 };
    let mut number = 0;
    while length > 0 {
        out.write_all(&chunk[start..length]).map_err(out_error)?;
        number += (length - start) as u64;
        start = 0;
        length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    }
    Ok(number)
}

/// Writes a text in another encoding as UTF-8; returns the number of its bytes.
fn write_decoded(
    path: &Path,
    encoding: &str,
    out: &mut dyn io::Write,
    out_error: OutError<'_>,
) -> Result<u64, DataError> {
    let encoding = encoding::named(path, encoding)?;
    let mut text = Decoded::new(unpack::open(path)?.bytes, encoding);
    let mut chunk = Vec::new();
    let mut number = 0;
    loop {
        chunk.clear();
        text.read_more(&mut chunk).map_err(|fault| match fault {
            TextFault::Io(error) => DataError::io(path, error),
            TextFault::Malformed(encoding) => {
                let name = encoding.name();
                let fault = format!("not all of the text is {name}; save the file as UTF-8");
                DataError::unfit(path, fault)
            }
        })?;
        if chunk.is_empty() {
            return Ok(number);
        }
        out.write_all(&chunk).map_err(out_error)?;
        number += chunk.len() as u64;
    }
}

#[cfg(test)]
mod tests;
