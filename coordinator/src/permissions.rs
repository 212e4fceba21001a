//! Makes the data directory private to the coordinator's user. The log and the snapshots contain
//! the variables of jobs, and the other folders contain their output.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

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
    let mut has_other_contents = false;
    for entry in fs::read_dir(data)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_in = |names: &[&str]| names.iter().any(|known| name == *known);
        if is_in(&FOLDERS) || is_in(&FILES) {
            restrict_or_warn(&entry.path(), 0o700);
        } else if !is_in(&OTHER_ENTRIES) {
            has_other_contents = true;
        }
    }
    let is_shared = fs::metadata(data)?.permissions().mode() & 0o022 != 0;
    if !has_other_contents && !is_shared {
        restrict_or_warn(data, 0o711);
    }
    Ok(())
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
}
