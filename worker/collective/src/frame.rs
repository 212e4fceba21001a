//! The frames between ranks: their content, and their bytes.
//!
//! A frame is a header of 64 bytes, all numbers little-endian, and a payload:
//!
//! | bytes | what |
//! |---|---|
//! | 0..4 | the letters `MSTR` |
//! | 4..6 | format version |
//! | 6 | kind: 1 note, 2 sum, 3 total, 4 message, 5 goodbye, 6 alive |
//! | 7 | goodbye's cause, otherwise 0 |
//! | 8..16, 16..24 | history, generation |
//! | 24..32 | step |
//! | 32..40 | sequence: the number of the operation in this generation |
//! | 40..44 | the rank that sends |
//! | 44..48 | piece, part, or the rank that a goodbye blames |
//! | 48..52, 52..56 | first and last-plus-one shard of a sum; number of parts, 0 |
//! | 56..60 | length of the payload in bytes; 0 for a goodbye and for alive |
//! | 60..64 | CRC-32 (IEEE) of bytes 0..60 and the payload; 0 in shared memory |
//!
//! [`crate::reduction`] and [`crate::group`] decide which rank may send which frame when.

mod parts;
mod reading;

use std::borrow::Cow;
use std::io::ErrorKind;

use muster_cluster::tree::Run;
use muster_cluster::{Generation, History, RankId, Step};

use crate::error::LossReason;
use crate::membership::Membership;
use crate::values::{Values, le_bytes};

pub use crate::error::Refusal;
pub(crate) use parts::{Assembly, parts};
pub use parts::{PART_BYTES, Part};
pub(crate) use reading::Reading;

/// The length of a frame's header.
pub const HEADER_BYTES: usize = 64;
/// The longest payload that a decoder accepts; a header that announces more is refused before
/// any memory is set aside.
pub const MAX_PAYLOAD_BYTES: usize = 4 << 20;

const MAGIC: [u8; 4] = *b"MSTR";
const VERSION: u16 = 1;

/// One message from one rank to another.
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    /// The sender's history.
    pub history: History,
    /// The sender's generation.
    pub generation: Generation,
    /// The sender.
    pub from: RankId,
    /// The number of the operation, from 0 in each generation.
    pub sequence: u64,
    /// The step that the operation belongs to.
    pub step: Step,
    /// The content.
    pub body: Body,
}

/// The content of a frame.
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// A part of the sender's note to everyone.
    Note(Part),
    /// A piece of one of the sender's subtree sums, to the owner of the piece.
    Sum {
        /// The stripe of which it is the receiver's piece.
        piece: u32,
        /// The shards that are summed.
        subtree: Run,
        /// The sum, of the piece's elements.
        values: Values,
    },
    /// A piece that the sender owns, summed over all shards.
    Total {
        /// The stripe of which it is the sender's piece.
        piece: u32,
        /// The sum, of the piece's elements.
        values: Values,
    },
    /// A part of a message to this rank alone.
    Message(Part),
    /// The sender leaves; nothing follows.
    Goodbye(Cause),
    /// The sender is alive and has nothing else to send. The frame belongs to the connection: a
    /// driver does not pass it on.
    Alive,
}

/// Why a rank leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The rank is done.
    Done,
    /// The rank's generation was revoked.
    Revoked,
    /// The rank lost another one.
    Lost(RankId),
    /// The rank failed in another way.
    Failed,
}

impl Cause {
    /// When `from` leaves for this cause: which rank is lost to the rank of `membership`, and how
    /// that was seen.
    #[must_use]
    pub fn loss(self, from: RankId, membership: &Membership) -> (RankId, LossReason) {
        match self {
            Cause::Done => (from, LossReason::Left),
            Cause::Failed => (from, LossReason::GaveUp),
            Cause::Revoked => (from, LossReason::Revoked),
            // A rank that lost us is lost to us.
            Cause::Lost(rank)
                if [from, membership.rank].contains(&rank) || rank.0 >= membership.size =>
            {
                (from, LossReason::GaveUp)
            }
            Cause::Lost(rank) => (rank, LossReason::Reported { by: from }),
        }
    }
}

/// Why no frame could be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("the stream ended")]
    Closed(ErrorKind),
    #[error("{0}")]
    Refused(Refusal),
}

impl Frame {
    /// A frame of operation `sequence` of `membership`.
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

    /// Whether a frame that came on the connection of `from` may be used in `membership`.
    ///
    /// # Errors
    /// [`Refusal::Older`], [`Refusal::Unknown`] or [`Refusal::Sender`]; every driver asks before a
    /// machine sees the frame.
    pub fn admit(&self, membership: &Membership, from: RankId) -> Result<(), Refusal> {
        let theirs = (self.history, self.generation);
        match theirs.cmp(&(membership.history, membership.generation)) {
            std::cmp::Ordering::Less => Err(Refusal::Older),
            std::cmp::Ordering::Greater => Err(Refusal::Unknown),
            std::cmp::Ordering::Equal if self.from != from => Err(Refusal::Sender),
            std::cmp::Ordering::Equal => Ok(()),
        }
    }

    /// The frame's length on a wire, in bytes.
    #[must_use]
    pub fn num_bytes(&self) -> usize {
        let payload = match &self.body {
            Body::Note(part) | Body::Message(part) => part.bytes.len(),
            Body::Sum { values, .. } | Body::Total { values, .. } => {
                values.len() * size_of::<f32>()
            }
            Body::Goodbye(_) | Body::Alive => 0,
        };
        HEADER_BYTES + payload
    }

    /// The payload's bytes, not copied where the processor is little-endian.
    pub(crate) fn payload(&self) -> Cow<'_, [u8]> {
        match &self.body {
            Body::Note(part) | Body::Message(part) => Cow::Borrowed(&part.bytes),
            Body::Sum { values, .. } | Body::Total { values, .. } => le_bytes(values),
            Body::Goodbye(_) | Body::Alive => Cow::Borrowed(&[]),
        }
    }

    /// The header, with the checksum over it and `payload`.
    pub(crate) fn header(&self, payload: &[u8]) -> [u8; HEADER_BYTES] {
        let mut header = self.bare_header();
        let checksum = checksum(&header, payload);
        header[60..64].copy_from_slice(&checksum.to_le_bytes());
        header
    }

    /// The header without a checksum.
    pub(crate) fn bare_header(&self) -> [u8; HEADER_BYTES] {
        let (kind, cause, fields) = match &self.body {
            Body::Note(part) => (1, 0, [part.part, part.num_parts, 0]),
            Body::Sum { piece, subtree, .. } => (2, 0, [*piece, subtree.start, subtree.end]),
            Body::Total { piece, .. } => (3, 0, [*piece, 0, 0]),
            Body::Message(part) => (4, 0, [part.part, part.num_parts, 0]),
            Body::Goodbye(Cause::Done) => (5, 0, [0; 3]),
            Body::Goodbye(Cause::Revoked) => (5, 1, [0; 3]),
            Body::Goodbye(Cause::Lost(rank)) => (5, 2, [rank.0, 0, 0]),
            Body::Goodbye(Cause::Failed) => (5, 3, [0; 3]),
            Body::Alive => (6, 0, [0; 3]),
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
        for (at, field) in [44, 48, 52].into_iter().zip(fields) {
            header[at..at + 4].copy_from_slice(&field.to_le_bytes());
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
