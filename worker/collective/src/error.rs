//! How an operation between ranks ends when it does not succeed.

use std::io;

use muster_cluster::RankId;

/// Why an operation did not complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A rank that the operation still needed is gone.
    #[error("lost rank {rank}: {reason}")]
    PeerLost {
        /// The rank that is gone.
        rank: RankId,
        /// How the loss was seen, which tells how strong a proof of death it is.
        reason: LossReason,
    },
    /// The world was closed from outside; a newer generation will follow.
    #[error("this generation was revoked")]
    Revoked,
    /// The operation's deadline passed.
    #[error("the deadline passed while waiting for {}", list(waiting_for))]
    TimedOut {
        /// The ranks whose frames are still missing, in order; of a send, the rank that has no
        /// room for more. None where vectors travel between devices, whose libraries do not say
        /// for whom they wait.
        waiting_for: Vec<RankId>,
    },
    /// A rank broke the rules of the exchange, or sent a vector of another length than expected.
    #[error("rank {rank} broke the protocol: {what}")]
    Protocol {
        /// The rank that did it.
        rank: RankId,
        /// What it sent, and what was expected.
        what: String,
    },
    /// The caller asked for something impossible; nothing was sent.
    #[error("impossible operation: {what}")]
    Invalid {
        /// What is wrong with it, and what was expected.
        what: String,
    },
    /// This rank's device, or the library that moves its vectors, has failed while no rank is known
    /// to be lost.
    #[error("the device failed: {what}")]
    Device {
        /// What failed, and what to do about it.
        what: String,
    },
    /// As [`Self::Device`], and the library that moves the vectors may still read and write their
    /// memory: the process must end, and must not use that memory before.
    #[error("the device failed, and does not let go of its memory: {what}")]
    Stuck {
        /// What failed first.
        what: String,
    },
    /// The operating system refused a resource (a thread, a socket).
    #[error("could not {doing}: {kind}")]
    System {
        /// What could not be done, in words.
        doing: &'static str,
        /// The system's answer.
        kind: io::ErrorKind,
    },
}

impl Error {
    /// The ranks that may be dead, by this error: the peer whose connection ended without a goodbye
    /// or is silent, or the ranks that an operation still waited for at its deadline.
    #[must_use]
    pub fn missed(&self) -> &[RankId] {
        match self {
            Error::PeerLost {
                rank,
                reason: LossReason::Closed(_) | LossReason::Silent,
            } => std::slice::from_ref(rank),
            Error::TimedOut { waiting_for } => waiting_for,
            _ => &[],
        }
    }

    pub(crate) fn system(doing: &'static str) -> impl Fn(io::Error) -> Error {
        move |error| Error::System {
            doing,
            kind: error.kind(),
        }
    }
}

fn list(ranks: &[RankId]) -> String {
    let ranks: Vec<String> = ranks.iter().map(|rank| format!("rank {rank}")).collect();
    if ranks.is_empty() {
        "no rank in particular".to_owned()
    } else {
        ranks.join(", ")
    }
}

/// How the loss of a rank was seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossReason {
    /// The rank's connection ended without a goodbye: the process or the link died.
    #[error("its connection ended without a goodbye ({0})")]
    Closed(io::ErrorKind),
    /// The connection stands, and nothing came over it for the time that
    /// [`tcp::connect`](crate::tcp::connect) was given: the rank's machine has stopped, or the
    /// network drops everything. The rank may be alive.
    #[error("nothing came from it for too long")]
    Silent,
    /// The rank said goodbye in good order, and may well be alive.
    #[error("it left the world")]
    Left,
    /// The rank said goodbye after a failure of its own (a deadline, a broken rule), and may be alive.
    #[error("it gave up")]
    GaveUp,
    /// The rank said goodbye because its generation was revoked; operations answer
    /// [`Error::Revoked`].
    #[error("its generation was revoked")]
    Revoked,
    /// Another rank lost it first and said so while leaving.
    #[error("reported by rank {by}")]
    Reported {
        /// The rank that saw the loss.
        by: RankId,
    },
    /// The rank sent bytes that are no frame of this protocol; the stream cannot be trusted any further.
    #[error("it sent garbage ({0})")]
    Garbage(Refusal),
}

/// Why a frame or a handshake that arrived was not used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Refusal {
    /// The bytes do not start with the magic number.
    #[error("wrong magic number")]
    Magic,
    /// The format version is another one.
    #[error("unknown format version")]
    Version,
    /// The kind or one of the fields has no meaning.
    #[error("meaningless field")]
    Field,
    /// The header announces a length that is not allowed.
    #[error("absurd length")]
    Length,
    /// The checksum does not match.
    #[error("wrong checksum")]
    Checksum,
    /// The history or the generation is older, or the operation is over.
    #[error("older generation or operation")]
    Older,
    /// This rank knows nothing of the generation.
    #[error("unknown generation")]
    Unknown,
    /// The named sender is not the rank at the other end of the connection.
    #[error("wrong sender")]
    Sender,
    /// A handshake was signed with another token.
    #[error("wrong token")]
    Token,
    /// A handshake is meant for another rank, or for a world of another size.
    #[error("wrong receiver or world size")]
    Receiver,
    /// A connection sent no whole handshake before its deadline or its end.
    #[error("no whole handshake in time")]
    Silent,
    /// Too many connections waited for their handshake; this was the oldest.
    #[error("too many strangers")]
    Crowded,
}
