//! Estimates the peak memory that a rank needs for its workload: the logical shards and model
//! sections (groups of layers) that it computes.
//!
//! The rank also holds some of the 32 segments into which the parameters and optimizer state are
//! split. `docs/guides/partitions.md` explains the formulas.

use std::ops::Range;

use super::order::num_ahead;
use super::{FetchStrategy, MemoryLimit, Model, SectionSize, Workload, WorldResources};
use crate::ids::RankId;
use crate::segments::NUM_SEGMENTS;
use crate::tree::{self, IndexRange};

/// The fixed memory for the executable, its threads and their buffers, independent of the model.
const BASE_MEMORY_BYTES: u64 = 48_000_000;

/// The GPU memory reserved for the CUDA context, the kernels and NCCL's buffers. This is an
/// allowance, not a measurement.
const GPU_CONTEXT_BYTES: u64 = 750_000_000;

/// The allowance for the partly used pages of the GPU's memory pool, in percent.
const GPU_POOL_PERCENT: u64 = 20;

/// Returns the measured allocator overhead, in percent. Fetching one section at a time interleaves
/// short-lived and long-lived vectors, which causes more fragmentation.
fn allocator_percent(strategy: FetchStrategy) -> u64 {
    match strategy {
        FetchStrategy::PerSection => 15,
        FetchStrategy::Resident { .. } => 8,
    }
}

/// The peak memory of a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryEstimate {
    pub host_bytes: u64,
    /// The GPU memory; 0 without a GPU.
    pub device_bytes: u64,
    /// Whether training pauses while a checkpoint is written, because a step and the checkpoint's
    /// snapshot do not fit in memory together.
    pub waits_for_checkpoints: bool,
}

impl MemoryEstimate {
    /// The maximum memory utilization to plan for if there is a choice. The margin covers
    /// estimation error.
    pub const SAFE_UTILIZATION: f64 = 0.9;

    /// Returns the fraction of `limit` that is needed. A value above 1 does not fit.
    #[must_use]
    pub fn utilization(self, limit: MemoryLimit) -> f64 {
        let part = |need: u64, limit: u64| need as f64 / limit.max(1) as f64;
        let device_fraction = limit
            .device_bytes
            .map_or(0.0, |limit| part(self.device_bytes, limit));
        part(self.host_bytes, limit.host_bytes).max(device_fraction)
    }
}

/// The memory that a rank needs in one phase of a step, in addition to its state.
#[derive(Clone, Copy)]
struct Phase {
    /// The memory on the compute device.
    compute_bytes: u64,
    /// The memory that is always on the host.
    host_only_bytes: u64,
}

/// Estimates the peak memory of the rank that runs `stage` in a pipeline of `depth` stages.
pub(super) fn estimate_memory(
    model: &Model,
    resources: &WorldResources,
    rank: RankId,
    workload: &Workload,
    strategy: FetchStrategy,
    [stage, depth]: [usize; 2],
) -> MemoryEstimate {
    let rank_resources = resources.ranks[rank.0 as usize];
    let segment = model.parameter_bytes() / u64::from(NUM_SEGMENTS);
    let segments_bytes = segment * u64::from(rank_resources.num_segments);
    let owned = resources
        .holders
        .iter()
        .filter(|holders| holders.owner == rank);
    let checkpoint = (1 + model.num_optimizer_vectors) * segment * owned.count() as u64;
    let phases = match strategy {
        FetchStrategy::PerSection => per_section_phases(model, workload.shards, segments_bytes),
        FetchStrategy::Resident { lookahead } => {
            let in_flight = |stage| {
                workload
                    .shards
                    .num_shards()
                    .min(num_ahead(stage, depth, lookahead) + 1)
            };
            resident_phases(
                model,
                workload,
                [stage, 0].map(|stage| in_flight(stage).into()),
                segments_bytes,
            )
        }
    };
    let max_over = |part: fn(&Phase) -> u64| phases.iter().map(part).max().unwrap_or_default();
    let (work, device_bytes) = match rank_resources.memory_limit.device_bytes {
        None => (
            max_over(|phase| phase.compute_bytes + phase.host_only_bytes),
            0,
        ),
        Some(_) => (
            max_over(|phase| phase.host_only_bytes),
            GPU_CONTEXT_BYTES
                + max_over(|phase| phase.compute_bytes) / 100 * (100 + GPU_POOL_PERCENT),
        ),
    };
    let estimate = |extra_bytes: u64, waits_for_checkpoints| {
        let requested = (1 + model.num_optimizer_vectors) * segments_bytes + extra_bytes;
        MemoryEstimate {
            host_bytes: BASE_MEMORY_BYTES
                + requested
                + requested / 100 * allocator_percent(strategy),
            device_bytes,
            waits_for_checkpoints,
        }
    };
    let overlapped = estimate(work + checkpoint, false);
    if overlapped.host_bytes as f64
        <= MemoryEstimate::SAFE_UTILIZATION * rank_resources.memory_limit.host_bytes as f64
    {
        overlapped
    } else {
        estimate(work.max(checkpoint), true)
    }
}

/// Returns the phases of a pipeline stage: computing, sending gradient sums to the segment holders,
/// and evaluating. `in_flight` is the number of shards in flight at this stage, and
/// `in_flight_at_first` is the number at the first stage.
fn resident_phases(
    model: &Model,
    workload: &Workload,
    [in_flight, in_flight_at_first]: [u64; 2],
    sum_bytes: u64,
) -> Vec<Phase> {
    let sections = || model.sections[workload.sections.clone()].iter();
    let sum = |part: fn(&SectionSize) -> u64| sections().map(part).sum::<u64>();
    let max_over = |part: fn(&SectionSize) -> u64| sections().map(part).max().unwrap_or_default();
    let parameters = parameters(model, &workload.sections);
    let input = model.sections[workload.sections.start].input_bytes;
    let activations = in_flight * (input + sum(|section| section.saved_bytes))
        + sum(|section| section.autograd_bytes)
        + max_over(|section| section.temporary_bytes);
    let tied = (in_flight_at_first - 1) * model.extra_tied_bytes(&workload.sections);
    let [num_pending, num_final] = num_sums(model, workload.shards);
    vec![
        Phase {
            compute_bytes: 2 * parameters + activations + tied,
            host_only_bytes: num_pending * parameters,
        },
        Phase {
            compute_bytes: 0,
            host_only_bytes: num_final * parameters + sum_bytes,
        },
        Phase {
            compute_bytes: parameters + max_over(|section| section.evaluation_bytes),
            host_only_bytes: 0,
        },
    ]
}

/// Returns the phases of a rank that runs one section at a time. Each section has two phases:
/// computing and summing gradients, and evaluating.
fn per_section_phases(model: &Model, shards: IndexRange, sum_bytes: u64) -> Vec<Phase> {
    let sections = model.sections.iter();
    let bytes_per_shard: u64 = sections
        .clone()
        .map(|section| section.input_bytes + section.saved_bytes)
        .sum();
    let activations = u64::from(shards.num_shards()) * (bytes_per_shard + model.tied_bytes);
    let [num_pending, num_final] = num_sums(model, shards);
    let phases = sections.enumerate().flat_map(|(index, section)| {
        let parameters = parameters(model, &(index..index + 1));
        let temporary = section.autograd_bytes + section.temporary_bytes;
        [
            // The gradient, its flattened copy, the data received from peers, and the total.
            Phase {
                compute_bytes: 2 * parameters + activations + temporary,
                host_only_bytes: (num_pending.max(num_final) + 3) * parameters + sum_bytes,
            },
            Phase {
                compute_bytes: parameters + section.evaluation_bytes,
                host_only_bytes: 0,
            },
        ]
    });
    phases.collect()
}

/// Returns the size of the parameters that a range of sections uses, including tied ones.
pub(super) fn parameters(model: &Model, sections: &Range<usize>) -> u64 {
    let sizes = model.sections[sections.clone()].iter();
    sizes.map(|section| section.parameter_bytes).sum::<u64>() + model.extra_tied_bytes(sections)
}

/// Returns two counts of partial gradient sums: the most that a rank holds while it computes a
/// shard, and the number left after its last shard.
pub(super) fn num_sums(model: &Model, shards: IndexRange) -> [u64; 2] {
    let subtrees = tree::subtrees(model.num_shards, shards);
    let num_pending = (0..)
        .zip(&subtrees)
        .map(|(before, range)| before + u64::from(range.num_shards().ilog2()));
    [num_pending.max().unwrap_or_default(), subtrees.len() as u64]
}
