//! The coordinator's inputs, outputs and replies to clients.

use muster_cluster::access::Actor;
use muster_cluster::apply::CommandResult;
use muster_cluster::command::{Command, RequestId};
use muster_cluster::ids::WorkerName;
use muster_consensus::{Change, Entry, HardState, Membership, ReplicaId, SnapshotMeta};
use muster_proto::event::Event;
use muster_proto::v1;

use crate::job_key::JobKey;
use crate::links::Session;
use crate::members::Members;
use crate::snapshot::{Snapshot, SnapshotWithMeta};

/// The tick interval in milliseconds.
pub const TICK_MS: u64 = 25;

/// The time of an input, read from the IO layer's clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time in milliseconds, for timeouts.
    pub monotonic_ms: u64,
    /// Milliseconds since the epoch on this machine's clock, which may jump.
    pub wall_ms: u64,
}

impl Now {
    /// Returns the wall-clock time in seconds since the epoch.
    pub(crate) fn wall_s(self) -> f64 {
        ms_to_seconds(self.wall_ms)
    }
}

/// The ID that the IO layer assigns to a client request in order to route the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplyTo(pub u64);

/// An input to the coordinator state machine.
#[derive(Debug)]
pub enum Input {
    /// A timer tick, sent every [`TICK_MS`] milliseconds.
    Tick,
    /// A client requests a command.
    Request {
        /// The request to answer with an [`Output::Reply`].
        reply_to: ReplyTo,
        /// The client's idempotency key, if any. A retry with the same key gets the original
        /// response.
        request: Option<RequestId>,
        /// The client's identity on a secure cluster; otherwise `None`.
        actor: Option<Actor>,
        /// The command, which is proposed to the log unless it is refused immediately.
        command: Command,
    },
    /// The first message on a new worker stream.
    Hello {
        /// The new stream.
        session: Session,
        /// The worker and the ranks that it is running.
        hello: v1::WorkerHello,
    },
    /// A subsequent message from a worker.
    FromWorker {
        /// The stream that the message arrived on.
        session: Session,
        /// A heartbeat, a rank's report, or a process status change.
        message: v1::from_worker::Message,
    },
    /// A worker's stream closed.
    WorkerGone {
        /// The closed stream.
        session: Session,
    },
    /// A worker tried to open a stream to a member, which may be this one.
    WorkerCalled {
        /// The name that the worker gave.
        worker: WorkerName,
        /// The member that it reached.
        member: ReplicaId,
    },
    /// Rank 0 of a job reported a training step or an evaluation.
    Record(v1::StepRecord),
    /// This coordinator has numbered and stored more lines of a job's output.
    Printed(v1::OutputCount),
    /// An autoscaler has completed a pass.
    Pools(v1::PoolsReport),
    /// The writes of an [`Output::Persist`] are durable.
    Persisted {
        /// The batch number from that output.
        batch: u64,
    },
    /// A client requests a read of the current state. The response is one [`Output::Readable`], or
    /// an [`Output::Reply`] that explains why this coordinator cannot serve the read.
    Read {
        /// The request to answer.
        reply_to: ReplyTo,
    },
    /// A consensus message from another member.
    Peer {
        /// The sender.
        from: ReplicaId,
        /// The bytes from the sender's [`Output::Send`] or [`Output::SendSnapshot`].
        bytes: Vec<u8>,
        /// The snapshot that accompanies an [`Output::SendSnapshot`], already received and durable.
        /// `None` for other messages.
        snapshot: Option<Box<Snapshot>>,
    },
    /// A member connected and was admitted. Contains its ID, address and disk ID.
    PeerHello(v1::Member),
    /// A member is unreachable.
    Unreachable(ReplicaId),
    /// An [`Output::SendSnapshot`] succeeded or failed.
    SnapshotSent {
        /// The receiver of the snapshot.
        to: ReplicaId,
        /// Whether the snapshot was delivered.
        delivered: bool,
    },
    /// The snapshot from an [`Output::Snapshot`] is durable, and the log starts after it.
    Snapshotted {
        /// The last entry that the snapshot covers.
        snapshot_meta: SnapshotMeta,
        /// The size of the snapshot file.
        num_bytes: u64,
    },
    /// An operator requests that a member be added, promoted or removed.
    Change {
        /// The request to answer with an [`Output::Reply`].
        reply_to: ReplyTo,
        /// The change and the member's ID. Adding ID 0 selects the next free ID.
        change: Change,
        /// `host:port` of a new member; empty for other changes.
        address: String,
    },
    /// Transfers leadership to the given member or, for `None`, to the member with the most
    /// complete log.
    Transfer(Option<ReplicaId>),
}

/// An action for the IO layer. Actions must be performed in order.
#[derive(Debug)]
pub enum Output {
    /// Write this data durably, then respond with [`Input::Persisted`].
    Persist {
        /// The batch number to include in the response.
        batch: u64,
        /// Entries to append. If the first one replaces an existing entry, all later entries in the
        /// log are removed too.
        entries: Vec<Entry>,
        /// The term, vote and commit index, if they changed.
        hard_state: Option<HardState>,
        /// A snapshot that replaces the entire log before these entries. Usually `None`.
        restore: Option<SnapshotMeta>,
    },
    /// Reply to a client.
    Reply {
        /// The request being answered.
        reply_to: ReplyTo,
        reply: Reply,
    },
    /// Send a message to a worker.
    ToWorker {
        /// The worker's stream.
        session: Session,
        /// A directive, or the response to the worker's hello.
        message: v1::to_worker::Message,
    },
    /// Append an event to its job's stream. Every replica appends the same events in the same
    /// order.
    Event {
        /// The key of the job's event file.
        key: JobKey,
        /// The event, for clients that follow the job.
        event: Event,
        /// The event as a line of the job's event file, including the newline.
        line: String,
    },
    /// Acknowledge a step or evaluation record to the rank that sent it. The record has been either
    /// committed to the log or permanently discarded.
    Ack(v1::RecordAck),
    /// A job has printed this many lines. Fetch any that this member lacks from the others.
    Printed(v1::OutputCount),
    /// A job's program has ended, and the job waits for its outputs to be stored.
    OutputsDue,
    /// Send a message to another member. It may be lost, delayed or duplicated.
    Send {
        to: ReplicaId,
        /// The bytes to pass to the receiver's [`Input::Peer`].
        bytes: Vec<u8>,
    },
    /// Send a member the snapshot at `index`, followed by `bytes`, then respond with
    /// [`Input::SnapshotSent`].
    SendSnapshot {
        to: ReplicaId,
        /// The last entry that the snapshot covers.
        index: u64,
        /// The bytes to pass to the receiver's [`Input::Peer`], together with the snapshot.
        bytes: Vec<u8>,
    },
    /// Store this snapshot durably as the new start of the log, then respond with
    /// [`Input::Snapshotted`].
    Snapshot(Box<SnapshotWithMeta>),
    /// Remove obsolete entries from the log.
    Discard {
        /// The index of the last entry to remove.
        through: u64,
    },
    /// A received snapshot has replaced the state. Install the job event streams that came with it.
    Restored {
        /// The last entry that the snapshot covers.
        snapshot_meta: SnapshotMeta,
        /// The state after that entry. The coordinator may have applied later entries since.
        snapshot: Box<Snapshot>,
    },
    /// Serve an [`Input::Read`] from the state, which includes every entry acknowledged before the
    /// read.
    Readable {
        /// The request being answered.
        reply_to: ReplyTo,
    },
    /// This coordinator gained (`true`) or lost (`false`) leadership. On losing it, close all
    /// worker and client streams.
    LeadershipChanged(bool),
    /// The Raft group's members or their addresses changed.
    Members(Members),
    /// This coordinator was removed from the Raft group.
    Removed,
    /// The replica cannot continue. The process must report the reason and exit.
    Broken {
        /// A human-readable reason to log.
        reason: String,
    },
}

/// A reply to a client or an operator.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The command was applied or refused.
    Applied {
        /// The command's effect, or the reason that it was refused.
        response: CommandResult,
        /// For a submission, the position of the submission's first event in the job's event
        /// stream. Otherwise 0.
        first_event: u64,
    },
    /// The membership change is complete. Contains the new membership.
    Changed(Membership),
    /// This coordinator is not the leader. Contains the leader, if known.
    NotLeader(Option<ReplicaId>),
    /// The request is invalid for the given reason.
    Refused(String),
    /// The request failed temporarily for the given reason and can be retried.
    Unavailable(String),
}

#[expect(
    clippy::cast_precision_loss,
    reason = "milliseconds since the epoch fit in 53 bits"
)]
pub(crate) fn ms_to_seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}
