//! A cache of files that a machine derives from other files once, and that all its processes map into memory.
//!
//! An entry's name depends on everything that decides its contents, so that an entry is never outdated and
//! never changed. When the cache is too large, the entries that were not used for the longest time are
//! removed. Where the folder cannot be written, a process keeps an entry in a temporary file of its own.
//!
//! A process locks the files that it writes or uses, and locked files are never removed to make room.
//! Otherwise another machine that shares the folder would lose the pages that it has mapped, and a file
//! that is being written would lose its name.

use std::env;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use memmap2::{Mmap, MmapMut};
use rustix::fs::{FlockOperation, flock, statvfs};
use rustix::io::Errno;

/// The share of its file system that a cache takes at most, beside its newest entry.
const SHARE: u64 = 10;

/// The prefix of the names of temporary files.
const TEMP_PREFIX: &str = "part-";

/// A temporary file that was not written to for this long, and is not locked, was left by a killed process.
const MIN_WASTE_AGE: Duration = Duration::from_secs(3600);

/// A cache in a folder.
#[derive(Clone, Debug)]
pub struct Cache {
    folder: PathBuf,
}

/// The contents of an entry.
#[derive(Debug)]
pub struct Entry {
    /// The mapped file; `None` where it is empty.
    map: Option<Mmap>,
    /// Keeps the file locked as long as the entry is used.
    _file: File,
}

impl Entry {
    /// The bytes, aligned to a page.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.map.as_deref().unwrap_or_default()
    }
}

impl Cache {
    /// The cache of this user: `MUSTER_CACHE`, or `muster` in the XDG cache folder.
    #[must_use]
    pub fn of_user() -> Self {
        let set = |name| {
            env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        let folder = set("MUSTER_CACHE")
            .or_else(|| set("XDG_CACHE_HOME").map(|folder| folder.join("muster")))
            .or_else(|| set("HOME").map(|home| home.join(".cache/muster")))
            .unwrap_or_else(|| {
                let user = rustix::process::getuid().as_raw();
                env::temp_dir().join(format!("muster-cache-{user}"))
            });
        Self { folder }
    }

    /// The cache in `folder`.
    #[must_use]
    pub fn at(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
        }
    }

    /// The folder of the cache.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The entry `name`. Where there is none, `make` writes it, and other processes that want it wait
    /// meanwhile.
    ///
    /// # Errors
    /// Those of `make`, and those of the system, which `to_error` converts.
    pub fn get<E>(
        &self,
        name: &str,
        to_error: impl Fn(io::Error) -> E,
        make: impl FnOnce(&File) -> Result<(), E>,
    ) -> Result<Entry, E> {
        if let Some(entry) = self.find(name) {
            return Ok(entry);
        }
        let Some(lock) = self.lock(name) else {
            // No folder: the entry is this process's own, and goes with it.
            let file = tempfile::tempfile().map_err(&to_error)?;
            make(&file)?;
            return Entry::of(file).map_err(to_error);
        };
        // Another process may have made the entry while this one waited.
        let found = self.find(name);
        let entry = match found {
            Some(entry) => Ok(entry),
            None => self.make(name, &to_error, make),
        };
        // The lock's file can be removed: processes that wait for the lock hold it open, and find the entry.
        let _ = fs::remove_file(self.folder.join(format!("{name}.lock")));
        drop(lock);
        entry
    }

    /// Removes a damaged entry.
    pub(crate) fn forget(&self, name: &str) {
        let _ = fs::remove_file(self.folder.join(name));
    }

    fn make<E>(
        &self,
        name: &str,
        to_error: &impl Fn(io::Error) -> E,
        make: impl FnOnce(&File) -> Result<(), E>,
    ) -> Result<Entry, E> {
        let part = tempfile::Builder::new()
            .prefix(TEMP_PREFIX)
            .tempfile_in(&self.folder)
            .map_err(to_error)?;
        let _ = flock(part.as_file(), FlockOperation::NonBlockingLockExclusive);
        make(part.as_file())?;
        // The file must be durable before it gets the entry's name, or a loss of power could leave a
        // part of it.
        part.as_file().sync_data().map_err(to_error)?;
        let place = self.folder.join(name);
        let file = part
            .persist(&place)
            .map_err(|error| to_error(error.error))?;
        let _ = flock(&file, FlockOperation::NonBlockingLockShared);
        let entry = Entry::of(file).map_err(to_error)?;
        self.make_room(&place);
        Ok(entry)
    }

    fn find(&self, name: &str) -> Option<Entry> {
        let file = File::open(self.folder.join(name)).ok()?;
        let _ = flock(&file, FlockOperation::NonBlockingLockShared);
        // The time of the last use. Where the file system does not keep it, entries are removed
        // somewhat earlier.
        let _ = file.set_modified(SystemTime::now());
        Entry::of(file).ok()
    }

    /// Keeps others from making the same entry. `None` where the folder cannot be used.
    fn lock(&self, name: &str) -> Option<File> {
        fs::create_dir_all(&self.folder).ok()?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        let mut file = options
            .open(self.folder.join(format!("{name}.lock")))
            .ok()?;
        let _ = write!(file, "{}", std::process::id());
        // Where files cannot be locked, two processes may make the same entry, and one replaces the
        // other's equal file.
        let _ = flock(&file, FlockOperation::LockExclusive);
        Some(file)
    }

    /// Removes the entries that were not used for the longest time, until the rest is a modest part of
    /// the file system.
    fn make_room(&self, newest: &Path) {
        let Ok(system) = statvfs(&self.folder) else {
            return;
        };
        let bound = system.f_blocks.saturating_mul(system.f_frsize) / SHARE;
        let Ok(entries) = fs::read_dir(&self.folder) else {
            return;
        };
        let mut others: Vec<(SystemTime, u64, PathBuf)> = entries
            .flatten()
            .filter(|entry| entry.path() != newest)
            .filter_map(|entry| {
                let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
                Some((metadata.modified().ok()?, metadata.len(), entry.path()))
            })
            .collect();
        others.sort_unstable();
        let mut total: u64 = others.iter().map(|(_, bytes, _)| bytes).sum();
        for (modified, bytes, path) in others {
            let is_temporary = path
                .file_name()
                .is_some_and(|name| name.as_encoded_bytes().starts_with(TEMP_PREFIX.as_bytes()));
            let is_recent = modified.elapsed().map_or(true, |age| age < MIN_WASTE_AGE);
            // An old temporary file was left by a killed process.
            let is_waste = if is_temporary {
                !is_recent
            } else {
                total > bound
            };
            if is_waste && !is_used(&path) {
                let _ = fs::remove_file(path);
                total -= bytes;
            }
        }
    }
}

/// Whether a process has a file locked.
fn is_used(path: &Path) -> bool {
    // Some file systems lock only files that were opened for writing.
    let file = OpenOptions::new().read(true).write(true).open(path);
    file.is_ok_and(|file| {
        flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK)
    })
}

impl Entry {
    fn of(file: File) -> io::Result<Self> {
        let length = file.metadata()?.len();
        // An empty file cannot be mapped, and some file systems map none.
        let map = match length {
            0 => None,
            _ => Some(map(&file).or_else(|_| copy(&file, length))?),
        };
        Ok(Self { map, _file: file })
    }
}

#[expect(
    unsafe_code,
    reason = "a mapped file is memory that the compiler cannot see the owner of"
)]
fn map(file: &File) -> io::Result<Mmap> {
    // SAFETY: nothing writes to an entry once it has its name, or once the closure that made it has
    // returned. It is removed only by unlinking, which leaves its pages to the processes that mapped them.
    unsafe { Mmap::map(file) }
}

/// A copy of a file's contents in the memory of this process.
fn copy(file: &File, length: u64) -> io::Result<Mmap> {
    let length = usize::try_from(length).map_err(io::Error::other)?;
    let mut copy = MmapMut::map_anon(length)?;
    file.read_exact_at(&mut copy, 0)?;
    copy.make_read_only()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(cache: &Cache, name: &str, text: &str) -> Result<Vec<u8>, String> {
        let to_error = |error: io::Error| error.to_string();
        let entry = cache.get(name, to_error, |mut file| {
            file.write_all(text.as_bytes())
                .map_err(|error| error.to_string())
        })?;
        Ok(entry.bytes().to_vec())
    }

    #[test]
    fn an_entry_is_made_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache::at(&folder.path().join("new"));
        assert_eq!(get(&cache, "a", "first"), Ok(b"first".to_vec()));
        assert_eq!(get(&cache, "a", "second"), Ok(b"first".to_vec()));
        assert_eq!(get(&cache, "b", ""), Ok(Vec::new()));
        let mut names: Vec<_> = fs::read_dir(cache.folder())
            .expect("readable")
            .flatten()
            .collect();
        names.sort_by_key(fs::DirEntry::file_name);
        let names: Vec<_> = names.iter().map(fs::DirEntry::file_name).collect();
        assert_eq!(names, ["a", "b"], "no lock and no part is left");
    }

    #[test]
    fn what_fails_leaves_nothing_and_may_be_tried_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache::at(folder.path());
        let to_error = |error: io::Error| error.to_string();
        let failed = cache.get("a", to_error, |_| Err("no".to_owned()));
        assert_eq!(failed.expect_err("it failed"), "no");
        let left = fs::read_dir(cache.folder()).expect("readable").count();
        assert_eq!(left, 0, "no lock and no part is left");
        assert_eq!(get(&cache, "a", "text"), Ok(b"text".to_vec()));
    }

    #[test]
    fn without_a_folder_an_entry_is_the_process_s_own() {
        let folder = tempfile::tempdir().expect("a folder");
        let taken = folder.path().join("taken");
        fs::write(&taken, "a file").expect("writable");
        assert_eq!(get(&Cache::at(&taken), "a", "text"), Ok(b"text".to_vec()));
    }

    #[test]
    fn room_is_made_by_what_nobody_uses() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache::at(folder.path());
        // Longer than the share of any file system, and without a block of it.
        let place = |name: &str| folder.path().join(name);
        let huge = |name: &str| {
            let file = File::create(place(name)).expect("writable");
            file.set_len(1 << 42).expect("sparse");
            file.set_modified(SystemTime::UNIX_EPOCH).expect("ours");
            file
        };
        let written = huge("part-written");
        flock(&written, FlockOperation::LockExclusive).expect("locked");
        let read = huge("read");
        flock(&read, FlockOperation::LockShared).expect("locked");
        drop((huge("part-left"), huge("old")));
        assert_eq!(get(&cache, "new", "text"), Ok(b"text".to_vec()));
        let is_there = |name: &str| place(name).exists();
        assert!(is_there("part-written") && is_there("read") && is_there("new"));
        assert!(!is_there("part-left") && !is_there("old"));
    }

    #[test]
    fn what_cannot_be_mapped_is_copied() {
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(b"text").expect("writable");
        assert_eq!(&copy(&file, 4).expect("readable")[..], b"text");
    }

    #[test]
    fn two_at_once_make_it_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache::at(folder.path());
        let made = std::sync::atomic::AtomicU32::new(0);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    let to_error = |error: io::Error| error.to_string();
                    let entry = cache.get("a", to_error, |mut file| {
                        made.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                        file.write_all(b"text").map_err(|error| error.to_string())
                    });
                    assert_eq!(entry.expect("made").bytes(), b"text");
                });
            }
        });
        assert_eq!(made.into_inner(), 1);
    }
}
