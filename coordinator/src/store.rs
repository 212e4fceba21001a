//! The log store: one coordinator's Raft log and hard state on disk, backed by raft-engine.
//!
//! Only this module, `format`, `error` and `file_system` depend on raft-engine. The consensus layer
//! interprets the entries and validates the log.
//!
//! - `format` encodes the entries and the head record, which holds all other state.
//! - `durable` syncs data left by a killed process.
//! - `file_system` detects failed syncs, and `watermark` detects lost batches.
//! - `lock` allows one process at a time.
//! - [`thread`] implements group commit.
//!
//! Appended entries are buffered in memory until [`Store::sync`] writes them as one engine batch
//! and syncs the file. Only the last batch on disk can therefore be torn by a crash. This matters
//! because the engine fully verifies only the last batch when it opens.

mod durable;
mod error;
mod file_system;
mod format;
mod lock;
pub mod thread;
mod watermark;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_coordinator_core::consensus::{Entry, HardState, Recovered, SnapshotMeta};
use raft_engine::{Command, Config, LogBatch, ReadableSize};

pub(crate) use error::RECOVERY_HINT;
pub use error::StoreError;
use file_system::CheckedFileSystem;
use format::{EntryCodec, Head};
use watermark::Watermark;

use crate::disk::Disk;

type Engine = raft_engine::Engine<CheckedFileSystem>;

/// The Raft group id. The engine supports many groups, but this store uses only one.
const RAFT_GROUP_ID: u64 = 1;
/// The subdirectory that holds the engine's files.
const ENTRIES_DIR: &str = "entries";

/// Size limits for the engine's files.
#[derive(Clone, Copy, Debug)]
struct SizeLimits {
    /// Size in bytes at which the engine starts a new file.
    file_bytes: u64,
    /// Total size in bytes at which files that hold only discarded entries are removed.
    total_bytes: u64,
}

const DEFAULT_LIMITS: SizeLimits = SizeLimits {
    file_bytes: 2 << 20,
    total_bytes: 6 << 20,
};

/// Maximum number of bytes buffered for [`Store::sync`]. Exceeding it triggers a sync.
const MAX_BUFFERED_BYTES: usize = 16 << 20;

/// An open log store, which holds an exclusive lock on its directory.
pub struct Store {
    folder: PathBuf,
    engine: Engine,
    file_system: CheckedFileSystem,
    watermark: Watermark,
    /// The head record, including the changes in the pending batch.
    head: Head,
    /// Changes buffered for the next sync.
    batch: LogBatch,
    /// Whether there is anything to write.
    is_dirty: bool,
    /// Whether entries have been discarded since files were last purged.
    has_discarded: bool,
    num_syncs: Arc<AtomicU64>,
    /// Declared last so that it is released last.
    _lock: lock::Lock,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { folder, head, .. } = self;
        let mut debug = formatter.debug_struct("Store");
        debug.field("folder", folder).field("head", head);
        debug.finish_non_exhaustive()
    }
}

/// A store's immutable metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// A random id generated when the store was created.
    pub cluster_id: [u8; 16],
}

impl Store {
    /// Opens or creates the store in a directory and reads all of it. Values are returned exactly
    /// as written; the consensus layer checks that they form a valid log.
    ///
    /// # Errors
    /// Returns an error if another process has the store open, a different version wrote it, a
    /// value is corrupt or missing, or the disk fails.
    pub fn open(folder: &Path) -> Result<(Self, Recovered, Meta), StoreError> {
        Self::open_with_limits(folder, DEFAULT_LIMITS)
    }

    fn open_with_limits(
        folder: &Path,
        limits: SizeLimits,
    ) -> Result<(Self, Recovered, Meta), StoreError> {
        let io_error = |source| StoreError::Io {
            folder: folder.to_owned(),
            source,
        };
        fs::create_dir_all(folder).map_err(io_error)?;
        durable::sync_parent(folder).map_err(io_error)?;
        let lock = lock::Lock::try_acquire(folder).map_err(io_error)?;
        let lock = lock.ok_or_else(|| StoreError::InUse {
            folder: folder.to_owned(),
        })?;
        reject_sled_format(folder)?;
        let (engine, file_system) = open_engine(folder, limits)?;
        durable::sync_all(folder, ENTRIES_DIR).map_err(io_error)?;
        let head = read_head(folder, &engine)?;
        let num_batches = head.as_ref().map_or(0, |head| head.num_batches);
        let watermark = Watermark::open(folder, num_batches).map_err(io_error)?;
        let watermark = watermark.map_err(|reason| corruption_error(folder, "store", reason))?;
        let is_new = head.is_none();
        let head = match head {
            Some(head) => head,
            None => Head::new(generate_cluster_id()?),
        };
        let entries = read_log(folder, &engine, &head)?;
        let mut store = Self {
            folder: folder.to_owned(),
            engine,
            file_system,
            watermark,
            head,
            batch: LogBatch::default(),
            is_dirty: is_new,
            has_discarded: false,
            num_syncs: Arc::new(AtomicU64::new(0)),
            _lock: lock,
        };
        // Write a new store's first batch, so that a store found empty later is known to have lost
        // data.
        store.sync()?;
        let recovered = Recovered {
            hard_state: store.head.hard_state,
            start: store.head.start.clone(),
            entries,
        };
        let cluster_id = store.head.cluster_id;
        Ok((store, recovered, Meta { cluster_id }))
    }

    /// Makes all later writes use the reserve of `disk` if they find it full.
    pub(crate) fn use_reserve(&self, disk: &Disk) {
        self.file_system.use_reserve(disk);
    }

    /// Buffers one batch. The new entries replace any existing entries at or after their indexes.
    /// If the batch restores a snapshot, which must already be durable, the whole log is dropped
    /// first. [`Store::sync`] writes the batch atomically.
    ///
    /// # Errors
    /// Returns an error if the entries are not consecutive or leave a gap after the log, or if the
    /// engine fails.
    pub fn append(
        &mut self,
        entries: &[Entry],
        hard_state: Option<HardState>,
        restore: Option<&SnapshotMeta>,
    ) -> Result<(), StoreError> {
        let (last, start) = match restore {
            Some(snapshot_meta) => (snapshot_meta.index, snapshot_meta.index),
            None => (self.head.last, self.head.start.index),
        };
        let first = entries.first().map_or(last + 1, |entry| entry.index);
        let mut expected = first.clamp(start + 1, last + 1);
        for entry in entries {
            if entry.index != expected {
                return Err(StoreError::Gap {
                    folder: self.folder.clone(),
                    expected,
                    found: entry.index,
                });
            }
            expected += 1;
        }
        if let Some(snapshot_meta) = restore {
            // Old entries after the snapshot remain until they are overwritten. They are past
            // `last`, so they are never read.
            let index = snapshot_meta.index + 1;
            self.batch
                .add_command(RAFT_GROUP_ID, Command::Compact { index });
            self.has_discarded = true;
            self.head.start = snapshot_meta.clone();
            self.head.last = snapshot_meta.index;
        }
        if !entries.is_empty() {
            let values: Vec<_> = entries.iter().map(format::encode_entry).collect();
            catch_panic(&self.folder, || {
                self.batch.add_entries::<EntryCodec>(RAFT_GROUP_ID, &values)
            })?;
            self.head.last = expected - 1;
        }
        self.head.hard_state = hard_state.unwrap_or(self.head.hard_state);
        self.is_dirty = true;
        if self.batch.approximate_size() > MAX_BUFFERED_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Sets the snapshot that the log starts from. The snapshot must already be durable and cover
    /// entries in the log. Those entries remain until [`Store::discard`]. The change is durable
    /// after [`Store::sync`].
    pub fn set_snapshot(&mut self, snapshot_meta: &SnapshotMeta) {
        // A newer snapshot may have been received in the meantime.
        if snapshot_meta.index > self.head.start.index {
            self.head.start = snapshot_meta.clone();
            self.is_dirty = true;
        }
    }

    /// Removes the entries up to index `through` at the next [`Store::sync`]. Entries that the
    /// snapshot does not cover are kept. It is harmless if removed entries reappear after a power
    /// loss.
    pub fn discard(&mut self, through: u64) {
        let index = through.min(self.head.start.index) + 1;
        self.batch
            .add_command(RAFT_GROUP_ID, Command::Compact { index });
        self.has_discarded = true;
        self.is_dirty = true;
    }

    /// Writes all buffered changes, and returns once they are durable.
    ///
    /// # Errors
    /// Returns an error if the disk fails. The on-disk state is then unknown, so reopen the store.
    pub fn sync(&mut self) -> Result<(), StoreError> {
        if !self.is_dirty {
            return Ok(());
        }
        self.head.num_batches += 1;
        let head = format::encode_head(&self.head);
        catch_panic(&self.folder, || {
            self.batch
                .put(RAFT_GROUP_ID, format::KEY_HEAD.to_vec(), head)?;
            self.engine.write(&mut self.batch, true)
        })?;
        let synced = self.file_system.check();
        let result = synced.and_then(|()| self.watermark.advance(self.head.num_batches));
        result.map_err(|source| StoreError::Io {
            folder: self.folder.clone(),
            source,
        })?;
        self.is_dirty = false;
        self.num_syncs.fetch_add(1, Ordering::SeqCst);
        if std::mem::take(&mut self.has_discarded) {
            catch_panic(&self.folder, || {
                self.engine.purge_expired_files()?;
                Ok(self.file_system.check()?)
            })?;
        }
        Ok(())
    }

    /// Returns the number of [`Store::sync`] calls that wrote data since the store was opened.
    #[must_use]
    pub fn num_syncs(&self) -> u64 {
        self.num_syncs.load(Ordering::SeqCst)
    }
}

fn open_engine(
    folder: &Path,
    limits: SizeLimits,
) -> Result<(Engine, CheckedFileSystem), StoreError> {
    let entry_folder = folder.join(ENTRIES_DIR);
    let dir = entry_folder.to_str().ok_or_else(|| StoreError::Io {
        folder: folder.to_owned(),
        source: io::Error::new(io::ErrorKind::InvalidInput, "the path is not valid UTF-8"),
    })?;
    let config = Config {
        dir: dir.to_owned(),
        // Entries are small, so compression costs more than it saves.
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize(limits.file_bytes),
        purge_threshold: ReadableSize(limits.total_bytes),
        // Delete files instead of reusing them, so that a file never contains stale bytes.
        enable_log_recycle: false,
        // There are few files, and they are read in order.
        recovery_threads: 1,
        ..Config::default()
    };
    let file_system = CheckedFileSystem::default();
    catch_panic(folder, || {
        let engine = Engine::open_with_file_system(config, Arc::new(file_system.clone()))?;
        file_system.check()?;
        Ok((engine, file_system))
    })
}

/// Rejects a directory in formats 1 to 3, which used sled.
fn reject_sled_format(folder: &Path) -> Result<(), StoreError> {
    if folder.join("db").exists() && folder.join("conf").exists() {
        Err(StoreError::Version {
            folder: folder.to_owned(),
            found: format::LAST_VERSION_IN_SLED,
            expected: format::VERSION,
        })
    } else {
        Ok(())
    }
}

fn read_head(folder: &Path, engine: &Engine) -> Result<Option<Head>, StoreError> {
    let value = catch_panic(folder, || Ok(engine.get(RAFT_GROUP_ID, format::KEY_HEAD)))?;
    let Some(value) = value else {
        return match catch_panic(folder, || Ok(engine.first_index(RAFT_GROUP_ID)))? {
            Some(_) => Err(corruption_error(folder, "head", "it is missing".to_owned())),
            None => Ok(None),
        };
    };
    let version = format::decode_version(&value)
        .map_err(|reason| corruption_error(folder, "head", reason))?;
    if version != format::VERSION {
        return Err(StoreError::Version {
            folder: folder.to_owned(),
            found: version,
            expected: format::VERSION,
        });
    }
    let head = format::decode_head(&value);
    head.map(Some)
        .map_err(|reason| corruption_error(folder, "head", reason))
}

fn read_log(folder: &Path, engine: &Engine, head: &Head) -> Result<Vec<Entry>, StoreError> {
    let start = head.start.index;
    let last = head.last;
    let first = catch_panic(folder, || Ok(engine.first_index(RAFT_GROUP_ID)))?;
    // Entries past the last index are left over from before a snapshot was restored.
    let first = first.filter(|first| *first <= last).unwrap_or(last + 1);
    if first > last.min(start) + 1 {
        let reason = format!("entries {} to {} are missing", start + 1, first - 1);
        return Err(corruption_error(folder, "log", reason));
    }
    let mut values = Vec::new();
    catch_panic(folder, || {
        engine.fetch_entries_to::<EntryCodec>(RAFT_GROUP_ID, first, last + 1, None, &mut values)
    })?;
    (first..=last)
        .zip(&values)
        .map(|(index, value)| {
            let entry = format::decode_entry(index, value);
            entry.map_err(|reason| corruption_error(folder, &format!("entry {index}"), reason))
        })
        .collect()
}

fn generate_cluster_id() -> Result<[u8; 16], StoreError> {
    let source = Path::new("/dev/urandom");
    let mut cluster_id = [0; 16];
    File::open(source)
        .and_then(|mut source| source.read_exact(&mut cluster_id))
        .map_err(|error| StoreError::Io {
            folder: source.to_owned(),
            source: error,
        })?;
    Ok(cluster_id)
}

fn corruption_error(folder: &Path, item: &str, reason: String) -> StoreError {
    StoreError::Damaged {
        folder: folder.to_owned(),
        item: item.to_owned(),
        reason,
    }
}

/// Calls the engine and converts its panics into errors. The engine panics on some corrupt files,
/// and when it can neither complete nor roll back a write.
fn catch_panic<T>(
    folder: &Path,
    call: impl FnOnce() -> raft_engine::Result<T>,
) -> Result<T, StoreError> {
    let folder = || folder.to_owned();
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(raft_engine::Error::Io(source))) => Err(StoreError::Io {
            folder: folder(),
            source,
        }),
        // The engine has already retried with a new file.
        Ok(Err(raft_engine::Error::TryAgain(reason))) => Err(StoreError::Io {
            folder: folder(),
            source: io::Error::new(io::ErrorKind::StorageFull, reason),
        }),
        Ok(Err(source)) => Err(StoreError::Engine {
            folder: folder(),
            source,
        }),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text
                .or_else(|| panic.downcast_ref::<&str>().copied())
                .unwrap_or("no message");
            Err(StoreError::Panicked {
                folder: folder(),
                text: text.to_owned(),
            })
        }
    }
}

#[cfg(test)]
mod durability;
#[cfg(test)]
mod tests;
