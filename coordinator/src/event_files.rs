//! Job event streams on disk: one [`EventFile`] per job, written by a dedicated thread.
//!
//! Events are derived from the replicated log. Replaying the log rewrites every event that is newer
//! than the latest snapshot, so losing those events in a crash is harmless. Readers never read past
//! the length tracked here. This module does not interpret or deduplicate events. It names a job
//! by its [`JobKey`](muster_coordinator_core::JobKey).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use muster_coordinator_core::{RemovedJobs, Snapshot};
use muster_history::EventFile;
use tokio::sync::{oneshot, watch};

use crate::disk::Disk;
use crate::store::RECOVERY_HINT;

mod compression;
mod staging;

pub(crate) use compression::Compression;
pub(crate) use staging::{StagedFile, staging_folder};

/// Maximum number of files open at once.
const MAX_OPEN_FILES: usize = 128;

/// If more files than this have changed, the whole file system is synced with one call.
const MAX_INDIVIDUAL_SYNCS: usize = 64;

/// Maximum number of files that one request deletes, so that new events do not wait for long.
const MAX_DELETIONS: usize = 256;

/// A job counts as grown whenever its length passes a multiple of this.
const GROWTH_BYTES: u64 = 256 << 10;

/// An error while reading or writing event files.
#[derive(Debug, thiserror::Error)]
pub enum EventFilesError {
    /// The disk or the file system failed.
    #[error("{}: cannot read or write the events", .path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A job's file is shorter than the length recorded in the snapshot.
    #[error("{}: the file has {found} bytes, but the snapshot expects {expected}; {}", .path.display(), RECOVERY_HINT)]
    Truncated {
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
    /// Drop the uncompressed copy of the bytes before `end`, whose blocks are stored.
    Compressed {
        job: String,
        end: u64,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Delete the files of these jobs, and reply with the first error.
    Delete(Vec<String>, oneshot::Sender<io::Result<()>>),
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
    /// The jobs for the next [`EventFiles::take_grown`].
    grown: BTreeSet<String>,
}

/// A handle to the event files of all jobs. Clones share the same files.
#[derive(Clone, Debug)]
pub(crate) struct EventFiles {
    folder: PathBuf,
    streams: Arc<Mutex<Streams>>,
    requests: Sender<WriteRequest>,
    /// Has one receiver for each reader that needs the files of an earlier state.
    pins: watch::Sender<()>,
    /// Keeps the compression of a block from recreating a deleted job's folder.
    deletion: Arc<tokio::sync::Mutex<()>>,
}

impl EventFiles {
    /// Opens the event files in a directory and starts the writer thread. `lengths` gives the
    /// number of valid bytes in each file, as recorded in the snapshot at log index `index`. If the
    /// disk fails, `on_failure` is called once on the writer thread.
    pub(crate) fn open(
        folder: &Path,
        index: u64,
        lengths: EventFileLengths,
        disk: Disk,
        on_failure: impl FnOnce(EventFilesError) + Send + 'static,
    ) -> Result<Self, EventFilesError> {
        fs::create_dir_all(folder).map_err(|source| io_error(folder, source))?;
        staging::install(folder, index, &lengths, &Disk::default())?;
        let streams = Arc::new(Mutex::new(Streams {
            lengths,
            ..Streams::default()
        }));
        let (requests, receiver) = channel();
        let writer = Writer {
            folder: folder.to_owned(),
            streams: Arc::clone(&streams),
            disk,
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
            pins: watch::Sender::default(),
            deletion: Arc::default(),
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

    /// Returns the jobs that have grown since the last call, with their lengths.
    pub(crate) fn take_grown(&self) -> EventFileLengths {
        let mut streams = lock(&self.streams);
        let grown = std::mem::take(&mut streams.grown).into_iter();
        let lengths = grown.filter_map(|job| Some((job.clone(), *streams.lengths.get(&job)?)));
        lengths.collect()
    }

    /// Returns the jobs whose events a client is reading.
    pub(crate) fn followed(&self) -> BTreeSet<String> {
        let streams = lock(&self.streams);
        let open = streams.subscribers.iter().filter(|it| !it.1.is_closed());
        open.map(|(job, _)| job.clone()).collect()
    }

    /// Postpones the deletion of jobs that are removed from now on, until the result is dropped.
    pub(crate) fn pin(&self) -> watch::Receiver<()> {
        self.pins.subscribe()
    }

    /// Waits until no result of [`Self::pin`] exists.
    pub(crate) async fn wait_unpinned(&self) {
        self.pins.closed().await;
    }

    /// Deletes the files of removed jobs, and ends the streams of their readers.
    pub(crate) async fn delete(&self, removed: Arc<RemovedJobs>) -> io::Result<()> {
        self.wait_written().await;
        let folder = self.folder.clone();
        let _guard = self.deletion.lock().await;
        let list = move || list_jobs(&folder, |job| removed.contains(job));
        let mut result = Ok(());
        for jobs in crate::task::spawn_blocking(list)
            .await??
            .chunks(MAX_DELETIONS)
        {
            let (sender, receiver) = oneshot::channel();
            let request = WriteRequest::Delete(jobs.to_vec(), sender);
            let _ = self.requests.send(request);
            result = result.and(receiver.await.unwrap_or(Ok(())));
        }
        result
    }

    /// Returns the current length of each job's file.
    pub(crate) fn lengths(&self) -> EventFileLengths {
        lock(&self.streams).lengths.clone()
    }

    /// Returns the size of a job's events on disk. Blocks on the disk.
    pub(crate) fn stored_bytes(&self, job: &str) -> u64 {
        EventFile::stored_bytes(&file_path(&self.folder, job))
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

/// Returns the selected jobs among those that have events in a folder.
pub(crate) fn list_jobs(folder: &Path, select: impl Fn(&str) -> bool) -> io::Result<Vec<String>> {
    let mut jobs = BTreeSet::new();
    for file in fs::read_dir(folder)? {
        let name = file?.file_name();
        let job = name.to_str().and_then(EventFile::job_of);
        jobs.extend(job.filter(|job| select(job)).map(str::to_owned));
    }
    Ok(jobs.into_iter().collect())
}

/// Returns the selected names among the JSON Lines files in a folder, without their extension.
pub(crate) fn list_jsonl(folder: &Path, select: impl Fn(&str) -> bool) -> io::Result<Vec<String>> {
    let mut stems = Vec::new();
    for file in fs::read_dir(folder)? {
        let name = file?.file_name();
        let stem = name.to_str().and_then(|name| name.strip_suffix(".jsonl"));
        stems.extend(stem.filter(|stem| select(stem)).map(str::to_owned));
    }
    Ok(stems)
}

/// Deletes the JSON Lines files with these names, compressed or not. Continues after an error, and
/// returns the first.
pub(crate) fn delete_jsonl(folder: &Path, stems: &[String]) -> io::Result<()> {
    let mut result = Ok(());
    for path in stems.iter().map(|stem| file_path(folder, stem)) {
        if let Err(error) = EventFile::delete(&path) {
            result = result.and(Err(io::Error::other(format!(
                "{}: {error}",
                path.display()
            ))));
        }
    }
    result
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
    disk: Disk,
    files: BTreeMap<String, EventFile>,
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
                    staging::install(&self.folder, index, &lengths, &self.disk)?;
                    let mut streams = lock(&self.streams);
                    for (job, stream) in &streams.subscribers {
                        stream.send_replace(lengths.get(job).copied().unwrap_or_default());
                    }
                    streams.lengths = lengths;
                }
                WriteRequest::Compressed { job, end, done } => {
                    self.files.remove(&job);
                    let length = lock(&self.streams).lengths.get(&job).copied();
                    let _ = done.send(length.map_or(Ok(()), |length| {
                        EventFile::open(&file_path(&self.folder, &job))?.commit_blocks(end..length)
                    }));
                }
                WriteRequest::Delete(jobs, done) => {
                    for job in &jobs {
                        self.files.remove(job);
                        self.unsynced.remove(job);
                        let mut streams = lock(&self.streams);
                        streams.lengths.remove(job);
                        streams.subscribers.remove(job);
                    }
                    let _ = done.send(delete_jsonl(&self.folder, &jobs));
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
            let disk = self.disk.clone();
            disk.retry(|| self.append(&job, &text))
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
            let file = EventFile::create(&path).or_else(|error| {
                // The process may be out of file descriptors. Close the cached files and retry.
                if self.files.is_empty() {
                    return Err(error);
                }
                self.files.clear();
                EventFile::create(&path)
            });
            self.files.insert(job.to_owned(), file?);
        }
        let file = self.files.get(job);
        let file = file.ok_or_else(|| io::Error::other("the file was not opened"))?;
        let length = lock(&self.streams).lengths.get(job).copied();
        file.write_at(text.as_bytes(), length.unwrap_or_default())?;
        if !self.unsynced.contains(job) {
            self.unsynced.insert(job.to_owned());
        }
        let mut streams = lock(&self.streams);
        let length = streams.lengths.entry(job.to_owned()).or_default();
        let previous = *length;
        *length += text.len() as u64;
        let length = *length;
        if previous / GROWTH_BYTES < length / GROWTH_BYTES {
            streams.grown.insert(job.to_owned());
        }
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
                let result = EventFile::open(&path).and_then(|file| file.sync());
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
