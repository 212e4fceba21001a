//! Builds an arrangement (parallel layout): groups ranks into pipelines, and splits the model's
//! sections (groups of layers) into stages.
//!
//! Each pipeline computes a range of the logical shards. The split into stages minimizes the time
//! of the slowest stage, within the memory limits.

use std::ops::Range;

use super::memory::{MemoryEstimate, estimate_memory};
use super::{Arrangement, FetchStrategy, Model, SectionTime, Timings, Workload, WorldResources};
use crate::ids::RankId;
use crate::tree::IndexRange;

/// Returns the arrangement in which every rank passes its own shards through all sections.
pub(super) fn data_parallel(
    model: &Model,
    resources: &WorldResources,
    strategy: FetchStrategy,
) -> Arrangement {
    let workloads = resources.ranks.iter().map(|rank| Workload {
        sections: 0..model.sections.len(),
        shards: rank.shards,
    });
    let ranks = (0u32..).map(RankId).take(resources.ranks.len());
    Arrangement {
        strategy,
        workloads: workloads.collect(),
        pipelines: ranks.map(|rank| vec![rank]).collect(),
    }
}

/// Forms `num_pipelines` pipelines whose depths differ by at most one. The model must have at least
/// one section per stage.
pub(super) fn arrange(
    model: &Model,
    timings: &Timings,
    resources: &WorldResources,
    num_pipelines: usize,
    strategy: FetchStrategy,
) -> Arrangement {
    let mut arrangement = data_parallel(model, resources, strategy);
    if num_pipelines == resources.ranks.len() {
        return arrangement;
    }
    let ranks = ranks_by_segments(resources);
    let speeds = resources.speeds();
    let pipeline = |first: usize| {
        ranks[first..]
            .iter()
            .copied()
            .step_by(num_pipelines)
            .collect()
    };
    arrangement.pipelines = (0..num_pipelines).map(pipeline).collect();
    // Prefix sums of the section times, for the last stage and for the other stages.
    let prefix_sums = |time: fn(&SectionTime) -> f64| {
        let mut sums = vec![0.0];
        for section in &timings.sections {
            sums.push(sums[sums.len() - 1] + time(section));
        }
        sums
    };
    let last_stage_sums = prefix_sums(|time| time.forward_backward_s);
    let other_stage_sums = prefix_sums(|time| time.forward_s + time.backward_s);
    let mut start = 0;
    for ranks in &arrangement.pipelines {
        let num_shards: u32 = ranks
            .iter()
            .map(|rank| resources.ranks[rank.0 as usize].shards.num_shards())
            .sum();
        let shards = IndexRange::new(start, start + num_shards);
        start = shards.end;
        let time = |stage: usize, sections: &Range<usize>| {
            let prefix = if sections.end == model.sections.len() {
                &last_stage_sums
            } else {
                &other_stage_sums
            };
            (prefix[sections.end] - prefix[sections.start]) / speeds[ranks[stage].0 as usize]
        };
        let utilization = |stage: usize, sections: &Range<usize>| {
            let rank = ranks[stage];
            let workload = Workload {
                sections: sections.clone(),
                shards,
            };
            estimate_memory(
                model,
                resources,
                rank,
                &workload,
                strategy,
                [stage, ranks.len()],
            )
            .utilization(resources.ranks[rank.0 as usize].memory_limit)
        };
        let sizes = [model.sections.len(), ranks.len()];
        let fits = |stage, sections: &Range<usize>| {
            utilization(stage, sections) <= MemoryEstimate::SAFE_UTILIZATION
        };
        let split = minimax_split(sizes, time, |_, _| true)
            .filter(|split| {
                split
                    .iter()
                    .enumerate()
                    .all(|(stage, sections)| fits(stage, sections))
            })
            .or_else(|| minimax_split(sizes, time, fits))
            .or_else(|| minimax_split(sizes, utilization, |_, _| true));
        let split = split.expect("invariant: there is a section for each stage");
        for (rank, sections) in ranks.iter().zip(split) {
            arrangement.workloads[rank.0 as usize] = Workload { sections, shards };
        }
    }
    arrangement
}

/// Orders the ranks by the position of their segments (slices of the parameters) in the model. A
/// rank then tends to get the stage whose parameters it already holds, which saves a transfer.
fn ranks_by_segments(resources: &WorldResources) -> Vec<RankId> {
    let mut ranks: Vec<RankId> = (0u32..).map(RankId).take(resources.ranks.len()).collect();
    ranks.sort_by_cached_key(|&rank| {
        let mut sum = 0;
        let mut count = 0;
        for (segment, holders) in (0u32..).zip(&resources.holders) {
            let weight = u32::from(holders.has(rank)) + 2 * u32::from(holders.owner == rank);
            sum += weight * segment;
            count += weight;
        }
        (100 * sum).checked_div(count)
    });
    ranks
}

/// Returns the allowed split that minimizes the highest `cost`. A stage's cost must grow with its
/// number of sections.
fn minimax_split(
    sizes: [usize; 2],
    cost: impl Fn(usize, &Range<usize>) -> f64,
    is_allowed: impl Fn(usize, &Range<usize>) -> bool,
) -> Option<Vec<Range<usize>>> {
    let max_cost = |split: &[Range<usize>]| {
        let costs = split
            .iter()
            .enumerate()
            .map(|(stage, sections)| cost(stage, sections));
        costs.fold(0.0, f64::max)
    };
    let mut best = fill_from_last(sizes, &is_allowed)?;
    let mut low = 0.0;
    let mut high = max_cost(&best);
    while high - low > high * 1e-3 {
        let bound = f64::midpoint(low, high);
        match fill_from_last(sizes, |stage, sections| {
            cost(stage, sections) <= bound && is_allowed(stage, sections)
        }) {
            Some(split) => {
                high = max_cost(&split);
                best = split;
            }
            None => low = bound,
        }
    }
    Some(best)
}

/// Greedily gives each stage as many sections as `is_allowed` allows, starting with the last stage,
/// which stores the fewest activations.
fn fill_from_last(
    [num_sections, depth]: [usize; 2],
    is_allowed: impl Fn(usize, &Range<usize>) -> bool,
) -> Option<Vec<Range<usize>>> {
    let mut split = Vec::new();
    let mut end = num_sections;
    for stage in (0..depth).rev() {
        // Each earlier stage needs one section, and the first stage takes all that remain.
        let mut start = if stage == 0 { 0 } else { end - 1 };
        if !is_allowed(stage, &(start..end)) {
            return None;
        }
        // Exponential search, so that a short stage of a long model is found in a few attempts.
        let mut stride = 1;
        let mut is_growing = true;
        while stride > 0 {
            let can_extend = start >= stage + stride && is_allowed(stage, &(start - stride..end));
            start -= if can_extend { stride } else { 0 };
            is_growing &= can_extend;
            stride = if is_growing { 2 * stride } else { stride / 2 };
        }
        split.push(start..end);
        end = start;
    }
    split.reverse();
    Some(split)
}
