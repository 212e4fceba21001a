//! Reads a data file's first bytes, as the first step of inspection.

use std::io;
use std::path::Path;

use crate::decompress::{self, read_up_to};
use crate::error::DataError;
use crate::source::{Layout, Source};

/// The start of a data file, as passed to a format for inspection.
pub(crate) struct FileHead<'a> {
    pub(crate) path: &'a Path,
    pub(crate) layout: Option<&'a Layout>,
    /// The name of the compression type.
    pub(crate) compression: Option<&'static str>,
    /// The first decompressed bytes. Empty only for a folder of images.
    pub(crate) bytes: &'a [u8],
}

/// Returns the first decompressed bytes of a file, and the name of its compression type.
pub(crate) fn read_head(source: Source<'_>) -> Result<(Vec<u8>, Option<&'static str>), DataError> {
    let path = source.path;
    let mut stream = decompress::open(source)?;
    let mut bytes = vec![0; crate::file_type::HEAD_BYTES];
    let length = read_up_to(&mut *stream.bytes, &mut bytes);
    let length = length.map_err(|error| read_error(path, stream.compression, error))?;
    bytes.truncate(length);
    if bytes.is_empty() {
        let problem = "the file is empty; check that it was written successfully";
        return Err(DataError::unsuitable(path, problem));
    }
    Ok((bytes, stream.compression))
}

fn read_error(path: &Path, compression: Option<&str>, error: io::Error) -> DataError {
    match compression {
        Some(compression) => DataError::unsuitable(
            path,
            format!("the {compression} file is corrupt ({error}); download or copy it again"),
        ),
        None => DataError::io(path, error),
    }
}
