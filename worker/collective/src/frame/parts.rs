//! Splits per-rank metadata and messages of any length into frame-sized parts, and reassembles
//! them.

use bytes::Bytes;

use crate::chunks::PIECE_ELEMENTS;

/// The length of a full part of metadata or of a message. All-reduce chunks have the same length.
pub const PART_BYTES: usize = PIECE_ELEMENTS * size_of::<f32>();

/// One part of a byte string that may be too long for a single frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The zero-based index of the part.
    pub part: u32,
    /// The total number of parts, at least one.
    pub num_parts: u32,
    /// The bytes of this part.
    pub bytes: Bytes,
}

/// Splits `bytes` into parts without copying. Empty input yields one empty part.
pub(crate) fn parts(bytes: &Bytes) -> impl Iterator<Item = Part> + use<> {
    let bytes = bytes.clone();
    let num_parts = u32::try_from(bytes.len().div_ceil(PART_BYTES).max(1)).unwrap_or(u32::MAX);
    (0..num_parts).map(move |part| {
        let start = part as usize * PART_BYTES;
        let end = (start + PART_BYTES).min(bytes.len());
        Part {
            part,
            num_parts,
            bytes: bytes.slice(start..end),
        }
    })
}

/// Reassembles a byte string from its parts, which must arrive in order.
#[derive(Debug, Default)]
pub(crate) struct Reassembler {
    bytes: Vec<u8>,
    next: u32,
}

impl Reassembler {
    /// Like [`Self::add`], but does not copy a byte string that has only one part.
    pub(crate) fn add_shared(&mut self, part: &Part) -> Result<Option<Bytes>, ()> {
        if (self.next, part.part, part.num_parts) == (0, 0, 1) {
            return Ok(Some(part.bytes.clone()));
        }
        Ok(self.add(part)?.map(Bytes::from))
    }

    /// Adds a part. Returns the byte string after the last part, or `Err` if a part is out of
    /// order.
    pub(crate) fn add(&mut self, part: &Part) -> Result<Option<Vec<u8>>, ()> {
        let is_next = part.part == self.next && part.part < part.num_parts;
        let is_full = part.part + 1 == part.num_parts || part.bytes.len() == PART_BYTES;
        if !is_next || !is_full {
            return Err(());
        }
        self.bytes.extend_from_slice(&part.bytes);
        self.next += 1;
        if self.next < part.num_parts {
            return Ok(None);
        }
        self.next = 0;
        Ok(Some(std::mem::take(&mut self.bytes)))
    }
}
