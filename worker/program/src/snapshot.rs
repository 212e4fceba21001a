//! The snapshot of a program's folder, which is taken when its job is submitted.
//!
//! A machine that has the folder runs the program there, so that its relative paths and `__file__`
//! lead to the user's data. Only the code comes from the snapshot:
//!
//! - Python loads the submitted version of each script and module (`python/boot`).
//! - It also reads the submitted version of each small file that the command names, and of the
//!   small configuration files, unless the job has written them.
//! - An edited shell script or executable that the command names is replaced by its copy.
//! - If edited code would run nevertheless, the file is named and the program does not start.
//!
//! Other files are not replaced, because the job itself may change them.

mod index;
mod origin;
#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::launch::hint::shell;
use crate::launch::plan::SnapshotPlan;
pub use index::{FileKind, Index, hash_file, name_some};
use muster_cluster::job::keys;
pub use origin::{Origin, is_trusted};

/// The input of a job that holds the archive of its folder.
pub const ARCHIVE_INPUT: &str = keys::program::FOLDER.path();
/// The input that holds only an [`Index`] of the source files, if the folder is too large.
pub const INDEX_INPUT: &str = "program.sources";
/// The input that holds the folder's [`Origin`], as JSON.
pub const ORIGIN_INPUT: &str = "program.origin";
/// The input that a submission with `--fresh` has. It holds random bytes, so its hash is an id.
pub const FRESH_INPUT: &str = "program.fresh";

/// The subdirectory of an unpacked snapshot that has the submitted files, if they were sent.
pub const FILES_DIR: &str = "files";

const INDEX_FILE: &str = "index.json";

/// The size limit of a file that is read in its submitted version because the command names it.
const MAX_PINNED_BYTES: u64 = 1 << 20;

/// The number of further configuration files that are. A data set may have one for each sample.
const MAX_CONFIG_FILES: usize = 500;

/// Completes an unpacked snapshot in the directory `root`.
///
/// # Errors
/// Returns an error if a file cannot be written.
pub fn install(root: &Path, index: &Index) -> io::Result<()> {
    fs::write(root.join(INDEX_FILE), serde_json::to_vec(index)?)
}

/// Reads the index of the unpacked snapshot in `root`.
///
/// # Errors
/// Returns an error if the index is missing or invalid.
pub fn read_index(root: &Path) -> io::Result<Index> {
    Ok(serde_json::from_slice(&fs::read(root.join(INDEX_FILE))?)?)
}

/// A snapshot, and the folder on this machine that it was taken from.
#[derive(Debug)]
pub struct SharedSnapshot {
    /// The directory that [`install`] has completed.
    pub root: PathBuf,
    /// The program's working directory.
    pub folder: PathBuf,
    /// The submitted files.
    pub index: Index,
}

impl SharedSnapshot {
    /// Opens the snapshot that a launch plan names.
    pub(crate) fn from_plan(plan: &SnapshotPlan) -> Result<Self, String> {
        let index = read_index(&plan.root).map_err(|error| {
            let root = plan.root.display();
            format!("cannot read the submitted code in {root}: {error}")
        })?;
        Ok(Self {
            root: plan.root.clone(),
            folder: plan.folder.clone(),
            index,
        })
    }

    /// Returns the part of a launch plan that makes the keeper and Python use this snapshot.
    #[must_use]
    pub fn plan(&self, command: &[String]) -> SnapshotPlan {
        let pinned = self.named_small_files(command).into_iter();
        SnapshotPlan {
            root: self.root.clone(),
            folder: self.folder.clone(),
            pinned_files: pinned.map(str::to_owned).collect(),
            config_files: Vec::new(),
        }
    }

    /// Returns the small configuration files, starting with those in the fewest folders.
    #[must_use]
    pub fn config_files(&self) -> Vec<&str> {
        let names = self.index.files.keys().map(String::as_str);
        let mut names = Vec::from_iter(names.filter(|name| FileKind::of(name) == FileKind::Config));
        names.sort_by_key(|name| name.matches('/').count());
        names
            .into_iter()
            .filter(|name| self.is_small(name))
            .take(MAX_CONFIG_FILES)
            .collect()
    }

    /// Like [`Self::plan`], for a replay, which has no record of the files that the job has written.
    /// Python opens the submitted version of each edited configuration file.
    #[must_use]
    pub fn plan_with_configs(&self, command: &[String]) -> SnapshotPlan {
        let mut plan = self.plan(command);
        if self.index.over_limit.is_none() {
            let names = self.edited(&[FileKind::Config]).into_iter();
            plan.pinned_files.extend(names.map(str::to_owned));
        }
        plan
    }

    /// Returns the small files among a command's arguments, other than scripts. Without the files
    /// themselves, it returns the configuration files whose edits must be refused.
    #[must_use]
    pub fn named_small_files(&self, command: &[String]) -> Vec<&str> {
        let arguments = command.iter().skip(1);
        let names = arguments.filter_map(|word| {
            self.name_of(word)
                .or_else(|| self.name_of(word.split_once('=')?.1))
        });
        // The first Python file is the script. A later one may be read as a configuration.
        let mut files = command.iter().filter_map(|word| self.name_of(word));
        let script = files.find(|name| FileKind::of(name) == FileKind::Python);
        names
            .filter(|name| FileKind::of(name) != FileKind::Script && Some(*name) != script)
            .filter(|name| self.is_small(name))
            .collect()
    }

    /// Returns the files of these kinds that differ from their submitted version, or are missing.
    #[must_use]
    pub fn edited(&self, kinds: &[FileKind]) -> Vec<&str> {
        let names = self.index.files.keys().map(String::as_str);
        let names = names.filter(|name| kinds.contains(&FileKind::of(name)));
        names.filter(|name| self.is_edited(name)).collect()
    }

    /// Returns the error for edited files whose submitted version cannot be used.
    #[must_use]
    pub fn refusal(&self, names: &[&str], cause: &str) -> String {
        format!(
            "{} in {} changed after the job was submitted, and the submitted version cannot run \
             because {cause}; undo the change, or submit the job again",
            name_some(names),
            self.folder.display()
        )
    }

    /// Returns a command that runs the submitted code.
    ///
    /// # Errors
    /// Returns a message that names the edited file if there is no such command.
    pub fn command(&self, command: &[String]) -> Result<Vec<String>, String> {
        let mut redirected = command.to_vec();
        // The texts that may start further scripts.
        let mut scripts = Vec::new();
        for (position, word) in command.iter().enumerate() {
            let value = match word.split_once('=') {
                Some((option, value)) if option.starts_with('-') => value,
                _ => word.as_str(),
            };
            let is_on_path = position == 0 && !word.contains('/');
            let Some(name) = self.name_of(value).filter(|_| !is_on_path) else {
                scripts.push(word.clone());
                continue;
            };
            let kind = FileKind::of(name);
            let is_script = kind == FileKind::Script || kind == FileKind::Other && position == 0;
            let text = is_script.then(|| self.submitted_text(name));
            let is_input = is_script
                // Without a copy, Python's hook could only fail the program after it has started.
                || kind == FileKind::Python && self.index.over_limit.is_some();
            if is_input && self.is_edited(name) {
                let copy = self.copy_to_run(name, text.as_deref().unwrap_or_default())?;
                let prefix = &word[..word.len() - value.len()];
                redirected[position] = format!("{prefix}{}", copy.display());
            }
            scripts.extend(text);
        }
        self.check_indirect_code(command, scripts)?;
        Ok(redirected)
    }

    /// Returns the submitted copy of an edited script that the command names.
    fn copy_to_run(&self, name: &str, text: &str) -> Result<PathBuf, String> {
        if self.index.over_limit.is_some() {
            return Err(self.refusal(&[name], "the folder was too large to be sent"));
        }
        // Such a script would look for its data, and write its outputs, next to the copy.
        if shell::uses_own_path(text) {
            return Err(self.refusal(&[name], "it uses its own path"));
        }
        Ok(self.root.join(FILES_DIR).join(name))
    }

    /// Checks the code that `scripts` start, which is read from the folder.
    fn check_indirect_code(
        &self,
        command: &[String],
        mut scripts: Vec<String>,
    ) -> Result<(), String> {
        let mut others: Vec<&str> = self.index.files.keys().map(String::as_str).collect();
        let named: Vec<&str> = command
            .iter()
            .filter_map(|word| self.name_of(word))
            .collect();
        others.retain(|name| FileKind::of(name) == FileKind::Script && !named.contains(name));
        let mut skips_hook = shell::ignores_python_path(&command.join(" "));
        while let Some(text) = scripts.pop() {
            skips_hook |= shell::ignores_python_path(&text);
            let words = Vec::from_iter(shell::file_names(&text));
            let is_named = |name: &mut &str| {
                name.rsplit('/')
                    .next()
                    .is_some_and(|last| words.contains(&last))
            };
            for name in others.extract_if(.., is_named) {
                if self.is_edited(name) {
                    return Err(self.refusal(&[name], "another script starts it"));
                }
                scripts.push(self.submitted_text(name));
            }
        }
        let edited = skips_hook.then(|| self.edited(&[FileKind::Python]));
        match edited.filter(|names| !names.is_empty()) {
            Some(names) => Err(self.refusal(&names, "the command replaces or ignores PYTHONPATH")),
            None => Ok(()),
        }
    }

    fn is_small(&self, name: &str) -> bool {
        let copy = self.root.join(FILES_DIR).join(name).metadata();
        self.index.over_limit.is_some() || copy.is_ok_and(|it| it.len() <= MAX_PINNED_BYTES)
    }

    /// Returns the name of the submitted file at a path, if there is one.
    fn name_of(&self, path: &str) -> Option<&str> {
        let path: PathBuf = self.folder.join(path).components().collect();
        let name = path.strip_prefix(&self.folder).ok()?.to_str()?;
        Some(self.index.files.get_key_value(name)?.0)
    }

    /// Whether a submitted file has been edited or deleted.
    #[must_use]
    pub fn is_edited(&self, name: &str) -> bool {
        hash_file(&self.folder.join(name)).ok().as_ref() != self.index.files.get(name)
    }

    /// Returns the text of a script, which is empty for a binary.
    fn submitted_text(&self, name: &str) -> String {
        let copy = fs::read_to_string(self.root.join(FILES_DIR).join(name));
        let text = copy.or_else(|_| fs::read_to_string(self.folder.join(name)));
        text.unwrap_or_default()
    }
}
