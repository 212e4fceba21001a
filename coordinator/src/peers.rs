//! Connections to the other members of the coordinators' Raft group, each with a bounded queue.
//! Messages may be dropped, because Raft resends them. The member list comes from the replicated
//! log.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::command::ResolveJob;
use muster_cluster::error_chain;
use muster_cluster::ids::WorkerName;
use muster_coordinator_core::Members;
use muster_coordinator_core::consensus::ReplicaId;
use muster_proto::v1::coordinators_client::CoordinatorsClient;
use muster_proto::{address, v1};
use muster_security::{Channel, Connector};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use crate::background_report::{BackgroundReport, PeerRefusal};
use crate::driver_handle::Handle;
use crate::event_files::EventFiles;
use crate::logs::Logs;
use crate::options::MAX_MESSAGE_BYTES;
use crate::task;

mod receive;
mod send;

pub(crate) use receive::{CoordinatorsService, refusal_status};
pub(crate) use send::{CHUNK_BYTES, FileChunks};

/// Maximum number of messages queued for a connection. Further messages are dropped.
const MAX_QUEUED_MESSAGES: usize = 4096;

/// Maximum message count and total size of one frame.
const MAX_FRAME_MESSAGES: usize = 256;
const MAX_FRAME_BYTES: usize = 4 << 20;

/// Bounds of the exponential backoff between connection attempts.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Timeout for connecting to another member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Keepalive ping interval and timeout. They are short so that a connection broken by a network
/// partition is replaced promptly once the partition ends.
const PING_INTERVAL: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_millis(1500);

/// The gRPC metadata key that marks a refusal by another member. Its value specifies whether the
/// refused member must exit.
const REFUSAL_METADATA_KEY: &str = "muster-refused";

/// The connections to the other members.
pub(crate) struct Peers {
    reports: mpsc::UnboundedSender<BackgroundReport>,
    event_files: EventFiles,
    logs: Logs,
    /// The snapshot directory.
    snapshots: PathBuf,
    /// Parses the jobs in snapshots written by older builds.
    resolve_job: ResolveJob,
    connector: Connector,
    peers: BTreeMap<ReplicaId, Peer>,
    /// The addresses of all members, this one included.
    addresses: BTreeMap<ReplicaId, String>,
    handle: Option<Handle>,
}

struct Peer {
    address: String,
    messages: mpsc::Sender<Vec<u8>>,
    /// The names of the workers that were redirected to the member.
    redirects: mpsc::Sender<String>,
    connection: AbortHandle,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

impl Peers {
    /// Creates an empty set of connections.
    pub(crate) fn new(
        reports: mpsc::UnboundedSender<BackgroundReport>,
        event_files: EventFiles,
        logs: Logs,
        snapshots: PathBuf,
        resolve_job: ResolveJob,
        connector: Connector,
    ) -> Self {
        Self {
            reports,
            event_files,
            logs,
            snapshots,
            resolve_job,
            connector,
            peers: BTreeMap::new(),
            addresses: BTreeMap::new(),
            handle: None,
        }
    }

    /// Provides the driver handle, which is required before any connection can be opened.
    pub(crate) fn start(&mut self, handle: Handle) {
        self.handle = Some(handle);
    }

    /// Returns a member's address as recorded in the log.
    pub(crate) fn member_address(&self, id: ReplicaId) -> Option<String> {
        self.addresses.get(&id).cloned()
    }

    /// Updates the member list: disconnects from members that left or moved, and connects to
    /// members that are new or moved.
    pub(crate) fn set_members(&mut self, local_id: ReplicaId, members: &Members) {
        let members = members.iter();
        self.addresses = members
            .map(|(id, member)| (id, member.address.clone()))
            .collect();
        let Some(handle) = &self.handle else { return };
        let addresses = &self.addresses;
        self.peers
            .retain(|id, peer| addresses.get(id) == Some(&peer.address));
        for (id, address) in addresses {
            if *id != local_id && !self.peers.contains_key(id) {
                let (messages, receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
                let (redirects, redirect_receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
                let connection = Connection {
                    redirects: redirect_receiver,
                    to: *id,
                    address: address.clone(),
                    connector: self.connector.clone(),
                    handle: handle.clone(),
                    reports: self.reports.clone(),
                    logs: self.logs.clone(),
                };
                let peer = Peer {
                    address: address.clone(),
                    messages,
                    redirects,
                    connection: task::spawn(connection.run(receiver)).abort_handle(),
                };
                self.peers.insert(*id, peer);
            }
        }
    }

    /// Queues a message for a member. Returns false if the queue is full and the message was
    /// dropped.
    pub(crate) fn send(&self, to: ReplicaId, bytes: Vec<u8>) -> bool {
        let peer = self.peers.get(&to);
        peer.is_none_or(|peer| peer.messages.try_send(bytes).is_ok())
    }

    /// Tells the leader that a worker has called this member instead.
    pub(crate) fn report_redirect(&self, leader: ReplicaId, worker: &WorkerName) {
        if let Some(peer) = self.peers.get(&leader) {
            // A worker that cannot reach the leader calls again.
            let _ = peer.redirects.try_send(worker.to_string());
        }
    }

    /// Sends the snapshot at log index `index`, followed by the accompanying Raft message.
    pub(crate) fn send_snapshot(
        &self,
        to: ReplicaId,
        hello: v1::PeerHello,
        index: u64,
        message: Vec<u8>,
    ) {
        let transfer = send::SnapshotTransfer {
            address: self.member_address(to).unwrap_or_default(),
            connector: self.connector.clone(),
            hello,
            index,
            message,
            snapshots: self.snapshots.clone(),
            resolve_job: Arc::clone(&self.resolve_job),
            event_files: self.event_files.clone(),
        };
        let reports = self.reports.clone();
        tracing::info!("sending member {} a snapshot of entry {index}", to.0);
        task::spawn(async move {
            let sent = transfer.run().await;
            if let Err(reason) = &sent {
                tracing::warn!("cannot send the snapshot to member {}: {reason}", to.0);
            }
            let delivered = sent.is_ok();
            // The driver may have stopped.
            let _ = reports.send(BackgroundReport::SnapshotSent { to, delivered });
        });
    }
}

/// The connection to one member.
struct Connection {
    redirects: mpsc::Receiver<String>,
    to: ReplicaId,
    address: String,
    connector: Connector,
    handle: Handle,
    reports: mpsc::UnboundedSender<BackgroundReport>,
    logs: Logs,
}

impl Connection {
    /// Keeps the connection open, reconnecting as needed, until the coordinator shuts down.
    async fn run(mut self, mut messages: mpsc::Receiver<Vec<u8>>) {
        let mut backoff = MIN_BACKOFF;
        loop {
            let start = tokio::time::Instant::now();
            match self.exchange(&mut messages).await {
                // This coordinator is shutting down, or the member has moved.
                Ok(()) => return,
                Err(reason) => {
                    tracing::debug!(
                        peer = self.to.0,
                        address = self.address,
                        reason,
                        "member is unreachable"
                    );
                }
            }
            if start.elapsed() > MAX_BACKOFF {
                backoff = MIN_BACKOFF;
            }
            let _ = self.reports.send(BackgroundReport::Unreachable(self.to));
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
            // Messages queued while disconnected are stale.
            while messages.try_recv().is_ok() {}
            while self.redirects.try_recv().is_ok() {}
        }
    }

    /// Connects and sends messages until the connection fails. The error describes the failure.
    async fn exchange(&mut self, messages: &mut mpsc::Receiver<Vec<u8>>) -> Result<(), String> {
        let to = self.to;
        let Ok(hello) = self
            .handle
            .read_local(move |coordinator, _| coordinator.hello_to(to))
            .await
        else {
            return Ok(());
        };
        let mut client = connect(&self.connector, &self.address).await?;
        let (frames, receiver) = mpsc::channel(4);
        let first = v1::PeerFrame {
            frame: Some(v1::peer_frame::Frame::Hello(hello)),
        };
        // Cannot fail: the queue is new and empty.
        let _ = frames.try_send(first);
        let exchange = client.exchange(ReceiverStream::new(receiver));
        tokio::pin!(exchange);
        let mut lines = self.logs.subscribe();
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                result = &mut exchange => return Err(self.close_reason(result)),
                line = lines.recv() => {
                    // Logs are best effort, so drop lines if the connection is too slow.
                    if let Ok((job, record)) = line {
                        let line = v1::PeerLine { job, record: Some(record) };
                        let frame = Some(v1::peer_frame::Frame::Line(line));
                        let _ = frames.try_send(v1::PeerFrame { frame });
                    }
                }
                Some(worker) = self.redirects.recv() => {
                    let frame = Some(v1::peer_frame::Frame::RedirectedWorker(worker));
                    tokio::select! {
                        result = &mut exchange => return Err(self.close_reason(result)),
                        _ = frames.send(v1::PeerFrame { frame }) => {}
                    }
                }
                count = messages.recv_many(&mut batch, MAX_FRAME_MESSAGES) => {
                    if count == 0 {
                        return Ok(());
                    }
                    for frame in pack_frames(batch.drain(..)) {
                        tokio::select! {
                            result = &mut exchange => return Err(self.close_reason(result)),
                            _ = frames.send(frame) => {}
                        }
                    }
                }
            }
        }
    }

    /// Returns the reason why the connection closed, and reports a refusal to the driver.
    fn close_reason(&self, outcome: Result<Response<v1::PeerReply>, Status>) -> String {
        let Err(status) = outcome else {
            return "the connection was closed".to_owned();
        };
        if let Some(refusal) = parse_refusal(&status) {
            let _ = self
                .reports
                .send(BackgroundReport::Refused(self.to, refusal));
        }
        status_message(&status)
    }
}

/// Packs messages into frames of at most `MAX_FRAME_BYTES`. A larger message gets its own frame.
fn pack_frames(messages: impl Iterator<Item = Vec<u8>>) -> Vec<v1::PeerFrame> {
    let mut frames: Vec<(usize, Vec<Vec<u8>>)> = Vec::new();
    for message in messages {
        match frames.last_mut() {
            Some((num_bytes, frame)) if *num_bytes + message.len() <= MAX_FRAME_BYTES => {
                *num_bytes += message.len();
                frame.push(message);
            }
            _ => frames.push((message.len(), vec![message])),
        }
    }
    let frame = |(_, messages)| v1::PeerFrame {
        frame: Some(v1::peer_frame::Frame::Messages(v1::PeerMessages {
            messages,
        })),
    };
    frames.into_iter().map(frame).collect()
}

async fn connect(connector: &Connector, to: &str) -> Result<CoordinatorsClient<Channel>, String> {
    let endpoint = address::endpoint(to)?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    let channel = connector.connect(&endpoint).await;
    let channel = channel.map_err(|error| error_chain(&error))?;
    Ok(CoordinatorsClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

fn status_message(status: &Status) -> String {
    status.message().to_owned()
}

/// Extracts a member's refusal from a status. Returns `None` for an ordinary connection failure.
fn parse_refusal(status: &Status) -> Option<PeerRefusal> {
    let is_fatal = status.metadata().get(REFUSAL_METADATA_KEY)? == "final";
    Some(PeerRefusal {
        reason: status.message().to_owned(),
        is_fatal,
    })
}
