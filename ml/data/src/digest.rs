//! Digests and modification stamps, which detect changes to a data file or a folder.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use muster_tables::parquet::folder;

use crate::binary_table::hash_parts;
use crate::decompress::ProgressReader;
use crate::error::DataError;
use crate::formats::images::{self, ImageRules, Listing};

/// The inode, size and modification time of a file, used to detect modification. The stamp of a
/// folder combines those of its data files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FileStamp(u64, u64, i64, i64);

impl FileStamp {
    pub(crate) fn read(path: &Path) -> Result<Self, DataError> {
        let metadata = std::fs::metadata(path).map_err(|error| DataError::io(path, error))?;
        if metadata.is_dir() {
            let mut hasher = DefaultHasher::new();
            let files: Vec<PathBuf> = match folder::list(path) {
                Some(parts) => parts.iter().map(|name| path.join(name)).collect(),
                None => Listing::read(path, ImageRules::V3)?.paths().collect(),
            };
            for file in files {
                (Self::read(&file)?, file).hash(&mut hasher);
            }
            return Ok(Self(hasher.finish(), 0, 0, 0));
        }
        Ok(Self(
            metadata.ino(),
            metadata.len(),
            metadata.mtime(),
            metadata.mtime_nsec(),
        ))
    }
}

/// Computes the BLAKE3 digest of a file as stored on disk, in hex. A job's spec records this
/// digest. The digest of a folder covers the relative paths and contents of its Parquet files, or
/// of its PNG and JPEG images.
///
/// # Errors
/// Returns an error if the file cannot be read.
pub fn digest_file(path: &Path) -> Result<String, DataError> {
    digest_data(path, ImageRules::V1)
}

/// Like [`digest_file`], but the digest of a folder covers the images that `rules` list.
///
/// # Errors
/// Returns an error if the file cannot be read.
pub fn digest_data(path: &Path, rules: ImageRules) -> Result<String, DataError> {
    if let Some(parts) = folder::list(path) {
        return Ok(hash_parts(path, &parts)?.to_hex().to_string());
    }
    if path.is_dir() {
        return Listing::read(path, rules)?.digest();
    }
    let mut hasher = blake3::Hasher::new();
    let read = hasher.update_reader(ProgressReader::open(path)?);
    read.map_err(|error| DataError::io(path, error))?;
    Ok(hasher.finalize().to_hex().to_string())
}

/// Returns the relative paths that a job may read in a folder of Parquet files or images. A copy
/// of only these has the same digest and samples.
///
/// # Errors
/// Returns an error if the folder cannot be read.
pub fn list_folder(path: &Path) -> Result<Vec<PathBuf>, DataError> {
    folder::list(path).map_or_else(|| images::list(path), Ok)
}
