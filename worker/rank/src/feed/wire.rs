//! The wire protocol of the feed, a replication stream from a rank to a follower.
//!
//! The follower connects, and both sides prove that they know the job's secret token
//! ([`muster_collective::tcp::channel`]). The handshake has the magic bytes `MSTRFEED`. Its body
//! holds four little-endian u64 values: the `history`, `from` and `to` fields of [`Hello`], and
//! zero. With `workers.encrypt`, everything that follows is encrypted.
//!
//! After the handshake, both sides send frames. A frame is a 40-byte header followed by a payload.
//! The header holds the kind (u8), three zero bytes, the payload length (u32) and a 32-byte BLAKE3
//! hash. The hash covers the kind and the payload. A long vector is split into chunks, called
//! pieces, and each piece is sent in its own frame.
//!
//! ```text
//! kind                payload
//! 1 state request     attempt: u64, part: u8, parts: u8
//! 2 steps request     from: u64
//! 3 refused           the kind (u8) and payload of the refused request
//! 4 state part        a PartHeader; slice frames follow, until they add up to its length
//! 5 piece             f32 values
//! 6 step              a StepHeader; piece frames follow
//! 7 caught up         step: u64
//! 8 heartbeat         empty
//! 9 slice             num_values: u64; piece frames follow
//! ```
//! [`PartHeader`] and [`StepHeader`] are defined in [`muster_rank_engine::wire`]. A slice is one of
//! the trainer's buffers, or a range of it. The follower reads it into a buffer of its own, which
//! its trainer can adopt without a copy.

use std::io::{self, Read, Write};

use muster_cluster::ids::ProcessId;
use muster_collective::reduction::MAX_METADATA_BYTES;
use muster_collective::tcp::seal::{BODY_BYTES, Protocol};
use muster_rank_engine::feed::{FeedRequest, MAX_PARTS, Ticket};
use muster_rank_engine::wire::{PartHeader, StepHeader, read_array, read_u64};

/// The maximum number of `f32` values in one piece frame.
const PIECE_VALUES: usize = 1 << 20;

/// The maximum payload size of a frame other than a step.
const MAX_PAYLOAD_BYTES: usize = 64 << 20;

pub(crate) const PROTOCOL: Protocol = Protocol {
    magic: *b"MSTRFEED",
    version: 4,
    context: "muster feed handshake v2",
};

/// The length of a frame header.
const HEADER_BYTES: usize = 40;
const PIECE_KIND: u8 = 5;

/// The body of a handshake. `from` and `to` are the process ids of the follower and the rank.
/// `history` is an id that increases each time the job is rolled back or resubmitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) history: u64,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

/// An error for input that is corrupted or malformed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    #[error("a frame was corrupted in transit")]
    Corrupted,
    #[error("a frame is malformed")]
    Malformed,
}

impl From<WireError> for io::Error {
    fn from(error: WireError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

impl Hello {
    pub(crate) fn encode(&self) -> [u8; BODY_BYTES] {
        let mut body = [0; BODY_BYTES];
        for (offset, number) in [(0, self.history), (8, self.from), (16, self.to)] {
            body[offset..offset + 8].copy_from_slice(&number.to_le_bytes());
        }
        body
    }

    pub(crate) fn decode(mut body: &[u8]) -> Option<Self> {
        Some(Self {
            history: read_u64(&mut body)?,
            from: read_u64(&mut body)?,
            to: read_u64(&mut body)?,
        })
    }
}

/// Any frame other than a piece frame.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Frame {
    /// A request for steps or for a part of the state. A [`Ticket`] identifies the requested part.
    /// Its `process` field is not sent, because each connection belongs to a single follower.
    Request(FeedRequest),
    Refused(FeedRequest),
    Part(PartHeader),
    Step(StepHeader),
    CaughtUp {
        step: u64,
    },
    Heartbeat,
    Slice {
        num_values: u64,
    },
}

impl Frame {
    pub(crate) fn write(&self, stream: &mut impl Write) -> io::Result<()> {
        let (kind, payload) = self.encode();
        write(stream, kind, &payload)
    }

    fn encode(&self) -> (u8, Vec<u8>) {
        let mut payload = Vec::new();
        let kind = match self {
            Frame::Request(request) => {
                let (kind, request) = encode_request(*request);
                payload = request;
                kind
            }
            Frame::Refused(request) => {
                let (kind, request) = encode_request(*request);
                payload.push(kind);
                payload.extend(request);
                3
            }
            Frame::Part(header) => return (4, header.encode()),
            Frame::Step(header) => return (6, header.encode()),
            Frame::CaughtUp { step } => {
                payload.extend(step.to_le_bytes());
                7
            }
            Frame::Heartbeat => 8,
            Frame::Slice { num_values } => return (9, num_values.to_le_bytes().to_vec()),
        };
        (kind, payload)
    }

    /// Reads the next frame from the connection of `follower`.
    pub(crate) fn read(stream: &mut impl Read, follower: ProcessId) -> io::Result<Self> {
        let (kind, length, hash) = read_header(stream)?;
        // A step has the metadata of all shards, such as sparse gradients and the states of streams.
        let limit = match kind {
            6 => MAX_METADATA_BYTES,
            _ => MAX_PAYLOAD_BYTES,
        };
        if length > limit {
            return Err(WireError::Malformed.into());
        }
        let mut payload = vec![0; length];
        stream.read_exact(&mut payload)?;
        if frame_hash(kind, &payload) != hash {
            return Err(WireError::Corrupted.into());
        }
        Self::decode(kind, &payload, follower).ok_or_else(|| WireError::Malformed.into())
    }

    fn decode(kind: u8, payload: &[u8], follower: ProcessId) -> Option<Self> {
        let mut rest = payload;
        let frame = match kind {
            1 | 2 => Frame::Request(decode_request(kind, &mut rest, follower)?),
            3 => {
                let [kind] = read_array(&mut rest)?;
                Frame::Refused(decode_request(kind, &mut rest, follower)?)
            }
            4 => return PartHeader::decode(payload).map(Frame::Part),
            6 => return StepHeader::decode(payload).map(Frame::Step),
            7 => Frame::CaughtUp {
                step: read_u64(&mut rest)?,
            },
            8 => Frame::Heartbeat,
            9 => Frame::Slice {
                num_values: read_u64(&mut rest)?,
            },
            _ => return None,
        };
        rest.is_empty().then_some(frame)
    }
}

/// Sends one slice of a state part, unless it is empty.
pub(crate) fn write_slice(stream: &mut impl Write, values: &[f32]) -> io::Result<()> {
    if values.is_empty() {
        return Ok(());
    }
    let num_values = values.len() as u64;
    Frame::Slice { num_values }.write(stream)?;
    write_values(stream, values)
}

/// Reads the slices of a state part with `num_values` values. Reports progress like
/// [`read_values`].
pub(crate) fn read_slices(
    stream: &mut impl Read,
    follower: ProcessId,
    num_values: usize,
    mut on_progress: impl FnMut(usize),
) -> io::Result<Vec<Vec<f32>>> {
    let mut slices = Vec::new();
    let mut start = 0;
    while start < num_values {
        let len = match Frame::read(stream, follower)? {
            Frame::Slice { num_values } => usize::try_from(num_values).ok(),
            _ => None,
        };
        let len = len.filter(|len| (1..=num_values - start).contains(len));
        let len = len.ok_or(WireError::Malformed)?;
        slices.push(read_values(stream, len, |end| on_progress(start + end))?);
        start += len;
    }
    Ok(slices)
}

/// Sends a vector as a sequence of piece frames.
pub(crate) fn write_values(stream: &mut impl Write, values: &[f32]) -> io::Result<()> {
    values
        .chunks(PIECE_VALUES)
        .try_for_each(|piece| write(stream, PIECE_KIND, bytemuck::cast_slice(piece)))
}

/// Reads `num_values` values from piece frames. After each frame, calls `on_progress` with the
/// number of values received so far.
pub(crate) fn read_values(
    stream: &mut impl Read,
    num_values: usize,
    mut on_progress: impl FnMut(usize),
) -> io::Result<Vec<f32>> {
    let mut values = vec![0.0; num_values];
    let mut offset = 0;
    while offset < num_values {
        let (kind, length, hash) = read_header(stream)?;
        let rest: &mut [u8] = bytemuck::cast_slice_mut(&mut values[offset..]);
        let is_aligned = length > 0 && length.is_multiple_of(size_of::<f32>());
        if kind != PIECE_KIND || !is_aligned || length > rest.len() {
            return Err(WireError::Malformed.into());
        }
        stream.read_exact(&mut rest[..length])?;
        if frame_hash(PIECE_KIND, &rest[..length]) != hash {
            return Err(WireError::Corrupted.into());
        }
        offset += length / size_of::<f32>();
        on_progress(offset);
    }
    Ok(values)
}

/// Writes one frame: the header, then the payload.
fn write(stream: &mut impl Write, kind: u8, payload: &[u8]) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    header[0] = kind;
    let length = u32::try_from(payload.len()).map_err(|_| WireError::Malformed)?;
    header[4..8].copy_from_slice(&length.to_le_bytes());
    header[8..].copy_from_slice(frame_hash(kind, payload).as_bytes());
    stream.write_all(&header)?;
    stream.write_all(payload)
}

/// Reads a frame header and returns the kind, the payload length and the hash.
fn read_header(stream: &mut impl Read) -> io::Result<(u8, usize, blake3::Hash)> {
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header)?;
    let length = u32::from_le_bytes(header[4..8].try_into().expect("the range is 4 bytes long"));
    let hash: [u8; 32] = header[8..].try_into().expect("the range is 32 bytes long");
    Ok((header[0], length as usize, hash.into()))
}

fn frame_hash(kind: u8, payload: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[kind]);
    hasher.update(payload);
    hasher.finalize()
}

fn encode_request(request: FeedRequest) -> (u8, Vec<u8>) {
    match request {
        FeedRequest::State(ticket) => {
            let mut payload = ticket.attempt.to_le_bytes().to_vec();
            payload.extend([ticket.part, ticket.parts]);
            (1, payload)
        }
        FeedRequest::Steps { from } => (2, from.to_le_bytes().to_vec()),
    }
}

fn decode_request(kind: u8, rest: &mut &[u8], process: ProcessId) -> Option<FeedRequest> {
    match kind {
        1 => {
            let attempt = read_u64(rest)?;
            let [part, parts] = read_array(rest)?;
            let ticket = Ticket {
                process,
                attempt,
                part,
                parts,
            };
            (part < parts && parts <= MAX_PARTS).then_some(FeedRequest::State(ticket))
        }
        2 => Some(FeedRequest::Steps {
            from: read_u64(rest)?,
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
