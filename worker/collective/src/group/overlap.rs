//! Starts an all-reduce early, to overlap communication with the computation of a rank's last
//! shard.
//!
//! That shard's gradient is processed in *stripes* (fixed-size ranges). As soon as a stripe is
//! complete, it is added to the rank's other sums and sent. These are the same frames that the
//! operation would send anyway, so each rank can opt in independently and the results are bitwise
//! identical. The rank's metadata is sent only by the actual all-reduce call, and no rank can
//! finish the operation before then.
//!
//! A shard is one micro-batch of a training step.

use std::collections::BTreeMap;
use std::time::Instant;

use muster_cluster::ShardId;
use muster_cluster::tree::{self, IndexRange};

use super::Group;
use crate::error::Error;
use crate::frame::Body;
use crate::reduction::{Input, Operation, Output, Reduction};
use crate::values::{Subtree, Values};

#[derive(Debug)]
pub(super) struct OverlappedReduction {
    pub(super) machine: Reduction,
    last_shard: IndexRange,
    /// The partially filled stripes, each with the number of elements supplied so far.
    partial_stripes: BTreeMap<usize, (Vec<f32>, usize)>,
}

impl Group {
    /// Starts the next [`Self::all_reduce`] early, when this rank is missing only shard
    /// `last_shard`. The sums and the metadata in `operation` are ignored. Never blocks; the
    /// all-reduce reports any error.
    pub fn begin_overlap(&mut self, operation: &Operation, last_shard: ShardId) {
        if self.membership.size == 1 || self.overlap.is_some() {
            return;
        }
        let machine =
            Reduction::without_local_input(self.membership, self.sequence, operation, &self.pool);
        let last_shard = IndexRange::new(last_shard.0, last_shard.0 + 1);
        self.overlap = machine.ok().map(|machine| {
            Box::new(OverlappedReduction {
                machine,
                last_shard,
                partial_stripes: BTreeMap::new(),
            })
        });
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
            .and_then(|()| self.advance(&mut overlap.machine, &mut outputs));
        self.transport.end_polling();
        match result {
            Ok(()) => self.overlap = Some(overlap),
            Err(error) => drop(self.fail(error)),
        }
    }

    /// Feeds the received partial and final sums to the state machine. Metadata and lost peers are
    /// handled later, by the all-reduce call.
    fn advance(&mut self, machine: &mut Reduction, outputs: &mut Vec<Output>) -> Result<(), Error> {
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
            for (from, frame) in std::mem::take(&mut self.next_op_frames) {
                match frame.body {
                    Body::Metadata(_) => self.next_op_frames.push_back((from, frame)),
                    _ => machine.handle(Input::Frame { from, frame }, outputs),
                }
            }
        }
    }
}

impl OverlappedReduction {
    fn supply(
        &mut self,
        other_sums: &[Subtree],
        mut offset: usize,
        mut values: &[f32],
        outputs: &mut Vec<Output>,
    ) -> Result<(), Error> {
        let chunks = self.machine.chunks();
        let is_complete = |sum: &Subtree| sum.values.len() == chunks.num_elements;
        if offset.saturating_add(values.len()) > chunks.num_elements
            || !other_sums.iter().all(is_complete)
        {
            let detail = format!(
                "the values supplied early do not fit a vector of {} elements",
                chunks.num_elements
            );
            return Err(Error::Invalid { detail });
        }
        while !values.is_empty() {
            let stripe = offset / chunks.stripe_elements();
            let range = chunks.stripe(stripe);
            let (part, rest) = values.split_at(values.len().min(range.end - offset));
            let (mut stripe_values, num_filled) = self
                .partial_stripes
                .remove(&stripe)
                .unwrap_or_else(|| (vec![0.0; range.len()], 0));
            stripe_values[offset - range.start..][..part.len()].copy_from_slice(part);
            if num_filled + part.len() < range.len() {
                self.partial_stripes
                    .insert(stripe, (stripe_values, num_filled + part.len()));
            } else {
                self.send(other_sums, stripe, stripe_values, outputs)?;
            }
            (offset, values) = (offset + part.len(), rest);
        }
        Ok(())
    }

    fn send(
        &mut self,
        other_sums: &[Subtree],
        stripe: usize,
        stripe_values: Vec<f32>,
        outputs: &mut Vec<Output>,
    ) -> Result<(), Error> {
        let (range, mut stripe_values) = (
            self.machine.chunks().stripe(stripe),
            Some(Values::new(stripe_values)),
        );
        let mut leaf = |node: IndexRange| match other_sums.iter().find(|sum| sum.run == node) {
            Some(sum) => Some(Values::slice(&sum.values, range.clone())),
            None => stripe_values.take_if(|_| node == self.last_shard),
        };
        let mut sums = Vec::new();
        for run in self.machine.local_runs() {
            let sum = tree::fold(run, &mut leaf, &mut Values::add);
            let missing_error = || Error::Invalid {
                detail: format!("this rank is missing more than its last shard of {run}"),
            };
            sums.push((run, sum.ok_or_else(missing_error)?));
        }
        self.machine.send_stripe(stripe, &sums, outputs);
        Ok(())
    }
}
