//! Writes that survive a power loss.
//!
//! A file system may store a new name, or a later file, long before the contents of an earlier one.
//! Files must therefore be synced before the record that says they exist: a rename, a marker, an
//! index or a reply. [`rename`] and its variants do both in that order. Any other record is written
//! after [`sync_tree`].

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use tempfile::NamedTempFile;

/// More paths than this are synced with one call for the whole file system.
const MAX_SEPARATE_SYNCS: usize = 256;

/// Creates a folder and its missing ancestors with `mode`, less the umask.
///
/// # Errors
/// Returns an error if a folder cannot be created or synced.
pub fn create_folder(folder: &Path, mode: u32) -> io::Result<()> {
    let missing = folder.ancestors().take_while(|path| !path.exists());
    let parents: Vec<&Path> = missing.filter_map(Path::parent).collect();
    let mut builder = DirBuilder::new();
    builder.recursive(true).mode(mode).create(folder)?;
    parents.into_iter().try_for_each(sync_folder)
}

/// Replaces a file atomically. The new file has mode 0600.
///
/// # Errors
/// Returns an error if the file cannot be written. An existing file is then unchanged.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = NamedTempFile::new_in(parent(path))?;
    file.write_all(bytes)?;
    persist(file, path).map(drop)
}

/// Gives a temporary file its final name.
///
/// # Errors
/// Returns an error if the file cannot be synced or renamed.
pub fn persist(file: NamedTempFile, path: &Path) -> io::Result<File> {
    file.as_file().sync_all()?;
    let file = file.persist(path)?;
    sync_folder(parent(path))?;
    Ok(file)
}

/// Moves a file or folder to its final name.
///
/// # Errors
/// Returns an error if it cannot be synced or renamed.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    sync_tree(from)?;
    fs::rename(from, to)?;
    sync_folder(parent(to))
}

/// Syncs the names in a folder, but not the files that they refer to.
///
/// # Errors
/// Returns an error if the folder is missing or the disk fails.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    match File::open(or_current(folder)) {
        // A folder may be writable without being readable.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        opened => unless_unsupported(opened?.sync_all()),
    }
}

/// Syncs the folders that lead from `root` to each of the relative `names`.
///
/// # Errors
/// Returns an error if a folder is missing or the disk fails.
pub fn sync_names(root: &Path, names: &[impl AsRef<Path>]) -> io::Result<()> {
    let ancestors = names
        .iter()
        .flat_map(|name| name.as_ref().ancestors().skip(1));
    let folders: BTreeSet<&Path> = ancestors.collect();
    (folders.iter()).try_for_each(|folder| sync_folder(&root.join(folder)))
}

/// Syncs a file, or a folder and everything in it on the same file system. Links below `root` are
/// not followed. Other processes may change the folder meanwhile.
///
/// # Errors
/// Returns an error if `root` is missing or the disk fails.
pub fn sync_tree(root: &Path) -> io::Result<()> {
    let synced = list_small_tree(root)?.map(|paths| paths.iter().try_for_each(|path| sync(path)));
    match synced {
        Some(Err(error)) if error.kind() == ErrorKind::PermissionDenied => {}
        Some(result) => return result,
        None => {}
    }
    unless_unsupported(rustix::fs::syncfs(File::open(root)?).map_err(io::Error::from))
}

/// Lists the files and folders of a tree. Returns `None` if it is large, or not all readable.
fn list_small_tree(root: &Path) -> io::Result<Option<Vec<PathBuf>>> {
    let metadata = root.metadata()?;
    let mut paths = vec![root.to_owned()];
    let mut pending = Vec::from_iter(metadata.is_dir().then(|| root.to_owned()));
    while let Some(folder) = pending.pop() {
        let Ok(entries) = fs::read_dir(folder) else {
            return Ok(None);
        };
        for entry in entries {
            let entry = entry?;
            let found = match entry.metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Ok(found) if paths.len() < MAX_SEPARATE_SYNCS => found,
                _ => return Ok(None),
            };
            // On an overlay, files have other device numbers than their folders.
            let is_own_folder = found.is_dir() && found.dev() == metadata.dev();
            pending.extend(is_own_folder.then(|| entry.path()));
            paths.extend((is_own_folder || found.is_file()).then(|| entry.path()));
        }
    }
    Ok(Some(paths))
}

/// Syncs one file or folder, unless it has vanished.
fn sync(path: &Path) -> io::Result<()> {
    // The file may have been replaced by a named pipe.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, Mode::empty()).map_err(io::Error::from) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        opened => unless_unsupported(File::from(opened?).sync_all()),
    }
}

/// Ignores the error of a file system that cannot sync, as many cannot for a folder.
fn unless_unsupported(result: io::Result<()>) -> io::Result<()> {
    use ErrorKind::{InvalidInput, ReadOnlyFilesystem, Unsupported};
    match result {
        Err(error)
            if matches!(
                error.kind(),
                InvalidInput | ReadOnlyFilesystem | Unsupported
            ) =>
        {
            Ok(())
        }
        result => result,
    }
}

fn parent(path: &Path) -> &Path {
    or_current(path.parent().unwrap_or(path))
}

/// Replaces the empty path, which is the parent of a bare file name.
pub(crate) fn or_current(folder: &Path) -> &Path {
    if folder.as_os_str().is_empty() {
        Path::new(".")
    } else {
        folder
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_tree_is_synced_file_by_file_without_links_and_pipes() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        create_folder(&root.join("a/b"), 0o700).unwrap();
        write(&root.join("a/b/file"), b"text").unwrap();
        std::os::unix::fs::symlink("..", root.join("a/link")).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, root.join("pipe"), Mode::RWXU).unwrap();
        let expected = ["", "a", "a/b", "a/b/file"].map(|name| root.join(name));
        assert_eq!(list_small_tree(root).unwrap().unwrap(), expected);
        sync_tree(root).unwrap();

        for number in 0..MAX_SEPARATE_SYNCS {
            fs::write(root.join(number.to_string()), "").unwrap();
        }
        assert_eq!(list_small_tree(root).unwrap(), None);
        let missing = sync_tree(&root.join("missing")).unwrap_err();
        assert_eq!(missing.kind(), ErrorKind::NotFound);
    }
}
