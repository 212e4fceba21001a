//! Saves the source files of a local run's program, so that its steps can be replayed after an edit.
//! `code/HISTORY.tar` in the job's directory has the code of that history and of later ones.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::{fs, io};

use muster_program::snapshot::FileKind;
use muster_storage::archive;

const CODE_DIR: &str = "code";

/// The limit for all saved files together. Code and the files near the top are preferred.
const MAX_BYTES: u64 = 8 << 20;

/// The size above which a structured text file counts as data.
const MAX_CONFIG_BYTES: u64 = 100_000;

/// The number of entries of a huge folder that are searched for code.
const MAX_NAMES: usize = 1_000_000;

/// An archive that is being packed while the program starts.
pub(super) struct Sources(JoinHandle<io::Result<Vec<u8>>>);

impl Sources {
    /// Starts to read the sources in `root`, except those in the `excluded` paths.
    pub(super) fn read(root: PathBuf, command: Vec<String>, excluded: Vec<PathBuf>) -> Self {
        Self(thread::spawn(move || pack(&root, &command, &excluded)))
    }

    /// Stores the archive in a job's directory, unless the code is unchanged.
    pub(super) fn save(self, folder: &Path, history: u64) -> io::Result<()> {
        let packed = self.0.join();
        let bytes = packed.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        let previous = find(folder, history).and_then(|path| fs::read(path).ok());
        if previous.as_ref() == Some(&bytes) {
            return Ok(());
        }
        let folder = folder.join(CODE_DIR);
        // Configuration files may contain tokens.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder)?;
        let partial = folder.join("partial");
        fs::write(&partial, bytes)?;
        fs::rename(partial, folder.join(format!("{history}.tar")))
    }
}

/// Returns the archive in a job's directory that has the code of a history.
pub(crate) fn find(folder: &Path, history: u64) -> Option<PathBuf> {
    let entries = fs::read_dir(folder.join(CODE_DIR)).ok()?.flatten();
    let archives = entries.filter_map(|entry| {
        let name = entry.file_name();
        let first: u64 = name.to_str()?.strip_suffix(".tar")?.parse().ok()?;
        (first <= history).then(|| (first, entry.path()))
    });
    archives.max().map(|(_, path)| path)
}

fn pack(root: &Path, command: &[String], excluded: &[PathBuf]) -> io::Result<Vec<u8>> {
    let kind = |name: &Path| FileKind::of(&name.to_string_lossy());
    let selection = archive::select(root, excluded, MAX_BYTES)?;
    let mut files = selection.files;
    if selection.is_partial {
        // The script may lie among more data files than the walk has read. Names alone are cheap.
        for entry in fs::read_dir(root)?.flatten().take(MAX_NAMES) {
            let name = PathBuf::from(entry.file_name());
            if kind(&name).is_code() && entry.file_type()?.is_file() {
                files.push((name, entry.metadata()?.len()));
            }
        }
        files.sort();
        files.dedup_by(|a, b| a.0 == b.0);
    }
    files.retain(|(name, bytes)| {
        let text = name.to_string_lossy();
        // Most JSON files are samples or outputs.
        let is_input =
            !text.ends_with(".json") || command.iter().any(|word| word.ends_with(&*text));
        kind(name).is_code()
            || kind(name) == FileKind::Config && is_input && *bytes <= MAX_CONFIG_BYTES
    });
    files.sort_by_key(|(name, _)| (!kind(name).is_code(), name.components().count()));
    let (mut names, mut remaining) = (Vec::new(), MAX_BYTES);
    for (name, bytes) in files {
        if let Some(rest) = remaining.checked_sub(bytes) {
            remaining = rest;
            names.push(name);
        }
    }
    let mut bytes = Vec::new();
    archive::pack_readable(root, &names, &mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_history_finds_the_code_that_it_ran() {
        let [root, job] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for (history, text) in [(1, "old"), (2, "old"), (4, "new")] {
            fs::write(root.path().join("train.py"), text).unwrap();
            fs::write(root.path().join("metrics.json"), history.to_string()).unwrap();
            let sources = Sources::read(root.path().to_owned(), Vec::new(), Vec::new());
            sources.save(job.path(), history).unwrap();
        }
        assert_eq!(find(job.path(), 0), None);
        assert!(find(job.path(), 3).unwrap().ends_with("1.tar"));
        assert!(find(job.path(), 9).unwrap().ends_with("4.tar"));
    }
}
