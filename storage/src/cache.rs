//! A bounded, per-user cache of directories: downloaded data, models, code, environments and images.
//!
//! An entry is filled once per machine, and is immutable afterwards. When the cache exceeds its
//! share of the file system, the least recently used entries are evicted. An entry that any process
//! is filling or using is never evicted.

mod slot;
#[cfg(test)]
mod tests;

use std::env;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;
use rustix::process::geteuid;

use self::slot::Slot;
pub use self::slot::used_bytes;
use crate::error::is_out_of_space;

/// Unused entries are evicted while the cache exceeds `1 / DISK_SHARE_DIVISOR` of its file system.
/// The sample cache of `muster-data` has the same limit.
const DISK_SHARE_DIVISOR: u64 = 10;

/// A failure is attributed to a full disk if less space than this is left. A program that fills an
/// entry reports only its exit code.
const MIN_FREE_BYTES: u64 = 64 << 10;

/// A cache stored in a folder that only its user can access.
#[derive(Clone, Debug)]
pub struct Cache {
    folder: PathBuf,
    max_bytes: u64,
}

/// A complete entry, which is not evicted while this value exists.
#[derive(Debug)]
pub struct Entry {
    path: PathBuf,
    _lock: File,
}

impl Entry {
    /// Returns the absolute path of the entry's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// A complete entry, which may be evicted at any time.
#[derive(Debug)]
pub struct ListedEntry {
    /// The entry's name.
    pub key: String,
    /// The absolute path of its directory.
    pub path: PathBuf,
    /// The disk space that it uses.
    pub bytes: u64,
}

impl Cache {
    /// Opens the current user's cache, in `MUSTER_CACHE` or in `muster` in the XDG cache folder.
    /// Uses the temporary folder if that is unusable, as a read-only home directory is.
    ///
    /// # Errors
    /// Fails if neither folder is usable.
    pub fn for_user() -> io::Result<Self> {
        let env_path = |name| {
            env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        let user = geteuid().as_raw();
        let fallback = || Self::open(&env::temp_dir().join(format!("muster-files-{user}")));
        let parent = env_path("MUSTER_CACHE")
            .or_else(|| env_path("XDG_CACHE_HOME").map(|folder| folder.join("muster")))
            .or_else(|| env_path("HOME").map(|home| home.join(".cache/muster")));
        match parent {
            // Several users may have the same `MUSTER_CACHE`.
            Some(parent) => Self::open(&parent.join(format!("files-{user}")))
                .or_else(|error| fallback().map_err(|_| error)),
            None => fallback(),
        }
    }

    /// Opens the cache in `folder`, and creates the folder if necessary.
    ///
    /// # Errors
    /// Fails if the folder is not writable, belongs to another user, or does not support locks.
    pub fn open(folder: &Path) -> io::Result<Self> {
        let open = || -> io::Result<Self> {
            let folder = std::path::absolute(folder)?;
            create_private_folder(&folder)?;
            slot::open_or_create(&folder.join(".probe"))?.lock_shared()?;
            let disk = statvfs(&folder)?;
            let max_bytes = disk.f_blocks.saturating_mul(disk.f_frsize) / DISK_SHARE_DIVISOR;
            Ok(Self { folder, max_bytes })
        };
        open().map_err(|error| {
            let message = format!(
                "could not use the cache folder {}: {error}; set MUSTER_CACHE to another folder",
                folder.display()
            );
            io::Error::new(error.kind(), message)
        })
    }

    /// Returns the cache's folder. A file directly in it is never evicted.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the entry `key` of `kind`. If it does not exist, `fill` writes it into an empty
    /// directory at its final path, while other processes that request the entry wait.
    ///
    /// `key` must depend on every input that affects the contents.
    ///
    /// # Errors
    /// Returns the error of `fill`, after removing what it wrote. If the disk is full, evicts all
    /// unused entries and returns an error of kind [`ErrorKind::StorageFull`].
    pub fn entry(
        &self,
        kind: &str,
        key: &str,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<Entry> {
        let slot = Slot::new(&self.folder, kind, key)?;
        let lock = slot.lock_for_use().map_err(|error| self.explain(error))?;
        if slot.bytes().is_none() {
            // The failure is examined before the partial entry is removed, which frees space.
            let filled = slot.fill(|path| fill(path).map_err(|error| self.classify(error)));
            if let Err(error) = filled {
                drop(lock);
                slot.remove_if_unused();
                return Err(self.explain(error));
            }
            self.evict(self.max_bytes);
        }
        slot.touch();
        Ok(Entry {
            path: slot.path(),
            _lock: lock,
        })
    }

    /// Like [`Cache::entry`], but calls `fill` a second time if the disk was full and eviction has
    /// freed space.
    ///
    /// # Errors
    /// As for [`Cache::entry`].
    pub fn entry_with_retry(
        &self,
        kind: &str,
        key: &str,
        mut fill: impl FnMut(&Path) -> io::Result<()>,
    ) -> io::Result<Entry> {
        let used_bytes = || -> u64 { Slot::all(&self.folder).iter().filter_map(Slot::bytes).sum() };
        let bytes_before = used_bytes();
        match self.entry(kind, key, &mut fill) {
            Err(error) if is_out_of_space(&error) && used_bytes() < bytes_before => {
                self.entry(kind, key, fill)
            }
            result => result,
        }
    }

    /// Returns the complete entries of `kind`.
    #[must_use]
    pub fn list(&self, kind: &str) -> Vec<ListedEntry> {
        let describe = |file: fs::DirEntry| {
            let key = file.file_name().into_string().ok()?;
            let bytes = Slot::new(&self.folder, kind, &key).ok()?.bytes()?;
            let path = file.path();
            Some(ListedEntry { key, path, bytes })
        };
        let files = fs::read_dir(self.folder.join(kind)).into_iter().flatten();
        files.flatten().filter_map(describe).collect()
    }

    /// Evicts an entry, unless a process is using it.
    pub fn remove_if_unused(&self, kind: &str, key: &str) {
        if let Ok(slot) = Slot::new(&self.folder, kind, key) {
            slot.remove_if_unused();
        }
    }

    /// Returns an unlinked file on the cache's disk.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn temporary_file(&self) -> io::Result<File> {
        tempfile::tempfile_in(&self.folder).map_err(|error| self.explain(error))
    }

    /// Changes the kind of `error` to `StorageFull` if the disk has no space left.
    fn classify(&self, error: io::Error) -> io::Error {
        let has_no_space = statvfs(&self.folder).is_ok_and(|disk| {
            disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES
        });
        if has_no_space && !is_out_of_space(&error) {
            return io::Error::new(ErrorKind::StorageFull, error);
        }
        error
    }

    /// If `error` reports a full disk, evicts every unused entry and adds advice to the error.
    fn explain(&self, error: io::Error) -> io::Error {
        if !is_out_of_space(&error) {
            return error;
        }
        self.evict(0);
        let message = format!(
            "the disk of the cache folder {} is full ({error}); free up space there, or set \
             MUSTER_CACHE to a folder on a larger disk",
            self.folder.display()
        );
        io::Error::new(ErrorKind::StorageFull, message)
    }

    /// Removes the remains of interrupted fills. Then evicts unused entries, least recently used
    /// first, until the cache holds at most `max_bytes`.
    fn evict(&self, max_bytes: u64) {
        let mut slots = Slot::all(&self.folder);
        slots.sort_by_cached_key(Slot::last_use);
        let mut total: u64 = slots.iter().filter_map(Slot::bytes).sum();
        for slot in slots {
            let bytes = slot.bytes();
            if (bytes.is_none() || total > max_bytes) && slot.remove_if_unused() {
                total = total.saturating_sub(bytes.unwrap_or(0));
            }
        }
    }
}

/// Creates `folder` with mode 0700. Entries contain code that the user runs, so a folder that
/// another user has prepared is refused.
fn create_private_folder(folder: &Path) -> io::Result<()> {
    if let Some(parent) = folder.parent() {
        fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let metadata = fs::symlink_metadata(folder)?;
    if !metadata.is_dir() || metadata.uid() != geteuid().as_raw() {
        let message = "it is not a directory that this user owns";
        return Err(io::Error::new(ErrorKind::PermissionDenied, message));
    }
    if metadata.mode() & 0o077 != 0 {
        fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    }
    Ok(())
}
