//! Presents Parquet files or a workbook as CSV text. A table is read several times, so the
//! text is cached.
//!
//! ```text
//! CSV text | declarations as JSON | length of the text
//! ```

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, Take, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use muster_tables::workbook::{self, Format};
use muster_tables::{Declarations, Error, parquet};

use crate::cache::{Cache, Entry};
use crate::error::{DataError, MapWriteError};
use crate::panics::catch_panic;
use crate::source::{Layout, Source};

/// A binary table format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BinaryTable {
    Parquet,
    Workbook(Format),
}

/// A table that was converted to CSV.
pub(crate) struct Converted {
    pub(crate) text: Take<File>,
    pub(crate) declarations: Declarations,
}

impl BinaryTable {
    /// Detects the format from a file's contents. Returns `None` for an unreadable file, too.
    pub(crate) fn detect(path: &Path) -> Option<Self> {
        if is_parquet_folder(path) {
            return Some(Self::Parquet);
        }
        // Opening a pipe can block forever.
        let file = path.is_file().then(|| File::open(path))?.ok()?;
        let mut head = [0; 5];
        file.read_exact_at(&mut head, 0).ok()?;
        match &head {
            // A page or the footer follows the magic, or else the page index of an empty table.
            b"PAR1\x15" | b"PAR1\x19" => Some(Self::Parquet),
            b"\xd0\xcf\x11\xe0\xa1" => Some(Self::Workbook(Format::Xls)),
            [b'P', b'K', 3, 4, _] => {
                let archive = zip::ZipArchive::new(BufReader::new(file)).ok()?;
                let has = |name: &str| archive.index_for_name(name).is_some();
                if has("xl/workbook.xml") || has("xl/workbook.bin") {
                    return Some(Self::Workbook(Format::Xlsx));
                }
                (has("mimetype") && has("content.xml")).then_some(Self::Workbook(Format::Ods))
            }
            _ => None,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Parquet => "Parquet",
            Self::Workbook(Format::Xlsx) => "xlsx",
            Self::Workbook(Format::Xls) => "xls",
            Self::Workbook(Format::Ods) => "ods",
        }
    }

    /// Converts a file, unless its text is in the user's cache.
    pub(crate) fn open(self, source: Source<'_>) -> Result<Converted, DataError> {
        let path = source.path;
        let cache = Cache::for_user();
        let name = entry_name(source)?;
        let cache_error = |source| DataError::Cache {
            path: path.to_owned(),
            folder: cache.folder().to_owned(),
            source,
        };
        let write = |file: &File| {
            self.write_entry(source, file, &cache_error)?;
            if entry_name(source)? == name {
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
        source: Source<'_>,
        file: &File,
        write_error: MapWriteError<'_>,
    ) -> Result<(), DataError> {
        let path = source.path;
        let rules = source.rules();
        let input = File::open(path).map_err(|error| DataError::io(path, error))?;
        let mut out = BufWriter::with_capacity(1 << 18, file);
        let result = catch_panic(|| match self {
            Self::Parquet if path.is_dir() => parquet::folder::to_csv(path, rules, &mut out),
            Self::Parquet => parquet::to_csv(input, rules, &mut out),
            Self::Workbook(format) => workbook::to_csv(input, format, rules, &mut out),
        });
        let declarations = result
            .unwrap_or_else(|| Err(Error::Damaged("the decoder failed".to_owned())))
            .map_err(|error| match error {
                Error::Write(error) => write_error(error),
                other => DataError::unsuitable(path, other.to_string()),
            })?;
        let mut write_trailer = || -> io::Result<()> {
            let text_bytes = out.stream_position()?;
            out.write_all(&serde_json::to_vec(&declarations)?)?;
            out.write_all(&text_bytes.to_le_bytes())?;
            out.flush()
        };
        write_trailer().map_err(write_error)
    }
}

/// Whether a path is a folder whose data consists of Parquet files.
#[must_use]
pub fn is_parquet_folder(path: &Path) -> bool {
    parquet::folder::list(path).is_some()
}

/// Returns the structure that a file declares. A text file declares nothing.
pub(crate) fn declarations(source: Source<'_>) -> Result<Declarations, DataError> {
    match BinaryTable::detect(source.path) {
        Some(table) => Ok(table.open(source)?.declarations),
        None => Ok(Declarations::default()),
    }
}

/// Returns `layout` for each visible sheet of a workbook, or nothing for any other file.
pub(crate) fn sheet_layouts(path: &Path, layout: &Layout) -> Vec<Layout> {
    let Some(BinaryTable::Workbook(format)) = BinaryTable::detect(path) else {
        return Vec::new();
    };
    let names = catch_panic(|| workbook::sheet_names(File::open(path).ok()?, format).ok());
    let names = names.flatten().unwrap_or_default().into_iter();
    names
        .map(|name| Layout {
            sheet: Some(name),
            ..layout.clone()
        })
        .collect()
}

/// Hashes the relative paths and the contents of the files of a Parquet folder.
pub(crate) fn hash_parts(root: &Path, parts: &[PathBuf]) -> Result<blake3::Hash, DataError> {
    let mut hasher = blake3::Hasher::new_derive_key("muster 1: Parquet folder");
    for name in parts {
        // A path cannot contain a zero byte.
        hasher
            .update(name.as_os_str().as_encoded_bytes())
            .update(&[0]);
        hasher.update(hash_file(&root.join(name))?.as_bytes());
    }
    Ok(hasher.finalize())
}

fn hash_file(path: &Path) -> Result<blake3::Hash, DataError> {
    let mut hasher = blake3::Hasher::new();
    let read =
        File::open(path).and_then(|file| hasher.update_reader(file).map(|read| read.finalize()));
    read.map_err(|error| DataError::io(path, error))
}

fn entry_name(source: Source<'_>) -> Result<String, DataError> {
    let contents = match parquet::folder::list(source.path) {
        Some(parts) => hash_parts(source.path, &parts)?,
        None => hash_file(source.path)?,
    };
    let mut hasher = blake3::Hasher::new_derive_key("muster 2: text of a binary table");
    hasher.update(format!("{contents} {:?}", source.rules()).as_bytes());
    Ok(format!("table-{}", &hasher.finalize().to_hex()[..32]))
}

/// Returns `None` if the entry is corrupt.
fn read_entry(entry: Entry) -> Option<Converted> {
    let (rest, length) = entry.bytes().split_last_chunk::<8>()?;
    let text_bytes = u64::from_le_bytes(*length);
    let declarations = serde_json::from_slice(rest.get(text_bytes as usize..)?).ok()?;
    let mut file = entry.into_file();
    file.rewind().ok()?;
    Some(Converted {
        text: file.take(text_bytes),
        declarations,
    })
}

#[cfg(test)]
mod tests;
