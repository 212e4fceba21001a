//! The inputs and outputs of a replica. The `replica` module turns inputs into outputs.

use crate::types::{Change, Entry, HardState, Membership, ReplicaId, SnapshotMeta};

/// An event for a replica to handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// One tick of the caller's clock has elapsed.
    Tick,
    /// A request to append data to the log. Results in one [`Output::Apply`] or [`Output::Dropped`]
    /// with the same `request`. Neither is emitted after a restart or after [`Output::Broken`]. If
    /// the proposal is overwritten, the result is delayed until the log reaches its index again.
    Propose {
        /// The caller's request id. Not replicated.
        request: u64,
        /// The data to replicate: non-empty and at most 4 MiB.
        data: Vec<u8>,
    },
    /// A message from a peer.
    Message {
        /// The sender, as identified by the connection.
        from: ReplicaId,
        /// The bytes of the sender's [`Output::Send`].
        bytes: Vec<u8>,
    },
    /// A request for a linearizable read. Results in one [`Output::Readable`] or
    /// [`Output::Dropped`] with the same `request`.
    Read {
        /// The caller's request id, from the same id space as proposals.
        request: u64,
    },
    /// A request to change the group's membership. Completes like a proposal.
    Change {
        /// The caller's request id, from the same id space as proposals.
        request: u64,
        /// The replica to add, promote or remove.
        change: Change,
        /// Caller data that is replicated with the change. May be empty.
        data: Vec<u8>,
    },
    /// A request to transfer leadership. Has no effect if the target does not respond.
    Transfer {
        /// The intended leader. The request is ignored unless the target is a voter.
        to: ReplicaId,
    },
    /// A snapshot of the applied entries through `snapshot_meta` is durable. The log can be compacted up to
    /// that point, except for the entries kept for replicas that lag slightly.
    Snapshotted {
        /// The value of [`Replica::snapshot_meta`](crate::Replica::snapshot_meta) when the snapshot was taken.
        snapshot_meta: SnapshotMeta,
        /// The number of entries before the end of the snapshot to keep in the log.
        num_kept: u64,
    },
    /// The result of an [`Output::SendSnapshot`].
    SnapshotSent {
        /// The recipient of the snapshot.
        to: ReplicaId,
        /// Whether the snapshot arrived and its message was delivered.
        delivered: bool,
    },
    /// A peer is unreachable, and the latest messages to it were lost.
    Unreachable {
        /// The unreachable peer.
        peer: ReplicaId,
    },
    /// This batch and all earlier batches are durable.
    Persisted {
        /// The batch number from [`Output::Persist`].
        batch: u64,
    },
}

/// An action for the caller to perform. Outputs must be executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Persist this batch atomically, then report [`Input::Persisted`]. Batches must become durable
    /// in order. Several batches may share one sync.
    Persist {
        /// The batch number. Strictly increasing, but not necessarily consecutive.
        batch: u64,
        /// Entries with consecutive indexes. They become the end of the log: existing entries at
        /// the same or later indexes must be removed. Empty if only the hard state changes.
        entries: Vec<Entry>,
        /// The new hard state, or `None` if it is unchanged.
        hard_state: Option<HardState>,
        /// The end of a received snapshot that is already durable. If set, replace the log with
        /// that snapshot before writing the entries. Usually `None`.
        restore: Option<SnapshotMeta>,
    },
    /// A prefix of the log can be deleted.
    Discard {
        /// The index of the last entry that can be deleted.
        through: u64,
    },
    /// Replace the state with the received snapshot that ends at `snapshot_meta`. Emitted once the batch
    /// that replaced the log with this snapshot is durable.
    Restore {
        /// The end of the snapshot and the membership at that point.
        snapshot_meta: SnapshotMeta,
    },
    /// A peer lags too far to catch up from the log. Send it the latest snapshot, deliver the
    /// message, then report [`Input::SnapshotSent`].
    SendSnapshot {
        to: ReplicaId,
        /// The index of the last entry in the required snapshot.
        index: u64,
        /// The message to deliver as [`Input::Message`] once the snapshot is durable on the peer.
        bytes: Vec<u8>,
    },
    /// Send a message to a peer. The message may be lost, delayed or duplicated.
    Send {
        to: ReplicaId,
        /// Opaque bytes to deliver as [`Input::Message`] on the peer.
        bytes: Vec<u8>,
    },
    /// Apply an entry that is committed and locally durable. Every replica applies the same
    /// sequence of entries, and replays it from the beginning after each start.
    Apply {
        /// The log index. Strictly increasing, but skips the empty entry that starts each term.
        index: u64,
        /// The term of the leader that wrote the entry.
        term: u64,
        /// The proposed data.
        data: Vec<u8>,
        /// The request id, if this replica proposed the entry since it last started.
        request: Option<u64>,
    },
    /// A membership change was applied. It occupies a log entry, like [`Output::Apply`].
    Changed {
        /// The log index.
        index: u64,
        /// The term of the leader that wrote the entry.
        term: u64,
        /// The proposed change.
        change: Change,
        /// The resulting membership. Unchanged if the change had become invalid.
        membership: Membership,
        /// The caller data that was replicated with the change.
        data: Vec<u8>,
        /// The request id, if this replica proposed the change since it last started.
        request: Option<u64>,
    },
    /// A read can be served. Every entry that was acknowledged before the read was requested has
    /// been applied, and this replica has confirmed its leadership since the request.
    Readable {
        /// The request id of the read.
        request: u64,
    },
    /// A proposal will never be applied, or this replica cannot serve a read.
    Dropped {
        /// The request id of the proposal or read.
        request: u64,
        /// A human-readable reason that includes what to do next.
        reason: String,
    },
    /// The leader has changed, or this replica has become ready to lead.
    Leader {
        /// The latest term seen.
        term: u64,
        /// The leader of that term, if known to this replica.
        leader: Option<ReplicaId>,
        /// Whether this replica is the leader and has applied all entries committed by earlier
        /// leaders. Only then is its state current enough for decisions. Becomes true some time
        /// after `leader` first names this replica.
        is_ready_leader: bool,
    },
    /// A Raft safety guarantee was violated. The replica ignores all further input.
    Broken {
        /// A human-readable description of the violation.
        reason: String,
    },
}
