//! Token file inspection: detects the integer type from the header or from the ids themselves.

use std::path::Path;

use super::header::Header;
use super::reading::{Reading, TokenType, read_id};
use crate::error::DataError;
use crate::file_type::{binary, container};
use crate::findings::Found;
use crate::head::Head;
use crate::humanize::{counted, grouped, suffix};
use crate::unpack::{self, read_up_to};

/// Describes an unsupported file type from the file's first bytes. Returns `None` if the file could
/// contain token ids.
pub(super) fn unsupported(head: &[u8]) -> Option<String> {
    if Header::of(head).is_some() {
        return None;
    }
    if head.starts_with(b"\x93NUMPY") {
        return Some(
            "this NumPy array is column-major, or its type is not u16, u32, i32 or i64; \
             save token ids with numpy.save(\"tokens.npy\", array.ravel().astype(\"<u4\")), \
             or save a table as CSV"
                .to_owned(),
        );
    }
    // Token ids can start with any two bytes, so ignore short magic numbers.
    binary(head, 4).or_else(|| container(head))
}

/// The count and range of a file's ids when read as one type.
#[derive(Clone, Copy, Debug)]
struct IdStats {
    number: u64,
    highest: i64,
    lowest: i64,
    /// The number of leftover bytes at the end of the file.
    rest: usize,
}

/// Inspects a token file.
pub(super) fn find(
    head: &Head<'_>,
    token_type: Option<TokenType>,
    vocabulary: Option<u32>,
) -> Result<Found, DataError> {
    let path = head.path;
    if let Some(problem) = unsupported(head.bytes) {
        return Err(DataError::unsuitable(path, problem));
    }
    let header = Header::of(head.bytes);
    let vocabulary = vocabulary.map(i64::from);
    let (token_type, ids) = match (header, token_type) {
        (Some(header), _) => (
            header.token_type,
            scan_ids(path, header.token_type, header.length)?,
        ),
        (None, Some(given)) => (given, scan_ids(path, given, 0)?),
        (None, None) => infer_type(path, vocabulary)?,
    };
    // Every rank reads the type from the header, so it does not need to be recorded.
    let reading = Reading {
        token_type: if header.is_some() {
            TokenType::U16
        } else {
            token_type
        },
    };
    let mut notes: Vec<String> = head.compression.map(str::to_owned).into_iter().collect();
    notes.extend(header.map(|header| format!("{} file", header.what)));
    let mut warnings = Vec::new();
    if let Some(vocabulary) = vocabulary
        && ids.highest * 2 < vocabulary
        && ids.highest >= 0
    {
        warnings.push(format!(
            "data.vocabulary is {}, but the largest token is {}; check that the vocabulary \
             matches this file",
            grouped(vocabulary.unsigned_abs()),
            grouped(ids.highest.unsigned_abs())
        ));
    }
    Ok(Found {
        reading: crate::reading::to_text(&reading),
        num_classes: u32::try_from(ids.highest + 1).unwrap_or(u32::MAX),
        summary: format!(
            "{} as {}, up to {}{}",
            counted(ids.number, "token"),
            token_type.name(),
            grouped(ids.highest.max(0).unsigned_abs()),
            suffix(&notes)
        ),
        warnings,
        number: ids.number,
        ..Found::default()
    })
}

/// Infers the only plausible integer type, and returns it with the statistics of the ids. Wide ids
/// read as a narrower type alternate with zeros, and narrow ids read as a wider type are far too
/// large.
fn infer_type(path: &Path, vocabulary: Option<i64>) -> Result<(TokenType, IdStats), DataError> {
    // Ids are non-negative, so u32 and i32 are equivalent.
    let types = [TokenType::U16, TokenType::U32, TokenType::I64];
    let most = vocabulary.unwrap_or(1 << 20);
    let mut good = Vec::new();
    for token_type in types {
        let ids = scan_ids(path, token_type, 0)?;
        if ids.rest == 0 && ids.lowest >= 0 && ids.highest < most {
            good.push((token_type, ids));
        }
    }
    match good[..] {
        // If some wide ids are outside the vocabulary, their halves may still look like valid ids.
        // Choose the wide type, so that conversion reports the first invalid id with its offset.
        [] | [(TokenType::U16, _)] => {
            let token_type = widest_plausible_type(path)?;
            Ok((token_type, scan_ids(path, token_type, 0)?))
        }
        [only] => Ok(only),
        // Wide ids are also valid as a narrower type, which reads a zero after each one.
        [.., widest] if is_padded(path, widest.0)? == Some(true) => Ok(widest),
        // The halves of ids above 65,535 also look like valid ids.
        [_, next, ..] if is_padded(path, next.0)? == Some(false) => {
            let token_type = widest_plausible_type(path)?;
            Ok((token_type, scan_ids(path, token_type, 0)?))
        }
        _ => {
            let names: Vec<String> = good
                .iter()
                .map(|(one, _)| format!("{:?}", one.name()))
                .collect();
            let problem = format!(
                "the token type could be {}; specify it with data.token_type",
                names.join(" or ")
            );
            Err(DataError::unsuitable(path, problem))
        }
    }
}

/// Returns the widest type for which most lower halves are large and all upper halves are tiny.
fn widest_plausible_type(path: &Path) -> Result<TokenType, DataError> {
    /// A u32 with an upper half this large is outside any vocabulary.
    const MAX: u64 = 16;
    let io_error = |error| DataError::io(path, error);
    let mut chunk = vec![0; 1 << 16];
    let length = read_up_to(&mut *unpack::open(path)?.bytes, &mut chunk).map_err(io_error)?;
    let is_wide = |token_type: &TokenType| {
        let half = token_type.width() / 2;
        let value = |bytes: &[u8]| {
            let bytes = bytes.iter().rev();
            bytes.fold(0_u64, |value, byte| value << 8 | u64::from(*byte))
        };
        let ids = chunk[..length].chunks_exact(2 * half);
        let number = ids.len();
        let mut num_large = 0;
        for id in ids {
            let (low, high) = id.split_at(half);
            if value(high) >= MAX {
                return false;
            }
            num_large += usize::from(value(low) >= MAX);
        }
        num_large * 2 > number
    };
    let wide = [TokenType::I64, TokenType::U32].into_iter().find(is_wide);
    Ok(wide.unwrap_or(TokenType::U16))
}

/// Whether the upper half of every id is zero when read as `token_type`. Returns `None` if most
/// lower halves are also zero, which leaves the type undetermined.
fn is_padded(path: &Path, token_type: TokenType) -> Result<Option<bool>, DataError> {
    let io_error = |error| DataError::io(path, error);
    let mut bytes = unpack::open(path)?.bytes;
    let mut chunk = vec![0; 1 << 16];
    let length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    let ids = chunk[..length].chunks_exact(token_type.width());
    let (mut number, mut filled) = (0, 0);
    for id in ids {
        let (low, high) = id.split_at(token_type.width() / 2);
        if high.iter().any(|byte| *byte != 0) {
            return Ok(Some(false));
        }
        number += 1;
        filled += usize::from(low.iter().any(|byte| *byte != 0));
    }
    Ok((filled * 2 > number).then_some(true))
}

fn scan_ids(path: &Path, token_type: TokenType, header: usize) -> Result<IdStats, DataError> {
    let io_error = |error| DataError::io(path, error);
    let mut bytes = unpack::open(path)?.bytes;
    let mut skipped = vec![0; header];
    read_up_to(&mut *bytes, &mut skipped).map_err(io_error)?;
    let mut chunk = vec![0; 1 << 16];
    let mut ids = IdStats {
        number: 0,
        highest: -1,
        lowest: i64::MAX,
        rest: 0,
    };
    loop {
        let length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
        let whole = chunk[..length].chunks_exact(token_type.width());
        ids.rest = whole.remainder().len();
        for id in whole {
            let id = read_id(token_type, id);
            ids.number += 1;
            ids.highest = ids.highest.max(id);
            ids.lowest = ids.lowest.min(id);
        }
        if length < chunk.len() {
            return Ok(ids);
        }
    }
}
