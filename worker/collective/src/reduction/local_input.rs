//! Sets up a reduction and feeds it this rank's own partial sums. The sums are sent in *stripes*
//! (fixed-size ranges), either when the operation starts or, if it overlaps with computation,
//! before that.

use std::sync::Arc;

use muster_cluster::RankId;
use muster_cluster::tree::IndexRange;

use super::{MetadataExchange, Operation, Phase, Reduction, Sums, operation};
use crate::error::Error;
use crate::topology::Topology;
use crate::values::{Pool, Values};

fn invalid(detail: String) -> Error {
    Error::Invalid { detail }
}

impl Reduction {
    /// Validates `operation` and creates the state machine for this rank. `sequence` is the
    /// operation's sequence number within the group. The result vector is taken from `pool`.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] with the reason if the operation is invalid.
    pub fn new(
        topology: &Arc<Topology>,
        sequence: u64,
        operation: Operation,
        pool: &Pool,
    ) -> Result<Self, Error> {
        Self::without_local_input(topology, sequence, &operation, pool)?
            .with_local_input(operation, None)
    }

    /// Like [`Self::new`], but without this rank's sums and metadata. Supply them with
    /// [`Self::with_local_input`] before starting.
    pub(crate) fn without_local_input(
        topology: &Arc<Topology>,
        sequence: u64,
        operation: &Operation,
        pool: &Pool,
    ) -> Result<Self, Error> {
        let membership = topology.membership();
        let leaves = operation::leaves(&membership, operation).map_err(invalid)?;
        // In a single-rank world with one sum, that sum is the result: nothing is sent, added or
        // copied.
        let trivial_result = match operation.local_sums.as_slice() {
            [only] if membership.size == 1 && leaves.len() == 1 => Some(Arc::clone(&only.values)),
            [] if operation.num_elements == 0 => Some(Arc::default()),
            _ => None,
        };
        let vector = match trivial_result {
            Some(_) => Vec::new(),
            None => pool.take(operation.num_elements),
        };
        Ok(Self {
            topology: Arc::clone(topology),
            sums: Sums::new(topology, operation, vector),
            metadata: MetadataExchange::new(topology),
            local_sums: Vec::new(),
            losses: Vec::new(),
            outgoing: Vec::new(),
            phase: Phase::New,
            step: operation.step,
            sequence,
            leaves,
            trivial_result,
        })
    }

    /// Supplies this rank's sums and metadata. `borrowed` is one of its sums, in addition to those
    /// in `operation`.
    pub(crate) fn with_local_input(
        mut self,
        operation: Operation,
        borrowed: Option<(IndexRange, Values)>,
    ) -> Result<Self, Error> {
        let owned = operation.local_sums.iter();
        let owned = owned.map(|sum| (sum.range, Values::slice(&sum.values, 0..sum.values.len())));
        self.local_sums = owned.chain(borrowed).collect();
        operation::check_local_input(&operation, &self.local_sums, &self.local_subtrees())
            .map_err(invalid)?;
        self.metadata.set_local(operation.metadata);
        Ok(self)
    }

    /// Makes this rank broadcast its metadata even if it is short enough to be batched with that of
    /// others, so that all its neighbors in the topology learn immediately that it has started.
    pub(crate) fn broadcast_metadata(&mut self) {
        self.metadata.broadcasts = true;
    }

    /// Returns the subtrees that this rank holds, in tree order.
    pub(super) fn local_subtrees(&self) -> Vec<IndexRange> {
        let this_rank = self.topology.membership().rank;
        let local =
            |(subtree, holder): &(IndexRange, RankId)| (*holder == this_rank).then_some(*subtree);
        self.leaves.iter().filter_map(local).collect()
    }

    pub(super) fn start(&mut self) {
        if self.phase != Phase::New {
            return;
        }
        self.phase = Phase::Running;
        self.metadata.start(&mut self.outgoing);
        let chunks = self.sums.chunks();
        for stripe in 0..chunks.num_stripes() {
            let sums = self.local_sums.iter();
            let sums = sums.map(|(range, values)| (*range, values.subrange(chunks.stripe(stripe))));
            self.sums
                .supply(stripe, &sums.collect::<Vec<_>>(), &mut self.outgoing);
        }
    }
}
