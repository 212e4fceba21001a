//! Chooses among the versions of each file that a job's workers have, and moves them into place.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use muster_rank::{OutputsSummary, hash_entry};
use muster_storage::{archive, durable};

use super::fetch::Staged;

/// The directory for files that differ between workers, with one subdirectory per worker.
const BY_WORKER_DIR: &str = "by-worker";

/// The workers that have each file, with the path of their copy.
pub(super) type Versions<'a> = BTreeMap<PathBuf, Vec<(&'a str, PathBuf)>>;

/// Returns the copies of each file, without those that a script has deleted or replaced, or has taken
/// along to another worker.
pub(super) fn newest_versions<'a>(
    directories: &[(&'a str, Staged, OutputsSummary)],
) -> Versions<'a> {
    let mut copies = Vec::new();
    for (worker, files, summary) in directories {
        let successors = directories
            .iter()
            .filter(|(other, _, it)| other != worker && it.continues(summary));
        let successors = Vec::from_iter(successors.map(|(_, files, _)| files));
        for (name, staged) in files {
            // A rank keeps its own file, whatever a peer has done with a copy.
            let is_borrowed = summary.listing.is_borrowed(name, staged);
            let others = directories.iter().map(|(_, _, it)| it);
            let mut others = others.filter(|it| is_borrowed || it.generation > summary.generation);
            let is_obsolete = others.any(|it| it.listing.is_obsolete(name, staged));
            if !is_obsolete && successors.iter().all(|files| !files.contains_key(name)) {
                let copy = (*worker, staged.clone());
                copies.push((is_borrowed, Reverse(summary.generation), name, copy));
            }
        }
    }
    // Equal copies may differ in their modes and times, and the first one is kept.
    copies.sort();
    let mut versions = Versions::new();
    for (_, _, name, copy) in copies {
        versions.entry(name.clone()).or_default().push(copy);
    }
    versions
}

/// Returns the final name of each staged file. Identical copies become one file.
pub(super) fn merge<'a>(versions: &'a Versions<'_>) -> io::Result<Vec<(PathBuf, &'a Path)>> {
    let mut files = Vec::new();
    for (name, copies) in versions {
        let mut hashes = BTreeSet::new();
        for (_, staged) in copies.iter().filter(|_| copies.len() > 1) {
            hashes.insert(hash_entry(staged)?);
        }
        // Another worker may have a file where this one has a directory.
        let is_blocked = name
            .ancestors()
            .skip(1)
            .any(|dir| versions.contains_key(dir));
        if hashes.len() <= 1 && !is_blocked {
            files.push((name.clone(), copies[0].1.as_path()));
            continue;
        }
        for (worker, staged) in copies {
            let name = Path::new(BY_WORKER_DIR).join(worker).join(name);
            files.push((name, staged.as_path()));
        }
    }
    Ok(files)
}

/// Moves a staged file to `destination/name`.
pub(super) fn place(
    staged: &Path,
    destination: &Path,
    name: &Path,
    may_overwrite: bool,
) -> io::Result<()> {
    durable::create_folder(destination, 0o777)?;
    archive::create_dirs(destination, name.parent().unwrap_or(Path::new("")))?;
    let path = destination.join(name);
    if !may_overwrite && path.symlink_metadata().is_ok() {
        return if hash_entry(&path).ok() == Some(hash_entry(staged)?) {
            Ok(())
        } else {
            Err(io::Error::other(
                "a different file exists; pass --force to overwrite it, or another --output",
            ))
        };
    }
    fs::rename(staged, path)
}
