//! Conversion of a token file to cached samples.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};

use super::header::Header;
use super::reading::{Reading, TokenType, read_id};
use crate::conversion::{Conversion, Metadata};
use crate::error::{DataError, OutError};
use crate::unpack::{self, read_up_to};

/// Writes the tokens of a file.
///
/// # Errors
/// Returns an error with the byte offset if a token is out of range, or an error if IO fails.
pub(super) fn write(
    settings: &Conversion<'_>,
    out: &File,
    out_error: OutError<'_>,
) -> Result<Metadata, DataError> {
    let reading: Reading = crate::reading::from_text(settings.reading)
        .map_err(|problem| DataError::unsuitable(settings.source, problem))?;
    let mut out = BufWriter::with_capacity(1 << 20, out);
    let (number, width) = write_ids(settings, reading.token_type, &mut out, out_error)?;
    out.flush().map_err(out_error)?;
    Ok(Metadata {
        number,
        width,
        ..Metadata::default()
    })
}

/// Writes each id as two bytes if the vocabulary allows, and as four otherwise. Returns the token
/// count and the bytes per token.
fn write_ids(
    settings: &Conversion<'_>,
    token_type: TokenType,
    out: &mut dyn io::Write,
    out_error: OutError<'_>,
) -> Result<(u64, usize), DataError> {
    let path = settings.source;
    let io_error = |error| DataError::io(path, error);
    let mut bytes = unpack::open(path)?.bytes;
    let mut chunk = vec![0; 1 << 16];
    let mut length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    // The type in a header takes precedence over the type in the job.
    let header = Header::of(&chunk[..length]);
    let token_type = header.map_or(token_type, |header| header.token_type);
    let mut start = header.map_or(0, |header| header.length);
    let bad = |byte: u64, problem: String| DataError::BadToken {
        path: path.to_owned(),
        byte,
        problem,
    };
    let width = token_type.width();
    let narrow = settings.num_classes <= 1 << 16;
    let (mut number, mut position) = (0_u64, start as u64);
    while length > 0 {
        let ids = chunk[start.min(length)..length].chunks_exact(width);
        let rest = ids.remainder().len();
        for id in ids {
            let id = read_id(token_type, id);
            let known = u32::try_from(id)
                .ok()
                .filter(|id| *id < settings.num_classes);
            let Some(known) = known else {
                let last = settings.num_classes.saturating_sub(1);
                let problem = format!(
                    "token {number} is {id}, expected 0 to {last}; fix data.vocabulary, \
                     data.token_type or the file"
                );
                return Err(bad(position, problem));
            };
            let bytes = known.to_le_bytes();
            out.write_all(&bytes[..if narrow { 2 } else { 4 }])
                .map_err(out_error)?;
            number += 1;
            position += width as u64;
        }
        // The buffer size is a multiple of every width, so a partial id only results from a header
        // or from the end of the file.
        chunk.copy_within(length - rest..length, 0);
        start = 0;
        let read = read_up_to(&mut *bytes, &mut chunk[rest..]).map_err(io_error)?;
        if read == 0 && rest > 0 {
            let problem = format!(
                "{rest} bytes are left over, expected {width} per token; check that the \
                 file is complete and that data.token_type is correct"
            );
            return Err(bad(position, problem));
        }
        length = if read == 0 { 0 } else { rest + read };
    }
    Ok((number, if narrow { 2 } else { 4 }))
}
