//! Snapshot files. `snapshot-INDEX` holds the state after that log entry is applied. Each file is
//! written atomically, and is durable before anything depends on it.
//!
//! ```text
//! "muster snapshot 2\n" | encoded snapshot | BLAKE3 of all preceding bytes (32 bytes)
//! ```

use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use muster_cluster::command::ResolveJob;
use muster_coordinator_core::consensus::SnapshotMeta;
use muster_coordinator_core::{Snapshot, SnapshotWithMeta};

use crate::disk::Disk;
use crate::event_files::EventFiles;
use crate::identity::write_parts_durably;
use crate::store::RECOVERY_HINT;

const MAGIC: &[u8] = b"muster snapshot 2\n";
const HASH_BYTES: usize = 32;
const BUFFER_BYTES: usize = 1 << 16;

/// An error while reading or writing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A disk operation failed.
    #[error("{}: cannot read or write the snapshot", .path.display())]
    Io {
        /// The file.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{}: the snapshot is damaged: {reason}; {}", .path.display(), RECOVERY_HINT)]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The problem that was found, such as a checksum mismatch.
        reason: String,
    },
}

pub(crate) fn file_path(folder: &Path, index: u64) -> PathBuf {
    folder.join(format!("snapshot-{index}"))
}

/// Reads the snapshot at log index `index`.
pub(crate) fn load(
    folder: &Path,
    index: u64,
    resolve_job: &ResolveJob,
) -> Result<Snapshot, SnapshotError> {
    let path = file_path(folder, index);
    match fs::read(&path) {
        Ok(bytes) => {
            parse(&bytes, resolve_job).map_err(|reason| SnapshotError::Damaged { path, reason })
        }
        Err(source) => Err(SnapshotError::Io { path, source }),
    }
}

/// Verifies and decodes a snapshot file. Older builds stored jobs as text, which `resolve_job`
/// parses.
pub(crate) fn parse(bytes: &[u8], resolve_job: &ResolveJob) -> Result<Snapshot, String> {
    let end = bytes.len().saturating_sub(HASH_BYTES);
    let (content, hash) = bytes.split_at(end);
    if blake3::hash(content).as_bytes() != hash {
        return Err("checksum mismatch".to_owned());
    }
    match content.strip_prefix(MAGIC) {
        Some(message) => Snapshot::decode(message, resolve_job),
        None => Err("it was written by a different version of muster; use that version".to_owned()),
    }
}

/// Encodes a snapshot in the file format.
pub(crate) fn encode(snapshot: &Snapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_to(&mut bytes, snapshot).expect("writing to a vector cannot fail");
    bytes
}

/// Writes a snapshot in the file format, one part at a time, and returns the number of bytes
/// written.
fn write_to(writer: &mut impl Write, snapshot: &Snapshot) -> io::Result<u64> {
    let mut hasher = blake3::Hasher::new();
    for part in std::iter::once(MAGIC.to_vec()).chain(snapshot.parts()) {
        hasher.update(&part);
        writer.write_all(&part)?;
    }
    writer.write_all(hasher.finalize().as_bytes())?;
    Ok(hasher.count() + HASH_BYTES as u64)
}

/// Writes the snapshot at log index `index`, and returns its file size.
pub(crate) fn write(
    folder: &Path,
    index: u64,
    snapshot: &Snapshot,
    disk: &Disk,
) -> Result<u64, SnapshotError> {
    let path = file_path(folder, index);
    let result = disk.retry(|| {
        write_parts_durably(&path, |file| {
            let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
            let num_bytes = write_to(&mut file, snapshot)?;
            file.flush()?;
            Ok(num_bytes)
        })
    });
    result.map_err(|source| SnapshotError::Io { path, source })
}

/// Removes the snapshots older than the one at `index`, where the log starts. The newest of the old
/// snapshots is kept, because a transfer to another member may still be reading it.
fn remove_old(folder: &Path, index: u64) -> io::Result<()> {
    let mut indexes = Vec::new();
    for file in fs::read_dir(folder)? {
        let file = file?;
        let name = file.file_name();
        let name = name
            .to_str()
            .and_then(|name| name.strip_prefix("snapshot-"));
        indexes.extend(name.and_then(|index| index.parse::<u64>().ok()));
    }
    indexes.retain(|other| *other < index);
    indexes.sort_unstable();
    indexes.pop();
    for old in indexes {
        fs::remove_file(file_path(folder, old))?;
    }
    Ok(())
}

/// A handle to the snapshot writer thread.
#[derive(Clone, Debug)]
pub(crate) struct Snapshotter(Sender<SnapshotRequest>);

#[derive(Debug)]
enum SnapshotRequest {
    Write(Box<SnapshotWithMeta>),
    /// Remove snapshots older than the log's base snapshot at this index.
    RemoveBelow(u64),
}

/// Removes temporary files left by a coordinator that crashed while writing a snapshot.
pub(crate) fn remove_unfinished(folder: &Path) -> io::Result<()> {
    for file in fs::read_dir(folder)? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "tmp") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

impl Snapshotter {
    /// Starts the thread. `on_written` is called for each snapshot with its log position and file
    /// size in bytes.
    pub(crate) fn spawn(
        folder: PathBuf,
        event_files: EventFiles,
        disk: Disk,
        on_written: impl Fn(Result<(SnapshotMeta, u64), SnapshotError>) + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, receiver) = channel();
        thread::Builder::new()
            .name("snapshots".to_owned())
            .spawn(move || run(&folder, &event_files, &disk, &receiver, on_written))?;
        Ok(Self(sender))
    }

    /// Queues a snapshot for writing.
    pub(crate) fn write(&self, snapshot_with_meta: Box<SnapshotWithMeta>) {
        // The thread exits only if writing the events fails, which the event writer thread reports.
        let _ = self.0.send(SnapshotRequest::Write(snapshot_with_meta));
    }

    /// Queues the removal of snapshots older than the log's new base snapshot at `index`.
    pub(crate) fn remove_below(&self, index: u64) {
        let _ = self.0.send(SnapshotRequest::RemoveBelow(index));
    }
}

fn run(
    folder: &Path,
    event_files: &EventFiles,
    disk: &Disk,
    requests: &Receiver<SnapshotRequest>,
    on_written: impl Fn(Result<(SnapshotMeta, u64), SnapshotError>),
) {
    while let Ok(request) = requests.recv() {
        let snapshot_with_meta = match request {
            SnapshotRequest::Write(snapshot_with_meta) => snapshot_with_meta,
            SnapshotRequest::RemoveBelow(index) => {
                if let Err(error) = remove_old(folder, index) {
                    tracing::warn!(
                        "cannot remove old snapshots from {}: {error}",
                        folder.display()
                    );
                }
                continue;
            }
        };
        let SnapshotWithMeta {
            snapshot_meta,
            snapshot,
        } = *snapshot_with_meta;
        // The events that a snapshot covers must be durable before the snapshot is.
        if !event_files.sync() {
            return;
        }
        let result = write(folder, snapshot_meta.index, &snapshot, disk);
        drop(snapshot);
        on_written(result.map(|num_bytes| (snapshot_meta, num_bytes)));
    }
}
