//! The handle that the gRPC services use to call the driver and to watch leadership. The driver is
//! the task that owns the coordinator's state machine; see the `driver` module.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_cluster::access::{Access, Actor, LoginLifetime};
use muster_cluster::apply::{Effect, Refusal};
use muster_cluster::command::{Command, RequestId};
use muster_cluster::ids::WorkerName;
use muster_coordinator_core::consensus::{Change, ReplicaId};
use muster_coordinator_core::coordinator::AdmissionError;
use muster_coordinator_core::{
    Coordinator, ExecTarget, Input, Members, Now, Reply, Session, Snapshot,
};
use muster_proto::{leader, v1};
use muster_security::Digest;
use tokio::sync::{Notify, broadcast, mpsc, oneshot, watch};
use tonic::{Request, Status};

use crate::disk::Disk;
use crate::leader_change::LeaderChange;
use crate::system::wall_ms;

/// Maximum number of calls queued for the driver.
const MAX_QUEUED_CALLS: usize = 1024;

/// The number of lost files that may wait for the hooks. A hook's own queue is no longer.
const MAX_QUEUED_LOSSES: usize = 1024;

/// Maximum number of frames from other Raft members queued for the driver. They take priority over
/// calls.
const MAX_QUEUED_FRAMES: usize = 256;

/// Maximum number of directives queued for a slow worker. Its stream is closed if the queue
/// overflows.
const MAX_QUEUED_DIRECTIVES: usize = 1024;

/// The queue of directives to one worker.
pub(crate) type DirectiveSender = mpsc::Sender<v1::to_worker::Message>;

/// The result of a client's or an operator's call.
pub(crate) type CallResult = Result<Reply, Status>;

/// A callback that reads the coordinator's state and forwards the result. It receives an error if
/// the state cannot be read.
pub(crate) type StateRead = Box<dyn FnOnce(Result<(&Coordinator, Now), Status>) + Send>;

/// The guarantee that a read of the state gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// The member answers at once from its own state, which may be stale.
    Local,
    /// The leader answers once a majority has confirmed that it is still the leader.
    Linearizable,
}

impl Consistency {
    /// Returns the consistency that a client asks for.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        if request.metadata().contains_key(leader::ALLOW_STALE_KEY) {
            Self::Local
        } else {
            Self::Linearizable
        }
    }
}

/// A call from a service to the driver.
pub(crate) enum Call {
    /// A state machine input that has no reply.
    Input(Input),
    /// The first message of a worker's control stream.
    Hello {
        session: Session,
        hello: v1::WorkerHello,
        directives: DirectiveSender,
        responder: oneshot::Sender<Result<(), Status>>,
    },
    /// A worker is opening a control stream, whether or not this member leads.
    WorkerCalled(WorkerName),
    /// A rank's step record; `epoch` is the leadership epoch in which the worker's stream was
    /// accepted.
    Record { epoch: u64, record: v1::StepRecord },
    /// The number of lines of a job's output that this coordinator has stored.
    Printed(v1::OutputCount),
    /// A client's commands, which share a log entry.
    Requests {
        actor: Option<Actor>,
        requests: Vec<CommandRequest>,
    },
    /// An operator's request to add or remove a member. `address` is the address of a new member.
    Change {
        change: Change,
        address: String,
        responder: oneshot::Sender<CallResult>,
    },
    /// An operator's request to transfer leadership to the given member, or to any other member.
    Transfer(Option<ReplicaId>),
    /// Reads the state.
    Read {
        read: StateRead,
        consistency: Consistency,
    },
    /// Asks a job's processes to dump their stacks to the job log. The reply is `None` if the job
    /// has no processes.
    DumpStacks {
        job: String,
        responder: oneshot::Sender<Option<v1::DumpStacksReply>>,
    },
    /// Sends `order` to a worker, and returns true, if `rank` is still the authorized `target`.
    OpenExec {
        order: v1::OpenExec,
        rank: u32,
        target: ExecTarget,
        responder: oneshot::Sender<bool>,
    },
    /// Returns the time and reason of the last leader change.
    LastLeaderChange(oneshot::Sender<LeaderChange>),
}

/// One command of a client.
pub(crate) struct CommandRequest {
    pub(crate) id: Option<RequestId>,
    pub(crate) command: Command,
    pub(crate) responder: oneshot::Sender<CallResult>,
}

/// A call to the driver on behalf of another member.
pub(crate) enum PeerCall {
    /// Another member's connection handshake.
    Hello {
        hello: v1::PeerHello,
        responder: oneshot::Sender<Result<v1::Member, AdmissionError>>,
    },
    /// Encoded Raft messages.
    Messages {
        from: ReplicaId,
        messages: Vec<Vec<u8>>,
    },
    /// A member has redirected a worker to this one.
    Redirected { from: ReplicaId, worker: WorkerName },
    /// A received snapshot that is durable on local disk; `bytes` is the accompanying Raft message.
    Snapshot {
        from: ReplicaId,
        bytes: Vec<u8>,
        snapshot: Box<Snapshot>,
    },
}

/// The current leadership status. Streams that only a leader serves are closed when it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// Whether this coordinator is the leader.
    pub(crate) is_leader: bool,
    /// Number of times `is_leader` has changed. Streams accepted in an earlier epoch are stale.
    pub(crate) epoch: u64,
    /// The leader's address, if another member is the leader and its address is known.
    pub(crate) leader_address: Option<String>,
}

impl Leadership {
    /// Succeeds if this coordinator is the leader. Otherwise returns an error that names the
    /// leader.
    pub(crate) fn require_leader(&self) -> Result<(), Status> {
        if self.is_leader {
            return Ok(());
        }
        Err(leader::not_leader(self.leader_address.as_deref()))
    }
}

/// The part of the state that decides who may connect. Reading it does not involve the driver.
#[derive(Debug, Default)]
pub(crate) struct AccessView {
    pub(crate) access: Arc<Access>,
    pub(crate) members: Members,
    pub(crate) login_lifetime: LoginLifetime,
}

impl AccessView {
    /// Whether `actor` is a current member of the group.
    pub(crate) fn has_member(&self, actor: &Actor) -> bool {
        let mut members = self.members.iter();
        members.any(|(id, _)| *actor == Actor::coordinator(id.0))
    }
}

/// A command that has been proposed.
pub(crate) struct Proposal(oneshot::Receiver<CallResult>);

impl Proposal {
    /// Waits for the result; see [`Handle::apply`].
    pub(crate) async fn applied(self) -> Result<(Effect, u64), Status> {
        match self.0.await.map_err(|_| DriverStopped)?? {
            Reply::Applied {
                response,
                first_event,
            } => match response {
                Ok(effect) => Ok((effect, first_event)),
                Err(refusal @ Refusal::ForeignJob(_)) => {
                    Err(Status::permission_denied(refusal.to_string()))
                }
                Err(refusal) => Err(Status::failed_precondition(refusal.to_string())),
            },
            other => Err(Status::internal(format!(
                "unexpected reply to a command: {other:?}"
            ))),
        }
    }
}

/// The handle that services use to call the driver. Clones refer to the same driver.
#[derive(Clone, Debug)]
pub(crate) struct Handle {
    calls: mpsc::Sender<Call>,
    peers: mpsc::Sender<PeerCall>,
    leadership: watch::Receiver<Leadership>,
    pub(crate) access: watch::Receiver<Arc<AccessView>>,
    /// The revoked keys. Connections watch this, because `access` changes at every join.
    pub(crate) revoked: watch::Sender<Vec<Digest>>,
    pub(crate) acks: broadcast::Sender<v1::RecordAck>,
    /// The cluster's wall-clock time at the driver's last step.
    pub(crate) wall_ms: Arc<AtomicU64>,
    /// Notified when a job starts to wait for its outputs to be stored.
    pub(crate) outputs_due: Arc<Notify>,
    /// Receives each job that has lost files, with a description.
    pub(crate) lost_files: broadcast::Sender<(String, String)>,
    pub(crate) disk: Disk,
}

/// The error returned once the driver has stopped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DriverStopped;

impl From<DriverStopped> for Status {
    fn from(_: DriverStopped) -> Self {
        Status::unavailable("the coordinator is shutting down; try again")
    }
}

/// A handle, and the driver's ends of its channels.
type HandleAndChannels = (
    Handle,
    mpsc::Receiver<Call>,
    mpsc::Receiver<PeerCall>,
    watch::Sender<Leadership>,
    watch::Sender<Arc<AccessView>>,
);

impl Handle {
    /// Creates the channels. A slow stream may lag by up to `max_ack_lag` acknowledgements.
    pub(crate) fn new(max_ack_lag: usize, disk: Disk) -> HandleAndChannels {
        let (calls, call_receiver) = mpsc::channel(MAX_QUEUED_CALLS);
        let (peers, peer_receiver) = mpsc::channel(MAX_QUEUED_FRAMES);
        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        let (access_sender, access) = watch::channel(Arc::default());
        let acks = broadcast::Sender::new(max_ack_lag);
        let handle = Self {
            calls,
            peers,
            leadership,
            access,
            revoked: watch::Sender::default(),
            acks,
            wall_ms: Arc::new(AtomicU64::new(wall_ms())),
            outputs_due: Arc::default(),
            lost_files: broadcast::Sender::new(MAX_QUEUED_LOSSES),
            disk,
        };
        (
            handle,
            call_receiver,
            peer_receiver,
            leadership_sender,
            access_sender,
        )
    }

    /// Returns the time by which tokens expire. Unlike this machine's clock, it jumps only together
    /// with the tokens' expiry times.
    pub(crate) fn token_time_ms(&self) -> u64 {
        self.wall_ms.load(Ordering::Relaxed)
    }

    pub(crate) async fn call(&self, call: Call) -> Result<(), DriverStopped> {
        self.calls.send(call).await.map_err(|_| DriverStopped)
    }

    pub(crate) async fn peer_call(&self, call: PeerCall) -> Result<(), DriverStopped> {
        self.peers.send(call).await.map_err(|_| DriverStopped)
    }

    /// Makes a call and waits for its result.
    pub(crate) async fn request<T>(
        &self,
        call: impl FnOnce(oneshot::Sender<T>) -> Call,
    ) -> Result<T, DriverStopped> {
        let (sender, receiver) = oneshot::channel();
        self.call(call(sender)).await?;
        receiver.await.map_err(|_| DriverStopped)
    }

    /// Proposes a command and waits until it is applied. Returns the command's effect and, for a
    /// submission, the sequence number of the submission's first event.
    pub(crate) async fn apply(
        &self,
        request: Option<RequestId>,
        actor: Option<Actor>,
        command: Command,
    ) -> Result<(Effect, u64), Status> {
        let mut proposals = self.propose(actor, vec![(request, command)]).await?;
        proposals.remove(0).applied().await
    }

    /// Proposes commands, which enter the log in this order.
    pub(crate) async fn propose(
        &self,
        actor: Option<Actor>,
        commands: Vec<(Option<RequestId>, Command)>,
    ) -> Result<Vec<Proposal>, DriverStopped> {
        let to_request = |(id, command)| {
            let (responder, result) = oneshot::channel();
            (
                CommandRequest {
                    id,
                    command,
                    responder,
                },
                Proposal(result),
            )
        };
        let (requests, proposals) = commands.into_iter().map(to_request).unzip();
        self.call(Call::Requests { actor, requests }).await?;
        Ok(proposals)
    }

    /// Returns the tokens, credentials and members that this coordinator has applied.
    pub(crate) fn access_view(&self) -> Arc<AccessView> {
        Arc::clone(&self.access.borrow())
    }

    /// Reads this member's own state, which may be stale.
    pub(crate) async fn read_local<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Coordinator, Now) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.read(Consistency::Local, read).await
    }

    /// Reads a state that includes every acknowledged write. Requires a leader with a majority.
    pub(crate) async fn read_linearizable<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Coordinator, Now) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.read(Consistency::Linearizable, read).await
    }

    /// Reads the state with a consistency that is chosen at run time, usually by a client.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&Coordinator, Now) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (sender, receiver) = oneshot::channel();
        let read = Box::new(move |state: Result<(&Coordinator, Now), Status>| {
            // The caller may have stopped waiting.
            let _ = sender.send(state.map(|(coordinator, now)| read(coordinator, now)));
        });
        self.call(Call::Read { read, consistency }).await?;
        receiver.await.map_err(|_| DriverStopped)?
    }

    /// Returns a receiver that tracks the leadership status.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Waits until this coordinator's leadership in `epoch` ends. Returns a gRPC status that names
    /// the new leader, which the caller uses to close its stream.
    pub(crate) async fn leadership_lost(&self, epoch: u64) -> Status {
        let mut leadership = self.leadership.clone();
        let leadership_lost = leadership
            .wait_for(|current| !current.is_leader || current.epoch != epoch)
            .await;
        match leadership_lost {
            Ok(current) => leader::not_leader(current.leader_address.as_deref()),
            Err(_) => DriverStopped.into(),
        }
    }
}

/// Creates the directive queue for one stream.
pub(crate) fn directive_queue() -> (DirectiveSender, mpsc::Receiver<v1::to_worker::Message>) {
    mpsc::channel(MAX_QUEUED_DIRECTIVES)
}
