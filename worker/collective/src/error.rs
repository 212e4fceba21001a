//! Error types for collective operations, lost peers, and rejected frames and handshakes.

use std::io;

use muster_cluster::RankId;

/// The reason why an operation did not complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A rank that the operation still needed was lost.
    #[error("lost rank {rank}: {reason}")]
    PeerLost {
        /// The lost rank.
        rank: RankId,
        /// How the loss was detected, which indicates how likely it is that the rank crashed.
        reason: LossReason,
    },
    /// The group was cancelled through its revoker. A new generation of the process group will
    /// follow.
    #[error("this generation was revoked")]
    Revoked,
    /// The operation's deadline passed.
    #[error("timed out waiting for {}", format_ranks(waiting_for))]
    TimedOut {
        /// The ranks whose frames are still missing, in order. For a send, this is the receiver
        /// whose queue is full. Empty for device transfers, because their libraries do not report
        /// which rank they are waiting for.
        waiting_for: Vec<RankId>,
    },
    /// A rank violated the protocol, or sent a vector of unexpected length.
    #[error("rank {rank} violated the protocol: {detail}")]
    Protocol {
        /// The offending rank.
        rank: RankId,
        /// A description of what was received and what was expected.
        detail: String,
    },
    /// The caller requested an invalid operation. Nothing was sent.
    #[error("invalid operation: {detail}")]
    Invalid {
        /// A description of the problem and of what was expected.
        detail: String,
    },
    /// This rank's device or communication library failed, and no rank is known to be lost.
    #[error("the device failed: {detail}")]
    Device {
        /// A description of the failure and, if possible, how to fix it.
        detail: String,
    },
    /// Like [`Self::Device`], but the communication library may still access the vectors. The
    /// process must exit without reusing their memory.
    #[error("the device failed and did not release its memory: {detail}")]
    Stuck {
        /// A description of the original failure.
        detail: String,
    },
    /// A transfer over other connections than the group's failed, and no rank is known to be lost.
    #[error("a transfer on the fast network failed: {detail}")]
    Transfer {
        /// A description of the failure.
        detail: String,
    },
    /// The operating system could not provide a resource, such as a thread or a socket.
    #[error("could not {action}: {kind}")]
    System {
        /// The action that failed.
        action: &'static str,
        /// The kind of OS error.
        kind: io::ErrorKind,
    },
}

impl Error {
    /// Returns the ranks that may have failed. For a lost peer, this is the peer if it went silent
    /// or disconnected without a goodbye frame. For a timeout, these are the ranks that the
    /// operation was waiting for.
    #[must_use]
    pub fn suspected_ranks(&self) -> &[RankId] {
        match self {
            Error::PeerLost {
                rank,
                reason: LossReason::Closed(_) | LossReason::Silent,
            } => std::slice::from_ref(rank),
            Error::TimedOut { waiting_for } => waiting_for,
            _ => &[],
        }
    }

    pub(crate) fn system(action: &'static str) -> impl Fn(io::Error) -> Error {
        move |error| Error::System {
            action,
            kind: error.kind(),
        }
    }
}

fn format_ranks(ranks: &[RankId]) -> String {
    let ranks: Vec<String> = ranks.iter().map(|rank| format!("rank {rank}")).collect();
    if ranks.is_empty() {
        "an unknown rank".to_owned()
    } else {
        ranks.join(", ")
    }
}

/// The way in which the loss of a rank was detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossReason {
    /// The connection closed without a goodbye frame: the process or the link failed.
    #[error("its connection closed unexpectedly ({0})")]
    Closed(io::ErrorKind),
    /// The connection is open, but nothing arrived within the timeout passed to
    /// [`tcp::connect`](crate::tcp::connect). Either the rank's machine has stalled or the network
    /// is dropping all packets. The rank may be alive.
    #[error("its heartbeat timed out")]
    Silent,
    /// The rank left cleanly, and is probably alive.
    #[error("it left the world")]
    Left,
    /// The rank left after a local failure, such as a timeout or protocol violation. It may be
    /// alive.
    #[error("it left after an error")]
    Aborted,
    /// The rank left because its generation was revoked. Operations return [`Error::Revoked`].
    #[error("its generation was revoked")]
    Revoked,
    /// Another rank detected the loss first, and reported it in its goodbye.
    #[error("reported by rank {by}")]
    Reported {
        /// The rank that detected the loss.
        by: RankId,
    },
    /// The rank sent bytes that are not a valid frame, so the rest of the stream cannot be trusted.
    #[error("it sent a malformed frame ({0})")]
    Malformed(RejectReason),
}

/// The reason why a received frame or handshake was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum RejectReason {
    /// The bytes do not start with the magic number.
    #[error("wrong magic number")]
    Magic,
    /// The format version is not supported.
    #[error("unknown format version")]
    Version,
    /// The kind or another field has an invalid value.
    #[error("invalid field")]
    Field,
    /// The length in the header is not allowed.
    #[error("invalid length")]
    Length,
    /// The checksum does not match.
    #[error("wrong checksum")]
    Checksum,
    /// An encrypted record was changed, dropped or repeated in transit.
    #[error("encrypted data failed authentication")]
    Authentication,
    /// The history (rollback counter) or generation is stale, or the operation has already
    /// finished.
    #[error("older generation or operation")]
    Stale,
    /// The history or generation is newer than this rank's.
    #[error("unknown generation")]
    Unknown,
    /// The claimed sender is not the rank at the other end of the connection.
    #[error("wrong sender")]
    Sender,
    /// The handshake was replayed, or signed with a different token or encryption setting.
    #[error("wrong token")]
    Token,
    /// The handshake is addressed to a different rank, or to a world of a different size.
    #[error("wrong receiver or world size")]
    Receiver,
    /// The connection timed out or closed before it sent a complete handshake.
    #[error("incomplete handshake")]
    Silent,
    /// Too many connections had pending handshakes, so the oldest connection was dropped.
    #[error("too many pending handshakes")]
    TooManyPending,
}
