//! Validates an assignment from the coordinator and converts it into this rank's plan for a world
//! (process group).
//!
//! A shard is a fixed slice of the global batch. A segment is one of 32 fixed slices of the
//! training state.

use muster_cluster::tree::{self, IndexRange};
use muster_proto::{convert, v1};

use super::arrangement::ParallelPlan;
use crate::error::{RankError, fatal};
use crate::machine::RankPlan;
use crate::process::Process;
use crate::segments::SegmentPlan;
use crate::training_loop::TrainingLoop;

/// This rank's plan for one world.
pub(super) struct WorldPlan {
    pub(super) plan: RankPlan,
    /// The shards that each rank contributes to the first step and to all later steps.
    pub(super) first_step_shards: Vec<Vec<IndexRange>>,
    pub(super) steady_shards: Vec<Vec<IndexRange>>,
    /// The placement of the optimizer state's slices, or `None` if every rank keeps all of them.
    pub(super) segments: Option<SegmentPlan>,
    /// The parallel layout of a partitioned model, once the ranks have agreed on it.
    pub(super) parallel_plan: Option<ParallelPlan>,
}

impl WorldPlan {
    /// Returns the shards that each rank contributes to `step`.
    pub(super) fn shards_by_rank(&self, step: u64) -> &[Vec<IndexRange>] {
        if step == self.plan.first_step {
            &self.first_step_shards
        } else {
            &self.steady_shards
        }
    }
}

impl<P: Process> TrainingLoop<P> {
    pub(super) fn plan_world(&self, assignment: &v1::Assignment) -> Result<WorldPlan, RankError> {
        let num_shards = self.spec.num_shards;
        let ranges = convert::decode_layout(&assignment.layout).map_err(|error| fatal(&error))?;
        let size = u32::try_from(ranges.len()).unwrap_or(u32::MAX);
        if !tree::is_partition(num_shards, &ranges) || assignment.rank >= size {
            return Err(RankError::Failed(format!(
                "the assignment does not split {num_shards} shards correctly across {size} \
                 ranks"
            )));
        }
        let steady_shards: Vec<Vec<IndexRange>> =
            ranges.into_iter().map(|range| vec![range]).collect();
        let first_step_shards = match &assignment.finish {
            None => steady_shards.clone(),
            Some(finish) => finish
                .parts
                .iter()
                .map(|part| {
                    convert::ranges_from_proto(part.shards.clone()).map_err(|error| fatal(&error))
                })
                .collect::<Result<_, _>>()?,
        };
        let segments = SegmentPlan::from_assignment(assignment).map_err(|error| fatal(&error))?;
        Ok(WorldPlan {
            plan: RankPlan {
                generation: assignment.generation,
                rank: assignment.rank,
                size,
                first_step: assignment.first_step,
                recovery_evaluated: assignment
                    .finish
                    .as_ref()
                    .map(|finish| finish.evaluated && !self.trainer.tracks_best()),
                committed: assignment.committed_step,
            },
            first_step_shards,
            steady_shards,
            parallel_plan: None,
            segments: match self.settings.is_partitioned {
                true => segments.map(SegmentPlan::into_partitioned),
                false => segments,
            },
        })
    }
}
