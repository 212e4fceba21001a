//! The frames that ranks exchange, and their wire format.
//!
//! A frame is a 64-byte header followed by a payload. All integers are little-endian. *Metadata* is
//! opaque data that a rank sends to all others in an operation, and a *bundle* holds the metadata
//! of several ranks. A *sum* is a partial result of an all-reduce, and a *total* is a final result;
//! both are sent in chunks called *pieces*. A *goodbye* announces that the sender is leaving.
//!
//! | bytes | content |
//! |---|---|
//! | 0..4 | the magic number `MSTR` |
//! | 4..6 | format version |
//! | 6 | kind: 1 metadata, 2 sum, 3 total, 4 message, 5 goodbye, 6 heartbeat, 7 bundle |
//! | 7 | the cause of a goodbye, otherwise 0 |
//! | 8..16, 16..24 | history, generation |
//! | 24..32 | step |
//! | 32..40 | sequence number of the operation within this generation |
//! | 40..44 | sender rank |
//! | 44..48 | piece index, part index, or the rank that a goodbye reports as lost |
//! | 48..52, 52..56 | sum: its shard range; otherwise the part count, and metadata's origin |
//! | 56..60 | payload length in bytes; 0 for goodbye and heartbeat |
//! | 60..64 | CRC-32 (IEEE) of bytes 0..60 and the payload; 0 in shared memory |
//!
//! [`crate::reduction`] and [`crate::group`] define when a rank may send each kind of frame.

mod parts;
mod reading;

use std::borrow::Cow;
use std::io::ErrorKind;

use muster_cluster::tree::IndexRange;
use muster_cluster::{Generation, History, RankId, Step};

use crate::error::LossReason;
use crate::membership::Membership;
use crate::values::{Values, le_bytes};

pub use crate::error::RejectReason;
pub use parts::{PART_BYTES, Part};
pub(crate) use parts::{Reassembler, parts};
pub(crate) use reading::FrameDecoder;

/// The length of a frame header.
pub const HEADER_BYTES: usize = 64;
/// The maximum payload length. A header with a larger length is rejected before any memory is
/// allocated.
pub const MAX_PAYLOAD_BYTES: usize = 4 << 20;

const MAGIC: [u8; 4] = *b"MSTR";
const VERSION: u16 = 2;

/// One message from one rank to another.
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    /// The sender's history, an id that increases at each rollback or resubmission of the job.
    pub history: History,
    /// The sender's generation, a number that increases with each new process group.
    pub generation: Generation,
    /// The sender.
    pub from: RankId,
    /// The sequence number of the operation, starting at 0 in each generation.
    pub sequence: u64,
    /// The step that the operation belongs to.
    pub step: Step,
    /// The content.
    pub body: Body,
}

/// The content of a frame.
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// A part of the metadata that one rank broadcasts.
    Metadata {
        /// The rank whose metadata this is. The sender may only be forwarding it.
        origin: RankId,
        part: Part,
    },
    /// A part of the collected metadata of several ranks.
    Bundle(Part),
    /// A piece of a partial sum, on its way to the rank that owns that piece.
    PartialSum {
        /// The index of the piece within the vector.
        piece: u32,
        /// The summed shards.
        subtree: IndexRange,
        /// The subtree sum for the piece's elements.
        values: Values,
    },
    /// A piece summed over all shards, on its way from its owner to all ranks.
    TotalSum {
        /// The index of the piece within the vector.
        piece: u32,
        /// The total for the piece's elements.
        values: Values,
    },
    /// A part of a point-to-point message.
    Message(Part),
    /// The sender is leaving. No frame follows.
    Goodbye(Cause),
    /// A heartbeat from a sender with nothing else to send. The transport consumes this frame and
    /// does not pass it on.
    Heartbeat,
}

impl Body {
    /// Returns whether this frame carries metadata, of one rank or of several.
    pub(crate) fn is_metadata(&self) -> bool {
        matches!(self, Self::Metadata { .. } | Self::Bundle(_))
    }
}

/// The reason why a rank leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The rank has finished.
    Done,
    /// The rank's generation was revoked.
    Revoked,
    /// The rank lost a peer.
    Lost(RankId),
    /// The rank failed for another reason.
    Failed,
}

impl Cause {
    /// Interprets a goodbye with this cause from rank `from`. Returns the rank that the receiver
    /// (`membership`) should consider lost, and the reason.
    #[must_use]
    pub fn loss(self, from: RankId, membership: &Membership) -> (RankId, LossReason) {
        match self {
            Cause::Done => (from, LossReason::Left),
            Cause::Failed => (from, LossReason::Aborted),
            Cause::Revoked => (from, LossReason::Revoked),
            // If the peer considers this rank lost, consider the peer lost too.
            Cause::Lost(rank)
                if [from, membership.rank].contains(&rank) || rank.0 >= membership.size =>
            {
                (from, LossReason::Aborted)
            }
            Cause::Lost(rank) => (rank, LossReason::Reported { by: from }),
        }
    }
}

/// The reason why a frame could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("the stream ended")]
    Closed(ErrorKind),
    #[error("{0}")]
    Refused(RejectReason),
}

impl Frame {
    /// Creates a frame from `membership`'s rank for operation `sequence`.
    pub(crate) fn new(membership: &Membership, sequence: u64, step: Step, body: Body) -> Self {
        let Membership {
            history,
            generation,
            rank: from,
            ..
        } = *membership;
        Self {
            history,
            generation,
            from,
            sequence,
            step,
            body,
        }
    }

    /// Checks that a frame received on the connection from `from` is valid for `membership`.
    ///
    /// # Errors
    /// Returns [`RejectReason::Stale`], [`RejectReason::Unknown`] or [`RejectReason::Sender`] if it
    /// is not. Every frame must pass this check before it reaches the state machine.
    pub fn validate(&self, membership: &Membership, from: RankId) -> Result<(), RejectReason> {
        let theirs = (self.history, self.generation);
        match theirs.cmp(&(membership.history, membership.generation)) {
            std::cmp::Ordering::Less => Err(RejectReason::Stale),
            std::cmp::Ordering::Greater => Err(RejectReason::Unknown),
            std::cmp::Ordering::Equal if self.from != from => Err(RejectReason::Sender),
            std::cmp::Ordering::Equal => Ok(()),
        }
    }

    /// Returns the encoded length of the frame, in bytes.
    #[must_use]
    pub fn num_bytes(&self) -> usize {
        let payload = match &self.body {
            Body::Metadata { part, .. } | Body::Bundle(part) | Body::Message(part) => {
                part.bytes.len()
            }
            Body::PartialSum { values, .. } | Body::TotalSum { values, .. } => {
                values.len() * size_of::<f32>()
            }
            Body::Goodbye(_) | Body::Heartbeat => 0,
        };
        HEADER_BYTES + payload
    }

    /// Returns the payload bytes, without copying on little-endian CPUs.
    pub(crate) fn payload(&self) -> Cow<'_, [u8]> {
        match &self.body {
            Body::Metadata { part, .. } | Body::Bundle(part) | Body::Message(part) => {
                Cow::Borrowed(&part.bytes)
            }
            Body::PartialSum { values, .. } | Body::TotalSum { values, .. } => le_bytes(values),
            Body::Goodbye(_) | Body::Heartbeat => Cow::Borrowed(&[]),
        }
    }

    /// Encodes the header, including the checksum of the header and `payload`.
    pub(crate) fn header(&self, payload: &[u8]) -> [u8; HEADER_BYTES] {
        let mut header = self.unchecksummed_header();
        let checksum = checksum(&header, payload);
        header[60..64].copy_from_slice(&checksum.to_le_bytes());
        header
    }

    /// Encodes the header without a checksum.
    pub(crate) fn unchecksummed_header(&self) -> [u8; HEADER_BYTES] {
        let (kind, cause, fields) = match &self.body {
            Body::Metadata { origin, part } => (1, 0, [part.part, part.num_parts, origin.0]),
            Body::PartialSum { piece, subtree, .. } => (2, 0, [*piece, subtree.start, subtree.end]),
            Body::TotalSum { piece, .. } => (3, 0, [*piece, 0, 0]),
            Body::Message(part) => (4, 0, [part.part, part.num_parts, 0]),
            Body::Goodbye(Cause::Done) => (5, 0, [0; 3]),
            Body::Goodbye(Cause::Revoked) => (5, 1, [0; 3]),
            Body::Goodbye(Cause::Lost(rank)) => (5, 2, [rank.0, 0, 0]),
            Body::Goodbye(Cause::Failed) => (5, 3, [0; 3]),
            Body::Heartbeat => (6, 0, [0; 3]),
            Body::Bundle(part) => (7, 0, [part.part, part.num_parts, 0]),
        };
        let length = u32::try_from(self.num_bytes() - HEADER_BYTES)
            .expect("a payload is at most MAX_PAYLOAD_BYTES");
        let mut header = [0; HEADER_BYTES];
        header[0..4].copy_from_slice(&MAGIC);
        header[4..6].copy_from_slice(&VERSION.to_le_bytes());
        header[6] = kind;
        header[7] = cause;
        header[8..16].copy_from_slice(&self.history.0.to_le_bytes());
        header[16..24].copy_from_slice(&self.generation.0.to_le_bytes());
        header[24..32].copy_from_slice(&self.step.0.to_le_bytes());
        header[32..40].copy_from_slice(&self.sequence.to_le_bytes());
        header[40..44].copy_from_slice(&self.from.0.to_le_bytes());
        for (offset, field) in [44, 48, 52].into_iter().zip(fields) {
            header[offset..offset + 4].copy_from_slice(&field.to_le_bytes());
        }
        header[56..60].copy_from_slice(&length.to_le_bytes());
        header
    }
}

fn checksum(header: &[u8; HEADER_BYTES], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&header[..60]);
    hasher.update(payload);
    hasher.finalize()
}

#[cfg(test)]
mod tests;
