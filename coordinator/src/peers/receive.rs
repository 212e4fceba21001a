//! The `Coordinators` gRPC service, which receives Raft messages, rank log lines and snapshots from
//! other coordinators.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use muster_cluster::command::ResolveJob;
use muster_cluster::ids::WorkerName;
use muster_coordinator_core::consensus::ReplicaId;
use muster_coordinator_core::coordinator::AdmissionError;
use muster_coordinator_core::{JobKey, Snapshot};
use muster_proto::v1;
use muster_proto::v1::coordinators_server::Coordinators;
use tokio::sync::{Mutex, oneshot};
use tonic::{Request, Response, Status, Streaming};
use v1::peer_frame::Frame;
use v1::snapshot_piece::Piece;

use super::REFUSAL_METADATA_KEY;
use crate::access::Principal;
use crate::driver_handle::{DriverStopped, Handle, PeerCall};
use crate::event_files::{EventFiles, StagedFile, event_lengths, staging_folder};
use crate::identity::write_durably;
use crate::logs::Logs;
use crate::snapshots;

/// The implementation of the `Coordinators` service.
pub(crate) struct CoordinatorsService {
    driver: Handle,
    event_files: EventFiles,
    logs: Logs,
    snapshots: PathBuf,
    /// Parses the jobs in snapshots written by older builds.
    resolve_job: ResolveJob,
    /// Held while receiving a snapshot, so that only one is received at a time.
    receiving: Arc<Mutex<()>>,
}

impl CoordinatorsService {
    pub(crate) fn new(
        driver: Handle,
        event_files: EventFiles,
        logs: Logs,
        snapshots: PathBuf,
        resolve_job: ResolveJob,
    ) -> Self {
        Self {
            driver,
            event_files,
            logs,
            snapshots,
            resolve_job,
            receiving: Arc::new(Mutex::new(())),
        }
    }

    /// Checks a member's hello, and returns its id or the reason for refusing it.
    async fn admit(
        &self,
        caller: &Principal,
        hello: Option<v1::PeerHello>,
    ) -> Result<ReplicaId, Status> {
        let Some(hello) = hello else {
            return Err(Status::invalid_argument(
                "the first message from a member must be a hello",
            ));
        };
        let sender_id = hello.from.as_ref().map_or(0, |from| from.id);
        caller.check_name(&sender_id.to_string())?;
        let (responder, receiver) = oneshot::channel();
        self.driver
            .peer_call(PeerCall::Hello { hello, responder })
            .await?;
        match receiver.await.map_err(|_| DriverStopped)? {
            Ok(member) => Ok(ReplicaId(member.id)),
            Err(rejection) => {
                tracing::warn!("refused member {sender_id}: {rejection}");
                Err(refusal_status(sender_id, &rejection))
            }
        }
    }
}

/// Builds the status returned to a member that is refused.
pub(crate) fn refusal_status(sender_id: u64, rejection: &AdmissionError) -> Status {
    let is_fatal = match rejection {
        AdmissionError::DiskMismatch { id } | AdmissionError::NotAMember(id) => *id == sender_id,
        AdmissionError::ClusterMismatch { .. }
        | AdmissionError::WrongRecipient { .. }
        | AdmissionError::RulesMismatch { .. } => false,
    };
    let mut status = Status::failed_precondition(rejection.to_string());
    let value = if is_fatal { "final" } else { "now" };
    if let Ok(value) = value.parse() {
        status.metadata_mut().insert(REFUSAL_METADATA_KEY, value);
    }
    status
}

#[tonic::async_trait]
impl Coordinators for CoordinatorsService {
    async fn exchange(
        &self,
        request: Request<Streaming<v1::PeerFrame>>,
    ) -> Result<Response<v1::PeerReply>, Status> {
        let caller = Principal::of(&request)?;
        let mut frames = request.into_inner();
        let first = frames.message().await?.and_then(|first| first.frame);
        let hello = match first {
            Some(Frame::Hello(hello)) => Some(hello),
            _ => None,
        };
        let from = self.admit(&caller, hello).await?;
        while let Some(frame) = frames.message().await? {
            match frame.frame {
                Some(Frame::Messages(v1::PeerMessages { messages })) => {
                    let call = PeerCall::Messages { from, messages };
                    self.driver.peer_call(call).await?;
                }
                Some(Frame::Line(line)) => self.logs.append_numbered(line).await,
                Some(Frame::RedirectedWorker(name)) => {
                    if let Ok(worker) = WorkerName::new(&name) {
                        let call = PeerCall::Redirected { from, worker };
                        self.driver.peer_call(call).await?;
                    }
                }
                Some(Frame::Hello(_)) | None => {}
            }
        }
        Ok(Response::new(v1::PeerReply {}))
    }

    async fn offer(
        &self,
        request: Request<v1::SnapshotOffer>,
    ) -> Result<Response<v1::SnapshotOfferReply>, Status> {
        let caller = Principal::of(&request)?;
        let offer = request.into_inner();
        self.admit(&caller, offer.hello).await?;
        self.event_files.wait_written().await;
        let local_lengths = self.event_files.lengths();
        let missing_events = offer.events.into_iter().filter_map(|offered| {
            let bytes = local_lengths.get(&offered.job).copied().unwrap_or_default();
            let job = offered.job;
            (bytes < offered.bytes).then_some(v1::EventBytes { job, bytes })
        });
        let from = missing_events.collect();
        Ok(Response::new(v1::SnapshotOfferReply { from }))
    }

    async fn send(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::PeerReply>, Status> {
        let caller = Principal::of(&request)?;
        let mut pieces = request.into_inner();
        let first = pieces.message().await?.and_then(|first| first.piece);
        let Some(Piece::Head(head)) = first else {
            return Err(Status::invalid_argument(
                "a snapshot must start with a header",
            ));
        };
        let index = head.index;
        let from = self.admit(&caller, head.hello).await?;
        let Ok(_receiving) = self.receiving.try_lock() else {
            return Err(Status::unavailable("another snapshot is being received"));
        };
        tracing::info!(
            "receiving a snapshot of entry {index} from member {}",
            from.0
        );
        let store_error =
            |error: io::Error| Status::internal(format!("cannot store the snapshot: {error}"));
        let staging = staging_folder(self.event_files.folder(), index);
        let mut incoming = IncomingSnapshot::new(staging).map_err(store_error)?;
        let message = loop {
            let Some(piece) = pieces.message().await? else {
                return Err(Status::invalid_argument("the snapshot stream ended early"));
            };
            match piece.piece {
                Some(Piece::Message(message)) => break message,
                Some(piece) => incoming.add(piece).map_err(store_error)?,
                None => {}
            }
        };
        let folder = self.snapshots.clone();
        let resolve_job = Arc::clone(&self.resolve_job);
        let finish = move || incoming.finish(&folder, index, &resolve_job);
        let result = crate::task::spawn_blocking(finish).await;
        let result = result.map_err(|error| Status::internal(error.to_string()))?;
        let snapshot = Box::new(result.map_err(Status::data_loss)?);
        let call = PeerCall::Snapshot {
            from,
            bytes: message,
            snapshot,
        };
        self.driver.peer_call(call).await?;
        Ok(Response::new(v1::PeerReply {}))
    }
}

/// A snapshot that is being received.
struct IncomingSnapshot {
    /// The directory where events are staged until the snapshot is installed.
    staging: PathBuf,
    /// The bytes of the snapshot file received so far.
    file: Vec<u8>,
    /// For each job, the start and end offsets of the received bytes within its event file.
    events: BTreeMap<String, (u64, u64)>,
}

impl IncomingSnapshot {
    fn new(staging: PathBuf) -> io::Result<Self> {
        match fs::remove_dir_all(&staging) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        fs::create_dir_all(&staging)?;
        Ok(Self {
            staging,
            file: Vec::new(),
            events: BTreeMap::new(),
        })
    }

    fn add(&mut self, piece: Piece) -> io::Result<()> {
        match piece {
            Piece::File(bytes) => self.file.extend(bytes),
            Piece::Events(v1::EventPiece { job, offset, bytes }) => {
                // Validate the job name, because it becomes a file name.
                if JobKey::parse(&job).is_none() {
                    return Err(io::Error::other(format!("{job:?} is not a valid job name")));
                }
                let (start, end) = self.events.entry(job.clone()).or_insert((offset, offset));
                if *end != offset {
                    return Err(io::Error::other(format!(
                        "the events of job {job} have a gap at byte {end}"
                    )));
                }
                let path = self.staging.join(StagedFile::name(&job, *start));
                let mut file = fs::OpenOptions::new()
                    .create(true)
                    .append(true)
                    .open(path)?;
                file.write_all(&bytes)?;
                *end += bytes.len() as u64;
            }
            Piece::Head(_) | Piece::Message(_) => {}
        }
        Ok(())
    }

    /// Verifies that the snapshot is complete and makes it durable.
    fn finish(
        self,
        folder: &Path,
        index: u64,
        resolve_job: &ResolveJob,
    ) -> Result<Snapshot, String> {
        let snapshot = snapshots::parse(&self.file, resolve_job)?;
        let lengths = event_lengths(&snapshot);
        for (job, (_, end)) in &self.events {
            if lengths.get(job) != Some(end) {
                return Err(format!(
                    "the events of job {job} end at byte {end}, which does not match the snapshot"
                ));
            }
        }
        let to_message = |error: io::Error| error.to_string();
        let synced = fs::File::open(&self.staging).and_then(|staging| {
            rustix::fs::syncfs(staging)?;
            Ok(())
        });
        synced.map_err(to_message)?;
        write_durably(&snapshots::file_path(folder, index), &self.file).map_err(to_message)?;
        Ok(snapshot)
    }
}
