//! Chooses the files of a program's folder that travel with its job.
//!
//! The walk is breadth-first, so a walk that gives up on a huge folder has still seen the files
//! near its top, where the code usually is.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use ignore::gitignore::Gitignore;

/// The files with ignore rules. A rule in the first overrides any rule in the second.
const IGNORE_FILES: [&str; 2] = [".musterignore", ".gitignore"];

/// The names that are never sent: version control, credentials and downloaded outputs.
const EXCLUDED_NAMES: [&str; 10] = [
    ".git",
    ".hg",
    ".svn",
    ".ssh",
    ".gnupg",
    ".aws",
    ".azure",
    ".kube",
    ".netrc",
    "muster-outputs",
];

/// Sets of names that identify a directory which a tool has generated.
const MARKERS: [&[&str]; 5] = [
    // A virtual environment, a conda environment, and a cache.
    &["pyvenv.cfg"],
    &["conda-meta"],
    &["CACHEDIR.TAG"],
    // The data of a coordinator, and the state of a worker.
    &["log/entries"],
    &["life", "door"],
];

/// The size of a tar header, and the unit to which a file is padded.
const BLOCK_BYTES: u64 = 512;

/// The time for which the walk continues after the limit is exceeded, and the number of entries
/// that it still reads in each directory.
const TIME_OVER_LIMIT: Duration = Duration::from_secs(2);
const ENTRIES_OVER_LIMIT: usize = 2000;

/// The contents of a folder that belong in its snapshot. All names are relative and valid UTF-8.
#[derive(Debug, Default)]
pub struct Selection {
    /// The files, with their sizes.
    pub files: Vec<(PathBuf, u64)>,
    /// The directories.
    pub folders: Vec<PathBuf>,
    /// The entries that no rule ignores but that cannot be sent, each with the reason.
    pub skipped: Vec<(PathBuf, String)>,
    /// The files that no ignore rule mentions, not even with `!`, with their sizes.
    pub unmentioned: Vec<(PathBuf, u64)>,
    /// The approximate size of the archive.
    pub bytes: u64,
    /// Whether the walk gave up after `bytes` exceeded the limit.
    pub is_partial: bool,
}

/// Lists the files of `root`, except ignored and generated ones and the `excluded` paths. A link
/// counts as a copy of its target, and is skipped if that lies outside `root`.
///
/// # Errors
/// Returns an error if `root` cannot be read.
pub fn select(root: &Path, excluded: &[PathBuf], max_bytes: u64) -> io::Result<Selection> {
    let root = root.canonicalize()?;
    fs::read_dir(&root)?;
    let excluded = excluded.iter().filter_map(|path| path.canonicalize().ok());
    let mut walk = Walk {
        excluded: excluded.filter(|path| !root.starts_with(path)).collect(),
        pending: VecDeque::from([(PathBuf::new(), Rules::above(&root))]),
        root,
        max_bytes,
        selection: Selection::default(),
    };
    let mut deadline = None;
    while let Some((folder, rules)) = walk.pending.pop_front() {
        if walk.selection.bytes > max_bytes
            && Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + TIME_OVER_LIMIT)
        {
            walk.selection.is_partial = true;
            break;
        }
        if let Err(error) = walk.read(&folder, rules) {
            walk.selection.skipped.push((folder, error.to_string()));
        }
    }
    let mut selection = walk.selection;
    selection.files.sort();
    selection.unmentioned.sort();
    selection.skipped.sort();
    Ok(selection)
}

/// Whether a directory is a Python environment, a cache, or the state of a Muster process.
#[must_use]
pub fn is_generated(folder: &Path) -> bool {
    let has_all = |names: &&[&str]| names.iter().all(|name| folder.join(name).exists());
    folder.ends_with("__pycache__") || MARKERS.iter().any(has_all)
}

struct Walk {
    root: PathBuf,
    excluded: Vec<PathBuf>,
    max_bytes: u64,
    pending: VecDeque<(PathBuf, Rules)>,
    selection: Selection,
}

impl Walk {
    fn read(&mut self, folder: &Path, mut rules: Rules) -> io::Result<()> {
        let path = self.root.join(folder);
        rules.add(&path);
        for (index, entry) in fs::read_dir(&path)?.enumerate() {
            if index >= ENTRIES_OVER_LIMIT && self.selection.bytes > self.max_bytes {
                self.selection.is_partial = true;
                break;
            }
            let name = folder.join(entry?.file_name());
            if let Err(error) = self.add(&name, &rules) {
                self.selection.skipped.push((name, error.to_string()));
            }
        }
        Ok(())
    }

    fn add(&mut self, name: &Path, rules: &Rules) -> io::Result<()> {
        let path = self.root.join(name);
        let metadata = path.metadata();
        let is_dir = metadata.as_ref().is_ok_and(fs::Metadata::is_dir);
        let is_ignored = rules.ignores(&path, is_dir);
        if self.is_excluded(&path) || is_ignored == Some(true) || is_dir && is_generated(&path) {
            return Ok(());
        }
        let metadata = metadata?;
        if name.to_str().is_none() {
            return Err(io::Error::other("its name is not UTF-8"));
        }
        if path.is_symlink() {
            let target = path.canonicalize()?;
            if !target.starts_with(&self.root) {
                return Err(io::Error::other("it is a link that leaves the folder"));
            }
            let mut parents = (path.ancestors().skip(1)).filter_map(|dir| dir.canonicalize().ok());
            if parents.any(|parent| parent.starts_with(&target)) {
                return Err(io::Error::other(
                    "it is a link to a folder that contains it",
                ));
            }
            let mut parts = target.ancestors().take_while(|part| *part != self.root);
            if parts.any(|part| self.is_excluded(part)) {
                return Ok(());
            }
        }
        if is_dir {
            self.selection.folders.push(name.to_owned());
            self.pending.push_back((name.to_owned(), rules.clone()));
        } else if metadata.is_file() {
            rustix::fs::access(&path, rustix::fs::Access::READ_OK)?;
            self.selection.files.push((name.to_owned(), metadata.len()));
            if is_ignored.is_none() {
                let file = (name.to_owned(), metadata.len());
                self.selection.unmentioned.push(file);
            }
            let padded = metadata.len().next_multiple_of(BLOCK_BYTES);
            self.selection.bytes = self.selection.bytes.saturating_add(padded);
        }
        self.selection.bytes = self.selection.bytes.saturating_add(BLOCK_BYTES);
        Ok(())
    }

    fn is_excluded(&self, path: &Path) -> bool {
        EXCLUDED_NAMES.iter().any(|name| path.ends_with(name))
            || self.excluded.iter().any(|excluded| excluded == path)
            || is_checkpoint(path)
    }
}

/// Whether a path has the form of Muster's checkpoint files, `JOB-ID/step-NUMBER-...`.
fn is_checkpoint(path: &Path) -> bool {
    let mut names = path
        .iter()
        .rev()
        .map(|name| name.to_str().unwrap_or_default());
    let is_id = |text: &str| text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    names.next().is_some_and(|name| name.starts_with("step-"))
        && (names.next().and_then(|folder| folder.rsplit_once('-')))
            .is_some_and(|(_, id)| is_id(id))
}

/// The rules of a directory and its parents, outermost first, for each of [`IGNORE_FILES`].
#[derive(Clone, Default)]
struct Rules([Vec<Rc<Gitignore>>; 2]);

impl Rules {
    /// Returns the rules of the directories between `root` and the top of its Git repository. They
    /// do not apply if they ignore `root` itself, which the user has chosen to submit.
    fn above(root: &Path) -> Self {
        let top = root.ancestors().position(|dir| dir.join(".git").exists());
        let path: Vec<&Path> = root.ancestors().take(top.unwrap_or(0) + 1).collect();
        let mut rules = Self::default();
        for pair in path.windows(2).rev() {
            rules.add(pair[1]);
            if rules.ignores(pair[0], true) == Some(true) {
                return Self::default();
            }
        }
        rules
    }

    fn add(&mut self, folder: &Path) {
        for (rules, name) in self.0.iter_mut().zip(IGNORE_FILES) {
            let file = folder.join(name);
            if file.is_file() {
                // As in Git, an invalid pattern matches nothing.
                rules.push(Rc::new(Gitignore::new(file).0));
            }
        }
    }

    /// Returns whether a path is ignored, or `None` if no rule mentions it.
    fn ignores(&self, path: &Path, is_dir: bool) -> Option<bool> {
        let innermost_first = self.0.iter().flat_map(|rules| rules.iter().rev());
        let mut matches = innermost_first.map(|rules| rules.matched(path, is_dir));
        (matches.find(|found| !found.is_none())).map(|found| found.is_ignore())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    fn names<T>(entries: &[(PathBuf, T)]) -> Vec<&str> {
        let names = entries.iter().map(|(name, _)| name.to_str().unwrap());
        names.collect()
    }

    #[test]
    fn repository_rules_apply_unless_they_ignore_the_folder_itself() {
        let root = folder(&[
            (".git/HEAD", ""),
            (".gitignore", "*.pt\nscratch/**"),
            ("job/a.pt", ""),
            ("job/a.py", ""),
            ("scratch/job/a.py", ""),
        ]);
        for job in ["job", "scratch/job"] {
            let selection = select(&root.path().join(job), &[], 1 << 20).unwrap();
            assert_eq!(names(&selection.files), ["a.py"], "{job}");
        }
    }

    #[test]
    fn links_are_followed_only_within_the_folder_and_without_cycles() {
        let root = folder(&[("outside", ""), ("job/a/file", ""), ("job/b/other", "")]);
        let job = root.path().join("job");
        for (link, target) in [("a/b", "../b"), ("b/a", "../a"), ("out", "../outside")] {
            symlink(target, job.join(link)).unwrap();
        }
        let selection = select(&job, &[], 1 << 20).unwrap();
        let expected = ["a/b/other", "a/file", "b/a/file", "b/other"];
        assert_eq!(names(&selection.files), expected);
        assert_eq!(names(&selection.skipped), ["a/b/a", "b/a/b", "out"]);
    }

    #[test]
    fn walk_of_a_huge_folder_stops_early_but_finds_the_code() {
        let root = folder(&[("train.py", ""), ("data/first", ""), ("src/model.py", "")]);
        for number in 0..2 * ENTRIES_OVER_LIMIT {
            fs::write(root.path().join(format!("data/{number}")), "").unwrap();
        }
        let selection = select(root.path(), &[], 10_000).unwrap();
        assert!(selection.is_partial);
        assert_eq!(selection.files.len(), ENTRIES_OVER_LIMIT + 2);
        assert!(names(&selection.files).ends_with(&["src/model.py", "train.py"]));
    }
}
