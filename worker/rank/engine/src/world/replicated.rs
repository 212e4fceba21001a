//! The steps of a world in which every rank has all parameters, and the ranks all-reduce the whole
//! gradient.

use muster_cluster::ids::ShardId;
use muster_cluster::tree::IndexRange;
use muster_collective::Subtree;
use muster_trainer::sequential::PartHook;

use super::assignment::WorldPlan;
use super::step::{Computed, Reduced};
use crate::error::{RankError, fatal, rank_error};
use crate::metadata::StepMetadata;
use crate::process::{LifecyclePoint, Links as _, Process, StepSum};
use crate::training_loop::TrainingLoop;

impl<P: Process> TrainingLoop<P> {
    /// Computes this rank's shards, and any shard that it audits.
    pub(super) async fn compute_replicated(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<Computed, RankError> {
        let assigned = world.local_shards(self.trainer.step());
        let may_overlap = self.trainer.as_program().is_none() || self.overlaps_program(world);
        self.contribute_replicated(assigned, may_overlap.then_some((links, world)))
            .await?;
        Ok(Computed {
            audit_hashes: self.audit_hashes(world)?,
            ended_at: self.process.now(),
        })
    }

    /// All-reduces the gradients together with the step's metadata.
    pub(super) async fn reduce_replicated(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
        computed: &Computed,
    ) -> Result<Reduced, RankError> {
        let metadata = self.announce_step(computed);
        let reduced = links.reduce(self.step_sum(world, metadata)).await;
        let (vector, metadata) =
            reduced.map_err(|error| self.on_collective_error(world, &error))?;
        self.process.reach(LifecyclePoint::Reduced).await;
        let metadata = StepMetadata::merge(&metadata).map_err(|error| fatal(&error))?;
        Ok(Reduced { vector, metadata })
    }

    /// Gathers the parameters that other ranks have updated, if the optimizer state is sharded.
    pub(super) async fn finish_replicated(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<(), RankError> {
        match &world.segments {
            Some(plan) => self.run_after_step(links, plan).await,
            None => Ok(()),
        }
    }

    /// Computes the missing contributions of these shards to the next step. `overlap` lets the
    /// all-reduce start during the last shard.
    pub(super) async fn contribute_replicated(
        &mut self,
        assigned: &[IndexRange],
        mut overlap: Option<(&mut P::Links, &WorldPlan)>,
    ) -> Result<(), RankError> {
        let missing = self.missing_shards(assigned);
        let start = self.process.now();
        // An audited shard is recomputed by another rank and compared by hash, so exactly the
        // hashed values must be summed.
        let last_shard = missing
            .last()
            .copied()
            .filter(|last_shard| self.audited_shard() != Some(*last_shard));
        for shard in missing {
            self.begin_shard(shard).await?;
            let is_last = last_shard == Some(shard);
            let shard = ShardId(shard);
            self.store_in_place_gradient()?;
            let links = overlap.take_if(|_| is_last).map(|(links, world)| {
                links.begin_overlap(self.step_sum(world, Vec::new()), shard);
                links
            });
            if self.trainer.as_program().is_none() || self.audited_shard() == Some(shard.0) {
                self.add_contribution(shard, links)?;
            } else {
                self.contribute_in_place(shard, is_last, links)?;
            }
        }
        self.time_spent.contributing += self.process.now() - start;
        Ok(())
    }

    /// Computes a contribution in a program's own memory. The values stay in the program unless
    /// they can be added to a sum, so a rank with one shard never copies its gradient. For the last
    /// shard, the sum is formed in the program if that leaves the rank without other sums.
    fn contribute_in_place(
        &mut self,
        shard: ShardId,
        is_last: bool,
        overlap: Option<&mut P::Links>,
    ) -> Result<(), RankError> {
        let leaf = IndexRange::new(shard.0, shard.0 + 1);
        let all = IndexRange::new(0, self.spec.num_shards);
        let with_leaf = |sum: &Subtree| {
            IndexRange::new(sum.range.start.min(leaf.start), sum.range.end.max(leaf.end))
        };
        // Adding the only sum to the last gradient frees its buffer for the all-reduce result.
        let sibling = self.partial_sums.only_sibling_of(leaf);
        let sibling = sibling.filter(|sum| is_last && with_leaf(sum) != all);
        let addend = sibling.as_ref().map(|sum| sum.values.as_slice());
        let partial_sums = &self.partial_sums;
        let overlap = overlap.filter(|links| links.gains_from_overlap(partial_sums.num_elements()));
        let mut supply = overlap.map(|links| {
            move |offset, part: &[f32]| links.supply_overlap(partial_sums, offset, part)
        });
        let on_gradient = supply.as_mut().map(|supply| supply as PartHook<'_>);
        let program = self.trainer.as_program_mut();
        let program = program.expect("the trainer is a program");
        let computed = program.contribute_in_place(shard, addend, on_gradient);
        let (values, metadata) = computed.map_err(|error| rank_error(&error))?;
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
        Ok(())
    }

    /// Builds the input to the next step's all-reduce.
    pub(super) fn step_sum(&self, world: &WorldPlan, metadata: Vec<u8>) -> StepSum<'_> {
        StepSum {
            step: self.trainer.step(),
            num_shards: self.spec.num_shards,
            holdings: world.holdings(self.trainer.step()),
            partial_sums: &self.partial_sums,
            in_place_gradient: self.in_place_gradient.clone(),
            pool: &self.pool,
            metadata,
            trainer: &*self.trainer,
        }
    }
}
