//! Partitioning of the flat parameter vector for an all-reduce.
//!
//! The vector is split into *stripes*, and each stripe into at most one *piece* (or chunk) per
//! rank. That rank is the piece's *owner* and computes its total. Pieces are sent individually, so
//! every part of the vector loads all links equally.
//!
//! The partitioning does not affect the results: every element is summed in the same fixed order.

use std::ops::Range;

use crate::topology::Topology;

/// Chunks start at a multiple of this many elements (4 KiB), so that no two owners share a page.
const BLOCK_ELEMENTS: usize = 1024;

/// The length of a full piece, 256 KiB. A piece is small enough to be summed in a core's cache
/// while the next one is transferred. It is large enough to amortize its header and checksum.
pub(crate) const PIECE_ELEMENTS: usize = 64 * 1024;

/// The maximum piece length in a short stripe (64 KiB), unless the topology is flat (small enough
/// that all ranks are linked directly). Such a stripe gets as few pieces as possible, so the number
/// of frames does not grow with the number of ranks.
const SHORT_PIECE_ELEMENTS: usize = 16 * 1024;

/// The partitioning of a parameter buffer of `num_elements` among `num_owners` ranks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chunks {
    pub(crate) num_elements: usize,
    num_owners: usize,
    is_flat: bool,
}

impl Chunks {
    pub(crate) fn new(num_elements: usize, topology: &Topology) -> Self {
        Self {
            num_elements,
            num_owners: topology.membership().len(),
            is_flat: topology.is_flat(),
        }
    }

    /// Returns whether two ranks reduce a vector that is too short to be divided between them.
    pub(crate) fn is_one_piece_for_two(&self) -> bool {
        self.num_owners == 2 && self.num_elements <= BLOCK_ELEMENTS
    }

    /// Returns the length of every stripe except the last.
    pub(crate) fn stripe_elements(&self) -> usize {
        PIECE_ELEMENTS * self.num_owners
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

    /// Returns the element ranges of a stripe's pieces, by slot (index within the stripe). In a
    /// short stripe, some are empty.
    pub(crate) fn pieces(&self, stripe: usize) -> impl Iterator<Item = Range<usize>> + use<> {
        let stripe = self.stripe(stripe);
        let num_slots = if self.is_flat {
            self.num_owners
        } else {
            stripe
                .len()
                .div_ceil(SHORT_PIECE_ELEMENTS)
                .min(self.num_owners)
        };
        (0..num_slots).map(move |slot| aligned_chunk(&stripe, slot, num_slots, BLOCK_ELEMENTS))
    }
}

/// Splits `range` into `count` chunks of whole blocks, and returns chunk `index`.
pub(crate) fn aligned_chunk(
    range: &Range<usize>,
    index: usize,
    count: usize,
    block_elements: usize,
) -> Range<usize> {
    let num_blocks = range.len().div_ceil(block_elements) as u128;
    let bound = |index: usize| {
        let block = num_blocks * index as u128 / count.max(1) as u128;
        let block = usize::try_from(block).expect("a fraction of a usize fits in a usize");
        range.start + block.saturating_mul(block_elements).min(range.len())
    };
    bound(index)..bound(index + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn pieces_tile_the_vector_in_order(
            num_elements in 0usize..3_000_000, num_owners in 1usize..20, is_flat in any::<bool>(),
        ) {
            let chunks = Chunks { num_elements, num_owners, is_flat };
            let mut next = 0;
            for stripe in 0..chunks.num_stripes() {
                prop_assert_eq!(chunks.stripe(stripe).start, next);
                let is_last = stripe + 1 == chunks.num_stripes();
                let num_slots = chunks.pieces(stripe).count();
                prop_assert!(num_slots == num_owners || is_last && num_slots < num_owners);
                for range in chunks.pieces(stripe) {
                    prop_assert_eq!(range.start, next);
                    prop_assert!(range.len() <= PIECE_ELEMENTS);
                    next = range.end;
                    prop_assert!(next == num_elements || next % BLOCK_ELEMENTS == 0);
                }
            }
            prop_assert_eq!(next, num_elements);
        }
    }
}
