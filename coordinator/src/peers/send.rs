//! Streams a snapshot, and any events that the receiver is missing, to a member that is too far
//! behind to catch up from the log.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use muster_cluster::command::ResolveJob;
use muster_history::EventFile;
use muster_proto::v1;
use muster_security::Connector;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use v1::snapshot_piece::Piece;

use super::{connect, status_message};
use crate::event_files::{self, EventFiles, event_lengths};
use crate::snapshots;

/// The size of the chunks of a backup's snapshot.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

/// Maximum number of chunks queued for the connection.
const MAX_QUEUED_CHUNKS: usize = 4;

/// The transfer of one snapshot to one member.
pub(super) struct SnapshotTransfer {
    pub(super) address: String,
    pub(super) connector: Connector,
    pub(super) hello: v1::PeerHello,
    /// The index of the last log entry that the snapshot covers.
    pub(super) index: u64,
    /// The Raft message that accompanies the snapshot.
    pub(super) message: Vec<u8>,
    /// The snapshot directory.
    pub(super) snapshots: PathBuf,
    /// Parses the jobs in snapshots written by older builds.
    pub(super) resolve_job: ResolveJob,
    pub(super) event_files: EventFiles,
}

impl SnapshotTransfer {
    /// Sends the snapshot. The error describes why the transfer failed.
    pub(super) async fn run(self) -> Result<(), String> {
        let _pin = self.event_files.pin();
        let folder = self.snapshots.clone();
        let index = self.index;
        let resolve_job = Arc::clone(&self.resolve_job);
        let load = move || snapshots::load(&folder, index, &resolve_job);
        let snapshot = spawn_blocking(load);
        let snapshot = snapshot.await.map_err(|error| error.to_string())?;
        let snapshot = snapshot.map_err(|error| muster_cluster::error_chain(&error))?;
        let lengths = event_lengths(&snapshot);
        drop(snapshot);
        let mut client = connect(&self.connector, &self.address).await?;
        let events = lengths.iter().map(|(job, bytes)| v1::EventBytes {
            job: job.clone(),
            bytes: *bytes,
        });
        let offer = v1::SnapshotOffer {
            hello: Some(self.hello.clone()),
            index,
            events: events.collect(),
        };
        let missing_events = client.offer(offer).await;
        let missing_events = missing_events
            .map_err(|status| status_message(&status))?
            .into_inner();
        let (pieces, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let send = client.send(ReceiverStream::new(receiver));
        let (sent, streamed) =
            tokio::join!(send, self.send_chunks(missing_events, &lengths, pieces));
        sent.map_err(|status| status_message(&status))?;
        streamed
    }

    async fn send_chunks(
        &self,
        missing_events: v1::SnapshotOfferReply,
        lengths: &event_files::EventFileLengths,
        pieces: mpsc::Sender<v1::SnapshotChunk>,
    ) -> Result<(), String> {
        let send_chunk = async |piece| {
            let piece = v1::SnapshotChunk { piece: Some(piece) };
            // The receiver's status contains the reason why it closed the stream.
            pieces
                .send(piece)
                .await
                .map_err(|_| "the stream was closed".to_owned())
        };
        let to_message = |error: io::Error| error.to_string();
        send_chunk(Piece::Head(v1::SnapshotHead {
            hello: Some(self.hello.clone()),
            index: self.index,
            term: 0,
        }))
        .await?;
        let path = snapshots::file_path(&self.snapshots, self.index);
        let mut pieces = FileChunks::open(&path, 0..u64::MAX)
            .await
            .map_err(to_message)?;
        while let Some((_, bytes)) = pieces.next().await.map_err(to_message)? {
            send_chunk(Piece::File(bytes)).await?;
        }
        for request in missing_events.from {
            let end = lengths.get(&request.job).copied().unwrap_or_default();
            let path = event_files::file_path(self.event_files.folder(), &request.job);
            let mut pieces = FileChunks::open(&path, request.bytes..end)
                .await
                .map_err(to_message)?;
            while let Some((offset, bytes)) = pieces.next().await.map_err(to_message)? {
                let job = request.job.clone();
                send_chunk(Piece::Events(v1::EventPiece { job, offset, bytes })).await?;
            }
        }
        send_chunk(Piece::Message(self.message.clone())).await
    }
}

/// Reads a byte range of a plain file or of compressed events in chunks, stopping at the end.
pub(crate) struct FileChunks {
    file: Arc<EventFile>,
    unread: Range<u64>,
}

impl FileChunks {
    pub(crate) async fn open(path: &Path, range: Range<u64>) -> io::Result<Self> {
        let path = path.to_owned();
        let file = spawn_blocking(move || EventFile::open(&path)).await??;
        Ok(Self {
            file: Arc::new(file),
            unread: range,
        })
    }

    /// Returns the next chunk and its offset in the file.
    pub(crate) async fn next(&mut self) -> io::Result<Option<(u64, Vec<u8>)>> {
        let file = Arc::clone(&self.file);
        let range = self.unread.clone();
        let offset = range.start;
        let bytes = spawn_blocking(move || file.read_chunk(range)).await??;
        self.unread.start += bytes.len() as u64;
        Ok((!bytes.is_empty()).then_some((offset, bytes)))
    }
}
