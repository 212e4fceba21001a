//! Validates an assignment from the coordinator and converts it into this rank's plan for a world.
//!
//! If the optimizer state is sharded across ranks (ZeRO-style), each of its 32 fixed slices is
//! called a segment.

use std::sync::Arc;
use std::time::Duration;

use muster_cluster::ids::Step;
use muster_cluster::tree::{self, IndexRange};
use muster_proto::{convert, v1};

use super::mode::StepMode;
use super::parallel_plan::ParallelPlan;
use crate::error::{RankError, fatal};
use crate::machine::{RankPlan, WorldStart};
use crate::process::Process;
use crate::segments::SegmentPlan;
use crate::training_loop::TrainingLoop;

/// This rank's plan for one world.
pub(super) struct WorldPlan {
    pub(super) plan: RankPlan,
    pub(super) mode: StepMode,
    /// Each rank's shards in the first step. After a failure, this is the interrupted step: the
    /// survivors keep the shards that they have computed, and only the missing ones are reassigned.
    pub(super) first_step_shards: Vec<Vec<IndexRange>>,
    /// Each rank's shards in all later steps.
    pub(super) steady_shards: Vec<Vec<IndexRange>>,
    /// The partial sums that each rank forms from those shards.
    first_step_holdings: Arc<[Vec<IndexRange>]>,
    steady_holdings: Arc<[Vec<IndexRange>]>,
    /// The ranks that store each segment, or `None` if every rank keeps all of them.
    pub(super) segments: Option<SegmentPlan>,
    /// The parallel layout of a partitioned model, once the ranks have agreed on it.
    pub(super) parallel_plan: Option<ParallelPlan>,
    /// Whether the programs must form their process group before they exchange tensors.
    pub(super) needs_group: bool,
    /// The time limit for an operation of that group.
    pub(super) collective_timeout: Duration,
    /// Whether some rank would start the all-reduce during its program's backward pass.
    pub(super) overlaps_program: bool,
    /// The step at which rank 0 last received all segments of a program's optimizer state.
    pub(super) consolidated_step: Option<Step>,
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

    /// Returns the partial sums that each rank contributes to `step`.
    pub(super) fn holdings(&self, step: Step) -> Arc<[Vec<IndexRange>]> {
        if step.0 == self.plan.first_step {
            Arc::clone(&self.first_step_holdings)
        } else {
            Arc::clone(&self.steady_holdings)
        }
    }

    /// Returns the shards that this rank contributes to `step`.
    pub(super) fn local_shards(&self, step: Step) -> &[IndexRange] {
        &self.shards_by_rank(step.0)[self.plan.rank as usize]
    }

    /// Returns the parallel layout of a world whose mode is partitioned.
    pub(super) fn agreed_parallel_plan(&self) -> Result<&ParallelPlan, RankError> {
        self.parallel_plan.as_ref().ok_or_else(|| {
            RankError::Failed("the assignment of a partitioned model has no segments".to_owned())
        })
    }
}

impl<P: Process> TrainingLoop<P> {
    pub(super) fn plan_world(
        &mut self,
        assignment: &v1::Assignment,
    ) -> Result<WorldPlan, RankError> {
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
        let first_step_shards = match &assignment.recovery {
            None => steady_shards.clone(),
            Some(recovery) => recovery
                .parts
                .iter()
                .map(|rank| {
                    convert::ranges_from_proto(rank.shards.clone()).map_err(|error| fatal(&error))
                })
                .collect::<Result<_, _>>()?,
        };
        let segments = SegmentPlan::from_assignment(assignment).map_err(|error| fatal(&error))?;
        let mode = if self.settings.is_partitioned {
            StepMode::Partitioned
        } else if self.as_resident().is_some() {
            StepMode::Resident
        } else {
            StepMode::Replicated
        };
        let start = match &assignment.recovery {
            // The previous world may already have evaluated the model at this step. A trainer
            // that tracks the best validation score needs the result, so it evaluates again.
            Some(recovery) => WorldStart::Recovery {
                is_evaluated: recovery.evaluated && !self.trainer.tracks_best(),
            },
            None => WorldStart::Cold,
        };
        let cover = |ranges: &Vec<IndexRange>| tree::cover(num_shards, ranges);
        Ok(WorldPlan {
            mode,
            plan: RankPlan {
                generation: assignment.generation,
                rank: assignment.rank,
                size,
                first_step: assignment.first_step,
                start,
                committed: assignment.committed_step,
            },
            first_step_holdings: first_step_shards.iter().map(cover).collect(),
            steady_holdings: steady_shards.iter().map(cover).collect(),
            first_step_shards,
            steady_shards,
            parallel_plan: None,
            needs_group: mode == StepMode::Resident && segments.is_some(),
            collective_timeout: Duration::from_millis(assignment.collective_timeout_ms),
            overlaps_program: false,
            consolidated_step: None,
            segments: match mode {
                StepMode::Partitioned => segments.map(SegmentPlan::into_partitioned),
                StepMode::Replicated | StepMode::Resident => segments,
            },
        })
    }
}
