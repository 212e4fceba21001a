//! The first bytes of a data file, where its inspection starts.

use std::io;
use std::path::Path;

use crate::error::DataError;
use crate::unpack::{self, read_up_to};

/// The beginning of a data file, by which a form of data is inspected.
pub(crate) struct Head<'a> {
    /// The file.
    pub(crate) path: &'a Path,
    /// How it is packed, in words.
    pub(crate) packing: Option<&'static str>,
    /// Its first bytes, unpacked; at least one.
    pub(crate) bytes: &'a [u8],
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
