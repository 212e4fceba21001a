//! The secret of a run that has no `MUSTER_TOKEN`. Its launchers start with nothing that other users
//! do not know, so the first task writes a random key to private files in the state and home
//! directories. The files exist for as long as a new task may connect.
//!
//! The first task announces the files' random id in the handshake. A task therefore never reads the
//! key of an earlier attempt of a requeued job, and NFS has not cached the name as missing.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use muster_runs::failure::Failure;
use muster_security::files::{self, can_hold_key, is_private};
use muster_security::{SharedSecret, random};

/// The key files of one run. Only the first task writes them.
#[derive(Clone)]
pub(super) struct KeyFiles {
    folders: Vec<PathBuf>,
    pub(super) id: u64,
    key: [u8; 32],
    /// The id and the key of the first task that this task has last met.
    first_key: Arc<Mutex<Option<(u64, SharedSecret)>>>,
}

impl KeyFiles {
    pub(super) fn new(folders: Vec<PathBuf>) -> Result<Self, Failure> {
        Ok(Self {
            folders,
            id: u64::from_le_bytes(random()?),
            key: random()?,
            first_key: Arc::default(),
        })
    }

    /// Returns key files in those of `folders` and the home directory that can keep them private.
    pub(super) fn with_home(mut folders: Vec<PathBuf>) -> Result<Self, Failure> {
        for folder in &folders {
            // A state directory that cannot be created is reported when the run needs it.
            let _ = files::create_private_folder(folder);
        }
        folders.extend(std::env::var_os("HOME").map(PathBuf::from));
        folders.retain(|folder| can_hold_key(folder));
        Self::new(folders)
    }

    pub(super) fn secret(&self) -> SharedSecret {
        SharedSecret::from_random(self.key)
    }

    /// Writes the key. After a failure, the handshake reports that a task cannot read it.
    pub(super) fn write(&self) {
        for path in self.paths(self.id) {
            if let Err(error) = files::write_private(&path, &hex::encode(self.key)) {
                tracing::warn!("{error}");
            }
        }
    }

    pub(super) fn remove(&self) {
        for path in self.paths(self.id) {
            let _ = fs::remove_file(path);
        }
    }

    /// Returns the key that the first task has announced as `id`. A task that joins again uses the
    /// same key as before, although the files are gone by then.
    pub(super) fn first_key(&self, id: Option<u64>) -> Option<SharedSecret> {
        let id = id?;
        let mut known = self
            .first_key
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if known.as_ref().is_none_or(|(known_id, _)| *known_id != id) {
            *known = Some((id, self.read(id)?));
        }
        known.as_ref().map(|(_, key)| key.clone())
    }

    /// Reads the key with this id, from a file that belongs to this user alone.
    fn read(&self, id: u64) -> Option<SharedSecret> {
        self.paths(id).find_map(|path| {
            fs::symlink_metadata(&path).ok().filter(is_private)?;
            let key = hex::decode(fs::read(path).ok()?).ok()?;
            Some(SharedSecret::from_random(key.try_into().ok()?))
        })
    }

    fn paths(&self, id: u64) -> impl Iterator<Item = PathBuf> {
        let name = format!(".muster-key-{id:016x}");
        self.folders.iter().map(move |folder| folder.join(&name))
    }
}

impl std::fmt::Debug for KeyFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.paths(self.id)).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn key_is_read_only_from_a_private_file() {
        let folder = tempfile::tempdir().unwrap();
        let files = KeyFiles::new(vec![folder.path().to_owned()]).unwrap();
        files.write();
        assert!(files.read(files.id).is_some() && files.read(files.id ^ 1).is_none());
        let path = files.paths(files.id).next().unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(files.read(files.id).is_none());
        files.remove();
        assert!(!path.exists());
    }
}
