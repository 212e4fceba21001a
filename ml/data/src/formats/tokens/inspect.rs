//! Token file inspection: detects the integer type from the header or from the ids themselves.

use std::path::Path;

use super::header::Header;
use super::settings::{ParseSettings, TokenType, read_id};
use crate::decompress::{self, read_up_to};
use crate::error::DataError;
use crate::file_type::{describe_binary_format, describe_container};
use crate::findings::Inspection;
use crate::head::FileHead;
use crate::humanize::{format_count, format_integer, notes_suffix};

/// Describes an unsupported file type from the file's first bytes. Returns `None` if the file could
/// contain token ids.
pub(super) fn describe_unsupported(head: &[u8]) -> Option<String> {
    if Header::parse(head).is_some() {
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
    describe_binary_format(head, 4).or_else(|| describe_container(head))
}

/// The count and range of a file's ids when they are read as a given integer type.
#[derive(Clone, Copy, Debug)]
struct IdStats {
    count: u64,
    max: i64,
    min: i64,
    /// The number of leftover bytes at the end of the file.
    leftover_bytes: usize,
}

/// Inspects a token file.
pub(super) fn inspect(
    head: &FileHead<'_>,
    token_type: Option<TokenType>,
    vocabulary: Option<u32>,
) -> Result<Inspection, DataError> {
    let path = head.path;
    if let Some(problem) = describe_unsupported(head.bytes) {
        return Err(DataError::unsuitable(path, problem));
    }
    let header = Header::parse(head.bytes);
    let vocabulary = vocabulary.map(i64::from);
    let (token_type, stats) = match (header, token_type) {
        (Some(header), _) => (
            header.token_type,
            scan_ids(path, header.token_type, header.length)?,
        ),
        (None, Some(explicit)) => (explicit, scan_ids(path, explicit, 0)?),
        (None, None) => infer_type(path, vocabulary)?,
    };
    // Every rank reads the type from the header, so the job does not need to record it.
    let settings = ParseSettings {
        token_type: if header.is_some() {
            TokenType::U16
        } else {
            token_type
        },
    };
    let mut notes: Vec<String> = head.compression.map(str::to_owned).into_iter().collect();
    notes.extend(header.map(|header| format!("{} file", header.format_name)));
    let mut warnings = Vec::new();
    if let Some(vocabulary) = vocabulary
        && stats.max * 2 < vocabulary
        && stats.max >= 0
    {
        warnings.push(format!(
            "data.vocabulary is {}, but the largest token is {}; check that the vocabulary \
             matches this file",
            format_integer(vocabulary.unsigned_abs()),
            format_integer(stats.max.unsigned_abs())
        ));
    }
    Ok(Inspection {
        parse_settings: crate::settings::serialize(&settings),
        num_classes: u32::try_from(stats.max + 1).unwrap_or(u32::MAX),
        summary: format!(
            "{} as {}, up to {}{}",
            format_count(stats.count, "token"),
            token_type.name(),
            format_integer(stats.max.max(0).unsigned_abs()),
            notes_suffix(&notes)
        ),
        warnings,
        count: stats.count,
        ..Inspection::default()
    })
}

/// Infers the only plausible integer type, and returns it with the statistics of the ids. If the
/// type is too narrow, every other value is zero. If it is too wide, the values are far too large.
fn infer_type(path: &Path, vocabulary: Option<i64>) -> Result<(TokenType, IdStats), DataError> {
    // Ids are non-negative, so u32 and i32 are equivalent.
    let types = [TokenType::U16, TokenType::U32, TokenType::I64];
    let id_limit = vocabulary.unwrap_or(1 << 20);
    let mut candidates = Vec::new();
    for token_type in types {
        let stats = scan_ids(path, token_type, 0)?;
        if stats.leftover_bytes == 0 && stats.min >= 0 && stats.max < id_limit {
            candidates.push((token_type, stats));
        }
    }
    match candidates[..] {
        // If some wide ids are outside the vocabulary, their halves may still look like valid ids.
        // Choose the wide type, so that conversion reports the first invalid id with its offset.
        [] | [(TokenType::U16, _)] => {
            let token_type = widest_plausible_type(path)?;
            Ok((token_type, scan_ids(path, token_type, 0)?))
        }
        [only] => Ok(only),
        // Wide ids are also valid when read as a narrower type: each id is followed by a zero.
        [.., widest] if upper_halves_are_zero(path, widest.0)? == Some(true) => Ok(widest),
        // The halves of ids above 65,535 also look like valid ids.
        [_, next, ..] if upper_halves_are_zero(path, next.0)? == Some(false) => {
            let token_type = widest_plausible_type(path)?;
            Ok((token_type, scan_ids(path, token_type, 0)?))
        }
        _ => {
            let names: Vec<String> = candidates
                .iter()
                .map(|(token_type, _)| format!("{:?}", token_type.name()))
                .collect();
            let problem = format!(
                "the token type could be {}; specify it with data.token_type",
                names.join(" or ")
            );
            Err(DataError::unsuitable(path, problem))
        }
    }
}

/// Returns the widest type whose values look like token ids: the upper half of every value is near
/// zero, and the lower half usually is not.
fn widest_plausible_type(path: &Path) -> Result<TokenType, DataError> {
    /// A u32 with an upper half this large is outside any vocabulary.
    const MAX_UPPER_HALF: u64 = 16;
    let io_error = |error| DataError::io(path, error);
    let mut chunk = vec![0; 1 << 16];
    let length = read_up_to(&mut *decompress::open(path)?.bytes, &mut chunk).map_err(io_error)?;
    let is_wide = |token_type: &TokenType| {
        let half = token_type.width() / 2;
        let value = |bytes: &[u8]| {
            let bytes = bytes.iter().rev();
            bytes.fold(0_u64, |value, byte| value << 8 | u64::from(*byte))
        };
        let ids = chunk[..length].chunks_exact(2 * half);
        let num_ids = ids.len();
        let mut num_large = 0;
        for id in ids {
            let (low, high) = id.split_at(half);
            if value(high) >= MAX_UPPER_HALF {
                return false;
            }
            num_large += usize::from(value(low) >= MAX_UPPER_HALF);
        }
        num_large * 2 > num_ids
    };
    let wide = [TokenType::I64, TokenType::U32].into_iter().find(is_wide);
    Ok(wide.unwrap_or(TokenType::U16))
}

/// Whether the upper half of every id is zero when read as `token_type`. Returns `None` if most
/// lower halves are also zero, which leaves the type undetermined.
fn upper_halves_are_zero(path: &Path, token_type: TokenType) -> Result<Option<bool>, DataError> {
    let io_error = |error| DataError::io(path, error);
    let mut bytes = decompress::open(path)?.bytes;
    let mut chunk = vec![0; 1 << 16];
    let length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
    let ids = chunk[..length].chunks_exact(token_type.width());
    let mut num_ids = 0;
    let mut num_nonzero = 0;
    for id in ids {
        let (low, high) = id.split_at(token_type.width() / 2);
        if high.iter().any(|byte| *byte != 0) {
            return Ok(Some(false));
        }
        num_ids += 1;
        num_nonzero += usize::from(low.iter().any(|byte| *byte != 0));
    }
    Ok((num_nonzero * 2 > num_ids).then_some(true))
}

fn scan_ids(path: &Path, token_type: TokenType, header_len: usize) -> Result<IdStats, DataError> {
    let io_error = |error| DataError::io(path, error);
    let mut bytes = decompress::open(path)?.bytes;
    let mut skipped = vec![0; header_len];
    read_up_to(&mut *bytes, &mut skipped).map_err(io_error)?;
    let mut chunk = vec![0; 1 << 16];
    let mut stats = IdStats {
        count: 0,
        max: -1,
        min: i64::MAX,
        leftover_bytes: 0,
    };
    loop {
        let length = read_up_to(&mut *bytes, &mut chunk).map_err(io_error)?;
        let complete_ids = chunk[..length].chunks_exact(token_type.width());
        stats.leftover_bytes = complete_ids.remainder().len();
        for id in complete_ids {
            let id = read_id(token_type, id);
            stats.count += 1;
            stats.max = stats.max.max(id);
            stats.min = stats.min.min(id);
        }
        if length < chunk.len() {
            return Ok(stats);
        }
    }
}
