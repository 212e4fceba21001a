//! Compares the versions of the libraries that a program has imported.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use muster_program::jobs::ProgramSpec;

use super::entry::LibrariesEntry;

const SUFFIX: &str = ".dist-info";

/// Returns the Python environment whose `bin` folder has the command's program.
pub(super) fn prefix_of(program: &ProgramSpec) -> Option<PathBuf> {
    let name = program.command.first()?;
    let path = if name.contains('/') {
        program.folder.join(name)
    } else {
        let folders = env::var_os("PATH")?;
        let mut candidates = env::split_paths(&folders).map(|folder| folder.join(name));
        candidates.find(|path| path.is_file())?
    };
    // The program itself may be a link that leaves a virtual environment.
    let folder = path.parent()?.canonicalize().ok()?;
    Some(folder.parent()?.to_owned())
}

/// Returns the `site-packages` folder of an environment.
pub(super) fn packages_folder(prefix: &Path) -> Option<PathBuf> {
    let entries = fs::read_dir(prefix.join("lib")).ok()?.flatten();
    let candidates = entries.map(|entry| entry.path().join("site-packages"));
    candidates.filter(|path| path.is_dir()).max()
}

/// Names each imported library of which `folder` now has another version.
pub(super) fn changes(recorded: &LibrariesEntry, folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let current: BTreeSet<String> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.ends_with(SUFFIX))
        .collect();
    let mut changes = Vec::new();
    for old in recorded.distributions.difference(&current) {
        let (library, old_version) = split(old);
        let mut added = current.difference(&recorded.distributions);
        let Some(new) = added.find(|new| split(new).0 == library) else {
            continue;
        };
        let (_, new_version) = split(new);
        if new_version != old_version && has_any_module(&folder.join(new), &recorded.modules) {
            changes.push(format!(
                "the library {library} ({old_version} to {new_version})"
            ));
        }
    }
    changes
}

/// Returns the normalized name and the version in `NAME-VERSION.dist-info`.
fn split(distribution: &str) -> (String, &str) {
    let stem = distribution.trim_end_matches(SUFFIX);
    let (name, version) = stem.split_once('-').unwrap_or((stem, ""));
    (name.to_lowercase().replace('.', "_"), version)
}

/// Whether a distribution installs one of these top-level modules.
fn has_any_module(metadata: &Path, modules: &BTreeSet<String>) -> bool {
    let Ok(files) = fs::read_to_string(metadata.join("RECORD")) else {
        // Some package managers leave out the list of files.
        let name = metadata.file_name().unwrap_or_default().to_string_lossy();
        return modules.contains(&split(&name).0);
    };
    let mut names = files
        .lines()
        .filter_map(|line| line.split(['/', '.', ',']).next());
    names.any(|name| modules.contains(name))
}
