//! Reads a large checkpoint file from a bucket in parallel parts, without a copy on disk.
//!
//! The hash is known only after the last part. The caller must therefore discard everything that it
//! has read if the transfer fails, and cannot trust the header before it succeeds.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use muster_storage::Store;
use safetensors::tensor::Metadata;

use super::parallel::{self, PART_BYTES};
use super::{CheckpointError, FileRef, files};

/// The number of parts that are in transit at a time, each with a thread and a buffer.
const CONCURRENCY: usize = 8;

/// The size of the first request, which covers most headers.
const FIRST_READ_BYTES: usize = 64 << 10;

/// A checkpoint file in a bucket, of which only the header has been read.
#[derive(Debug)]
pub struct StreamedFile {
    store: Arc<dyn Store>,
    /// The file's location, for errors.
    path: PathBuf,
    file: FileRef,
    /// The bytes before the first tensor.
    pub(super) header: Vec<u8>,
    pub(super) metadata: Metadata,
    is_verified: AtomicBool,
}

impl StreamedFile {
    /// Reads the header of a file that has more than one part. Returns `None` if that fails or the
    /// header is unusual. [`map_verified`](super::map_verified) then reads the file or explains the
    /// problem.
    #[must_use]
    pub fn open(folder: &Path, file: &FileRef) -> Option<Self> {
        files::parse(&file.name).filter(|_| file.bytes > PART_BYTES as u64)?;
        let store = files::open(folder).ok()?;
        let object = store.head(&file.name).ok()?;
        object.filter(|object| object.bytes == file.bytes)?;
        let mut header = vec![0; FIRST_READ_BYTES];
        store.read_range(&file.name, 0, &mut header).ok()?;
        let json_len = usize::try_from(u64::from_le_bytes(*header.first_chunk()?)).ok()?;
        let len = (json_len.checked_add(size_of::<u64>())).filter(|len| *len <= PART_BYTES)?;
        header.resize(len, 0);
        if len > FIRST_READ_BYTES {
            store.read_range(&file.name, 0, &mut header).ok()?;
        }
        let metadata: Metadata = serde_json::from_slice(&header[size_of::<u64>()..]).ok()?;
        // No value may span two parts.
        let is_aligned = |offset: usize| offset.is_multiple_of(size_of::<f32>());
        let is_usual = len.checked_add(metadata.data_len())? as u64 == file.bytes
            && is_aligned(len)
            && (metadata.tensors().values()).all(|tensor| is_aligned(tensor.data_offsets.0));
        is_usual.then(|| Self {
            store,
            path: folder.join(&file.name),
            file: file.clone(),
            header,
            metadata,
            is_verified: AtomicBool::new(false),
        })
    }

    /// Whether the whole file has been read, and has its recorded hash.
    pub fn is_verified(&self) -> bool {
        self.is_verified.load(Ordering::Relaxed)
    }

    /// Passes each part to `receive` with its offset, in any order, and verifies the file's hash.
    pub(super) fn read(
        &self,
        receive: impl FnMut(usize, &[u8]) + Send,
    ) -> Result<(), CheckpointError> {
        let len = self.header.len() + self.metadata.data_len();
        let receive = Mutex::new(receive);
        let buffers = Mutex::new(Vec::new());
        let buffers = || buffers.lock().unwrap_or_else(PoisonError::into_inner);
        let has_failed = AtomicBool::new(false);
        let read_part = |offset: usize| {
            let mut buffer = buffers().pop().unwrap_or_else(|| vec![0; PART_BYTES]);
            let part = &mut buffer[..PART_BYTES.min(len - offset)];
            let read = self.store.read_range(&self.file.name, offset as u64, part);
            read.inspect_err(|_| has_failed.store(true, Ordering::Relaxed))?;
            if offset == 0 {
                // The hash must cover the header that was parsed, which came in another response.
                part[..self.header.len()].copy_from_slice(&self.header);
            }
            let subtree = parallel::hash_part(offset, part);
            receive.lock().unwrap_or_else(PoisonError::into_inner)(offset, part);
            buffers().push(buffer);
            Ok(subtree)
        };
        let offsets = (0..len).step_by(PART_BYTES);
        let offsets = offsets.take_while(|_| !has_failed.load(Ordering::Relaxed));
        let num_threads = CONCURRENCY.min(len.div_ceil(PART_BYTES));
        let subtrees = parallel::map_on(offsets, num_threads, read_part).into_iter();
        let subtrees = subtrees.collect::<Result<Vec<_>, muster_storage::Error>>()?;
        files::check_hash(&self.path, &self.file, parallel::combine_hashes(&subtrees))?;
        self.is_verified.store(true, Ordering::Relaxed);
        Ok(())
    }
}
