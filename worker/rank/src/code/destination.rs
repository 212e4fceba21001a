//! Sends the archives of a job's outputs to its worker through a pipe, or to its bucket.

use std::io::{self, BufWriter, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use muster_proto::{frame, v1};
use muster_trainer::checkpoint;
use v1::packer_message::Message;

use super::work_folder::WorkFolder;

const CHUNK_BYTES: usize = 1 << 20;

/// An allowance for the end of a tar archive, and for the summary.
const TRAILER_BYTES: u64 = 260 << 10;

/// The interval of the reports that keep the worker from taking a long operation for a stall.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The place for the archives of one order.
pub(super) struct Destination<'a, W> {
    order: &'a v1::StoreOutputs,
    pipe: W,
    reported_at: Instant,
}

/// A writer that hashes an archive, and tells the worker of each piece.
struct Outgoing<'a, W> {
    pipe: &'a mut W,
    /// The file that gets the pieces instead of the pipe.
    copy: Option<std::fs::File>,
    hasher: blake3::Hasher,
}

impl<'a, W: Write + Send> Destination<'a, W> {
    pub(super) fn new(order: &'a v1::StoreOutputs, pipe: W) -> Self {
        Self {
            order,
            pipe,
            reported_at: Instant::now(),
        }
    }

    pub(super) fn send(&mut self, message: Message) -> io::Result<()> {
        send(&mut self.pipe, Some(message))
    }

    /// Shows the worker that the packing has not stalled. The next message notices a broken pipe.
    pub(super) fn report_progress(&mut self) {
        if self.reported_at.elapsed() >= PROGRESS_INTERVAL {
            self.reported_at = Instant::now();
            let _ = send(&mut self.pipe, None);
        }
    }

    /// Stores the archive that `write` produces, whose files take `bytes` in it.
    pub(super) fn store<T>(
        &mut self,
        work: &WorkFolder,
        bytes: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
    ) -> io::Result<(v1::FileRef, T)> {
        let order = self.order;
        let mut copy = None;
        if order.bucket.is_empty() {
            self.send(Message::Begin(bytes + TRAILER_BYTES))?;
        } else {
            // An object is named after its hash before it is uploaded.
            copy = Some(tempfile::tempfile_in(work.path())?);
        }
        let outgoing = Outgoing {
            pipe: &mut self.pipe,
            copy,
            hasher: blake3::Hasher::new(),
        };
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, outgoing);
        let result = write(&mut out)?;
        let Outgoing { copy, hasher, .. } =
            out.into_inner().map_err(io::IntoInnerError::into_error)?;
        let hash = hasher.finalize().to_string();
        let file = v1::FileRef {
            name: format!("{}-{}.tar", order.prefix, &hash[..16]),
            bytes: hasher.count(),
            hash,
            holders: Vec::new(),
        };
        if let Some(copy) = copy {
            self.while_reporting(|| {
                let content = checkpoint::map_download(copy, &file.clone().into())?;
                Ok(muster_storage::open(&order.bucket)?.put(&file.name, &[&content[..]])?)
            })?;
        }
        self.send(Message::End(file.clone()))?;
        Ok((file, result))
    }

    /// Deletes the bucket's retired archives. Those that stay are deleted with their job.
    pub(super) fn delete_retired(&mut self) {
        let order = self.order;
        if order.retired.is_empty() {
            return;
        }
        let _ = self.while_reporting(|| {
            let bucket = muster_storage::open(&order.bucket)?;
            Ok(order.retired.iter().try_for_each(|it| bucket.delete(it))?)
        });
    }

    /// Runs an operation that may be long, and that ends by itself if it makes no progress.
    fn while_reporting<T>(&mut self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let pipe = &mut self.pipe;
        let (running, ended) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout)
                    && send(pipe, None).is_ok()
                {}
            });
            let _running = running;
            work()
        })
    }
}

impl<W: Write> Write for Outgoing<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hasher.update(bytes);
        if let Some(copy) = &mut self.copy {
            send(self.pipe, None)?;
            copy.write_all(bytes)?;
        } else {
            send(self.pipe, Some(Message::Data(bytes.len() as u64)))?;
            self.pipe.write_all(bytes)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.pipe.flush()
    }
}

fn send(pipe: &mut impl Write, message: Option<Message>) -> io::Result<()> {
    pipe.write_all(&frame::encode(&v1::PackerMessage { message }))
}
