//! Partitioning of the flat parameter vector for an all-reduce.
//!
//! The vector is split into *stripes*, and each stripe into one *piece* (or chunk) per rank. That
//! rank is the piece's *owner* and computes its sum. Pieces are sent individually, so every part of
//! the vector loads all links equally.
//!
//! The partitioning does not affect the results: every element is summed in the same fixed order.

use std::ops::Range;

use muster_cluster::RankId;

/// Chunks start at a multiple of this many elements (4 KiB), so that no two owners share a page.
const BLOCK_ELEMENTS: usize = 1024;

/// The length of a full piece, 256 KiB. A piece is small enough to be summed in a core's cache
/// while the next one is transferred. It is large enough to amortize its header and checksum.
pub(crate) const PIECE_ELEMENTS: usize = 64 * 1024;

/// The partitioning of a parameter buffer of `num_elements` among `num_owners` ranks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chunks {
    pub(crate) num_elements: usize,
    pub(crate) num_owners: u32,
}

impl Chunks {
    /// Returns the length of every stripe except the last.
    pub(crate) fn stripe_elements(&self) -> usize {
        PIECE_ELEMENTS * self.num_owners.max(1) as usize
    }

    pub(crate) fn num_stripes(&self) -> usize {
        self.num_elements.div_ceil(self.stripe_elements())
    }

    /// Returns the element range of a stripe, which is empty if the stripe does not exist.
    pub(crate) fn stripe(&self, stripe: usize) -> Range<usize> {
        let bound = |stripe: usize| {
            stripe
                .saturating_mul(self.stripe_elements())
                .min(self.num_elements)
        };
        bound(stripe)..bound(stripe.saturating_add(1))
    }

    /// Splits the elements into one chunk per rank, aligned to `block_elements`, and returns the
    /// chunk of `owner`.
    pub(crate) fn aligned_chunk(&self, owner: RankId, block_elements: usize) -> Range<usize> {
        let num_blocks = self.num_elements.div_ceil(block_elements) as u128;
        let bound = |owner: u32| {
            let block = num_blocks * u128::from(owner) / u128::from(self.num_owners.max(1));
            let block = usize::try_from(block).expect("a fraction of a usize fits in a usize");
            block.saturating_mul(block_elements).min(self.num_elements)
        };
        bound(owner.0)..bound(owner.0 + 1)
    }

    /// Returns the number of pieces that `owner` has. Some owners get none of a short last stripe.
    pub(crate) fn num_pieces(&self, owner: RankId) -> usize {
        let num_full = self.num_elements / self.stripe_elements();
        num_full + usize::from(self.piece(owner, num_full).is_some())
    }

    /// Returns the elements of a stripe that `owner` sums, or `None` if there are none.
    pub(crate) fn piece(&self, owner: RankId, stripe: usize) -> Option<Range<usize>> {
        let stripe = self.stripe(stripe);
        let local_range = Self {
            num_elements: stripe.len(),
            ..*self
        }
        .aligned_chunk(owner, BLOCK_ELEMENTS);
        (!local_range.is_empty())
            .then(|| stripe.start + local_range.start..stripe.start + local_range.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn pieces_tile_the_arena_in_order(num_elements in 0usize..3_000_000, num_owners in 1u32..20) {
            let chunks = Chunks { num_elements, num_owners };
            let mut next = 0;
            for stripe in 0..=chunks.num_stripes() {
                prop_assert_eq!(chunks.stripe(stripe).start, next);
                for owner in (0..num_owners).map(RankId) {
                    let piece = chunks.piece(owner, stripe);
                    prop_assert_eq!(piece.is_some(), stripe < chunks.num_pieces(owner));
                    let Some(range) = piece else { continue };
                    prop_assert_eq!(range.start, next);
                    prop_assert!(!range.is_empty() && range.len() <= PIECE_ELEMENTS);
                    next = range.end;
                    prop_assert!(next == num_elements || next % BLOCK_ELEMENTS == 0);
                }
            }
            prop_assert_eq!(next, num_elements);
        }
    }
}
