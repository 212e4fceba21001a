//! Computes a rank's contributions to a step one shard at a time, in the replicated and resident
//! modes.

use std::ops::Range;

use muster_cluster::ids::ShardId;
use muster_cluster::tree::{self, IndexRange};
use muster_trainer::{ShardMetadata, SharedValues, Vector};

use crate::audit;
use crate::control::{ActivityKind, Control};
use crate::error::{RankError, fatal, rank_error};
use crate::machine::RankMachine;
use crate::process::{FaultSite, LifecyclePoint, Links as _, Process};
use crate::training_loop::TrainingLoop;

impl<P: Process> TrainingLoop<P> {
    /// Returns the assigned shards whose contributions to the next step must still be computed.
    pub(super) fn missing_shards(&mut self, assigned: &[IndexRange]) -> Vec<u32> {
        // If held shards were reassigned to other ranks, their sum cannot be split again.
        if !tree::difference(&self.held_shards(), assigned).is_empty() {
            self.drop_contributions();
        }
        let missing = tree::difference(assigned, &self.held_shards());
        missing.into_iter().flat_map(IndexRange::shards).collect()
    }

    /// Starts work on a shard, unless the world is closed. If a rendezvous is in progress, first
    /// serves its request for the state.
    pub(super) async fn begin_shard(&mut self, shard: u32) -> Result<(), RankError> {
        let step = self.trainer.step().0;
        let now = self.process.now();
        let (may_begin, requested_range) = self.process.update(|control| {
            control.begin(ActivityKind::Computing(shard), step, now);
            (
                control.machine().begin_shard(shard),
                control.take_state_request(),
            )
        });
        if !may_begin {
            return Err(RankError::Closed);
        }
        if let Some(range) = requested_range {
            self.provide_state(range).await?;
        }
        self.process.reach(LifecyclePoint::Compute(shard)).await;
        Ok(())
    }

    /// Computes a shard's contribution, and adds it to the partial sums.
    pub(super) fn add_contribution(
        &mut self,
        shard: ShardId,
        overlap: Option<&mut P::Links>,
    ) -> Result<(), RankError> {
        let (values, shard_metadata) = self.compute(shard, overlap)?;
        if self.audited_shard() == Some(shard.0) {
            // Hash the contribution before it is added to a sum.
            let hash = audit::hash(&values, &shard_metadata).map_err(|error| fatal(&error))?;
            self.audit_hash = Some(hash);
        }
        self.partial_sums
            .push(shard, values)
            .map_err(|error| fatal(&error))?;
        self.metadata.push(shard_metadata);
        self.time_spent.num_contributed += 1.0;
        Ok(())
    }

    /// Returns the shards whose contributions this rank has.
    fn held_shards(&self) -> Vec<IndexRange> {
        let mut shards = self.partial_sums.shards();
        shards.extend(self.in_place_gradient.iter().map(|(node, _)| *node));
        tree::union(&shards)
    }

    /// Moves the sum in the trainer's memory, if there is one, to the partial sums.
    pub(super) fn store_in_place_gradient(&mut self) -> Result<(), RankError> {
        let Some((node, values)) = self.in_place_gradient.take() else {
            return Ok(());
        };
        let pushed = self.partial_sums.push_slice(node, &values);
        pushed.map_err(|error| fatal(&error))
    }

    /// Computes a shard's contribution to the next step.
    pub(super) fn compute(
        &mut self,
        shard: ShardId,
        mut overlap: Option<&mut P::Links>,
    ) -> Result<(Vector, ShardMetadata), RankError> {
        self.store_in_place_gradient()?;
        let mut values = self.partial_sums.buffer();
        let mut on_gradient = |offset, part: &[f32]| {
            if let Some(links) = &mut overlap {
                links.supply_overlap(&self.partial_sums, offset, part);
            }
        };
        let shard_metadata = self
            .trainer
            .contribute(shard, &mut values, &mut on_gradient)
            .map_err(|error| rank_error(&error))?;
        self.process.inject_fault(FaultSite::Contribution {
            step: self.trainer.step().0,
            is_audited: self.audited_shard() == Some(shard.0),
            values: &mut values,
        });
        Ok((values, shard_metadata))
    }

    /// Discards the contributions to the next step.
    pub(super) fn discard_contributions(&mut self) {
        self.partial_sums.clear();
        self.in_place_gradient = None;
        self.metadata.clear();
        self.audit_hash = None;
    }

    /// Discards the contributions to the next step, and no longer reports them as held.
    pub(super) fn drop_contributions(&mut self) {
        self.discard_contributions();
        self.machine(RankMachine::drop_contributions);
    }

    /// Provides the requested part of the state to the rendezvous task. A program's resident state is
    /// read bit by bit, while the earlier values are being sent.
    pub(super) async fn provide_state(&mut self, mut range: Range<usize>) -> Result<(), RankError> {
        let progress = self.trainer.progress();
        if range.is_empty() || self.as_resident().is_none() {
            let values = self.trainer.values(range).map_err(|error| fatal(&error))?;
            self.process
                .update(|control| control.provide_state_piece(progress, values));
            return Ok(());
        }
        while !range.is_empty() {
            let chunks = self.resident().read_values(range.clone());
            for chunk in chunks.map_err(|error| rank_error(&error))? {
                if !self.process.wait(Control::poll_piece_taken).await {
                    return Ok(());
                }
                range.start += chunk.len();
                let values = vec![SharedValues::new(chunk)];
                self.process
                    .update(|control| control.provide_state_piece(progress, values));
            }
        }
        Ok(())
    }
}
