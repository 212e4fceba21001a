//! Makes the data directory private to the coordinator's user. The log and the snapshots contain
//! the variables of jobs, and the other folders contain their output.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use muster_security::files::restrict;

const FOLDERS: [&str; 5] = ["log", "snapshots", "events", "logs", "history"];
const FILES: [&str; 2] = [crate::identity::FILE_NAME, "hooks"];

/// The other entries that a coordinator or its jobs create in the directory.
const OTHER_ENTRIES: [&str; 2] = ["checkpoints", "security"];

/// Creates the folders of a data directory with mode 0700, and restricts the folders and files that
/// an earlier build created.
///
/// The directory itself stays traversable, because ranks of other users may write to its
/// `checkpoints` folder. It is left unchanged if it has other contents, or if other users may write
/// to it: their ranks then create that folder, and must open the directory to sync it.
pub(crate) fn protect(data: &Path) -> io::Result<()> {
    for folder in FOLDERS {
        (DirBuilder::new().recursive(true).mode(0o700)).create(data.join(folder))?;
    }
    for name in FOLDERS.iter().chain(&FILES) {
        let path = data.join(name);
        if path.exists() {
            restrict_or_warn(&path, 0o700);
        }
    }
    let is_shared = fs::metadata(data)?.permissions().mode() & 0o022 != 0;
    if !is_shared && foreign_entry(data)?.is_none() {
        restrict_or_warn(data, 0o711);
    }
    Ok(())
}

/// Lets all users pass through the data directory of a running coordinator, to reach `checkpoints`.
///
/// # Errors
/// Returns an error if the mode cannot be changed, or if that could expose unrelated files.
pub fn allow_traversal(data: &Path) -> io::Result<()> {
    let mode = fs::metadata(data)?.permissions().mode();
    if mode & 0o011 == 0o011 {
        return Ok(());
    }
    if let Some(entry) = foreign_entry(data)? {
        let entry = entry.display();
        return Err(io::Error::other(format!(
            "that could expose {entry}, which is not the coordinator's"
        )));
    }
    fs::set_permissions(data, fs::Permissions::from_mode(mode | 0o011))
}

/// Returns an entry of the data directory that neither a coordinator nor its jobs create, if any.
fn foreign_entry(data: &Path) -> io::Result<Option<PathBuf>> {
    for entry in fs::read_dir(data)? {
        let name = entry?.file_name();
        let mut known = FOLDERS.iter().chain(&FILES).chain(&OTHER_ENTRIES);
        if !known.any(|known| name == *known) {
            return Ok(Some(data.join(name)));
        }
    }
    Ok(None)
}

/// Restricts a file or folder. A failure is not fatal, because some file systems have no modes.
pub(crate) fn restrict_or_warn(path: &Path, allowed: u32) {
    if let Err(error) = restrict(path, allowed) {
        let path = path.display();
        tracing::warn!("{path}: cannot change the mode, so other users may read it: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_directory_is_restricted_unless_it_is_shared() {
        for (old_mode, entry, expected) in [
            (0o755, "checkpoints", 0o711),
            (0o777, "checkpoints", 0o777),
            (0o755, "notes", 0o755),
        ] {
            let data = tempfile::tempdir().unwrap();
            let path = |name| data.path().join(name);
            let mode = |name| fs::metadata(path(name)).unwrap().permissions().mode() & 0o777;
            for (name, mode) in [("log", 0o755), (entry, 0o755), ("", old_mode)] {
                fs::create_dir_all(path(name)).unwrap();
                fs::set_permissions(path(name), fs::Permissions::from_mode(mode)).unwrap();
            }
            protect(data.path()).unwrap();
            let modes = ["", "log", "events", entry].map(mode);
            assert_eq!(modes, [expected, 0o700, 0o700, 0o755]);
        }
    }

    #[test]
    fn private_directory_becomes_traversable_unless_it_has_foreign_contents() {
        for (entry, expected) in [("security", 0o711), ("notes", 0o700)] {
            let parent = tempfile::tempdir().unwrap();
            let data = parent.path().join("data");
            muster_security::files::create_private_folder(&data.join(entry)).unwrap();
            protect(&data).unwrap();
            assert_eq!(allow_traversal(&data).is_ok(), expected == 0o711);
            let mode = fs::metadata(&data).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, expected);
        }
    }
}
