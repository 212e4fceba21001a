//! The files that define a program's Python environment (`program.requirements`): a requirements
//! file with the files that it includes, or a uv project.
//!
//! `uv` interprets these files. This module only finds out what an environment depends on, so that
//! it is built again exactly when one of those inputs changes.

mod line;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use toml_edit::{DocumentMut, Item, TableLike};

use line::{Line, normalize_name};

/// The name of Muster's own distribution. It is on no public index, so a package of that name from
/// an index would be someone else's.
pub const MUSTER_DISTRIBUTION: &str = "muster-train";

/// The files with which uv chooses an interpreter and indexes.
const SETTINGS_FILES: [&str; 3] = [".python-version", "uv.toml", "pyproject.toml"];

/// The files that declare the dependencies of a local package.
const METADATA_FILES: [&str; 3] = ["pyproject.toml", "setup.py", "setup.cfg"];

/// The number of bytes that are hashed at the end of an archive. Wheels and gzip files end with
/// checksums of their contents, and may be too large to read at every start.
const ARCHIVE_TAIL_BYTES: u64 = 64 << 10;

/// The maximum number of packages that a warning names.
const MAX_NAMES: usize = 5;

/// The definition of a Python environment.
#[derive(Debug)]
pub struct Requirements {
    /// The requirements file or `pyproject.toml`.
    pub file: PathBuf,
    /// The folder in which uv runs, and against which it resolves local packages.
    pub folder: PathBuf,
    /// Whether this is a project with a `uv.lock`.
    pub is_locked: bool,
    /// The folders of local packages. They are installed as editable, so the environment never
    /// holds a stale copy of their code.
    pub local_packages: BTreeSet<PathBuf>,
    /// The names of the packages in local archives.
    pub local_archives: BTreeSet<String>,
    unpinned: BTreeSet<String>,
    pinned: BTreeSet<String>,
    included: BTreeSet<PathBuf>,
    hasher: Sha256,
}

impl Requirements {
    /// Reads the definition at `path`, which is relative to the program's folder.
    ///
    /// # Errors
    /// Returns a message if a file is missing, unreadable or invalid.
    pub fn read(program_folder: &Path, path: &Path) -> Result<Self, String> {
        let mut file: PathBuf = program_folder.join(path).components().collect();
        if file.is_dir() {
            file.push("pyproject.toml");
        }
        let is_project = file.ends_with("pyproject.toml");
        let is_toml = file.extension() == Some("toml".as_ref()) || file.ends_with("uv.lock");
        if is_toml && !is_project {
            return Err(format!(
                "{} is not a requirements file; for a uv project, name its pyproject.toml",
                file.display()
            ));
        }
        let project_folder = file.parent().filter(|_| is_project);
        let mut requirements = Self {
            file: file.clone(),
            folder: project_folder.unwrap_or(program_folder).to_owned(),
            is_locked: false,
            local_packages: BTreeSet::new(),
            local_archives: BTreeSet::new(),
            unpinned: BTreeSet::new(),
            pinned: BTreeSet::new(),
            included: BTreeSet::new(),
            hasher: Sha256::new(),
        };
        requirements.add_optional_files(&requirements.folder.clone(), &SETTINGS_FILES);
        if is_project {
            requirements.add_project()?;
        } else {
            requirements.add_requirements_file(&file, false)?;
        }
        Ok(requirements)
    }

    /// Returns a digest of everything in the definition that affects the environment. It depends on
    /// the program's folder only if that contains a local package.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        self.hasher.clone().finalize().into()
    }

    /// Returns a warning if machines that install at different times may get different versions.
    #[must_use]
    pub fn unpinned_warning(&self) -> Option<String> {
        let names = self.unpinned.difference(&self.pinned);
        let mut names: Vec<&str> = names.map(String::as_str).collect();
        names.retain(|name| *name != MUSTER_DISTRIBUTION);
        if names.len() > MAX_NAMES {
            names.truncate(MAX_NAMES);
            names.push("...");
        }
        let (problem, command) = if self.file.ends_with("pyproject.toml") {
            if self.is_locked {
                return None;
            }
            ("has no uv.lock".to_owned(), "uv lock")
        } else if names.is_empty() {
            return None;
        } else {
            (
                format!("does not pin {}", names.join(", ")),
                "uv pip compile",
            )
        };
        Some(muster_training::warning!(
            Unknowable,
            "{} {problem}; a machine that installs other versions than the running ranks \
             cannot join the job, so pin them with `{command}`",
            self.file.display()
        ))
    }

    fn add_bytes(&mut self, label: &str, bytes: &[u8]) {
        self.hasher.update(format!("{label} {}\n", bytes.len()));
        self.hasher.update(bytes);
    }

    /// Adds a file that must exist, and returns its text.
    fn add_file(&mut self, file: &Path) -> Result<String, String> {
        let bytes = read_regular_file(file);
        let bytes = bytes.map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        self.add_bytes("file", &bytes);
        // This also decodes the UTF-16 that `pip freeze` writes in PowerShell, as far as it is ASCII.
        Ok(String::from_utf8_lossy(&bytes).replace(['\0', '\u{feff}', '\u{fffd}'], ""))
    }

    fn add_optional_files(&mut self, folder: &Path, names: &[&str]) {
        for name in names {
            if let Ok(bytes) = read_regular_file(&folder.join(name)) {
                self.add_bytes(name, &bytes);
            }
        }
    }

    fn add_requirements_file(&mut self, file: &Path, is_constraints: bool) -> Result<(), String> {
        // Files may include each other.
        if file
            .canonicalize()
            .is_ok_and(|file| !self.included.insert(file))
        {
            return Ok(());
        }
        let text = self.add_file(file)?;
        let text = text.replace("\\\r\n", " ").replace("\\\n", " ");
        // uv expands this variable to its working directory.
        let text = text.replace("${PROJECT_ROOT}", &self.folder.to_string_lossy());
        let parent = file.parent().unwrap_or(file);
        for line in text.lines().filter_map(Line::parse) {
            match line {
                Line::Include(path) => {
                    self.add_requirements_file(&parent.join(path), is_constraints)?;
                }
                Line::Constraints(path) => self.add_requirements_file(&parent.join(path), true)?,
                Line::FindLinks(path) if parent.join(path).exists() => {
                    self.add_archives(&parent.join(path));
                }
                Line::FindLinks(path) => self.add_archives(&self.folder.join(path)),
                Line::Pinned(name) => drop(self.pinned.insert(name)),
                Line::Unpinned(_) | Line::Local(_) if is_constraints => {}
                Line::Unpinned(name) => drop(self.unpinned.insert(name)),
                Line::Local(path) => self.add_local(path),
            }
        }
        Ok(())
    }

    fn add_project(&mut self) -> Result<(), String> {
        let file = self.file.clone();
        let project = self.add_file(&file)?.parse::<DocumentMut>();
        let project = project
            .map_err(|error| format!("{} is invalid: {}", file.display(), error.message()))?;
        let lock_file = self.folder.join("uv.lock");
        self.is_locked = lock_file.exists();
        if self.is_locked {
            return self.add_lock_file(&lock_file);
        }
        let setting = |name: &str| project.get("tool")?.get("uv")?.get(name);
        let sources = setting("sources").and_then(Item::as_table_like);
        let sources = sources.into_iter().flat_map(TableLike::iter);
        let paths = sources.filter_map(|(_, source)| source.get("path")?.as_str());
        let paths: Vec<&str> = paths.collect();
        // Only a lock file lists all local packages that a project reaches through others.
        if setting("workspace").is_some() || paths.iter().any(|p| self.folder.join(p).is_dir()) {
            return Err(format!(
                "{} depends on local packages, but has no uv.lock; run `uv lock`",
                self.file.display()
            ));
        }
        paths.into_iter().for_each(|path| self.add_local(path));
        let links = setting("find-links").and_then(Item::as_array);
        for path in links
            .into_iter()
            .flatten()
            .filter_map(toml_edit::Value::as_str)
        {
            self.add_archives(&self.folder.join(path));
        }
        let is_package = setting("package").and_then(Item::as_bool);
        if is_package.unwrap_or_else(|| project.contains_key("build-system")) {
            self.add_local(".");
        }
        Ok(())
    }

    fn add_lock_file(&mut self, file: &Path) -> Result<(), String> {
        let lock = self.add_file(file)?;
        // uv writes each source on one line. Parsing the whole file would slow down every start.
        let sources = lock.lines().filter(|line| line.starts_with("source = "));
        for line in sources.collect::<BTreeSet<_>>() {
            let line = line.parse::<DocumentMut>().unwrap_or_default();
            let source = |kind: &str| line.get("source")?.get(kind)?.as_str();
            if let Some(path) = ["editable", "directory", "path"]
                .into_iter()
                .find_map(source)
            {
                self.add_local(path);
            }
            if let Some(registry) = source("registry").filter(|path| !path.contains("://")) {
                self.add_archives(&self.folder.join(registry));
            }
        }
        Ok(())
    }

    /// Adds a local package or archive. A path that does not exist is left for uv to report, since
    /// it may be needed only on another platform.
    fn add_local(&mut self, path: &str) {
        let path: PathBuf = self.folder.join(path).components().collect();
        if !path.is_dir() {
            return self.add_archive(&path);
        }
        // An editable package refers to its folder.
        self.add_bytes("package", path.as_os_str().as_encoded_bytes());
        self.add_optional_files(&path, &METADATA_FILES);
        self.local_packages.insert(path);
    }

    fn add_archives(&mut self, folder: &Path) {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        let files: BTreeSet<PathBuf> = entries.map(|entry| entry.path()).collect();
        files.iter().for_each(|file| self.add_archive(file));
    }

    fn add_archive(&mut self, file: &Path) {
        let file_name = file.file_name().unwrap_or_default().to_string_lossy();
        if let Some(name) = line::archive_package(&file_name)
            && file.is_file()
            && let Ok(tail) = read_tail(file)
        {
            self.add_bytes(&file_name, &tail);
            self.local_archives.extend(normalize_name(name));
        }
    }
}

/// Reads a file, but not a device or a pipe, which might never end.
fn read_regular_file(file: &Path) -> io::Result<Vec<u8>> {
    if fs::metadata(file)?.is_file() {
        fs::read(file)
    } else {
        Err(io::Error::other("it is not a regular file"))
    }
}

fn read_tail(file: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(file)?;
    let start = file.metadata()?.len().saturating_sub(ARCHIVE_TAIL_BYTES);
    file.seek(SeekFrom::Start(start))?;
    let mut tail = Vec::new();
    io::copy(&mut file, &mut tail)?;
    Ok(tail)
}
