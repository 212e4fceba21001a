//! Drives an [`OverlappedReduction`] while the rank computes the gradient of its last shard.

use std::time::Instant;

use muster_cluster::ShardId;

use super::Group;
use crate::error::Error;
use crate::reduction::{Operation, Output, OverlappedReduction};
use crate::values::Subtree;

impl Group {
    /// Starts the next [`Self::all_reduce`] early, when this rank is missing only shard
    /// `last_shard`. The sums and the metadata in `operation` are ignored. Never blocks; the
    /// all-reduce reports any error.
    pub fn begin_overlap(&mut self, operation: &Operation, last_shard: ShardId) {
        if self.membership.size == 1 || self.overlap.is_some() {
            return;
        }
        let topology = &self.topology;
        let pool = &self.pool;
        let overlap =
            OverlappedReduction::new(topology, self.sequence, operation, last_shard, pool);
        self.overlap = overlap.ok().map(Box::new);
    }

    /// Supplies `values` as part of the last shard's gradient, starting at element `offset`. Each
    /// element may be supplied at most once. `other_sums` contains the sums of this rank's other
    /// shards.
    pub fn supply_overlap(&mut self, other_sums: &[Subtree], offset: usize, values: &[f32]) {
        let Some(mut overlap) = self.overlap.take().filter(|_| self.check_usable().is_ok()) else {
            return;
        };
        let mut outputs = Vec::new();
        self.transport.begin_polling();
        let result = overlap
            .supply(other_sums, offset, values, &mut outputs)
            .and_then(|()| self.advance(&mut overlap, &mut outputs));
        self.transport.end_polling();
        match result {
            Ok(()) => self.overlap = Some(overlap),
            Err(error) => drop(self.fail(error)),
        }
    }

    /// Feeds the received partial and final sums to the state machine. Metadata and lost peers are
    /// handled later, by the all-reduce call.
    fn advance(
        &mut self,
        overlap: &mut OverlappedReduction,
        outputs: &mut Vec<Output>,
    ) -> Result<(), Error> {
        loop {
            self.execute(outputs)?;
            self.transport
                .take(&self.inbox, &mut self.pending_events, Some(Instant::now()));
            if self.pending_events.is_empty() {
                return Ok(());
            }
            while let Some(event) = self.pending_events.pop_front() {
                self.route_event(event)?;
            }
            self.next_op_frames = overlap.receive(self.next_op_frames.drain(..), outputs);
        }
    }
}
