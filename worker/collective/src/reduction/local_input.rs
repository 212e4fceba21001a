//! Sets up a reduction and feeds it this rank's own partial sums. The sums are sent in *stripes*
//! (fixed-size ranges), either all at the start or some of them earlier.

use std::sync::Arc;

use bytes::Bytes;
use muster_cluster::tree::IndexRange;

use super::{MetadataState, Operation, Output, Phase, PieceSum, Reduction, operation, piece_index};
use crate::chunks::Chunks;
use crate::error::Error;
use crate::frame::{self, Body, Reassembler};
use crate::membership::Membership;
use crate::values::{Pool, Values};

fn invalid(detail: String) -> Error {
    Error::Invalid { detail }
}

impl Reduction {
    /// Validates `operation` and creates the state machine for `membership`'s rank. `sequence` is
    /// the operation's number within the group. The result vector is taken from `pool`.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] with the reason if the operation is invalid.
    pub fn new(
        membership: Membership,
        sequence: u64,
        operation: Operation,
        pool: &Pool,
    ) -> Result<Self, Error> {
        Self::without_local_input(membership, sequence, &operation, pool)?
            .with_local_input(operation, None)
    }

    /// Like [`Self::new`], but without this rank's sums and metadata. Supply them with
    /// [`Self::complete`] before starting.
    pub(crate) fn without_local_input(
        membership: Membership,
        sequence: u64,
        operation: &Operation,
        pool: &Pool,
    ) -> Result<Self, Error> {
        if let Some(detail) = membership.validation_error() {
            return Err(invalid(detail));
        }
        let leaves = operation::leaves(&membership, operation).map_err(invalid)?;
        let chunks = Chunks {
            num_elements: operation.num_elements,
            num_owners: membership.size,
        };
        // In a single-rank world with one sum, that sum is the result: nothing is sent, added or
        // copied.
        let trivial_result = match operation.local_sums.as_slice() {
            [only] if membership.size == 1 && leaves.len() == 1 => Some(Arc::clone(&only.values)),
            [] if chunks.num_elements == 0 => Some(Arc::default()),
            _ => None,
        };
        let num_pieces = |owner| {
            if trivial_result.is_some() {
                0
            } else {
                chunks.num_pieces(owner)
            }
        };
        let num_owned_pieces = num_pieces(membership.rank);
        let mut outstanding = vec![0; membership.len()];
        for peer in membership.peers() {
            let index = Membership::index(peer);
            outstanding[index] = 1
                + operation.holdings.get(index).map_or(0, Vec::len) * num_owned_pieces
                + num_pieces(peer);
        }
        let sum = |_| PieceSum {
            parts: vec![None; leaves.len()],
            missing: leaves.len(),
        };
        Ok(Self {
            sums: (0..num_owned_pieces).map(sum).collect(),
            totals: membership
                .ranks()
                .map(|owner| vec![false; num_pieces(owner)])
                .collect(),
            all_metadata: membership
                .ranks()
                .map(|_| MetadataState::Partial(Reassembler::default()))
                .collect(),
            vector: if trivial_result.is_some() {
                Vec::new()
            } else {
                pool.take(chunks.num_elements)
            },
            is_sent: vec![trivial_result.is_some(); chunks.num_stripes()],
            local_sums: Vec::new(),
            metadata: Bytes::new(),
            phase: Phase::New,
            step: operation.step,
            num_shards: operation.num_shards,
            membership,
            sequence,
            chunks,
            leaves,
            outstanding,
            trivial_result,
        })
    }

    /// Supplies the full operation to a state machine created by [`Self::without_local_input`].
    /// `borrowed` is one of this rank's sums, in addition to those in `operation`.
    pub(crate) fn complete(
        self,
        operation: Operation,
        borrowed: Option<(IndexRange, Values)>,
    ) -> Result<Self, Error> {
        let leaves = operation::leaves(&self.membership, &operation).map_err(invalid)?;
        if (operation.step, operation.num_elements, &leaves)
            != (self.step, self.chunks.num_elements, &self.leaves)
        {
            return Err(invalid(
                "a different operation was started early".to_owned(),
            ));
        }
        self.with_local_input(operation, borrowed)
    }

    pub(crate) fn with_local_input(
        mut self,
        operation: Operation,
        borrowed: Option<(IndexRange, Values)>,
    ) -> Result<Self, Error> {
        let owned = operation.local_sums.iter();
        let owned = owned.map(|sum| (sum.run, Values::slice(&sum.values, 0..sum.values.len())));
        self.local_sums = owned.chain(borrowed).collect();
        operation::check_local_input(&operation, &self.local_sums, &self.local_runs())
            .map_err(invalid)?;
        self.all_metadata[Membership::index(self.membership.rank)] =
            MetadataState::Complete(operation.metadata.clone());
        self.metadata = operation.metadata.into();
        Ok(self)
    }

    pub(crate) fn chunks(&self) -> Chunks {
        self.chunks
    }

    /// Returns the subtrees that this rank holds, in tree order.
    pub(crate) fn local_runs(&self) -> Vec<IndexRange> {
        let local_leaves = self
            .leaves
            .iter()
            .filter(|(_, holder)| *holder == self.membership.rank);
        local_leaves.map(|(run, _)| *run).collect()
    }

    pub(super) fn start(&mut self, outputs: &mut Vec<Output>) {
        if self.phase != Phase::New {
            return;
        }
        self.phase = Phase::Running;
        for part in frame::parts(&self.metadata) {
            for to in self.membership.peers() {
                outputs.push(self.send(to, Body::Metadata(part.clone())));
            }
        }
        for stripe in 0..self.is_sent.len() {
            let sums = self.local_sums.iter();
            let sums =
                sums.map(|(run, values)| (*run, values.subrange(self.chunks.stripe(stripe))));
            self.send_stripe(stripe, &sums.collect::<Vec<_>>(), outputs);
        }
    }

    /// Sends one stripe of this rank's sums to the ranks that reduce it, unless it was already
    /// sent.
    pub(crate) fn send_stripe(
        &mut self,
        stripe: usize,
        sums: &[(IndexRange, Values)],
        outputs: &mut Vec<Output>,
    ) {
        if std::mem::replace(&mut self.is_sent[stripe], true) {
            return;
        }
        let (this_rank, stripe_start) = (self.membership.rank, self.chunks.stripe(stripe).start);
        for to in self.membership.peers().chain([this_rank]) {
            let Some(range) = self.piece(to, stripe) else {
                continue;
            };
            for (subtree, values) in sums {
                let (subtree, values) = (
                    *subtree,
                    values.subrange(range.start - stripe_start..range.end - stripe_start),
                );
                if to != this_rank {
                    outputs.push(self.send(
                        to,
                        Body::PartialSum {
                            piece: piece_index(stripe),
                            subtree,
                            values,
                        },
                    ));
                } else if let Ok(leaf) = self.leaves.binary_search(&(subtree, this_rank)) {
                    let sum = &mut self.sums[stripe];
                    sum.parts[leaf] = Some(values);
                    sum.missing -= 1;
                    if sum.missing == 0 {
                        self.sum(stripe, outputs);
                    }
                }
            }
        }
    }
}
