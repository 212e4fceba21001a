//! A file system wrapper for raft-engine that records failed syncs.
//!
//! raft-engine panics when a sync fails, and again for each file that it closes, which aborts the
//! process with no useful message. This wrapper records the failure instead, and the store checks
//! for it before relying on any write. After a failure, nothing is synced and no file is removed.
//!
//! It also repeats the writes that find the disk full, before the engine sees them fail.

use std::io::{self, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission, WriteExt};

use crate::disk::Disk;

/// The file system of one engine. Clones share the recorded failure.
#[derive(Clone, Default)]
pub(super) struct CheckedFileSystem {
    failure: Arc<Failure>,
    disk: Arc<OnceLock<Disk>>,
}

impl CheckedFileSystem {
    pub(super) fn use_reserve(&self, disk: &Disk) {
        self.disk.get_or_init(|| disk.clone());
    }

    fn retry<T>(&self, write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        self.disk.get().cloned().unwrap_or_default().retry(write)
    }

    /// Checks that all syncs so far have succeeded.
    ///
    /// # Errors
    /// Returns an error if any sync has failed, describing the first failure.
    pub(super) fn check(&self) -> io::Result<()> {
        match &*self.failure.lock() {
            Some(error) => {
                let kind = error.kind();
                // The engine's error contains only the name of the call; the disk's own error is in
                // the kernel log.
                let text = format!(
                    "{error} failed ({kind}); check the kernel log, for example with dmesg"
                );
                Err(io::Error::new(kind, text))
            }
            None => Ok(()),
        }
    }
}

/// The error from the first failed sync.
#[derive(Default)]
struct Failure(Mutex<Option<io::Error>>);

impl Failure {
    fn lock(&self) -> std::sync::MutexGuard<'_, Option<io::Error>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An open engine file that records failed syncs.
pub(super) struct CheckedFile {
    file: Arc<<DefaultFileSystem as FileSystem>::Handle>,
    failure: Arc<Failure>,
}

impl Handle for CheckedFile {
    fn truncate(&self, offset: usize) -> io::Result<()> {
        self.file.truncate(offset)
    }

    fn file_size(&self) -> io::Result<usize> {
        self.file.file_size()
    }

    fn sync(&self) -> io::Result<()> {
        let mut failure = self.failure.lock();
        if failure.is_none()
            && let Err(error) = Handle::sync(&*self.file)
        {
            *failure = Some(error);
        }
        Ok(())
    }
}

/// A writer that repeats a write on a full disk. A failed write does not move the position.
pub(super) struct RetryingWriter {
    writer: <DefaultFileSystem as FileSystem>::Writer,
    file_system: CheckedFileSystem,
}

impl Write for RetryingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file_system.retry(|| self.writer.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

impl Seek for RetryingWriter {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.writer.seek(position)
    }
}

impl WriteExt for RetryingWriter {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.writer.truncate(offset)
    }

    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        self.writer.allocate(offset, size)
    }
}

impl FileSystem for CheckedFileSystem {
    type Handle = CheckedFile;
    type Reader = <DefaultFileSystem as FileSystem>::Reader;
    type Writer = RetryingWriter;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<CheckedFile> {
        let file = self.retry(|| DefaultFileSystem.create(&path))?;
        // The folder is private too, so a file system without modes is not an error.
        let _ = muster_security::files::restrict(path.as_ref(), 0o600);
        Ok(self.wrap(file))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<CheckedFile> {
        Ok(self.wrap(DefaultFileSystem.open(path, permission)?))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        self.check()?;
        DefaultFileSystem.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        self.check()?;
        DefaultFileSystem.rename(from, to)
    }

    fn new_reader(&self, file: Arc<CheckedFile>) -> io::Result<Self::Reader> {
        DefaultFileSystem.new_reader(Arc::clone(&file.file))
    }

    fn new_writer(&self, file: Arc<CheckedFile>) -> io::Result<Self::Writer> {
        Ok(RetryingWriter {
            writer: DefaultFileSystem.new_writer(Arc::clone(&file.file))?,
            file_system: self.clone(),
        })
    }
}

impl CheckedFileSystem {
    fn wrap(&self, file: <DefaultFileSystem as FileSystem>::Handle) -> CheckedFile {
        CheckedFile {
            file: Arc::new(file),
            failure: Arc::clone(&self.failure),
        }
    }
}
