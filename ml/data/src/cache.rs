//! A per-machine cache of derived files, which are built once and memory-mapped by every process.
//!
//! An entry's name depends on every input that affects its contents, so an entry is immutable and
//! never stale. When the cache grows too large, the least recently used entries are evicted. If the
//! folder is not writable, each process keeps the entry in a private temporary file.
//!
//! A process locks the files that it writes or uses, and locked files are never evicted. Without
//! the locks, eviction could remove a file that is still being written, or one that another machine
//! has mapped from a shared folder.

use std::env;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use memmap2::{Mmap, MmapMut};
use rustix::fs::{FlockOperation, flock, statvfs};
use rustix::io::Errno;

/// The cache uses at most `1 / DISK_SHARE_DIVISOR` of its file system, not counting the newest
/// entry.
const DISK_SHARE_DIVISOR: u64 = 10;

/// The name prefix of temporary files.
const TEMP_PREFIX: &str = "part-";

/// An unlocked temporary file that has been idle this long was left by a killed process.
const MIN_ORPHAN_AGE: Duration = Duration::from_secs(3600);

/// A cache stored in one folder.
#[derive(Clone, Debug)]
pub struct Cache {
    folder: PathBuf,
}

/// The contents of an entry.
#[derive(Debug)]
pub struct Entry {
    /// The mapped file, or `None` if it is empty.
    map: Option<Mmap>,
    /// Holds the file lock while the entry is in use.
    file: File,
}

impl Entry {
    /// Returns the contents, which are page-aligned.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.map.as_deref().unwrap_or_default()
    }

    /// Returns the locked file, at an unspecified position.
    pub(crate) fn into_file(self) -> File {
        self.file
    }
}

impl Cache {
    /// Returns the current user's cache: `MUSTER_CACHE`, or `muster` in the XDG cache folder.
    #[must_use]
    pub fn for_user() -> Self {
        let env_path = |name| {
            env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        let folder = env_path("MUSTER_CACHE")
            .or_else(|| env_path("XDG_CACHE_HOME").map(|folder| folder.join("muster")))
            .or_else(|| env_path("HOME").map(|home| home.join(".cache/muster")))
            .unwrap_or_else(|| {
                let user = rustix::process::getuid().as_raw();
                env::temp_dir().join(format!("muster-cache-{user}"))
            });
        Self { folder }
    }

    /// Returns the cache stored in `folder`.
    #[must_use]
    pub fn new(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
        }
    }

    /// Returns the cache folder.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the entry `name`. If it does not exist, `write_contents` writes it while other
    /// processes that request the entry wait.
    ///
    /// # Errors
    /// Returns the error from `write_contents`, or an IO error converted by `to_error`.
    pub fn get<E>(
        &self,
        name: &str,
        to_error: impl Fn(io::Error) -> E,
        write_contents: impl FnOnce(&File) -> Result<(), E>,
    ) -> Result<Entry, E> {
        if let Some(entry) = self.find(name) {
            return Ok(entry);
        }
        let Some(lock) = self.lock(name) else {
            // The folder is unusable, so use a private file that is deleted when the process exits.
            let file = tempfile::tempfile().map_err(&to_error)?;
            write_contents(&file)?;
            return Entry::from_file(file).map_err(to_error);
        };
        // Another process may have created the entry while this one waited for the lock.
        let existing = self.find(name);
        let entry = match existing {
            Some(entry) => Ok(entry),
            None => self.create(name, &to_error, write_contents),
        };
        // Removing the lock file is safe: waiting processes hold it open and will find the entry.
        let _ = fs::remove_file(self.folder.join(format!("{name}.lock")));
        drop(lock);
        entry
    }

    /// Removes a corrupt entry.
    pub(crate) fn remove(&self, name: &str) {
        let _ = fs::remove_file(self.folder.join(name));
    }

    fn create<E>(
        &self,
        name: &str,
        to_error: &impl Fn(io::Error) -> E,
        write_contents: impl FnOnce(&File) -> Result<(), E>,
    ) -> Result<Entry, E> {
        let temp_file = tempfile::Builder::new()
            .prefix(TEMP_PREFIX)
            .tempfile_in(&self.folder)
            .map_err(to_error)?;
        let _ = flock(
            temp_file.as_file(),
            FlockOperation::NonBlockingLockExclusive,
        );
        write_contents(temp_file.as_file())?;
        let path = self.folder.join(name);
        let file = muster_storage::durable::persist(temp_file, &path).map_err(to_error)?;
        let _ = flock(&file, FlockOperation::NonBlockingLockShared);
        let entry = Entry::from_file(file).map_err(to_error)?;
        self.evict(&path);
        Ok(entry)
    }

    fn find(&self, name: &str) -> Option<Entry> {
        let file = File::open(self.folder.join(name)).ok()?;
        let _ = flock(&file, FlockOperation::NonBlockingLockShared);
        // Record the time of last use. If the file system does not support this, the entry may just
        // be evicted earlier.
        let _ = file.set_modified(SystemTime::now());
        Entry::from_file(file).ok()
    }

    /// Takes the lock for creating an entry. Returns `None` if the folder is unusable.
    fn lock(&self, name: &str) -> Option<File> {
        fs::create_dir_all(&self.folder).ok()?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        let mut file = options
            .open(self.folder.join(format!("{name}.lock")))
            .ok()?;
        let _ = write!(file, "{}", std::process::id());
        // Without lock support, two processes may create the same entry. One then replaces the
        // other's identical file.
        let _ = flock(&file, FlockOperation::LockExclusive);
        Some(file)
    }

    /// Evicts the least recently used entries until the cache fits its share of the file system.
    fn evict(&self, newest: &Path) {
        let Ok(fs_stats) = statvfs(&self.folder) else {
            return;
        };
        let max_bytes = fs_stats.f_blocks.saturating_mul(fs_stats.f_frsize) / DISK_SHARE_DIVISOR;
        let Ok(entries) = fs::read_dir(&self.folder) else {
            return;
        };
        let mut candidates: Vec<(SystemTime, u64, PathBuf)> = entries
            .flatten()
            .filter(|entry| entry.path() != newest)
            .filter_map(|entry| {
                let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
                Some((metadata.modified().ok()?, metadata.len(), entry.path()))
            })
            .collect();
        candidates.sort_unstable();
        let mut total: u64 = candidates.iter().map(|(_, bytes, _)| bytes).sum();
        for (modified, bytes, path) in candidates {
            let is_temporary = path
                .file_name()
                .is_some_and(|name| name.as_encoded_bytes().starts_with(TEMP_PREFIX.as_bytes()));
            let is_recent = modified.elapsed().map_or(true, |age| age < MIN_ORPHAN_AGE);
            // An old temporary file was left by a killed process.
            let should_remove = if is_temporary {
                !is_recent
            } else {
                total > max_bytes
            };
            if should_remove && !is_locked(&path) {
                let _ = fs::remove_file(path);
                total -= bytes;
            }
        }
    }
}

/// Whether any process holds a lock on the file.
fn is_locked(path: &Path) -> bool {
    // Some file systems lock only files that were opened for writing.
    let file = OpenOptions::new().read(true).write(true).open(path);
    file.is_ok_and(|file| {
        flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK)
    })
}

impl Entry {
    fn from_file(file: File) -> io::Result<Self> {
        let length = file.metadata()?.len();
        // Empty files cannot be mapped, and some file systems do not support mapping at all.
        let map = match length {
            0 => None,
            _ => Some(map_file(&file).or_else(|_| copy_to_memory(&file, length))?),
        };
        Ok(Self { map, file })
    }
}

#[expect(
    unsafe_code,
    reason = "the compiler cannot check who else modifies a mapped file"
)]
fn map_file(file: &File) -> io::Result<Mmap> {
    // SAFETY: an entry is never written after it has been renamed or after the closure that created
    // it has returned. It is removed only by unlinking, which keeps existing mappings valid.
    unsafe { Mmap::map(file) }
}

/// Copies a file's contents into anonymous memory.
fn copy_to_memory(file: &File, length: u64) -> io::Result<Mmap> {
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
    fn entry_is_created_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache::new(&folder.path().join("new"));
        assert_eq!(get(&cache, "a", "first"), Ok(b"first".to_vec()));
        assert_eq!(get(&cache, "a", "second"), Ok(b"first".to_vec()));
        assert_eq!(get(&cache, "b", ""), Ok(Vec::new()));
        let mut names: Vec<_> = fs::read_dir(cache.folder())
            .expect("readable")
            .flatten()
            .collect();
        names.sort_by_key(fs::DirEntry::file_name);
        let names: Vec<_> = names.iter().map(fs::DirEntry::file_name).collect();
        assert_eq!(names, ["a", "b"], "no lock file or temporary file remains");
    }

    #[test]
    fn failed_creation_leaves_no_files_and_can_be_retried() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache::new(folder.path());
        let to_error = |error: io::Error| error.to_string();
        let result = cache.get("a", to_error, |_| Err("no".to_owned()));
        assert_eq!(result.expect_err("it failed"), "no");
        let num_files = fs::read_dir(cache.folder()).expect("readable").count();
        assert_eq!(num_files, 0, "no lock file or temporary file remains");
        assert_eq!(get(&cache, "a", "text"), Ok(b"text".to_vec()));
    }

    #[test]
    fn unusable_folder_falls_back_to_a_private_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let occupied = folder.path().join("taken");
        fs::write(&occupied, "a file").expect("writable");
        assert_eq!(
            get(&Cache::new(&occupied), "a", "text"),
            Ok(b"text".to_vec())
        );
    }

    #[test]
    fn eviction_skips_locked_files() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache::new(folder.path());
        // Sparse files: larger than the cache's share of any file system, but using no disk blocks.
        let path_of = |name: &str| folder.path().join(name);
        let create_huge_file = |name: &str| {
            let file = File::create(path_of(name)).expect("writable");
            file.set_len(1 << 42).expect("sparse");
            file.set_modified(SystemTime::UNIX_EPOCH).expect("ours");
            file
        };
        let writer_lock = create_huge_file("part-written");
        flock(&writer_lock, FlockOperation::LockExclusive).expect("locked");
        let reader_lock = create_huge_file("read");
        flock(&reader_lock, FlockOperation::LockShared).expect("locked");
        drop((create_huge_file("part-left"), create_huge_file("old")));
        assert_eq!(get(&cache, "new", "text"), Ok(b"text".to_vec()));
        let is_present = |name: &str| path_of(name).exists();
        assert!(is_present("part-written") && is_present("read") && is_present("new"));
        assert!(!is_present("part-left") && !is_present("old"));
    }

    #[test]
    fn copy_fallback_reads_the_whole_file() {
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(b"text").expect("writable");
        assert_eq!(&copy_to_memory(&file, 4).expect("readable")[..], b"text");
    }

    #[test]
    fn concurrent_requests_create_the_entry_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = Cache::new(folder.path());
        let num_created = std::sync::atomic::AtomicU32::new(0);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    let to_error = |error: io::Error| error.to_string();
                    let entry = cache.get("a", to_error, |mut file| {
                        num_created.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                        file.write_all(b"text").map_err(|error| error.to_string())
                    });
                    assert_eq!(entry.expect("the entry is created").bytes(), b"text");
                });
            }
        });
        assert_eq!(num_created.into_inner(), 1);
    }
}
