//! Inspects a data file once, before a job is submitted: how it is written, and what it holds. How that is found
//! out is for each form of data to know ([`crate::formats`]). Nothing else guesses.
//!
//! The job carries the results (`data.reading`, `data.shape`, `data.num_classes`), so that every rank reads
//! the same samples. A file that can be understood in two ways is refused, and the refusal names the key that
//! decides.

use std::io::Write as _;
use std::path::Path;

use crate::cache::Cache;
use crate::encoding::encoding_of;
use crate::error::DataError;
use crate::formats::{DataHints, FORMATS, Format};
use crate::head::{Head, beginning};
use crate::unpack::digest_file;

pub use crate::findings::{Column, Found, Role};

/// Part of the names of cached results. Every change of the results needs another text here, so that results
/// of an older build are not used.
const VERSION: &str = "muster 7: what a file holds";

/// The format of a file for which the user names none.
///
/// # Errors
/// When the file cannot be read.
pub fn format_of(path: &Path) -> Result<&'static Format, DataError> {
    let encoding = match encoding_of(path) {
        Ok(encoding) => Some(encoding),
        Err(DataError::Unfit { .. }) => None,
        Err(error) => return Err(error),
    };
    let mut formats = FORMATS.into_iter();
    let format = formats.find(|format| (format.fits)(path, encoding));
    Ok(format.expect("the last one takes any file"))
}

/// Inspects a file whose BLAKE3 is `digest`, or returns the cached results of an earlier inspection.
///
/// # Errors
/// [`DataError`], with the place at which the file is wrong or can be understood in two ways.
pub fn look(path: &Path, digest: &str, asked: &DataHints) -> Result<Found, DataError> {
    let cache = Cache::of_user();
    let mut hasher = blake3::Hasher::new_derive_key(VERSION);
    let asked_json = serde_json::to_vec(asked).expect("texts and finite numbers");
    for part in [digest.as_bytes(), asked.format.name.as_bytes(), &asked_json] {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let name = format!("found-{}", &hasher.finalize().to_hex()[..32]);
    let cache_error = |source| DataError::Cache {
        path: path.to_owned(),
        folder: cache.folder().to_owned(),
        source,
    };
    let read = |bytes: &[u8]| serde_json::from_slice::<Found>(bytes).ok();
    let entry = cache.get(&name, cache_error, |mut file| {
        let found = find(path, asked)?.without_fault(path)?;
        if digest_file(path)? != digest {
            return Err(DataError::unfit(
                path,
                "the file changed while it was read; let its writer end first",
            ));
        }
        let json = serde_json::to_vec(&found).expect("texts and finite numbers");
        file.write_all(&json).map_err(cache_error)
    })?;
    match read(entry.bytes()) {
        Some(found) => Ok(found),
        None => {
            cache.forget(&name);
            find(path, asked)?.without_fault(path)
        }
    }
}

/// Inspects a file without the cache. Where a table can be read, but no job can learn from it, the
/// reason is in [`Found::fault`].
///
/// # Errors
/// See [`look`].
pub fn find(path: &Path, asked: &DataHints) -> Result<Found, DataError> {
    let (bytes, packing) = beginning(path)?;
    (asked.format.look)(
        &Head {
            path,
            packing,
            bytes: &bytes,
        },
        asked,
    )
}

#[cfg(test)]
mod tests;
