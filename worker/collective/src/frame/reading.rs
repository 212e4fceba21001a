//! Decodes frames from untrusted bytes, either incrementally from a stream or from a shared memory
//! slot.

use std::io::{ErrorKind, Read};

use muster_cluster::tree::IndexRange;
use muster_cluster::{Generation, History, RankId, Step};

use super::{
    Body, Cause, Frame, HEADER_BYTES, MAGIC, MAX_PAYLOAD_BYTES, Part, ReadError, RejectReason,
    VERSION, checksum,
};
use crate::slots::SlotGuard;
use crate::values::{Pool, Values};

/// An incremental decoder that holds the partially read next frame of a stream.
#[derive(Debug)]
pub(crate) struct FrameDecoder {
    header: [u8; HEADER_BYTES],
    /// The frame's payload buffer, allocated once the header is complete.
    payload: Option<Payload<Vec<f32>>>,
    /// The number of bytes read so far: first of the header, then of the payload.
    num_filled: usize,
}

#[derive(Debug)]
enum Payload<V> {
    Bytes(Vec<u8>),
    Values(V),
}

impl FrameDecoder {
    pub(crate) fn new() -> Self {
        Self {
            header: [0; HEADER_BYTES],
            payload: None,
            num_filled: 0,
        }
    }

    /// Reads until the frame is complete or `input` would block. Buffers for sums come from `pool`.
    pub(crate) fn read_more(
        &mut self,
        input: &mut impl Read,
        pool: &Pool,
    ) -> Result<Option<Frame>, ReadError> {
        let mut payload = match self.payload.take() {
            Some(payload) => payload,
            None if !fill(input, &mut self.header, &mut self.num_filled)? => return Ok(None),
            None => match parse_header(&self.header).map_err(ReadError::Refused)? {
                (2 | 3, length) => Payload::Values(pool.take(length / size_of::<f32>())),
                (_, length) => Payload::Bytes(vec![0; length]),
            },
        };
        let bytes = match &mut payload {
            Payload::Bytes(bytes) => bytes,
            Payload::Values(values) => bytemuck::cast_slice_mut(values),
        };
        if !fill(input, bytes, &mut self.num_filled)? {
            self.payload = Some(payload);
            return Ok(None);
        }
        if checksum(&self.header, bytes) != u32_at(&self.header, 60) {
            return Err(ReadError::Refused(RejectReason::Checksum));
        }
        let payload = match payload {
            Payload::Bytes(bytes) => Payload::Bytes(bytes),
            Payload::Values(values) => Payload::Values(from_le(values, pool)),
        };
        decode(&self.header, payload)
            .map(Some)
            .map_err(ReadError::Refused)
    }
}

impl Frame {
    /// Decodes the frame in `slot`. Vector data is used without copying if the slot may be
    /// retained.
    pub(crate) fn from_slot(slot: SlotGuard, pool: &Pool) -> Result<Frame, RejectReason> {
        let header = slot.header();
        let (kind, length) = parse_header(&header)?;
        let bytes = slot.payload().get(..length).ok_or(RejectReason::Length)?;
        let num_values = length / size_of::<f32>();
        let payload = match kind {
            2 | 3 if cfg!(target_endian = "little") && slot.can_retain() => {
                Payload::Values(Values::from_slot(slot, num_values, pool.clone()))
            }
            2 | 3 => {
                let mut values = pool.take(num_values);
                bytemuck::cast_slice_mut(&mut values).copy_from_slice(bytes);
                Payload::Values(from_le(values, pool))
            }
            _ => Payload::Bytes(bytes.to_vec()),
        };
        decode(&header, payload)
    }

    /// Decodes a frame that consists only of a header without a checksum.
    pub(crate) fn from_unchecksummed_header(
        header: &[u8; HEADER_BYTES],
    ) -> Result<Frame, RejectReason> {
        match parse_header(header)? {
            (_, 0) => decode(header, Payload::Bytes(Vec::new())),
            _ => Err(RejectReason::Length),
        }
    }

    /// Reads one frame from a blocking input.
    #[cfg(test)]
    pub(crate) fn read(input: &mut impl Read, pool: &Pool) -> Result<Frame, ReadError> {
        FrameDecoder::new()
            .read_more(input, pool)?
            .ok_or(ReadError::Closed(ErrorKind::WouldBlock))
    }
}

/// Reads into the buffer `into`, starting at offset `num_filled`. Once the buffer is full, resets
/// the offset and returns `true`.
fn fill(input: &mut impl Read, into: &mut [u8], num_filled: &mut usize) -> Result<bool, ReadError> {
    while *num_filled < into.len() {
        match input
            .read(&mut into[*num_filled..])
            .map_err(|error| error.kind())
        {
            Ok(0) => return Err(ReadError::Closed(ErrorKind::UnexpectedEof)),
            Ok(len) => *num_filled += len,
            Err(ErrorKind::WouldBlock) => return Ok(false),
            Err(ErrorKind::Interrupted) => {}
            Err(kind) => return Err(ReadError::Closed(kind)),
        }
    }
    *num_filled = 0;
    Ok(true)
}

fn from_le(mut values: Vec<f32>, pool: &Pool) -> Values {
    if cfg!(target_endian = "big") {
        for value in &mut values {
            *value = f32::from_bits(value.to_bits().swap_bytes());
        }
    }
    Values::from_pool(values, pool.clone())
}

fn decode(header: &[u8; HEADER_BYTES], payload: Payload<Values>) -> Result<Frame, RejectReason> {
    let [first, second, third] = [44, 48, 52].map(|offset| u32_at(header, offset));
    let part = |bytes: Vec<u8>| Part {
        part: first,
        num_parts: second,
        bytes: bytes.into(),
    };
    let body = match (header[6], header[7], payload) {
        (1, 0, Payload::Bytes(bytes)) if first < second => Body::Metadata {
            origin: RankId(third),
            part: part(bytes),
        },
        (2, 0, Payload::Values(values)) if second < third => Body::PartialSum {
            piece: first,
            subtree: IndexRange::new(second, third),
            values,
        },
        (3, 0, Payload::Values(values)) => Body::TotalSum {
            piece: first,
            values,
        },
        (4, 0, Payload::Bytes(bytes)) if first < second => Body::Message(part(bytes)),
        (5, 0, _) => Body::Goodbye(Cause::Done),
        (5, 1, _) => Body::Goodbye(Cause::Revoked),
        (5, 2, _) => Body::Goodbye(Cause::Lost(RankId(first))),
        (5, 3, _) => Body::Goodbye(Cause::Failed),
        (6, 0, _) => Body::Heartbeat,
        (7, 0, Payload::Bytes(bytes)) if first < second => Body::Bundle(part(bytes)),
        _ => return Err(RejectReason::Field),
    };
    Ok(Frame {
        history: History(u64_at(header, 8)),
        generation: Generation(u64_at(header, 16)),
        step: Step(u64_at(header, 24)),
        sequence: u64_at(header, 32),
        from: RankId(u32_at(header, 40)),
        body,
    })
}

/// Validates the header's magic number, version, kind and length. Returns the kind and payload
/// length.
fn parse_header(header: &[u8; HEADER_BYTES]) -> Result<(u8, usize), RejectReason> {
    if header[0..4] != MAGIC {
        return Err(RejectReason::Magic);
    }
    if header[4..6] != VERSION.to_le_bytes() {
        return Err(RejectReason::Version);
    }
    let length = usize::try_from(u32_at(header, 56)).map_err(|_| RejectReason::Length)?;
    let is_allowed = match header[6] {
        1 | 4 | 7 => length <= MAX_PAYLOAD_BYTES,
        2 | 3 => length <= MAX_PAYLOAD_BYTES && length.is_multiple_of(size_of::<f32>()),
        5 | 6 => length == 0,
        _ => return Err(RejectReason::Field),
    };
    if is_allowed {
        Ok((header[6], length))
    } else {
        Err(RejectReason::Length)
    }
}

fn u32_at(bytes: &[u8; HEADER_BYTES], offset: usize) -> u32 {
    u32::from_le_bytes(
        bytes[offset..offset + 4]
            .try_into()
            .expect("the range has four bytes"),
    )
}

fn u64_at(bytes: &[u8; HEADER_BYTES], offset: usize) -> u64 {
    u64::from_le_bytes(
        bytes[offset..offset + 8]
            .try_into()
            .expect("the range has eight bytes"),
    )
}
