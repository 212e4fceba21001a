//! Computes the contributions of a rank's shards to a step.

use std::ops::Range;

use muster_cluster::ids::ShardId;
use muster_cluster::tree::{self, Run};
use muster_trainer::{ShardNote, Vector};

use super::assignment::WorldPlan;
use crate::audit;
use crate::control::ActivityKind;
use crate::error::{RankError, failed, rank_error};
use crate::machine::RankMachine;
use crate::process::{FaultSite, Links as _, Place, Process};
use crate::work::Work;

impl<P: Process> Work<P> {
    /// Computes the missing contributions of these shards to the next step. Between shards, it
    /// serves state requests from a rendezvous in progress. After the rendezvous, `ahead` lets the
    /// all-reduce start during the last shard.
    pub(super) async fn contribute(
        &mut self,
        assigned: &[Run],
        mut ahead: Option<(&mut P::Links, &WorldPlan)>,
    ) -> Result<(), RankError> {
        if self.trainer.step().0 >= self.rules.total_steps {
            return Ok(());
        }
        let held = self.held.shards();
        if !tree::difference(&held, assigned).is_empty() {
            // Some held shards were reassigned to other ranks, and a sum cannot be split again.
            self.forget();
            self.machine(RankMachine::drop_contributions);
        }
        let begun = self.process.now();
        let missing = tree::difference(assigned, &self.held.shards());
        // For an audited shard, exactly the hashed values must be summed.
        let last = missing
            .last()
            .map(|run| run.end - 1)
            .filter(|last| self.audited_shard() != Some(*last));
        for shard in missing.into_iter().flat_map(Run::shards) {
            let (step, now) = (self.trainer.step().0, self.process.now());
            let (may_begin, wanted) = self.process.update(|control| {
                control.begin(ActivityKind::Computes(shard), step, now);
                (control.machine().begin_shard(shard), control.wanted())
            });
            if !may_begin {
                return Err(RankError::Closed);
            }
            if let Some(range) = wanted {
                self.provide_state(range)?;
            }
            self.process.at(Place::Compute(shard)).await;
            let links = ahead
                .take_if(|_| last == Some(shard))
                .map(|(links, world)| {
                    links.begin_ahead(self.step_sum(world, Vec::new()), ShardId(shard));
                    links
                });
            let (values, note) = self.compute(ShardId(shard), links)?;
            if self.audited_shard() == Some(shard) {
                // Hash the contribution before it is added to a sum.
                let hash = audit::hash(&values, &note).map_err(|error| failed(&error))?;
                self.audited = Some(hash);
            }
            self.held
                .push(ShardId(shard), values)
                .map_err(|error| failed(&error))?;
            self.notes.push(note);
            self.spent.num_contributed += 1.0;
        }
        self.spent.contributing += self.process.now() - begun;
        Ok(())
    }

    /// Computes a shard's contribution to the next step.
    pub(super) fn compute(
        &mut self,
        shard: ShardId,
        mut ahead: Option<&mut P::Links>,
    ) -> Result<(Vector, ShardNote), RankError> {
        let mut values = self.held.buffer();
        let mut on_gradient = |at, part: &[f32]| {
            if let Some(links) = &mut ahead {
                links.supply_ahead(&self.held, at, part);
            }
        };
        let note = self
            .trainer
            .contribute_with_hook(shard, &mut values, &mut on_gradient)
            .map_err(|error| rank_error(&error))?;
        self.process.interfere(FaultSite::Contribution {
            step: self.trainer.step().0,
            is_audited: self.audited_shard() == Some(shard.0),
            values: &mut values,
        });
        Ok((values, note))
    }

    /// Discards the contributions to the next step.
    pub(super) fn forget(&mut self) {
        self.held.clear();
        self.notes.clear();
        self.audited = None;
    }

    /// Provides the requested part of the state to the rendezvous task.
    pub(super) fn provide_state(&self, range: Range<usize>) -> Result<(), RankError> {
        let values = self.trainer.values(range).map_err(|error| failed(&error))?;
        let head = self.trainer.head();
        self.process.update(|control| control.give(head, values));
        Ok(())
    }
}
