//! A table that is stored as a folder of Parquet files, with partitions such as `region=north/`.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use percent_encoding::percent_decode_str;

use super::{Part, no_rows, no_values};
use crate::budget::Budget;
use crate::declarations::{Declarations, Rules};
use crate::error::Error;
use crate::text;

/// The names of the files and folders that writers keep beside the data.
const BOOKKEEPING: [&str; 8] = [
    "_SUCCESS",
    "_committed",
    "_started",
    "_metadata",
    "_common_metadata",
    "_temporary",
    "_spark_metadata",
    "_delta_log",
];

/// Returns the Parquet files below `root` in reading order, as relative paths. Returns `None` if
/// there are none, or if the folder holds other data too.
#[must_use]
pub fn list(root: &Path) -> Option<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut folders = BTreeSet::from([PathBuf::new()]);
    let mut visited = HashSet::new();
    while let Some(folder) = folders.pop_first() {
        // Links can form a loop.
        if !visited.insert(root.join(&folder).canonicalize().ok()?) {
            continue;
        }
        let entries = fs::read_dir(root.join(&folder)).ok()?;
        for entry in entries {
            let name = entry.ok()?.file_name().into_string().ok()?;
            if name.starts_with('.') || BOOKKEEPING.iter().any(|start| name.starts_with(start)) {
                continue;
            }
            let relative = folder.join(&name);
            let path = root.join(&relative);
            if path.is_dir() {
                folders.insert(relative);
            } else if path.is_file() && (name.ends_with(".parquet") || has_magic(&path)) {
                files.push(relative);
            } else if ![".md", ".txt", ".json"]
                .iter()
                .any(|end| name.ends_with(end))
            {
                return None;
            }
        }
    }
    files.sort_by_cached_key(|name| (natural_key(name), name.clone()));
    (!files.is_empty()).then_some(files)
}

/// Writes all files of a folder as one CSV table. The partition keys are its first columns.
///
/// # Errors
/// Returns an error if a file cannot be converted, or if the files have different columns.
pub fn to_csv(root: &Path, rules: Rules<'_>, out: &mut dyn Write) -> Result<Declarations, Error> {
    if root.join("_delta_log").exists() || root.join(".hoodie").exists() {
        let problem = "the files of a Delta or Hudi table may hold deleted rows; export the table \
                       as plain Parquet";
        return Err(Error::Unsuitable(problem.to_owned()));
    }
    let files = list(root).unwrap_or_default();
    let sizes = files
        .iter()
        .filter_map(|name| root.join(name).metadata().ok());
    let num_bytes: u64 = sizes.map(|metadata| metadata.len()).sum();
    let mut joined = Joined {
        page_budget: Arc::new(Budget::for_bytes(num_bytes)),
        text_budget: Budget::for_bytes(num_bytes),
        names: Vec::new(),
        declarations: None,
        has_columns: false,
    };
    for name in &files {
        let file =
            File::open(root.join(name)).map_err(|error| Error::Unsuitable(error.to_string()));
        let result = file.and_then(|file| joined.append(Part::open(file, rules)?, name, out));
        result.map_err(|error| match error {
            Error::Write(_) => error,
            other => Error::Unsuitable(format!("{name:?}: {other}")),
        })?;
    }
    match joined.declarations {
        Some(declarations) => Ok(declarations),
        None if joined.has_columns => Err(no_rows()),
        None => Err(no_values()),
    }
}

/// The table so far. The first file with rows defines its columns.
struct Joined {
    page_budget: Arc<Budget>,
    text_budget: Budget,
    names: Vec<String>,
    declarations: Option<Declarations>,
    /// Whether any file has a column that can be read.
    has_columns: bool,
}

impl Joined {
    fn append(&mut self, mut part: Part, path: &Path, out: &mut dyn Write) -> Result<(), Error> {
        self.has_columns |= !part.columns.is_empty();
        if part.is_empty() {
            return Ok(());
        }
        // Columns of the same name keep their order.
        let mut positions = HashMap::<&String, VecDeque<usize>>::new();
        for (position, name) in self.names.iter().enumerate() {
            positions.entry(name).or_default().push_back(position);
        }
        let mut placed = Vec::from_iter(part.columns.drain(..).map(|column| {
            let position = positions
                .get_mut(&column.name)
                .and_then(VecDeque::pop_front);
            (position, column)
        }));
        placed.sort_by_key(|(position, _)| *position);
        part.columns = placed.into_iter().map(|(_, column)| column).collect();
        let stored = Vec::from_iter(part.columns.iter().map(|column| column.name.clone()));
        let (keys, fields): (Vec<String>, String) = partitions(path)
            .filter(|(key, _)| !stored.contains(key))
            .map(|(key, value)| (key, format!(",{}", text::string(&value))))
            .unzip();
        let names = [&keys[..], &stored[..]].concat();
        if self.declarations.is_none() {
            self.declarations = Some(part.write_header(&keys, out)?);
            self.names = names;
        } else if names != self.names {
            return Err(Error::Unsuitable(format!(
                "its columns are {names:?}, but earlier files have {:?}; keep one table per folder",
                self.names
            )));
        }
        part.write_rows(&fields, &self.page_budget, &self.text_budget, out)
    }
}

fn has_magic(path: &Path) -> bool {
    let mut head = [0; 4];
    let read = File::open(path).and_then(|file| file.read_exact_at(&mut head, 0));
    read.is_ok() && head == *b"PAR1"
}

/// Pads the numbers in a path, so that `month=2` precedes `month=10`.
fn natural_key(path: &Path) -> Vec<u8> {
    const NUM_DIGITS: usize = 20;
    let mut key = Vec::new();
    let bytes = path.as_os_str().as_encoded_bytes();
    for run in bytes.chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            key.resize(key.len() + NUM_DIGITS.saturating_sub(run.len()), b'0');
        }
        key.extend_from_slice(run);
    }
    key
}

/// Returns the keys and values in the names of a file's folders.
fn partitions(file: &Path) -> impl Iterator<Item = (String, String)> {
    file.parent().into_iter().flatten().filter_map(|folder| {
        let (key, value) = folder.to_str()?.split_once('=')?;
        let value = if value == "__HIVE_DEFAULT_PARTITION__" {
            ""
        } else {
            value
        };
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Some((decode(key), decode(value)))
    })
}
