//! A guess at the code and configuration files of a program, from the names in its folder. They
//! identify its revisions, and are compared if a revision has no [`crate::input_record`].
//!
//! A local run saves them as `code/DIGEST.tar` in the job's directory, so that its steps can be
//! replayed after an edit. Release 0.4.0 saved `code/HISTORY.tar`, for that history and later ones.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use muster_cluster::job::Table;
use muster_cluster::job::source::{CODE, Source};
use muster_program::snapshot::{FileKind, Index, hash_file};
use muster_storage::archive;

const CODE_DIR: &str = "code";

/// The key of a job's source that has the hashes of the files which its command names, as JSON.
const NAMED_FILES: &str = "named_files";

/// The limit for all saved files together. Code and the files near the top are preferred.
const MAX_BYTES: u64 = 8 << 20;

/// The size above which a structured text file counts as data.
const MAX_CONFIG_BYTES: u64 = 100_000;

/// The number of entries of a huge folder that are searched for code.
const MAX_NAMES: usize = 1_000_000;

/// The number of files in a command that are hashed, and the length of their paths.
const MAX_NAMED_FILES: usize = 16;
const MAX_PATH_BYTES: usize = 1024;

/// The words that mark a JSON file in a subfolder as a setting, in the singular.
const CONFIG_WORDS: [&str; 9] = [
    "conf",
    "config",
    "configuration",
    "cfg",
    "param",
    "parameter",
    "hparam",
    "recipe",
    "setting",
];

/// The current files of a program.
#[derive(Debug)]
pub struct Sources {
    root: PathBuf,
    excluded: Vec<PathBuf>,
    archive: Vec<u8>,
    /// Whether the folder was too large to be searched or saved whole.
    pub(crate) is_partial: bool,
    /// Whether the folder has a configuration file, which the program may also write.
    pub has_config: bool,
    /// The hash of each file that the command names. It may be ignored, or outside the folder.
    named: BTreeMap<String, String>,
    digest: String,
}

/// The result of searching a folder. See the fields of [`Sources`].
#[derive(Default)]
struct Packed {
    archive: Vec<u8>,
    is_partial: bool,
    has_config: bool,
}

impl Sources {
    /// Reads the sources in `root`, except those in the `excluded` paths. A folder that this machine
    /// cannot read has none.
    pub(crate) fn read(root: &Path, command: &[String], excluded: Vec<PathBuf>) -> Self {
        let Packed {
            archive,
            is_partial,
            has_config,
        } = pack(root, command, &excluded).unwrap_or_default();
        let names = named_files(root, command).into_iter();
        let hashes = names.filter_map(|name| Some((hash_file(&root.join(&name)).ok()?, name)));
        let named: BTreeMap<String, String> = hashes.map(|(hash, name)| (name, hash)).collect();
        let mut hasher = blake3::Hasher::new();
        hasher.update(&archive);
        for hash in named.values() {
            hasher.update(hash.as_bytes());
        }
        Self {
            root: root.to_owned(),
            has_config,
            excluded,
            archive,
            is_partial,
            named,
            digest: hasher.finalize().to_hex().to_string(),
        }
    }

    /// Returns the values of a job's source that identify these files.
    #[must_use]
    pub fn to_source(&self) -> Source {
        let named = serde_json::json!(self.named).to_string();
        Source::from([
            (CODE.to_owned(), self.digest.clone()),
            (NAMED_FILES.to_owned(), named),
        ])
    }

    /// Whether a job's table names exactly these files.
    pub(crate) fn are_recorded_in(&self, table: &Table) -> bool {
        table.source_value(CODE) == Some(self.digest.as_str())
    }

    /// Returns the files that differ from those of a revision. `index` lists its files, if they were
    /// saved. A new file is not listed, because it is usually an output of the job.
    pub(crate) fn edited_since(&self, revision: &Table, index: Option<&Index>) -> Vec<String> {
        let named = revision.source_value(NAMED_FILES).unwrap_or_default();
        let mut recorded: BTreeMap<String, String> =
            serde_json::from_str(named).unwrap_or_default();
        let saved = index.into_iter().flat_map(|index| index.files.clone());
        recorded.extend(saved.filter(|(name, _)| {
            let path = self.root.join(name);
            let bytes = path.metadata().map_or(0, |metadata| metadata.len());
            is_source(name, bytes) && !self.excluded.contains(&path)
        }));
        recorded.retain(|name, hash| hash_file(&self.root.join(name)).ok().as_ref() != Some(hash));
        recorded.into_keys().collect()
    }

    /// Stores the files as the code `digest` in a job's directory. Returns the path if it is new.
    ///
    /// # Errors
    /// Returns an error if the archive cannot be written.
    pub fn save(&self, folder: &Path, digest: &str) -> io::Result<Option<PathBuf>> {
        let folder = folder.join(CODE_DIR);
        let path = folder.join(format!("{digest}.tar"));
        if path.exists() || self.archive.is_empty() {
            return Ok(None);
        }
        // Configuration files may contain tokens.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder)?;
        let partial = folder.join("partial");
        fs::write(&partial, &self.archive)?;
        fs::File::open(&partial)?.sync_all()?;
        fs::rename(partial, &path)?;
        Ok(Some(path))
    }
}

/// Returns the archive in a job's directory with the code that a revision ran in `history`.
#[must_use]
pub fn find(folder: &Path, revision: &Table, history: u64) -> Option<PathBuf> {
    let folder = folder.join(CODE_DIR);
    if let Some(digest) = revision.source_value(CODE) {
        let is_digest = digest.bytes().all(|byte| byte.is_ascii_hexdigit());
        return Some(folder.join(format!("{digest}.tar"))).filter(|it| is_digest && it.exists());
    }
    let archives = fs::read_dir(folder).ok()?.flatten().filter_map(|entry| {
        let name = entry.file_name();
        let first: u64 = name.to_str()?.strip_suffix(".tar")?.parse().ok()?;
        (first <= history).then(|| (first, entry.path()))
    });
    archives.max().map(|(_, path)| path)
}

/// Returns the script that a command runs, or else its configuration file.
pub(crate) fn main_file(root: &Path, command: &[String]) -> Option<PathBuf> {
    let names = named_files(root, command).into_iter();
    let first = names.min_by_key(|name| FileKind::of(name) == FileKind::Config)?;
    Some(root.join(first))
}

/// Returns the scripts, modules and configuration files that a command names, relative to `root` if
/// they are inside it.
fn named_files(root: &Path, command: &[String]) -> Vec<String> {
    let mut names = Vec::new();
    for (position, word) in command.iter().enumerate() {
        let (option, value) = match word.split_once('=') {
            Some((option, value)) if option.starts_with('-') => (option, value),
            _ => (command[position.saturating_sub(1)].as_str(), word.as_str()),
        };
        let name = match option {
            "-m" => format!("{}.py", value.replace('.', "/")),
            _ => value.to_owned(),
        };
        let path: PathBuf = root.join(&name).components().collect();
        let Some(bytes) = file_size(&path).filter(|_| name.len() <= MAX_PATH_BYTES) else {
            continue;
        };
        let is_input = match FileKind::of(&name) {
            FileKind::Python | FileKind::Script => true,
            FileKind::Config => {
                bytes <= MAX_CONFIG_BYTES && !(option.starts_with('-') && is_output(option))
            }
            FileKind::Other => position == 0 && name.starts_with("./") && bytes <= MAX_BYTES,
        };
        if is_input {
            names.push(
                path.strip_prefix(root)
                    .unwrap_or(&path)
                    .display()
                    .to_string(),
            );
        }
    }
    names.truncate(MAX_NAMED_FILES);
    names
}

fn file_size(path: &Path) -> Option<u64> {
    let metadata = path.metadata().ok()?;
    metadata.is_file().then_some(metadata.len())
}

/// Whether a file that the command does not name may be code or configuration.
fn is_source(name: &str, bytes: u64) -> bool {
    let kind = FileKind::of(name);
    let folder = name.rsplit_once('/').map(|(folder, _)| folder);
    // Most JSON files in other folders are samples or outputs.
    let is_data = name.ends_with(".json") && folder.is_some() && !has_config_word(name);
    kind.is_code()
        || kind == FileKind::Config
            && bytes <= MAX_CONFIG_BYTES
            && !is_data
            && !folder.is_some_and(is_output)
}

fn has_config_word(name: &str) -> bool {
    let name = name.to_lowercase();
    let mut words = name.split(|c: char| !c.is_alphabetic());
    words.any(|word| CONFIG_WORDS.contains(&word.trim_end_matches('s'))) && !is_output(&name)
}

/// Whether an option or a path has a word that usually marks a program's results.
fn is_output(text: &str) -> bool {
    let text = text.to_lowercase();
    let mut words = text.split(|c: char| !c.is_alphabetic());
    words.any(|word| word.starts_with("out") || word.starts_with("save"))
}

/// Returns the archive of the sources, and whether it may lack some.
fn pack(root: &Path, command: &[String], excluded: &[PathBuf]) -> io::Result<Packed> {
    let kind = |name: &Path| FileKind::of(&name.to_string_lossy());
    let selection = archive::select(root, excluded, MAX_BYTES)?;
    let mut files = selection.files;
    if selection.is_partial {
        // The script may lie among more data files than the walk has read. Names alone are cheap.
        for entry in fs::read_dir(root)?.flatten().take(MAX_NAMES) {
            let name = PathBuf::from(entry.file_name());
            if kind(&name).is_code()
                && let Ok(metadata) = entry.metadata()
                && metadata.is_file()
            {
                files.push((name, metadata.len()));
            }
        }
    }
    let has_config = files.iter().any(|(name, _)| kind(name) == FileKind::Config);
    files.retain(|(name, bytes)| is_source(&name.to_string_lossy(), *bytes));
    let named = named_files(root, command).into_iter().map(PathBuf::from);
    let is_inside = |name: &PathBuf| name.is_relative() && name.iter().all(|part| part != "..");
    let named: Vec<PathBuf> = named.filter(is_inside).collect();
    for name in &named {
        files.extend(file_size(&root.join(name)).map(|bytes| (name.clone(), bytes)));
    }
    files.sort();
    files.dedup_by(|a, b| a.0 == b.0);
    files.sort_by_key(|(name, _)| {
        let depth = name.components().count();
        (!named.contains(name), !kind(name).is_code(), depth)
    });
    let mut names = Vec::new();
    let mut remaining = MAX_BYTES;
    let num_files = files.len();
    for (name, bytes) in files {
        if let Some(rest) = remaining.checked_sub(bytes) {
            remaining = rest;
            names.push(name);
        }
    }
    let mut bytes = Vec::new();
    archive::pack_readable(root, &names, &mut bytes)?;
    Ok(Packed {
        archive: bytes,
        is_partial: selection.is_partial || names.len() < num_files,
        has_config,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_are_found_in_code_configuration_and_named_files_but_not_in_outputs() {
        let outer = tempfile::tempdir().unwrap();
        let root = outer.path().join("project");
        let edited = [
            "../shared.py",
            "config.json",
            "conf/model.yaml",
            "ignored.yaml",
            "net/model.py",
        ];
        let others = [
            "data/7.json",
            "out/config.json",
            "notes.txt",
            "job.toml",
            "new.yaml",
        ];
        let write = |names: &[&str], text: &str| {
            for name in names {
                fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
                fs::write(root.join(name), text).unwrap();
            }
        };
        write(&[".gitignore"], "ignored.yaml");
        write(&edited, "old");
        write(&others[..4], "old");
        let command = ["python", "../shared.py", "--config=ignored.yaml"].map(str::to_owned);
        let read = || Sources::read(&root, &command, vec![root.join("job.toml")]);
        let revision = Table::default().with_source(&read().to_source());
        let saved = edited[1..].iter().chain(&others[..4]).map(Path::new);
        let index = Index::of(&root, saved).unwrap();
        assert!(read().are_recorded_in(&revision));

        write(&others, "new");
        assert_eq!(read().edited_since(&revision, Some(&index)), [""; 0]);
        write(&edited, "new");
        let mut expected = edited;
        expected.sort_unstable();
        assert_eq!(read().edited_since(&revision, Some(&index)), expected);
        assert_eq!(
            read().edited_since(&revision, None),
            ["../shared.py", "ignored.yaml"]
        );
    }

    #[test]
    fn each_history_of_an_earlier_release_finds_the_code_that_it_ran() {
        let job = tempfile::tempdir().unwrap();
        fs::create_dir(job.path().join(CODE_DIR)).unwrap();
        for name in ["1.tar", "4.tar"] {
            fs::write(job.path().join(CODE_DIR).join(name), "").unwrap();
        }
        let find = |history| find(job.path(), &Table::default(), history);
        assert_eq!(find(0), None);
        assert!(find(3).unwrap().ends_with("1.tar"));
        assert!(find(9).unwrap().ends_with("4.tar"));
    }
}
