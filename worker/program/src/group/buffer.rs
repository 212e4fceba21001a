//! A file in memory that a rank shares with its program.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use memmap2::{Mmap, MmapOptions};
use muster_trainer::Error;
use muster_trainer::checkpoint::Bytes;
use muster_trainer::group::Buffer;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

/// An anonymous file, which the program opens through this process's `/proc` entry.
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

impl MemoryFile {
    pub(super) fn new() -> Result<Self, Error> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = memfd_create("muster", flags).map_err(failed)?;
        // If the program truncated the file, this process would crash on its next access.
        fcntl_add_seals(&file, SealFlags::SHRINK).map_err(failed)?;
        Ok(Self(Arc::new(file.into())))
    }
}

impl Buffer for MemoryFile {
    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.0.write_all_at(bytes, offset).map_err(failed)
    }

    #[expect(unsafe_code, reason = "the memory is shared with another process")]
    fn read(&self, len: u64) -> Result<Bytes, Error> {
        if self.0.metadata().map_err(failed)?.len() < len {
            return Err(failed(io::ErrorKind::UnexpectedEof));
        }
        // SAFETY: the file has `len` bytes and cannot shrink. The rank neither writes to a borrowed
        // buffer nor asks its program to.
        let map = unsafe { MmapOptions::new().len(len as usize).map(&*self.0) };
        Ok(Bytes::from_owner(Mapping {
            map: map.map_err(failed)?,
            _file: Arc::clone(&self.0),
        }))
    }

    fn is_borrowed(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
