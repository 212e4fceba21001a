//! The secret of a Slurm step that has no `MUSTER_TOKEN`. Slurm gives the tasks of a step nothing
//! that other users do not know, so the first task writes a random key to private files in the
//! state and home directories. The files exist until all tasks have connected.
//!
//! The first task announces the files' random id in the handshake. A task therefore never reads the
//! key of an earlier attempt of a requeued job, and NFS has not cached the name as missing.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use muster_runs::failure::Failure;
use muster_security::files::{self, can_hold_key, is_private};
use muster_security::{SharedSecret, random};

/// The `statfs` types of NFS, Lustre, GPFS, BeeGFS, CephFS, PanFS and WekaFS.
const NETWORK_FILE_SYSTEMS: [i128; 7] = [
    0x6969,
    0x0bd0_0bd0,
    0x4750_4653,
    0x1983_0326,
    0x00c3_6400,
    0xaad7_aaea,
    0x1803_1977,
];

/// The key files of one run. Only the first task writes them.
#[derive(Clone)]
pub(super) struct KeyFiles {
    folders: Vec<PathBuf>,
    /// Whether all tasks must see one of the folders. Otherwise, a task that cannot read the key is
    /// indistinguishable from any other caller, and is accepted with a warning.
    pub(super) are_shared: bool,
    pub(super) id: u64,
    key: [u8; 32],
    /// The first task's key, once this task has read it.
    first_key: OnceLock<SharedSecret>,
}

impl KeyFiles {
    pub(super) fn new(folders: Vec<PathBuf>, are_shared: bool) -> Result<Self, Failure> {
        Ok(Self {
            folders,
            are_shared,
            id: u64::from_le_bytes(random()?),
            key: random()?,
            first_key: OnceLock::new(),
        })
    }

    /// Returns the key files of this process's Slurm step.
    pub(super) fn for_step(state: &Path) -> Result<Self, Failure> {
        // A state directory that cannot be created is reported when the run needs it.
        let _ = files::create_private_folder(state);
        let home = std::env::var_os("HOME").map(PathBuf::from);
        let folders = std::iter::once(state.to_owned()).chain(home);
        let folders: Vec<PathBuf> = folders.filter(|folder| can_hold_key(folder)).collect();
        let is_one_node = std::env::var("SLURM_STEP_NUM_NODES").is_ok_and(|nodes| nodes == "1");
        let is_shared = |folder: &PathBuf| is_one_node || is_on_network(folder);
        let are_shared = folders.iter().any(is_shared);
        Self::new(folders, are_shared)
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
        if self.first_key.get().is_none() {
            let _ = self.first_key.set(self.read(id?)?);
        }
        self.first_key.get().cloned()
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

fn is_on_network(folder: &Path) -> bool {
    let status = rustix::fs::statfs(folder);
    status.is_ok_and(|status| NETWORK_FILE_SYSTEMS.contains(&i128::from(status.f_type)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn key_is_read_only_from_a_private_file() {
        let folder = tempfile::tempdir().unwrap();
        let files = KeyFiles::new(vec![folder.path().to_owned()], true).unwrap();
        files.write();
        assert!(files.read(files.id).is_some() && files.read(files.id ^ 1).is_none());
        let path = files.paths(files.id).next().unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(files.read(files.id).is_none());
        files.remove();
        assert!(!path.exists());
    }
}
