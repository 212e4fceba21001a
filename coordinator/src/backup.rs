//! Backup and restore. A backup is a point-in-time copy of the state of the coordinators' Raft
//! group, stored in a separate directory. Restoring a backup creates a new group.
//!
//! ```text
//! DIR/backup.json        the log position of the backup
//! DIR/snapshot           the state, in the same format as in a data directory
//! DIR/events/JOB.jsonl   the jobs' events
//! ```

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use muster_cluster::command::ResolveJob;
use muster_coordinator_core::consensus::{
    HardState, Membership, Recovered, ReplicaId, SnapshotMeta,
};
use muster_coordinator_core::{JobKey, Snapshot, SnapshotWithMeta};
use muster_proto::v1;
use muster_security::files::private_options;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use v1::snapshot_piece::Piece;

use crate::bootstrap::{BootstrapError, initial_identity};
use crate::disk::Disk;
use crate::event_files::{self, EventFileLengths, EventFiles, event_lengths};
use crate::identity::{IdentityError, write_durably};
use crate::options::Group;
use crate::peers::{CHUNK_BYTES, FileChunks};
use crate::permissions;
use crate::snapshots::{self, SnapshotError};
use crate::store::{Store, StoreError};

const FORMAT_VERSION: u32 = 1;

/// The contents of `backup.json`: the log position at which the backup was taken.
#[derive(Debug, Serialize, Deserialize)]
struct BackupInfo {
    format: u32,
    index: u64,
    term: u64,
}

/// An error while taking or restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A disk operation failed.
    #[error("{}: read or write failed", .path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The destination directory already contains files.
    #[error("{}: the directory is not empty; specify an empty or new directory", .folder.display())]
    NotEmpty { folder: PathBuf },
    /// The coordinator sent an incomplete backup.
    #[error(
        "the coordinator sent an incomplete backup ({0}); delete the partial backup and try again"
    )]
    Incomplete(String),
    /// The directory contains no backup, or a corrupt one.
    #[error("{}: {reason}; expected a backup written by `muster coordinator backup`", .path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The problem that was found, such as a checksum mismatch.
        reason: String,
    },
    /// The snapshot cannot be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The new member's log cannot be created.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The options for the new member are invalid.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The new member's identity file cannot be written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl BackupError {
    /// Whether the command's input was invalid, in which case nothing was written.
    #[must_use]
    pub fn is_bad_input(&self) -> bool {
        matches!(
            self,
            Self::NotEmpty { .. } | Self::Damaged { .. } | Self::Bootstrap(_)
        )
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_owned();
    move |source| BackupError::Io { path, source }
}

/// Streams a snapshot and the events that it covers, followed by an end marker.
pub(crate) async fn send(
    snapshot_with_meta: SnapshotWithMeta,
    event_files: &EventFiles,
    sender: &mpsc::Sender<Result<v1::SnapshotChunk, Status>>,
) -> Result<(), Status> {
    let disconnected = || Status::cancelled("the client disconnected");
    let send_chunk = async |piece| {
        let piece = v1::SnapshotChunk { piece: Some(piece) };
        sender.send(Ok(piece)).await.map_err(|_| disconnected())
    };
    let read_error =
        |error: io::Error| Status::internal(format!("cannot read the events: {error}"));
    let SnapshotWithMeta {
        snapshot_meta,
        snapshot,
    } = snapshot_with_meta;
    let lengths = event_lengths(&snapshot);
    send_chunk(Piece::Head(v1::SnapshotHead {
        hello: None,
        index: snapshot_meta.index,
        term: snapshot_meta.term,
    }))
    .await?;
    let bytes = crate::task::spawn_blocking(move || snapshots::encode(&snapshot)).await;
    let bytes = bytes.map_err(|error| Status::internal(error.to_string()))?;
    for piece in bytes.chunks(CHUNK_BYTES) {
        send_chunk(Piece::File(piece.to_vec())).await?;
    }
    for (job, length) in lengths {
        let path = event_files::file_path(event_files.folder(), &job);
        let mut pieces = FileChunks::open(&path, 0..length)
            .await
            .map_err(read_error)?;
        while let Some((offset, bytes)) = pieces.next().await.map_err(read_error)? {
            let job = job.clone();
            send_chunk(Piece::Events(v1::EventPiece { job, offset, bytes })).await?;
        }
    }
    send_chunk(Piece::Message(Vec::new())).await
}

/// Writes a backup streamed by a coordinator into an empty directory, and returns the index of the
/// last log entry that it covers. The directory becomes a valid backup only once all data is
/// durable. `resolve_job` parses jobs sent by an older build.
///
/// # Errors
/// Returns an error if the disk or the stream fails.
pub async fn receive(
    mut pieces: Streaming<v1::SnapshotChunk>,
    folder: &Path,
    resolve_job: &ResolveJob,
) -> Result<u64, BackupError> {
    require_empty(folder)?;
    let events = folder.join("events");
    fs::create_dir_all(&events).map_err(io_error(&events))?;
    for folder in [folder, &events] {
        permissions::restrict_or_warn(folder, 0o700);
    }
    let mut info = None;
    let mut received = EventFileLengths::new();
    let path = folder.join("snapshot");
    let mut snapshot = private_options().open(&path).map_err(io_error(&path))?;
    loop {
        let piece = pieces.message().await;
        let piece = piece.map_err(|status| BackupError::Incomplete(status.message().to_owned()))?;
        let piece =
            piece.ok_or_else(|| BackupError::Incomplete("the stream ended early".to_owned()))?;
        match piece.piece {
            Some(Piece::Head(head)) => {
                info = Some(BackupInfo {
                    format: FORMAT_VERSION,
                    index: head.index,
                    term: head.term,
                });
            }
            Some(Piece::File(bytes)) => snapshot.write_all(&bytes).map_err(io_error(&path))?,
            Some(Piece::Events(piece)) => {
                // Validate the key, because it becomes a file name.
                if JobKey::parse(&piece.job).is_none() {
                    let reason = format!("{:?} is not a valid job name", piece.job);
                    return Err(BackupError::Incomplete(reason));
                }
                let path = event_files::file_path(&events, &piece.job);
                let file = private_options().append(true).open(&path);
                let result = file.and_then(|mut file| file.write_all(&piece.bytes));
                result.map_err(io_error(&path))?;
                *received.entry(piece.job).or_default() += piece.bytes.len() as u64;
            }
            Some(Piece::Message(_)) => break,
            None => {}
        }
    }
    let info = info.ok_or_else(|| BackupError::Incomplete("the header is missing".to_owned()))?;
    drop(snapshot);
    let (snapshot, _) = read_snapshot(folder, resolve_job)?;
    for (job, expected) in event_lengths(&snapshot) {
        let actual = received.get(&job).copied().unwrap_or_default();
        if actual != expected {
            let reason = format!("received {actual} of {expected} bytes of events for job {job}");
            return Err(BackupError::Incomplete(reason));
        }
    }
    let result = File::open(folder).and_then(|folder| Ok(rustix::fs::syncfs(folder)?));
    result.map_err(io_error(folder))?;
    // Written last: this file marks the backup as complete.
    let path = folder.join("backup.json");
    let text = serde_json::to_vec(&info).map_err(io::Error::other);
    let result = text.and_then(|text| write_durably(&path, &text));
    result.map_err(io_error(&path))?;
    Ok(info.index)
}

/// The jobs in a restored backup.
#[derive(Debug)]
pub struct Restored {
    pub num_jobs: usize,
    /// The jobs that were queued or running. They may have finished since.
    pub open_jobs: Vec<String>,
}

/// Creates the data directory for one member of a new group from a backup.
/// Every member must be restored from the same backup. `resolve_job` parses the jobs in a
/// backup written by an older build.
///
/// # Errors
/// Returns an error if the backup is corrupt, the directory is not empty, or the disk fails.
pub fn restore(
    backup: &Path,
    data: &Path,
    group: &Group,
    listen_address: std::net::SocketAddr,
    resolve_job: &ResolveJob,
) -> Result<Restored, BackupError> {
    require_empty(data)?;
    // Validate the options before writing anything. The log does not exist yet, so use a
    // placeholder for its id.
    initial_identity(group, listen_address, [0; 16])?;
    let (info, snapshot, hash) = read_backup(backup, resolve_job)?;
    let lengths = event_lengths(&snapshot);
    for (job, expected) in &lengths {
        let path = event_files::file_path(&backup.join("events"), job);
        let actual = fs::metadata(&path).map_err(io_error(&path))?.len();
        if actual < *expected {
            let reason = format!("the file has only {actual} of {expected} bytes");
            return Err(BackupError::Damaged { path, reason });
        }
    }
    let events = data.join("events");
    let snapshots = data.join("snapshots");
    if snapshot.is_secure() {
        // The folder keeps the restored coordinator from starting as an open one.
        let keys = muster_security::Keyring::folder_in(data);
        let created = muster_security::files::create_private_folder(&keys);
        created.map_err(|error| io_error(&keys)(io::Error::other(error)))?;
    }
    permissions::protect(data).map_err(io_error(data))?;
    for job in lengths.keys() {
        let from = event_files::file_path(&backup.join("events"), job);
        fs::copy(&from, event_files::file_path(&events, job)).map_err(io_error(&from))?;
    }
    let (mut store, recovered, meta) = Store::open(&data.join("log"))?;
    debug_assert_eq!(
        recovered,
        Recovered::default(),
        "the data directory was checked to be empty"
    );
    let mut identity = initial_identity(group, listen_address, meta.cluster_id)?;
    // The cluster keeps its id, but the Raft group gets a new one, even if the addresses are the
    // same. Otherwise, a returning member of the old group could be mistaken for a member of the
    // new one, despite having different votes and log entries.
    identity.cluster_id = restored_cluster_id(identity.cluster_id, hash);
    let initial_members: Vec<ReplicaId> = identity.initial_members.keys().copied().collect();
    let now_ms = crate::system::wall_ms();
    let snapshot = snapshot.for_new_group(identity.cluster_id, &identity.initial_members, now_ms);
    snapshots::write(&snapshots, info.index, &snapshot, &Disk::default())?;
    let snapshot_meta = SnapshotMeta {
        index: info.index,
        term: info.term,
        membership: Membership::from_voters(initial_members),
    };
    let hard_state = HardState {
        term: snapshot_meta.term,
        vote: 0,
        commit: snapshot_meta.index,
    };
    let result = File::open(data).and_then(|folder| Ok(rustix::fs::syncfs(folder)?));
    result.map_err(io_error(data))?;
    store.append(&[], Some(hard_state), Some(&snapshot_meta))?;
    store.sync()?;
    // Written last: a directory without an identity is rejected, so a partial restore is never
    // used.
    identity.write(data)?;
    Ok(Restored {
        num_jobs: lengths.len(),
        open_jobs: snapshot.open_jobs().map(ToString::to_string).collect(),
    })
}

/// Derives a group id that is shared only by members restored from the same backup.
fn restored_cluster_id(cluster_id: [u8; 16], snapshot: blake3::Hash) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&cluster_id).update(snapshot.as_bytes());
    let mut restored_id = [0; 16];
    hasher.finalize_xof().fill(&mut restored_id);
    restored_id
}

fn read_backup(
    backup: &Path,
    resolve_job: &ResolveJob,
) -> Result<(BackupInfo, Snapshot, blake3::Hash), BackupError> {
    let path = backup.join("backup.json");
    let text = fs::read(&path).map_err(io_error(&path))?;
    let info: BackupInfo = serde_json::from_slice(&text).map_err(|error| BackupError::Damaged {
        path: path.clone(),
        reason: error.to_string(),
    })?;
    if info.format != FORMAT_VERSION {
        let reason = format!(
            "the backup has format {}, but this build reads format {FORMAT_VERSION}",
            info.format
        );
        return Err(BackupError::Damaged { path, reason });
    }
    let (snapshot, hash) = read_snapshot(backup, resolve_job)?;
    Ok((info, snapshot, hash))
}

/// Reads the snapshot in a backup, and returns it with the hash of its file.
fn read_snapshot(
    backup: &Path,
    resolve_job: &ResolveJob,
) -> Result<(Snapshot, blake3::Hash), BackupError> {
    let path = backup.join("snapshot");
    let bytes = fs::read(&path).map_err(io_error(&path))?;
    match snapshots::parse(&bytes, resolve_job) {
        Ok(snapshot) => Ok((snapshot, blake3::hash(&bytes))),
        Err(reason) => Err(BackupError::Damaged { path, reason }),
    }
}

fn require_empty(folder: &Path) -> Result<(), BackupError> {
    let num_files = match fs::read_dir(folder) {
        Ok(files) => files.count(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => return Err(io_error(folder)(error)),
    };
    if num_files > 0 {
        let folder = folder.to_owned();
        return Err(BackupError::NotEmpty { folder });
    }
    Ok(())
}
