//! The pipe through which a rank aborts its program's process group. A thread of the program reads
//! it, because the main thread may be blocked in a collective or on its device.
//!
//! Each message is a generation, as a little-endian u64. It aborts the groups up to that one.

use std::io::{self, PipeReader, PipeWriter, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A handle to the pipe. Clones refer to the same pipe.
#[derive(Clone, Debug)]
pub(crate) struct AbortPipe(Arc<Pipe>);

#[derive(Debug)]
struct Pipe {
    reader: PipeReader,
    writer: PipeWriter,
    aborted: AtomicU64,
}

impl AbortPipe {
    pub(crate) fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        // The caller of `abort` holds the rank's lock, and the program may not be reading.
        rustix::io::ioctl_fionbio(&writer, true)?;
        Ok(Self(Arc::new(Pipe {
            reader,
            writer,
            aborted: AtomicU64::new(0),
        })))
    }

    /// Returns the path that the program opens.
    pub(crate) fn path(&self) -> String {
        crate::shared_files::share(&self.0.reader)
    }

    /// Returns the newest aborted generation, or 0.
    pub(crate) fn generation(&self) -> u64 {
        self.0.aborted.load(Ordering::SeqCst)
    }

    pub(crate) fn abort(&self, generation: u64) {
        if self.0.aborted.fetch_max(generation, Ordering::SeqCst) < generation {
            // A program that misses the message does not respond, and is killed.
            let _ = (&self.0.writer).write(&generation.to_le_bytes());
        }
    }
}
