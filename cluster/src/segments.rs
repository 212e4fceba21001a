//! Segments (fixed slices) of a sharded optimizer state: their number, the ranks that hold them,
//! and their transfers between ranks. The trainer decides which elements belong to which segment.

use crate::ids::RankId;
use crate::tree::{self, IndexRange};

/// The number of segments of an optimizer state, for every model and world size. It must never
/// change, because sharded checkpoints have one file per segment.
pub const NUM_SEGMENTS: u32 = 32;

/// The ranks that keep one segment up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holders {
    /// The rank that sends the segment's parameters to the others and writes the segment to
    /// checkpoints.
    pub owner: RankId,
    /// The rank that holds a replica; `None` if the segment has only one copy.
    pub shadow: Option<RankId>,
}

impl Holders {
    /// Returns whether `rank` holds the segment.
    #[must_use]
    pub fn has(&self, rank: RankId) -> bool {
        self.owner == rank || self.shadow == Some(rank)
    }

    /// Returns the rank that supplies the segment's parameters to rank `to`. A holder uses its own
    /// copy. Among the other ranks, even ranks use the owner and odd ranks use the shadow, if there
    /// is one.
    #[must_use]
    pub fn source_for(&self, to: RankId) -> RankId {
        match self.shadow {
            _ if self.has(to) => to,
            Some(shadow) if to.0 % 2 == 1 => shadow,
            _ => self.owner,
        }
    }
}

/// A transfer of a segment and its parameters at the start of a world. The sender keeps its copy
/// until all ranks have run the first step. If the world closes earlier, the next one is planned
/// from the segments that the ranks report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The segment's number, below [`NUM_SEGMENTS`].
    pub segment: u32,
    /// The sending rank.
    pub from: RankId,
    /// The receiving rank, which will hold the segment.
    pub to: RankId,
}

/// Merges segment numbers into the fewest contiguous ranges, in order.
#[must_use]
pub fn to_ranges(segments: impl IntoIterator<Item = u32>) -> Vec<IndexRange> {
    let ranges = segments
        .into_iter()
        .map(|segment| IndexRange::new(segment, segment + 1));
    tree::union(&ranges.collect::<Vec<_>>())
}

/// Returns the hash of an optimizer state: BLAKE3, in hex, over the digests of all segments in
/// order.
#[must_use]
pub fn optimizer_hash(digests: &[[u8; 32]]) -> String {
    let mut hasher = blake3::Hasher::new();
    for digest in digests {
        hasher.update(digest);
    }
    hasher.finalize().to_hex().to_string()
}
