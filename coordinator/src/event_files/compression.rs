//! The task that compresses old events. It handles only those that the log's base snapshot covers,
//! because a restart rewrites all later ones.

use std::io;

use muster_history::EventFile;
use tokio::sync::{oneshot, watch};
use tokio::task::spawn_blocking;

use super::{EventFileLengths, EventFiles, WriteRequest, file_path};
use crate::system::free_bytes;

/// A low estimate of the compression ratio, for the space that new blocks need.
const MIN_RATIO: u64 = 4;

/// The driver's handle to the compression task.
#[derive(Debug, Default)]
pub(crate) struct Compression {
    /// The lengths in the log's base snapshot.
    durable: watch::Sender<EventFileLengths>,
    /// The same for the snapshot that is being written, with its log index.
    writing: Option<(u64, EventFileLengths)>,
}

impl Compression {
    /// Records a snapshot that is not durable yet.
    pub(crate) fn on_snapshot_taken(&mut self, index: u64, lengths: EventFileLengths) {
        self.writing = Some((index, lengths));
    }

    /// Starts to compress, because the snapshot at `index` has become the log's base.
    pub(crate) fn on_snapshot_durable(&mut self, index: u64) {
        if let Some((_, lengths)) = self.writing.take_if(|(taken, _)| *taken == index) {
            self.start(lengths);
        }
    }

    /// Starts to compress. `lengths` must come from the log's base snapshot.
    pub(crate) fn start(&self, mut lengths: EventFileLengths) {
        lengths.retain(|_, length| *length >= EventFile::BLOCK_BYTES);
        self.durable.send_replace(lengths);
    }

    /// Returns the task, which runs until it or this handle is dropped. It leaves the streams
    /// that are shorter than `min_bytes` as they are.
    pub(crate) fn task(
        &self,
        files: EventFiles,
        min_bytes: u64,
    ) -> impl Future<Output = ()> + use<> {
        let mut durable = self.durable.subscribe();
        durable.mark_changed();
        async move {
            let mut done = EventFileLengths::new();
            while durable.changed().await.is_ok() {
                let lengths = durable.borrow_and_update().clone();
                done.retain(|job, length| lengths.get(job).copied() == Some(*length));
                // A received snapshot must be installed first.
                files.wait_written().await;
                for (job, length) in lengths {
                    if length < min_bytes || done.contains_key(&job) {
                        continue;
                    }
                    // A file is missing if its job has been removed since.
                    if let Err(error) = compress(&files, &job, length).await
                        && error.kind() != io::ErrorKind::NotFound
                    {
                        tracing::warn!("cannot compress the events of job {job} yet: {error}");
                        continue;
                    }
                    done.insert(job, length);
                }
            }
        }
    }
}

/// Compresses the whole blocks within the first `length` bytes of a job's events.
async fn compress(files: &EventFiles, job: &str, length: u64) -> io::Result<()> {
    let path = file_path(&files.folder, job);
    let open = move || EventFile::open(&path);
    let compressed_end = spawn_blocking(open.clone()).await??.compressed_end();
    let blocks = compressed_end / EventFile::BLOCK_BYTES..length / EventFile::BLOCK_BYTES;
    if blocks.is_empty() {
        return Ok(());
    }
    let end = blocks.end * EventFile::BLOCK_BYTES;
    // The original stays until the last block is stored. An attempt that fails would fill the disk.
    let folder = files.folder.clone();
    let free = spawn_blocking(move || free_bytes(&folder)).await?;
    if free.is_some_and(|free| free < (end - compressed_end) / MIN_RATIO) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    if compressed_end == 0 {
        tracing::info!(
            "replacing events/{job}.jsonl by a compressed form; read it with `muster logs --events`"
        );
    }
    for number in blocks {
        let _guard = files.deletion.lock().await;
        let open = open.clone();
        spawn_blocking(move || open()?.compress_block(number)).await??;
    }
    let job = job.to_owned();
    let (done, result) = oneshot::channel();
    // The thread exits only after a failure, which it has already reported.
    let _ = files
        .requests
        .send(WriteRequest::Compressed { job, end, done });
    result.await.unwrap_or(Ok(()))
}
