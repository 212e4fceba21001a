//! The list of a snapshot's files, with their hashes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use digest_io::IoWrapper;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The files of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// The hash of each file, by its relative name. It is SHA-256, which Python can compute too.
    pub files: BTreeMap<String, String>,
    /// The reason why the files were not sent. If it is set, only source files are listed.
    pub over_limit: Option<String>,
}

/// The role of a file, judged by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A Python script or module.
    Python,
    /// A script in another language.
    Script,
    /// A structured text file, which may be an input or an output.
    Config,
    /// Any other file.
    Other,
}

impl FileKind {
    /// The kinds that are certainly code.
    pub const CODE: [Self; 2] = [Self::Python, Self::Script];

    /// Returns the kind of the file with this name.
    #[must_use]
    pub fn of(name: &str) -> Self {
        match name.rsplit_once('.').unwrap_or_default().1 {
            "py" => Self::Python,
            "sh" | "bash" | "zsh" | "pl" | "rb" | "lua" | "jl" | "r" | "R" => Self::Script,
            "yaml" | "yml" | "toml" | "json" | "jsonnet" | "ini" | "cfg" | "gin" => Self::Config,
            _ => Self::Other,
        }
    }

    /// Whether the kind is one of [`Self::CODE`].
    #[must_use]
    pub fn is_code(self) -> bool {
        Self::CODE.contains(&self)
    }
}

impl Index {
    /// Hashes the files `names` in `root`.
    ///
    /// # Errors
    /// Returns an error that names a file which cannot be read.
    pub fn of<'a>(root: &Path, names: impl IntoIterator<Item = &'a Path>) -> io::Result<Self> {
        let mut index = Self::default();
        for name in names {
            let path = root.join(name);
            let hash = hash_file(&path).map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            })?;
            index.files.insert(name.display().to_string(), hash);
        }
        Ok(index)
    }

    /// Whether `folder` looks like the submitted folder: it has at least half of the code. It may
    /// still be an unrelated copy, which [`super::Origin`] detects.
    #[must_use]
    pub fn describes(&self, folder: &Path) -> bool {
        let mut names: Vec<&String> = self.files.keys().collect();
        if names.iter().any(|name| FileKind::of(name).is_code()) {
            names.retain(|name| FileKind::of(name).is_code());
        }
        let present = names.iter().filter(|name| folder.join(name).exists());
        let needed = names.len().div_ceil(2);
        folder.join(".").is_dir() && present.take(needed).count() == needed
    }
}

/// Returns the SHA-256 hash of a regular file, in hex.
///
/// # Errors
/// Returns an error if the file cannot be read.
pub fn hash_file(path: &Path) -> io::Result<String> {
    // Opening a named pipe would block.
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut hasher = IoWrapper(Sha256::new());
    io::copy(&mut File::open(path)?, &mut hasher)?;
    Ok(hex::encode(hasher.0.finalize()))
}

/// Lists the first few of `names` for a message, and counts the rest.
#[must_use]
pub fn name_some(names: &[impl AsRef<str>]) -> String {
    const MAX_NAMES: usize = 5;
    let first: Vec<&str> = names.iter().take(MAX_NAMES).map(AsRef::as_ref).collect();
    match names.len() - first.len() {
        0 => first.join(", "),
        rest => format!("{} and {rest} more", first.join(", ")),
    }
}
