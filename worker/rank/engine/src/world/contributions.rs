//! Computes a rank's contributions to a step.

use std::ops::Range;

use muster_cluster::ids::ShardId;
use muster_cluster::tree::{self, IndexRange};
use muster_collective::Subtree;
use muster_trainer::{ShardMetadata, Vector};

use super::assignment::WorldPlan;
use crate::audit;
use crate::control::ActivityKind;
use crate::error::{RankError, fatal, rank_error};
use crate::machine::RankMachine;
use crate::process::{FaultSite, LifecyclePoint, Links as _, Process};
use crate::training_loop::TrainingLoop;

impl<P: Process> TrainingLoop<P> {
    /// Computes the missing contributions of these shards to the next step. If a rendezvous is in
    /// progress, its state requests are served between shards. Otherwise, `overlap` lets the
    /// all-reduce start during the last shard.
    pub(super) async fn contribute(
        &mut self,
        assigned: &[IndexRange],
        mut overlap: Option<(&mut P::Links, &WorldPlan)>,
    ) -> Result<(), RankError> {
        if self.trainer.step().0 >= self.settings.total_steps {
            return Ok(());
        }
        let held_shards = self.held_shards();
        let program = self.trainer.resident();
        let has_lost_sums = program.is_some_and(|program| !program.has_partial_sums());
        // If held shards were reassigned to other ranks, their sum cannot be split again.
        if has_lost_sums || !tree::difference(&held_shards, assigned).is_empty() {
            self.discard_contributions();
            self.machine(RankMachine::drop_contributions);
        }
        let start = self.process.now();
        let missing = tree::difference(assigned, &self.held_shards());
        // An audited shard is recomputed by another rank and compared by hash, so exactly the
        // hashed values must be summed.
        let last_shard = missing
            .last()
            .map(|range| range.end - 1)
            .filter(|last_shard| self.audited_shard() != Some(*last_shard));
        for shard in missing.into_iter().flat_map(IndexRange::shards) {
            let (step, now) = (self.trainer.step().0, self.process.now());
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
                self.provide_state(range)?;
            }
            self.process.reach(LifecyclePoint::Compute(shard)).await;
            if self.contribute_in_place(ShardId(shard), last_shard == Some(shard))? {
                continue;
            }
            if self.trainer.resident().is_some() {
                let world = overlap.as_ref().filter(|_| last_shard == Some(shard));
                let holdings = world.map(|(_, world)| self.holdings(world));
                let is_first = self.metadata.is_empty();
                self.program().plan_contribution(is_first, holdings);
            }
            let links = overlap
                .take_if(|_| last_shard == Some(shard))
                .map(|(links, world)| {
                    links.begin_overlap(self.step_sum(world, Vec::new()), ShardId(shard));
                    links
                });
            let (values, shard_metadata) = self.compute(ShardId(shard), links)?;
            if self.audited_shard() == Some(shard) {
                // Hash the contribution before it is added to a sum.
                let hash = audit::hash(&values, &shard_metadata).map_err(|error| fatal(&error))?;
                self.audit_hash = Some(hash);
            }
            self.partial_sums
                .push(ShardId(shard), values)
                .map_err(|error| fatal(&error))?;
            self.metadata.push(shard_metadata);
            self.time_spent.num_contributed += 1.0;
        }
        self.time_spent.contributing += self.process.now() - start;
        Ok(())
    }

    /// Returns the shards whose contributions this rank has.
    fn held_shards(&self) -> Vec<IndexRange> {
        let mut shards = self.partial_sums.shards();
        shards.extend(self.in_place_gradient.iter().map(|(node, _)| *node));
        tree::union(&shards)
    }

    /// Computes a contribution in the trainer's own memory, and returns `false` if that is not
    /// possible. The values stay in the trainer unless they can be added to a sum, so a rank with
    /// one shard never copies its gradient. For the last shard, the sum is formed in the trainer if
    /// that leaves the rank without other sums.
    fn contribute_in_place(&mut self, shard: ShardId, is_last: bool) -> Result<bool, RankError> {
        self.store_in_place_gradient()?;
        if self.audited_shard() == Some(shard.0) {
            return Ok(false);
        }
        let (leaf, all) = (
            IndexRange::new(shard.0, shard.0 + 1),
            IndexRange::new(0, self.spec.num_shards),
        );
        let with_leaf = |sum: &Subtree| {
            IndexRange::new(sum.range.start.min(leaf.start), sum.range.end.max(leaf.end))
        };
        // Adding the only sum to the last gradient frees its buffer for the all-reduce result.
        let sibling = self.partial_sums.only_sibling_of(leaf);
        let sibling = sibling.filter(|sum| is_last && with_leaf(sum) != all);
        let addend = sibling.as_ref().map(|sum| sum.values.as_slice());
        let computed = self.trainer.contribute_in_place(shard, addend);
        let Some((values, metadata)) = computed.map_err(|error| rank_error(&error))? else {
            return Ok(false);
        };
        let node = sibling.map_or(leaf, |sum| with_leaf(&sum));
        if node != leaf {
            self.partial_sums.clear();
        }
        self.in_place_gradient = Some((node, values));
        // The sum of all shards is also the all-reduce result, which must outlive the update.
        if node == all || !self.partial_sums.would_store(node) {
            self.store_in_place_gradient()?;
        }
        self.metadata.push(metadata);
        self.time_spent.num_contributed += 1.0;
        Ok(true)
    }

    /// Moves the sum in the trainer's memory, if there is one, to the partial sums.
    fn store_in_place_gradient(&mut self) -> Result<(), RankError> {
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
            .contribute_with_hook(shard, &mut values, &mut on_gradient)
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

    /// Provides the requested part of the state to the rendezvous task.
    pub(super) fn provide_state(&mut self, range: Range<usize>) -> Result<(), RankError> {
        if !range.is_empty() {
            self.copy_state_to_host()?;
        }
        let values = self.trainer.values(range).map_err(|error| fatal(&error))?;
        let progress = self.trainer.progress();
        self.process
            .update(|control| control.provide_state_part(progress, values));
        Ok(())
    }
}
