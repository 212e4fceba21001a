//! Reads the files in `/proc` and `/sys` that the worker polls.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Like [`std::fs::read`], with fewer system calls. These files report a size of zero, for which
/// that function starts with reads of 32 bytes.
pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(4096);
    // Unlike the file itself, the adapter does not ask for the size and the position.
    File::open(path)?.take(u64::MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Like [`read`], for a text file.
pub(crate) fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(io::Error::other)
}
