//! What an assignment says of a world, checked.

use muster_cluster::tree::{self, Run};
use muster_proto::{convert, v1};

use super::arranging::Arranged;
use crate::machine::RankPlan;
use crate::process::Process;
use crate::segments::SegmentPlan;
use crate::trouble::{Trouble, failed};
use crate::work::Work;

/// An assignment to a world, as this rank carries it out.
pub(super) struct WorldPlan {
    pub(super) plan: RankPlan,
    /// By rank: the shards whose contributions it brings into the first step, and into every later one.
    pub(super) first: Vec<Vec<Run>>,
    pub(super) then: Vec<Vec<Run>>,
    /// Which ranks keep which segments of the optimizer's state; `None` where every rank keeps all of it.
    pub(super) segments: Option<SegmentPlan>,
    /// Which rank computes what of a divided model, once they have agreed.
    pub(super) arranged: Option<Arranged>,
}

impl WorldPlan {
    /// By rank: the shards whose contributions it brings into a step.
    pub(super) fn brings(&self, step: u64) -> &[Vec<Run>] {
        if step == self.plan.first_step {
            &self.first
        } else {
            &self.then
        }
    }
}

impl<P: Process> Work<P> {
    pub(super) fn world(&self, assignment: &v1::Assignment) -> Result<WorldPlan, Trouble> {
        let num_shards = self.spec.num_shards;
        let runs = convert::runs_of(&assignment.layout).map_err(|error| failed(&error))?;
        let size = u32::try_from(runs.len()).unwrap_or(u32::MAX);
        if !tree::is_division(num_shards, &runs) || assignment.rank >= size {
            return Err(Trouble::Failed(format!(
                "{num_shards} shards cannot be divided over {size} ranks as assigned"
            )));
        }
        let then: Vec<Vec<Run>> = runs.into_iter().map(|run| vec![run]).collect();
        let first = match &assignment.finish {
            None => then.clone(),
            Some(finish) => finish
                .parts
                .iter()
                .map(|part| convert::runs(part.shards.clone()).map_err(|error| failed(&error)))
                .collect::<Result<_, _>>()?,
        };
        let segments = SegmentPlan::of(assignment).map_err(|error| failed(&error))?;
        Ok(WorldPlan {
            plan: RankPlan {
                generation: assignment.generation,
                rank: assignment.rank,
                size,
                first_step: assignment.first_step,
                healed: assignment
                    .finish
                    .as_ref()
                    .map(|finish| finish.evaluated && !self.trainer.keeps_evaluations()),
                committed: assignment.committed_step,
            },
            first,
            then,
            arranged: None,
            segments: match self.rules.is_divided {
                true => segments.map(SegmentPlan::of_divided),
                false => segments,
            },
        })
    }
}
