//! Inspects a data file once, before a job is submitted: how it is written, and what it holds. How that is found
//! out is for each form of data to know ([`crate::formats`]). Nothing else guesses.
//!
//! The job carries the results (`data.reading`, `data.shape`, `data.num_classes`), so that every rank reads
//! the same samples. A file that can be understood in two ways is refused, and the refusal names the key that
//! decides.

use std::io::{self, Write as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::cache::Cache;
use crate::encoding::encoding_of;
use crate::error::DataError;
use crate::formats::{FORMATS, Format};
use crate::hints::DataHints;
use crate::unpack::{self, digest_file, read_up_to};

/// Part of the names of cached results. Every change of the results needs another text here, so that results
/// of an older build are not used.
const VERSION: &str = "muster 7: what a file holds";

/// The results of the inspection of a data file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Found {
    /// The text of the job's `data.reading`; empty where the file has the plain form.
    pub reading: String,
    /// The number of values in one sample of a table.
    pub num_features: usize,
    /// The number of classes; of tokens, one more than the largest id.
    pub num_classes: u32,
    /// A summary of the file in one line, without its name.
    pub summary: String,
    /// Advice on settings that the user may want to change, a line each.
    pub warnings: Vec<String>,
    /// The number of a table's rows, or of tokens.
    pub number: u64,
    /// The columns of a table.
    pub columns: Vec<Column>,
    /// The classes of a table, each with its number of rows.
    pub classes: Vec<(String, u64)>,
    /// The columns, from 0, that a job has to leave out: names, codes, or the label once more.
    pub unfit: Vec<usize>,
    /// The highest value, where all features may be pixels.
    pub brightest: Option<u8>,
    /// Why no job can learn from the file as it is, with the line at fault, or 0 where no line is.
    pub fault: Option<(u64, String)>,
}

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Column {
    /// The column's name in the header, or its number from 1.
    pub name: String,
    /// The column's use in a job.
    pub role: Role,
    /// The number of rows without a value.
    pub missing: u64,
    /// The range of the column's numbers, or its texts; empty where it has no value.
    pub values: String,
}

/// The use of a column in a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// A numeric feature.
    Number,
    /// A column of texts, each of which is a feature that is 0 or 1.
    Text,
    /// The class of each row.
    Label,
    /// Not used.
    Unused,
}

impl Role {
    /// The role in words, for people.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Role::Number => "number",
            Role::Text => "text",
            Role::Label => "label",
            Role::Unused => "not used",
        }
    }
}

impl Found {
    /// The results, if a job can learn from the file.
    ///
    /// # Errors
    /// The fault of the file.
    pub fn without_fault(self, path: &Path) -> Result<Self, DataError> {
        match self.fault {
            None => Ok(self),
            Some((0, fault)) => Err(DataError::unfit(path, fault)),
            Some((line, fault)) => Err(DataError::row(path, line, fault)),
        }
    }
}

/// The beginning of a data file, by which a form of data is inspected.
pub(crate) struct Head<'a> {
    /// The file.
    pub(crate) path: &'a Path,
    /// How it is packed, in words.
    pub(crate) packing: Option<&'static str>,
    /// Its first bytes, unpacked; at least one.
    pub(crate) bytes: &'a [u8],
}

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

/// The first bytes of a file, and how it is packed.
pub(crate) fn beginning(path: &Path) -> Result<(Vec<u8>, Option<&'static str>), DataError> {
    let mut unpacked = unpack::open(path)?;
    let mut bytes = vec![0; crate::file_type::HEAD_BYTES];
    let length = read_up_to(&mut *unpacked.bytes, &mut bytes);
    let length = length.map_err(|error| damaged(path, unpacked.packing, error))?;
    bytes.truncate(length);
    if bytes.is_empty() {
        let fault = "the file is empty; did what wrote it end well?";
        return Err(DataError::unfit(path, fault));
    }
    Ok((bytes, unpacked.packing))
}

fn damaged(path: &Path, packing: Option<&str>, error: io::Error) -> DataError {
    match packing {
        Some(packing) => DataError::unfit(
            path,
            format!("the {packing} file is damaged ({error}); fetch it anew"),
        ),
        None => DataError::io(path, error),
    }
}

#[cfg(test)]
mod tests;
