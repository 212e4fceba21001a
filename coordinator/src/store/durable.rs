//! Makes a store durable when it is opened by syncing its directory entries and any data that a
//! killed process left unsynced. After that, the engine syncs its own writes.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Syncs the engine's files and the directories that contain them.
pub(super) fn sync_all(folder: &Path, entries: &str) -> io::Result<()> {
    for directory in [&folder.join(entries), folder] {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            if path.is_file() {
                File::open(path)?.sync_all()?;
            }
        }
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

/// Makes a new directory's entry in its parent durable.
pub(super) fn sync_parent(folder: &Path) -> io::Result<()> {
    match folder.canonicalize()?.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}
