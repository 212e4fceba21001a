//! The files on one machine's disk, as `ROOT/FOLDER/NAME`. All operations block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek as _, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use muster_proto::v1::{FileKey, FolderListing};
use muster_storage::{deletion, durable};
use tempfile::NamedTempFile;
use tokio::sync::Notify;

use crate::chunks::CHUNK_BYTES;
use crate::names;
use crate::space::{Margin, Reservation, Space};

/// The folder of the files that are being received.
const INCOMING: &str = ".incoming";

/// A file store. Clones share its change notifications.
#[derive(Clone, Debug)]
pub struct FileStore(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    root: PathBuf,
    space: Space,
    changed_folders: Mutex<BTreeSet<String>>,
    changed: Notify,
}

/// A file in a store.
#[derive(Clone, Debug)]
pub struct StoredFile {
    /// The file's place in the store.
    pub key: FileKey,
    /// The file's size.
    pub bytes: u64,
    /// The time since the file was last stored or read.
    pub unused_for: Duration,
}

impl FileStore {
    /// Opens the store in `root`, which is created with its first file. The caller must be its only
    /// user, because incomplete files are removed.
    #[must_use]
    pub fn open(root: PathBuf) -> Self {
        deletion::delete_or_warn(&root.join(INCOMING));
        Self(Arc::new(Inner {
            root,
            space: Space::default(),
            changed_folders: Mutex::default(),
            changed: Notify::new(),
        }))
    }

    fn path(&self, key: &FileKey) -> io::Result<PathBuf> {
        if !names::is_valid(&key.folder) || !names::is_valid(&key.name) {
            let message = "this is not the name of a stored file";
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(self.0.root.join(&key.folder).join(&key.name))
    }

    /// Returns the size of the files that the disk can take without using `margin`.
    #[must_use]
    pub fn room(&self, margin: Margin) -> u64 {
        self.0.space.room(&self.0.root, margin)
    }

    /// Reserves the room for a file until it has been received.
    ///
    /// # Errors
    /// Returns `StorageFull` if the file would use `margin`.
    pub fn reserve(&self, bytes: u64, margin: Margin) -> io::Result<Reservation> {
        self.0.space.reserve(&self.0.root, bytes, margin)
    }

    /// Starts to receive a file. Its name may change until it is complete.
    ///
    /// # Errors
    /// Returns an error if the key is invalid or no file can be created.
    pub fn begin(&self, key: &FileKey) -> io::Result<Incoming> {
        self.path(key)?;
        let incoming = self.0.root.join(INCOMING);
        durable::create_folder(&incoming, 0o700)?;
        Ok(Incoming {
            store: self.clone(),
            key: key.clone(),
            file: NamedTempFile::new_in(incoming)?,
            hasher: blake3::Hasher::new(),
        })
    }

    /// Stores the next `bytes` bytes of `source`.
    ///
    /// # Errors
    /// Returns an error if they cannot be read or written, or do not match the key.
    pub fn receive(&self, key: &FileKey, source: impl Read, bytes: u64) -> io::Result<()> {
        let mut incoming = self.begin(key)?;
        let mut source = io::BufReader::with_capacity(CHUNK_BYTES, source.take(bytes));
        if io::copy(&mut source, &mut incoming)? < bytes {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        incoming.finish()
    }

    /// Opens a file, and returns it with its size. Returns `None` if it is missing or corrupt.
    ///
    /// # Errors
    /// Returns an error if the key is invalid or the file cannot be read.
    pub fn read(&self, key: &FileKey) -> io::Result<Option<(File, u64)>> {
        let path = self.path(key)?;
        let mut file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // Someone else may have deleted it.
                self.mark_changed(&key.folder);
                return Ok(None);
            }
            opened => opened?,
        };
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(&file)?;
        if !names::matches(key, &hasher.finalize()) {
            tracing::warn!("removing {}, which is corrupt", path.display());
            return self.remove(key).map(|()| None);
        }
        file.rewind()?;
        // The time only orders evictions.
        let _ = file.set_modified(SystemTime::now());
        Ok(Some((file, hasher.count())))
    }

    /// Whether the store has a file. Its content is not verified.
    #[must_use]
    pub fn contains(&self, key: &FileKey) -> bool {
        self.path(key).is_ok_and(|path| path.is_file())
    }

    /// Removes a file, if it exists.
    ///
    /// # Errors
    /// Returns an error if the key is invalid or the file cannot be removed.
    pub fn remove(&self, key: &FileKey) -> io::Result<()> {
        let removed = fs::remove_file(self.path(key)?);
        self.mark_changed(&key.folder);
        removed.or_else(|error| match error.kind() {
            ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        })
    }

    /// Durably removes a folder with all of its files, if it exists.
    ///
    /// # Errors
    /// Returns an error if the name is invalid or a file cannot be removed.
    pub fn remove_folder(&self, folder: &str) -> io::Result<()> {
        if !names::is_valid(folder) {
            return Err(ErrorKind::InvalidInput.into());
        }
        let path = self.folder_path(folder);
        if path
            .symlink_metadata()
            .is_err_and(|it| it.kind() == ErrorKind::NotFound)
        {
            return Ok(());
        }
        let deleted = deletion::delete_all(&path);
        self.mark_changed(folder);
        deleted.and_then(|()| durable::sync_folder(&self.0.root))
    }

    /// Returns the path of a folder.
    #[must_use]
    pub fn folder_path(&self, folder: &str) -> PathBuf {
        self.0.root.join(folder)
    }

    /// Removes those of a user's inputs that have been unused for at least `min_age`.
    ///
    /// # Errors
    /// Returns an error if a hash is invalid or a file cannot be removed.
    pub fn remove_inputs(
        &self,
        user: &str,
        hashes: &BTreeSet<String>,
        min_age: Duration,
    ) -> io::Result<()> {
        for folder in [user, ""].map(names::inputs_folder) {
            for key in hashes.iter().map(|hash| names::key(&folder, hash)) {
                let used_at = self.path(&key)?.metadata().and_then(|it| it.modified());
                if used_at.is_ok_and(|it| it.elapsed().unwrap_or_default() >= min_age) {
                    self.remove(&key)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the total size of the files in one folder.
    #[must_use]
    pub fn folder_bytes(&self, folder: &str) -> u64 {
        let path = self.0.root.join(folder);
        let size = |name: &String| Some(path.join(name).metadata().ok()?.len());
        list(&path).iter().filter_map(size).sum()
    }

    /// Lists the files in one folder.
    #[must_use]
    pub fn listing(&self, folder: &str) -> FolderListing {
        FolderListing {
            folder: folder.to_owned(),
            names: list(&self.0.root.join(folder)),
        }
    }

    /// Lists all folders that have files.
    #[must_use]
    pub fn listings(&self) -> Vec<FolderListing> {
        let folders = list(&self.0.root).into_iter();
        let listings = folders.map(|folder| self.listing(&folder));
        listings
            .filter(|listing| !listing.names.is_empty())
            .collect()
    }

    /// Returns the files in the folders that `is_wanted` selects, the longest unused first.
    #[must_use]
    pub fn files(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<StoredFile> {
        let mut files = Vec::new();
        for folder in list(&self.0.root).iter().filter(|name| is_wanted(name)) {
            let path = self.0.root.join(folder);
            files.extend(list(&path).iter().filter_map(|name| {
                let metadata = path.join(name).metadata().ok()?;
                Some(StoredFile {
                    key: names::key(folder, name),
                    bytes: metadata.len(),
                    unused_for: metadata.modified().ok()?.elapsed().unwrap_or_default(),
                })
            }));
        }
        files.sort_by_key(|file| std::cmp::Reverse(file.unused_for));
        files
    }

    /// Waits for a change, and returns the listings of the folders that changed since the last
    /// call. Cancel safe.
    pub async fn changes(&self) -> Vec<FolderListing> {
        self.0.changed.notified().await;
        let folders = self.0.changed_folders.lock();
        let folders = std::mem::take(&mut *folders.unwrap_or_else(PoisonError::into_inner));
        // A failed listing, such as for too many open files, must not look like lost files.
        let is_listable = |folder: &&String| match fs::read_dir(self.0.root.join(folder)) {
            Ok(_) => true,
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        let folders = folders.iter().filter(is_listable);
        folders.map(|folder| self.listing(folder)).collect()
    }

    fn mark_changed(&self, folder: &str) {
        let folders = self.0.changed_folders.lock();
        let mut folders = folders.unwrap_or_else(PoisonError::into_inner);
        folders.insert(folder.to_owned());
        self.0.changed.notify_one();
    }
}

/// A file that is being received. Dropping it discards the file.
#[derive(Debug)]
pub struct Incoming {
    store: FileStore,
    key: FileKey,
    file: NamedTempFile,
    hasher: blake3::Hasher,
}

impl Incoming {
    /// Like [`Self::finish`], for a file whose name was not known at its start.
    ///
    /// # Errors
    /// Returns the same errors.
    pub fn finish_as(mut self, name: &str) -> io::Result<()> {
        name.clone_into(&mut self.key.name);
        self.finish()
    }

    /// Verifies the file, and adds it to the store durably.
    ///
    /// # Errors
    /// Returns an error if the content does not match the key, or cannot be written.
    pub fn finish(self) -> io::Result<()> {
        if !names::matches(&self.key, &self.hasher.finalize()) {
            let message = format!("{} does not match its hash", self.key.name);
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        let folder = self.store.0.root.join(&self.key.folder);
        durable::create_folder(&folder, 0o700)?;
        durable::persist(self.file, &self.store.path(&self.key)?)?;
        self.store.mark_changed(&self.key.folder);
        Ok(())
    }
}

impl Write for Incoming {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.as_file_mut().write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the valid names in a folder, sorted. An unreadable folder counts as empty.
fn list(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let entries = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut entries: Vec<String> = entries.filter(|name| names::is_valid(name)).collect();
    entries.sort();
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input(content: &[u8]) -> FileKey {
        names::key(&names::inputs_folder(""), &blake3::hash(content).to_hex())
    }

    #[test]
    fn only_a_complete_file_that_matches_its_name_is_stored() {
        let root = tempfile::tempdir().unwrap();
        let store = FileStore::open(root.path().join("files"));
        let key = input(b"data");
        let kind = |content: &[u8]| store.receive(&key, content, 4).unwrap_err().kind();
        assert_eq!(kind(b"dat"), ErrorKind::UnexpectedEof);
        assert_eq!(kind(b"date"), ErrorKind::InvalidData);
        assert_eq!(store.listings(), []);
        store.receive(&key, &b"data"[..], 4).unwrap();
        let (file, bytes) = store.read(&key).unwrap().unwrap();
        assert_eq!((&*io::read_to_string(file).unwrap(), bytes), ("data", 4));
        let incoming = fs::read_dir(root.path().join("files").join(INCOMING));
        assert_eq!(incoming.unwrap().count(), 0);
    }

    #[test]
    fn corrupt_file_is_removed_instead_of_read() {
        let root = tempfile::tempdir().unwrap();
        let store = FileStore::open(root.path().to_owned());
        let key = input(b"data");
        store.receive(&key, &b"data"[..], 4).unwrap();
        fs::write(store.path(&key).unwrap(), "dada").unwrap();
        assert!(store.read(&key).unwrap().is_none());
        assert!(!store.contains(&key));
    }

    #[test]
    fn keys_cannot_leave_the_store() {
        let store = FileStore::open("/no-such-folder".into());
        for (folder, name) in [("..", "a"), ("a", "../b"), ("/etc", "passwd"), ("", "a")] {
            let error = store.read(&names::key(folder, name)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{folder} {name}");
        }
    }
}
