//! A file in memory that a rank shares with its program, and with other ranks on its machine.

use std::fs::{self, File, Metadata, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;

use memmap2::{Mmap, MmapOptions};
use muster_training::Error;
use muster_training::checkpoint::Bytes;
use muster_training::group::Buffer;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

/// An anonymous file, which the program opens through this process's `/proc` entry. Another rank
/// does the same, and holds a shared lock for as long as it needs the contents.
#[derive(Debug)]
pub(super) struct MemoryFile(Arc<File>);

/// A mapping, which counts as a reference to its file.
struct Mapping {
    map: Mmap,
    _file: Arc<File>,
}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}

fn failed(error: impl Into<io::Error>) -> Error {
    let error = error.into();
    Error::Unavailable(format!(
        "cannot keep a copy of the state in host memory: {error}"
    ))
}

/// Returns a text that tells a file from all others on its machine.
fn identity(file: &Metadata) -> String {
    format!("{}:{}", file.dev(), file.ino())
}

impl MemoryFile {
    pub(super) fn new() -> Result<Self, Error> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = memfd_create("muster", flags).map_err(failed)?;
        // If the program truncated the file, this process would crash on its next access.
        fcntl_add_seals(&file, SealFlags::SHRINK).map_err(failed)?;
        Ok(Self(Arc::new(file.into())))
    }

    /// Opens the file of another process for reading.
    pub(super) fn open(handle: &str) -> Option<Self> {
        let (path, expected) = handle.split_once(' ')?;
        // In another PID namespace, the path can lead to anything, such as a pipe.
        if identity(&fs::metadata(path).ok()?) != expected {
            return None;
        }
        let file = File::open(path).ok()?;
        file.try_lock_shared().ok()?;
        let is_same = identity(&file.metadata().ok()?) == expected;
        is_same.then(|| Self(Arc::new(file)))
    }
}

impl Buffer for MemoryFile {
    fn path(&self) -> String {
        crate::shared_files::share(&self.0)
    }

    fn handle(&self) -> String {
        let identity = self.0.metadata().map(|file| identity(&file));
        format!("{} {}", self.path(), identity.unwrap_or_default())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.0.write_all_at(bytes, offset).map_err(failed)
    }

    #[expect(unsafe_code, reason = "the memory is shared with another process")]
    fn read(&self, len: u64) -> Result<Bytes, Error> {
        if self.0.metadata().map_err(failed)?.len() < len {
            return Err(failed(io::ErrorKind::UnexpectedEof));
        }
        // SAFETY: the file has `len` bytes and cannot shrink. No rank writes to a borrowed buffer,
        // or asks its program to.
        let map = unsafe { MmapOptions::new().len(len as usize).map(&*self.0) };
        Ok(Bytes::from_owner(Mapping {
            map: map.map_err(failed)?,
            _file: Arc::clone(&self.0),
        }))
    }

    fn is_borrowed(&self) -> bool {
        let is_shared = match self.0.try_lock() {
            Ok(()) => self.0.unlock().is_err(),
            Err(TryLockError::WouldBlock) => true,
            // Without locks, no other rank has opened the file.
            Err(TryLockError::Error(_)) => false,
        };
        is_shared || Arc::strong_count(&self.0) > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opened_buffer_is_borrowed_and_outlives_its_owner() {
        let mut buffer = MemoryFile::new().unwrap();
        buffer.write(0, b"state").unwrap();
        assert!(!buffer.is_borrowed());
        let opened = MemoryFile::open(&buffer.handle()).unwrap();
        assert!(buffer.is_borrowed());
        drop(buffer);
        assert_eq!(&opened.read(5).unwrap()[..], b"state");
    }

    #[test]
    fn handle_that_leads_to_another_file_is_not_opened() {
        let buffer = MemoryFile::new().unwrap();
        let other = MemoryFile::new().unwrap();
        let handle = buffer.handle().replace(&buffer.path(), &other.path());
        assert!(MemoryFile::open(&handle).is_none());
    }

    #[test]
    fn buffer_is_borrowed_while_its_bytes_are_in_use() {
        let mut buffer = MemoryFile::new().unwrap();
        buffer.write(0, b"state").unwrap();
        assert!(buffer.read(6).is_err());
        let bytes = buffer.read(4).unwrap();
        assert_eq!(&bytes[..], b"stat");
        assert!(buffer.is_borrowed());
        assert!(File::create(buffer.path()).is_err());
        drop(bytes);
        assert!(!buffer.is_borrowed());
    }
}
