//! Presents a Parquet file or an Excel workbook as CSV text. A table is read several times, so the
//! text is cached.
//!
//! ```text
//! CSV text | warnings as JSON | length of the text
//! ```

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, Take, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use muster_tables::{Error, parquet, xlsx};

use crate::cache::{Cache, Entry};
use crate::error::{DataError, MapWriteError};
use crate::panics::catch_panic;

/// A binary table format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BinaryTable {
    Parquet,
    Xlsx,
}

/// A table that was converted to CSV.
pub(crate) struct Converted {
    pub(crate) text: Take<File>,
    /// One-line warnings, such as those about skipped sheets and columns.
    pub(crate) warnings: Vec<String>,
}

impl BinaryTable {
    /// Detects the format from a file's contents. Returns `None` for an unreadable file, too.
    pub(crate) fn detect(path: &Path) -> Option<Self> {
        // Opening a pipe can block forever.
        let file = path.is_file().then(|| File::open(path))?.ok()?;
        let mut head = [0; 5];
        file.read_exact_at(&mut head, 0).ok()?;
        match &head {
            b"PAR1\x15" => Some(Self::Parquet),
            [b'P', b'K', 3, 4, _] => {
                let archive = zip::ZipArchive::new(BufReader::new(file)).ok()?;
                ["xl/workbook.xml", "xl/workbook.bin"]
                    .into_iter()
                    .find_map(|name| archive.index_for_name(name))
                    .map(|_| Self::Xlsx)
            }
            _ => None,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Parquet => "Parquet",
            Self::Xlsx => "xlsx",
        }
    }

    /// Converts a file, unless its text is in the user's cache.
    pub(crate) fn open(self, path: &Path) -> Result<Converted, DataError> {
        let cache = Cache::for_user();
        let name = entry_name(path)?;
        let cache_error = |source| DataError::Cache {
            path: path.to_owned(),
            folder: cache.folder().to_owned(),
            source,
        };
        let write = |file: &File| {
            self.write_entry(path, file, &cache_error)?;
            if entry_name(path)? == name {
                return Ok(());
            }
            let problem =
                "the file changed while it was being read; wait until it is completely written";
            Err(DataError::unsuitable(path, problem))
        };
        if let Some(converted) = read_entry(cache.get(&name, cache_error, write)?) {
            return Ok(converted);
        }
        cache.remove(&name);
        read_entry(cache.get(&name, cache_error, write)?)
            .ok_or_else(|| cache_error(io::ErrorKind::InvalidData.into()))
    }

    fn write_entry(
        self,
        path: &Path,
        file: &File,
        write_error: MapWriteError<'_>,
    ) -> Result<(), DataError> {
        let source = File::open(path).map_err(|error| DataError::io(path, error))?;
        let mut out = BufWriter::with_capacity(1 << 18, file);
        let result = catch_panic(|| match self {
            Self::Parquet => parquet::to_csv(source, &mut out),
            Self::Xlsx => xlsx::to_csv(source, &mut out),
        });
        let warnings = result
            .unwrap_or_else(|| Err(Error::Damaged("the decoder failed".to_owned())))
            .map_err(|error| match error {
                Error::Write(error) => write_error(error),
                other => DataError::unsuitable(path, other.to_string()),
            })?;
        let mut write_trailer = || -> io::Result<()> {
            let text_bytes = out.stream_position()?;
            out.write_all(&serde_json::to_vec(&warnings)?)?;
            out.write_all(&text_bytes.to_le_bytes())?;
            out.flush()
        };
        write_trailer().map_err(write_error)
    }
}

/// Returns the warnings from converting a file. A text file has none.
pub(crate) fn conversion_warnings(path: &Path) -> Result<Vec<String>, DataError> {
    BinaryTable::detect(path).map_or(Ok(Vec::new()), |table| Ok(table.open(path)?.warnings))
}

fn entry_name(path: &Path) -> Result<String, DataError> {
    let mut hasher = blake3::Hasher::new_derive_key("muster 1: text of a binary table");
    let read =
        File::open(path).and_then(|file| hasher.update_reader(file).map(|read| read.finalize()));
    let digest = read.map_err(|error| DataError::io(path, error))?;
    Ok(format!("table-{}", &digest.to_hex()[..32]))
}

/// Returns `None` if the entry is corrupt.
fn read_entry(entry: Entry) -> Option<Converted> {
    let (rest, length) = entry.bytes().split_last_chunk::<8>()?;
    let text_bytes = u64::from_le_bytes(*length);
    let warnings = serde_json::from_slice(rest.get(text_bytes as usize..)?).ok()?;
    let mut file = entry.into_file();
    file.rewind().ok()?;
    Some(Converted {
        text: file.take(text_bytes),
        warnings,
    })
}

#[cfg(test)]
mod tests;
