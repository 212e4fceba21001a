//! Starts an all-reduce early, to overlap communication with the computation of a rank's last
//! shard.
//!
//! That shard's gradient is processed in *stripes* (fixed-size ranges). As soon as a stripe is
//! complete, it is added to the rank's other sums and sent. These are the same frames that the
//! operation would send anyway, so each rank can opt in independently and the results are bitwise
//! identical. The rank's metadata is sent only by the actual all-reduce call, and no rank can
//! finish the operation before then.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use muster_cluster::tree::{self, IndexRange};
use muster_cluster::{RankId, ShardId};

use super::operation::leaves;
use super::{Input, Operation, Output, Reduction};
use crate::error::Error;
use crate::frame::Frame;
use crate::topology::Topology;
use crate::values::{Pool, Subtree, Values};

/// An all-reduce that has started before this rank has computed its last shard.
#[derive(Debug)]
pub struct OverlappedReduction {
    machine: Reduction,
    last_shard: IndexRange,
    /// The partially filled stripes, each with the number of elements supplied so far.
    partial_stripes: BTreeMap<usize, (Vec<f32>, usize)>,
}

impl OverlappedReduction {
    /// Starts operation `sequence` early, when this rank is missing only shard `last_shard`. The
    /// sums and the metadata in `operation` are ignored.
    ///
    /// # Errors
    /// Returns the errors of [`Reduction::new`].
    pub fn new(
        topology: &Arc<Topology>,
        sequence: u64,
        operation: &Operation,
        last_shard: ShardId,
        pool: &Pool,
    ) -> Result<Self, Error> {
        Ok(Self {
            machine: Reduction::without_local_input(topology, sequence, operation, pool)?,
            last_shard: IndexRange::new(last_shard.0, last_shard.0 + 1),
            partial_stripes: BTreeMap::new(),
        })
    }

    /// Processes the sums and totals among `frames`, and returns the remaining frames. The caller
    /// must pass those frames, and any peer losses, to the reduction returned by `complete`.
    pub fn receive(
        &mut self,
        frames: impl IntoIterator<Item = (RankId, Frame)>,
        outputs: &mut Vec<Output>,
    ) -> VecDeque<(RankId, Frame)> {
        let mut deferred = VecDeque::new();
        for (from, frame) in frames {
            if frame.body.is_metadata() {
                deferred.push_back((from, frame));
            } else {
                self.machine.handle(Input::Frame { from, frame }, outputs);
            }
        }
        deferred
    }

    /// Supplies the full operation, and returns the reduction, which is ready for [`Input::Start`].
    /// `borrowed` is one of this rank's sums, in addition to those in `operation`.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the operation is invalid or is not the one that was started.
    pub fn complete(
        self,
        operation: Operation,
        borrowed: Option<(IndexRange, Values)>,
    ) -> Result<Reduction, Error> {
        let machine = self.machine;
        let invalid = |detail| Error::Invalid { detail };
        let leaves = leaves(&machine.topology.membership(), &operation).map_err(invalid)?;
        if (operation.step, operation.num_elements, &leaves)
            != (
                machine.step,
                machine.sums.chunks().num_elements,
                &machine.leaves,
            )
        {
            return Err(invalid(
                "a different operation was started early".to_owned(),
            ));
        }
        machine.with_local_input(operation, borrowed)
    }

    /// Supplies `values` as part of the last shard's gradient, starting at element `offset`. Each
    /// element may be supplied at most once. `other_sums` contains the sums of this rank's other
    /// shards.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the values or the sums do not fit the operation.
    pub fn supply(
        &mut self,
        other_sums: &[Subtree],
        mut offset: usize,
        mut values: &[f32],
        outputs: &mut Vec<Output>,
    ) -> Result<(), Error> {
        let chunks = self.machine.sums.chunks();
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
            offset += part.len();
            values = rest;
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
        let range = self.machine.sums.chunks().stripe(stripe);
        let mut stripe_values = Some(Values::new(stripe_values));
        let mut leaf = |node: IndexRange| match other_sums.iter().find(|sum| sum.range == node) {
            Some(sum) => Some(Values::slice(&sum.values, range.clone())),
            None => stripe_values.take_if(|_| node == self.last_shard),
        };
        let mut sums = Vec::new();
        for subtree in self.machine.local_subtrees() {
            let sum = tree::fold(subtree, &mut leaf, &mut Values::add);
            let missing_error = || Error::Invalid {
                detail: format!("this rank is missing more than its last shard of {subtree}"),
            };
            sums.push((subtree, sum.ok_or_else(missing_error)?));
        }
        let machine = &mut self.machine;
        machine.sums.supply(stripe, &sums, &mut machine.outgoing);
        machine.flush(outputs);
        Ok(())
    }
}
