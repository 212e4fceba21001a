//! The files and locks of one cache entry.
//!
//! | Path in the folder `KIND` | Purpose |
//! |---|---|
//! | `KEY/` | The contents |
//! | `.KEY.lock` | Locked shared by every user of the entry, and exclusively to remove it |
//! | `.KEY.size` | Locked exclusively to fill the entry. Holds its size once it is complete |
//!
//! One lock would not do: a process that waits to fill the entry would keep waiting while the
//! process that filled it uses it. The kernel releases the locks of a killed process.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::deletion::delete_all;
use crate::durable;
use crate::file_system::{mount_id, open_folder};

/// The place of an entry, which may be absent, partial or complete.
#[derive(Debug)]
pub(super) struct Slot {
    kind_folder: PathBuf,
    key: String,
}

impl Slot {
    pub(super) fn new(cache_folder: &Path, kind: &str, key: &str) -> io::Result<Self> {
        for name in [kind, key] {
            if name.is_empty() || name.starts_with('.') || name.contains(['/', '\0']) {
                let message = format!("{name:?} is not a valid name for a cache entry");
                return Err(io::Error::new(ErrorKind::InvalidInput, message));
            }
        }
        Ok(Self {
            kind_folder: cache_folder.join(kind),
            key: key.to_owned(),
        })
    }

    /// Returns every slot of a cache.
    pub(super) fn all(cache_folder: &Path) -> Vec<Self> {
        let children = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
        let mut slots = Vec::new();
        for kind in children(cache_folder) {
            let kind_folder = kind.path();
            for file in children(&kind_folder) {
                let name = file.file_name().to_string_lossy().into_owned();
                let key = name
                    .strip_prefix('.')
                    .and_then(|rest| rest.strip_suffix(".lock"));
                let kind = kind.file_name().to_string_lossy().into_owned();
                slots.extend(key.and_then(|key| Self::new(cache_folder, &kind, key).ok()));
            }
        }
        slots
    }

    pub(super) fn path(&self) -> PathBuf {
        self.kind_folder.join(&self.key)
    }

    /// Returns the disk space that the entry uses, or `None` unless it is complete.
    pub(super) fn bytes(&self) -> Option<u64> {
        let text = fs::read_to_string(self.size_path()).ok()?;
        let bytes = text.strip_suffix('\n')?.parse().ok()?;
        // The user may have deleted the directory.
        self.path().is_dir().then_some(bytes)
    }

    pub(super) fn last_use(&self) -> Option<SystemTime> {
        fs::metadata(self.size_path()).ok()?.modified().ok()
    }

    /// Records a use. If that fails, the entry is merely evicted earlier.
    pub(super) fn touch(&self) {
        let _ = File::open(self.size_path()).and_then(|file| file.set_modified(SystemTime::now()));
    }

    /// Takes the lock that prevents eviction.
    pub(super) fn lock_for_use(&self) -> io::Result<File> {
        fs::create_dir_all(&self.kind_folder)?;
        loop {
            let lock = open_or_create(&self.lock_path())?;
            lock.lock_shared()?;
            if self.is_current(&lock)? {
                return Ok(lock);
            }
        }
    }

    /// Fills the entry, unless another process does so first. The caller holds the lock for use.
    pub(super) fn fill(&self, fill: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let size_file = open_or_create(&self.size_path())?;
        size_file.lock()?;
        if self.bytes().is_some() {
            return Ok(());
        }
        if size_file.metadata()?.len() > 0 {
            // The user has deleted the directory. The old size must not return after a power loss.
            size_file.set_len(0)?;
            durable::sync_tree(&self.size_path())?;
        }
        let path = self.path();
        delete_all(&path)?;
        fs::create_dir(&path)?;
        fill(&path)?;
        // Sync first, or a power loss could leave an entry that is marked complete but is not.
        durable::sync_tree(&path)?;
        let bytes = used_bytes(&path)?;
        size_file.write_all_at(format!("{bytes}\n").as_bytes(), 0)
    }

    /// Removes the entry unless a process is filling or using it. Returns whether it did.
    pub(super) fn remove_if_unused(&self) -> bool {
        let remove = || -> io::Result<bool> {
            let lock = open_or_create(&self.lock_path())?;
            if lock.try_lock().is_err() || !self.is_current(&lock)? {
                return Ok(false);
            }
            // In this order, an interrupted removal leaves a partial entry that is found again.
            ignore_missing(fs::remove_file(self.size_path()))?;
            durable::sync_folder(&self.kind_folder)?;
            delete_all(&self.path()).inspect_err(|error| tracing::warn!("{error}"))?;
            fs::remove_file(self.lock_path())?;
            Ok(true)
        };
        remove().unwrap_or(false)
    }

    /// Whether `lock` is still the lock file. Eviction may unlink it between opening and locking.
    fn is_current(&self, lock: &File) -> io::Result<bool> {
        match fs::metadata(self.lock_path()) {
            Ok(current) => Ok(current.ino() == lock.metadata()?.ino()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn lock_path(&self) -> PathBuf {
        self.kind_folder.join(format!(".{}.lock", self.key))
    }

    fn size_path(&self) -> PathBuf {
        self.kind_folder.join(format!(".{}.size", self.key))
    }
}

/// Opens a file for reading and writing, which NFS requires for shared and exclusive locks.
pub(super) fn open_or_create(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.open(path)
}

/// Returns the disk space that a directory tree uses, without what is linked or mounted in it.
///
/// # Errors
/// Fails if a directory cannot be read.
pub fn used_bytes(root: &Path) -> io::Result<u64> {
    let mount_of = |folder: &Path| mount_id(open_folder(folder)?.as_fd());
    let own_mount = mount_of(root)?;
    let mut bytes = 0;
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = fs::symlink_metadata(&path)?;
        bytes += metadata.blocks() * 512;
        if metadata.is_dir() && mount_of(&path)? == own_mount {
            for child in fs::read_dir(&path)? {
                pending.push(child?.path());
            }
        }
    }
    Ok(bytes)
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
