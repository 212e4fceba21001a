//! The marker file by which ranks find out whether they see the same checkpoint folder. The first
//! rank to arrive writes a random text, and all others read it. Each history of a job has its own
//! marker, so that a disk cloned from an earlier run does not look shared.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

const PREFIX: &str = ".folder-id-";

/// Returns the text of the marker in `folder`, which is created if necessary.
pub(super) fn read_or_create(folder: &Path, history: u64) -> io::Result<String> {
    let name = format!("{PREFIX}{history}");
    fs::create_dir_all(folder)?;
    let mut marker = tempfile::Builder::new()
        .prefix(".new-")
        // The workers of one job may run under different accounts.
        .permissions(fs::Permissions::from_mode(0o644))
        .tempfile_in(folder)?;
    write!(marker, "{:016x}", RandomState::new().hash_one(history))?;
    match marker.persist_noclobber(folder.join(&name)) {
        Ok(_) => remove_earlier(folder, history),
        Err(failure) if failure.error.kind() == ErrorKind::AlreadyExists => {}
        // Some FUSE file systems can only replace a file. Two ranks that both do so disagree, and
        // their checkpoints get copies that they do not need.
        Err(failure) if !folder.join(&name).exists() => {
            drop(failure.file.persist(folder.join(&name))?);
        }
        Err(_) => {}
    }
    fs::read_to_string(folder.join(name))
}

fn remove_earlier(folder: &Path, history: u64) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        if number.is_some_and(|number| number.parse().is_ok_and(|it: u64| it < history)) {
            // A marker that stays does no harm.
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_is_equal_only_in_one_folder_and_history() {
        let root = tempfile::tempdir().unwrap();
        let id = |folder, history| read_or_create(&root.path().join(folder), history).unwrap();
        let first = id("a", 1);
        assert_eq!(id("a", 1), first);
        assert_ne!(id("b", 1), first);
        assert_ne!(id("a", 2), first);
        assert_eq!(fs::read_dir(root.path().join("a")).unwrap().count(), 1);
    }
}
