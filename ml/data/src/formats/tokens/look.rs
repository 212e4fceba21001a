//! Inspects ids of tokens: finds their type, by a header or by the ids themselves.

use std::path::Path;

use super::header::Header;
use super::reading::{Reading, TokenType, read_id};
use crate::error::DataError;
use crate::file_type::{binary, container};
use crate::findings::Found;
use crate::head::Head;
use crate::humanize::{counted, grouped, suffix};
use crate::unpack::{self, read_up_to};

/// The type of a file with these first bytes, with advice for the user. `None` where they may be ids.
pub(super) fn unsupported(head: &[u8]) -> Option<String> {
    if Header::of(head).is_some() {
        return None;
    }
    if head.starts_with(b"\x93NUMPY") {
        return Some(
            "this is a NumPy array that is not of u16, u32, i32 or i64, as ids of tokens are, or that has columns one \
             behind the other; save ids with numpy.save(\"tokens.npy\", array.ravel().astype(\"<u4\")), and a table \
             as CSV"
                .to_owned(),
        );
    }
    // Ids may begin with any two bytes.
    binary(head, 4).or_else(|| container(head))
}

/// The number and the range of a file's ids, read as one type.
#[derive(Clone, Copy, Debug)]
struct IdStats {
    number: u64,
    highest: i64,
    lowest: i64,
    /// The number of bytes that are left over at the end.
    rest: usize,
}

/// Inspects a file of ids.
pub(super) fn find(
    head: &Head<'_>,
    token_type: Option<TokenType>,
    vocabulary: Option<u32>,
) -> Result<Found, DataError> {
    let path = head.path;
    if let Some(fault) = unsupported(head.bytes) {
        return Err(DataError::unfit(path, fault));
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
    // The type of a file with a header is read from the header again by every rank.
    let reading = Reading {
        token_type: if header.is_some() {
            TokenType::U16
        } else {
            token_type
        },
    };
    let mut notes: Vec<String> = head.packing.map(str::to_owned).into_iter().collect();
    notes.extend(header.map(|header| format!("{} file", header.what)));
    let mut warnings = Vec::new();
    if let Some(vocabulary) = vocabulary
        && ids.highest * 2 < vocabulary
        && ids.highest >= 0
    {
        warnings.push(format!(
            "data.vocabulary is {}, and the largest token is {}: is it the vocabulary of this file?",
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

/// The only type with which the ids make sense, and the ids read so. Ids of a wide type, read as a
/// narrower one, have a zero after each; ids of a narrow type, read as a wider one, are far too large.
fn infer_type(path: &Path, vocabulary: Option<i64>) -> Result<(TokenType, IdStats), DataError> {
    // Ids are not negative, so they are the same as u32 and as i32.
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
        // Where some ids of a wide type are beyond the vocabulary, their halves may still make sense as
        // ids. Such a file gets the wide type, and the first wrong id is refused with its place when
        // the file is read.
        [] | [(TokenType::U16, _)] => {
            let token_type = widest_plausible_type(path)?;
            Ok((token_type, scan_ids(path, token_type, 0)?))
        }
        [only] => Ok(only),
        // Ids of a wide type make sense as a narrower one, too, which then reads a zero after each.
        [.., widest] if is_padded(path, widest.0)? == Some(true) => Ok(widest),
        // The halves of ids beyond 65,535 make sense as ids, too.
        [_, next, ..] if is_padded(path, next.0)? == Some(false) => {
            let token_type = widest_plausible_type(path)?;
            Ok((token_type, scan_ids(path, token_type, 0)?))
        }
        _ => {
            let names: Vec<String> = good
                .iter()
                .map(|(one, _)| format!("{:?}", one.name()))
                .collect();
            let fault = format!(
                "the tokens may be {}; say which with data.token_type",
                names.join(" or ")
            );
            Err(DataError::unfit(path, fault))
        }
    }
}

/// The widest type with which the lower halves of ids are mostly large, and the upper halves always tiny.
fn widest_plausible_type(path: &Path) -> Result<TokenType, DataError> {
    /// An upper half of a u32 that is as large as this is beyond every vocabulary.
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

/// Whether the upper half of every id is zero, if ids are of `token_type`. `None` where most lower halves are
/// zero, too, so that the type cannot be told.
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
