//! One rank's part in the arrangement of a partitioned model.

use muster_cluster::partition::{Arrangement, Choice, Timings, WorldResources};

use crate::error::{RankError, rank_error};
use crate::offer::Offer;
use crate::process::Process;
use crate::routes::Routes;
use crate::segments::SegmentPlan;
use crate::training_loop::TrainingLoop;

/// The memory utilization above which a rank returns freed memory to the system immediately, at the
/// cost of allocating it again.
const TIGHT_MEMORY_FRACTION: f64 = 0.6;

/// The agreed arrangement, from the point of view of one rank.
#[derive(Debug)]
pub(super) struct ParallelPlan {
    pub(super) segments: SegmentPlan,
    pub(super) arrangement: Arrangement,
    pub(super) routes: Routes,
    /// This rank's share of the time that the whole model takes to compute one shard.
    pub(super) share: f64,
    pub(super) waits_for_checkpoints: bool,
    /// Whether memory is too scarce for the allocator to retain freed buffers between the phases of
    /// a step.
    pub(super) is_memory_tight: bool,
    /// Whether some ranks hold extra optimizer state that they release after the first step.
    pub(super) is_temporary: bool,
}

impl<P: Process> TrainingLoop<P> {
    /// Describes the chosen arrangement from the point of view of this rank.
    pub(super) fn plan_for_rank(
        &self,
        choice: Choice,
        segments: SegmentPlan,
        resources: &WorldResources,
        offers: &[Offer],
        timings: &Timings,
    ) -> Result<ParallelPlan, RankError> {
        let best = choice.best;
        let local_rank = segments.rank();
        let sequential = self.model()?.as_sequential();
        let sequential = sequential.map_err(|error| rank_error(&error))?;
        let held_segments: Vec<_> = offers.iter().map(|offer| &offer.segments).collect();
        let routes = Routes::new(
            sequential,
            &best.arrangement,
            self.spec.num_shards,
            &resources.holders,
            &held_segments,
        );
        let estimate = &best.memory_estimates[local_rank.0 as usize];
        let memory_limit = resources.ranks[local_rank.0 as usize].memory_limit;
        Ok(ParallelPlan {
            routes,
            share: timings.share(&best.arrangement.workload(local_rank).sections),
            waits_for_checkpoints: estimate.waits_for_checkpoints,
            is_memory_tight: estimate.utilization(memory_limit) > TIGHT_MEMORY_FRACTION,
            is_temporary: has_surplus_segments(&segments, resources, offers),
            arrangement: best.arrangement,
            segments,
        })
    }
}

/// Whether any rank still has a segment that this world does not assign to it.
fn has_surplus_segments(
    segments: &SegmentPlan,
    resources: &WorldResources,
    offers: &[Offer],
) -> bool {
    segments.ranks().zip(offers).any(|(rank, offer)| {
        let is_surplus = |segment: &u32| !resources.holders[*segment as usize].has(rank);
        offer.segments.iter().any(is_surplus)
    })
}
