//! Converts a token file to cached samples.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};

use super::header::Header;
use super::settings::{ParseSettings, TokenType, read_id};
use crate::conversion::{Conversion, Metadata};
use crate::decompress::{self, read_up_to};
use crate::error::{DataError, MapWriteError};

/// Writes the tokens of a file.
///
/// # Errors
/// Returns an error with the byte offset if a token is out of range, or an error if IO fails.
pub(super) fn write(
    conversion: &Conversion<'_>,
    out: &File,
    write_error: MapWriteError<'_>,
) -> Result<Metadata, DataError> {
    let settings: ParseSettings = crate::settings::deserialize(conversion.parse_settings)
        .map_err(|problem| DataError::unsuitable(conversion.source, problem))?;
    let mut out = BufWriter::with_capacity(1 << 20, out);
    let (count, token_bytes) = write_ids(conversion, settings.token_type, &mut out, write_error)?;
    out.flush().map_err(write_error)?;
    Ok(Metadata {
        count,
        token_bytes,
        ..Metadata::default()
    })
}

/// Writes each id as two bytes if the vocabulary allows, and as four otherwise. Returns the token
/// count and the bytes per token.
fn write_ids(
    conversion: &Conversion<'_>,
    token_type: TokenType,
    out: &mut dyn io::Write,
    write_error: MapWriteError<'_>,
) -> Result<(u64, usize), DataError> {
    let path = conversion.source;
    let io_error = |error| DataError::io(path, error);
    let mut bytes = decompress::open(path)?.bytes;
    let mut chunk = vec![0; 1 << 16];
    let mut length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    // The type in a header takes precedence over the type in the job.
    let header = Header::parse(&chunk[..length]);
    let token_type = header.map_or(token_type, |header| header.token_type);
    let mut start = header.map_or(0, |header| header.length);
    let bad_token = |byte: u64, problem: String| DataError::BadToken {
        path: path.to_owned(),
        byte,
        problem,
    };
    let width = token_type.width();
    let fits_u16 = conversion.num_classes <= 1 << 16;
    let mut count = 0_u64;
    let mut position = start as u64;
    while length > 0 {
        let ids = chunk[start.min(length)..length].chunks_exact(width);
        let leftover_bytes = ids.remainder().len();
        for id in ids {
            let id = read_id(token_type, id);
            let valid_id = u32::try_from(id)
                .ok()
                .filter(|id| *id < conversion.num_classes);
            let Some(valid_id) = valid_id else {
                let last = conversion.num_classes.saturating_sub(1);
                let problem = format!(
                    "token {count} is {id}, expected 0 to {last}; fix data.vocabulary, \
                     data.token_type or the file"
                );
                return Err(bad_token(position, problem));
            };
            let bytes = valid_id.to_le_bytes();
            out.write_all(&bytes[..if fits_u16 { 2 } else { 4 }])
                .map_err(write_error)?;
            count += 1;
            position += width as u64;
        }
        // The buffer size is a multiple of every width, so a partial id can occur only because of a
        // header or at the end of the file.
        chunk.copy_within(length - leftover_bytes..length, 0);
        start = 0;
        let read = read_up_to(&mut *bytes, &mut chunk[leftover_bytes..]).map_err(io_error)?;
        if read == 0 && leftover_bytes > 0 {
            let problem = format!(
                "{leftover_bytes} bytes are left over, expected {width} per token; check that the \
                 file is complete and that data.token_type is correct"
            );
            return Err(bad_token(position, problem));
        }
        length = if read == 0 { 0 } else { leftover_bytes + read };
    }
    Ok((count, if fits_u16 { 2 } else { 4 }))
}
