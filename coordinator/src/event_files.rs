//! Job event streams on disk: one JSON Lines file per job, written by a dedicated thread.
//!
//! Events are derived from the replicated log. Replaying the log rewrites every event that is newer
//! than the latest snapshot, so losing those events in a crash is harmless. Readers never read past
//! the length tracked here. This module does not interpret or deduplicate events.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use muster_coordinator_core::Snapshot;
use tokio::sync::{oneshot, watch};

use crate::store::RECOVERY_HINT;

mod staging;

pub(crate) use staging::{StagedFile, staging_folder};

/// Maximum number of files open at once.
const MAX_OPEN_FILES: usize = 128;

/// If more files than this have changed, the whole file system is synced with one call.
const MAX_INDIVIDUAL_SYNCS: usize = 64;

/// An error while reading or writing event files.
#[derive(Debug, thiserror::Error)]
pub enum EventFilesError {
    /// The disk or the file system failed.
    #[error("{}: cannot read or write the events", .path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The underlying IO error.
        #[source]
        source: io::Error,
    },
    /// A job's file is shorter than the length recorded in the snapshot.
    #[error("{}: the file has {found} bytes, but the snapshot expects {expected}; {}", .path.display(), RECOVERY_HINT)]
    Truncated {
        /// The file.
        path: PathBuf,
        /// The actual length in bytes.
        found: u64,
        /// The length recorded in the snapshot, in bytes.
        expected: u64,
    },
}

/// The length in bytes of each job's event file as of some applied log entry.
pub(crate) type EventFileLengths = BTreeMap<String, u64>;

/// Returns the event file lengths recorded in a snapshot.
pub(crate) fn event_lengths(snapshot: &Snapshot) -> EventFileLengths {
    let lengths = snapshot.event_bytes();
    lengths
        .map(|(job, bytes)| (job.to_string(), bytes))
        .collect()
}

/// A request to the writer thread. Requests are processed in order.
enum WriteRequest {
    Event {
        job: String,
        line: String,
    },
    /// Update the files to match a received snapshot.
    Install {
        index: u64,
        lengths: EventFileLengths,
    },
    /// Reply once all earlier events are written.
    Written(oneshot::Sender<()>),
    /// Reply once all earlier events are durable.
    Durable(std::sync::mpsc::SyncSender<()>),
}

#[derive(Debug, Default)]
struct Streams {
    lengths: EventFileLengths,
    /// Per-job channels that publish the file length to clients following the job's events.
    subscribers: BTreeMap<String, watch::Sender<u64>>,
}

/// A handle to the event files of all jobs. Clones share the same files.
#[derive(Clone, Debug)]
pub(crate) struct EventFiles {
    folder: PathBuf,
    streams: Arc<Mutex<Streams>>,
    requests: Sender<WriteRequest>,
}

impl EventFiles {
    /// Opens the event files in a directory and starts the writer thread. `lengths` gives the
    /// number of valid bytes in each file, as recorded in the snapshot at log index `index`. If the
    /// disk fails, `on_failure` is called once on the writer thread.
    pub(crate) fn open(
        folder: &Path,
        index: u64,
        lengths: EventFileLengths,
        on_failure: impl FnOnce(EventFilesError) + Send + 'static,
    ) -> Result<Self, EventFilesError> {
        fs::create_dir_all(folder).map_err(|source| io_error(folder, source))?;
        staging::install(folder, index, &lengths)?;
        let streams = Arc::new(Mutex::new(Streams {
            lengths,
            subscribers: BTreeMap::new(),
        }));
        let (requests, receiver) = channel();
        let writer = Writer {
            folder: folder.to_owned(),
            streams: Arc::clone(&streams),
            files: BTreeMap::new(),
            unsynced: BTreeSet::new(),
        };
        thread::Builder::new()
            .name("events".to_owned())
            .spawn(move || writer.run(&receiver, on_failure))
            .map_err(|source| io_error(folder, source))?;
        let folder = folder.to_owned();
        Ok(Self {
            folder,
            streams,
            requests,
        })
    }

    /// Queues an event line for writing, without blocking.
    pub(crate) fn append(&self, job: String, line: String) {
        // The thread exits only after a failure, which it has already reported.
        let _ = self.requests.send(WriteRequest::Event { job, line });
    }

    /// Updates the files to match a received snapshot.
    pub(crate) fn install(&self, index: u64, lengths: EventFileLengths) {
        let _ = self.requests.send(WriteRequest::Install { index, lengths });
    }

    /// Waits until all queued events are written to the files.
    pub(crate) async fn wait_written(&self) {
        let (sender, receiver) = oneshot::channel();
        let _ = self.requests.send(WriteRequest::Written(sender));
        let _ = receiver.await;
    }

    /// Waits until all queued events are durable. Returns false if the disk has failed.
    pub(crate) fn sync(&self) -> bool {
        let (sender, receiver) = sync_channel(1);
        let _ = self.requests.send(WriteRequest::Durable(sender));
        receiver.recv().is_ok()
    }

    /// Returns the path of a job's file and a receiver that tracks its length in bytes.
    pub(crate) fn stream(&self, job: &str) -> (PathBuf, watch::Receiver<u64>) {
        let mut streams = lock(&self.streams);
        let length = streams.lengths.get(job).copied().unwrap_or_default();
        let subscribers = streams.subscribers.entry(job.to_owned());
        let stream = subscribers.or_insert_with(|| watch::Sender::new(length));
        (file_path(&self.folder, job), stream.subscribe())
    }

    /// Returns the current length of each job's file.
    pub(crate) fn lengths(&self) -> EventFileLengths {
        lock(&self.streams).lengths.clone()
    }

    /// Returns the directory that contains the files.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }
}

fn lock(streams: &Mutex<Streams>) -> MutexGuard<'_, Streams> {
    streams.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn file_path(folder: &Path, job: &str) -> PathBuf {
    folder.join(format!("{job}.jsonl"))
}

fn io_error(path: &Path, source: io::Error) -> EventFilesError {
    EventFilesError::Io {
        path: path.to_owned(),
        source,
    }
}

/// The state of the writer thread.
struct Writer {
    folder: PathBuf,
    streams: Arc<Mutex<Streams>>,
    files: BTreeMap<String, File>,
    /// Jobs whose files are not durable yet.
    unsynced: BTreeSet<String>,
}

impl Writer {
    fn run(mut self, requests: &Receiver<WriteRequest>, on_failure: impl FnOnce(EventFilesError)) {
        while let Ok(first) = requests.recv() {
            // Batch the queued events into one write per file.
            let batch = std::iter::once(first).chain(requests.try_iter());
            if let Err(error) = self.handle(batch) {
                on_failure(error);
                return;
            }
        }
    }

    fn handle(&mut self, batch: impl Iterator<Item = WriteRequest>) -> Result<(), EventFilesError> {
        let mut pending_text: BTreeMap<String, String> = BTreeMap::new();
        for request in batch {
            match request {
                WriteRequest::Event { job, line } => {
                    pending_text.entry(job).or_default().push_str(&line);
                    continue;
                }
                WriteRequest::Install { index, lengths } => {
                    self.write(&mut pending_text)?;
                    self.files.clear();
                    self.unsynced.clear();
                    staging::install(&self.folder, index, &lengths)?;
                    let mut streams = lock(&self.streams);
                    for (job, stream) in &streams.subscribers {
                        stream.send_replace(lengths.get(job).copied().unwrap_or_default());
                    }
                    streams.lengths = lengths;
                }
                WriteRequest::Written(done) => {
                    self.write(&mut pending_text)?;
                    // The caller may have stopped waiting.
                    let _ = done.send(());
                }
                WriteRequest::Durable(done) => {
                    self.write(&mut pending_text)?;
                    self.sync()?;
                    let _ = done.send(());
                }
            }
        }
        self.write(&mut pending_text)
    }

    fn write(
        &mut self,
        pending_text: &mut BTreeMap<String, String>,
    ) -> Result<(), EventFilesError> {
        for (job, text) in std::mem::take(pending_text) {
            self.append(&job, &text)
                .map_err(|source| io_error(&file_path(&self.folder, &job), source))?;
        }
        Ok(())
    }

    fn append(&mut self, job: &str, text: &str) -> io::Result<()> {
        if self.files.len() >= MAX_OPEN_FILES {
            self.files.clear();
        }
        if !self.files.contains_key(job) {
            let path = file_path(&self.folder, job);
            let options = muster_security::files::private_options();
            let file = options.open(&path).or_else(|error| {
                // The process may be out of file descriptors. Close the cached files and retry.
                if self.files.is_empty() {
                    return Err(error);
                }
                self.files.clear();
                options.open(&path)
            });
            self.files.insert(job.to_owned(), file?);
        }
        let file = self.files.get(job);
        let file = file.ok_or_else(|| io::Error::other("the file was not opened"))?;
        let length = lock(&self.streams).lengths.get(job).copied();
        file.write_all_at(text.as_bytes(), length.unwrap_or_default())?;
        if !self.unsynced.contains(job) {
            self.unsynced.insert(job.to_owned());
        }
        let mut streams = lock(&self.streams);
        let length = streams.lengths.entry(job.to_owned()).or_default();
        *length += text.len() as u64;
        let length = *length;
        if let Some(stream) = streams.subscribers.get(job) {
            if stream.is_closed() {
                streams.subscribers.remove(job);
            } else {
                stream.send_replace(length);
            }
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), EventFilesError> {
        let folder = File::open(&self.folder).map_err(|source| io_error(&self.folder, source))?;
        if self.unsynced.len() > MAX_INDIVIDUAL_SYNCS {
            let result = rustix::fs::syncfs(&folder);
            result.map_err(|source| io_error(&self.folder, source.into()))?;
        } else {
            for job in &self.unsynced {
                let path = file_path(&self.folder, job);
                let result = File::open(&path).and_then(|file| file.sync_all());
                result.map_err(|source| io_error(&path, source))?;
            }
            let result = folder.sync_all();
            result.map_err(|source| io_error(&self.folder, source))?;
        }
        self.unsynced.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
