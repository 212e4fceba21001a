//! Chooses how to parallelize a model over a world, and explains the choice to the user.
//!
//! An arrangement is a parallel layout: either pipelines of one or more stages, or data parallelism
//! with sharded parameters (like FSDP). This module lists the arrangements that the job allows,
//! estimates the memory and step time of each, and picks the fastest one that fits.

use std::collections::BTreeSet;

use super::memory::{MemoryEstimate, estimate_memory};
use super::{
    Arrangement, FetchStrategy, MemoryLimit, Model, Timings, WorldResources, pipelines, time,
};
use crate::job::spec::{MAX_STAGES, Partition, Redundancy, WorkersSpec};
use crate::segments::NUM_SEGMENTS;

/// An arrangement with its estimated cost.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    /// The parallel layout: the layers and logical shards that each rank computes.
    pub arrangement: Arrangement,
    /// The peak memory of each rank.
    pub memory_estimates: Vec<MemoryEstimate>,
    /// The highest ratio of needed to available memory on any rank. Above 1, the arrangement does
    /// not fit.
    pub utilization: f64,
    /// The estimated step time.
    pub step_s: f64,
}

/// The arrangement chosen for a world, and the alternatives.
#[derive(Clone, Debug, PartialEq)]
pub struct Choice {
    /// The fastest arrangement that fits in memory with a safety margin. If there is none, this is
    /// the arrangement with the lowest memory utilization.
    pub best: Candidate,
    /// The other arrangements that the job allows, best first.
    pub others: Vec<Candidate>,
}

/// Chooses the arrangement for a world.
#[must_use]
pub fn choose(
    model: &Model,
    timings: &Timings,
    resources: &WorldResources,
    partition: Partition,
) -> Choice {
    let mut ranked: Vec<Candidate> = candidates(model, timings, resources, partition).collect();
    for candidate in &mut ranked {
        candidate.step_s = time::step_s(model, timings, resources, &candidate.arrangement);
    }
    // All candidates within the safety margin tie on memory, so step time orders them. The
    // remaining candidates come last, ordered by memory utilization.
    let clamped_utilization =
        |candidate: &Candidate| candidate.utilization.max(MemoryEstimate::SAFE_UTILIZATION);
    ranked.sort_by(|candidate, other| {
        clamped_utilization(candidate)
            .total_cmp(&clamped_utilization(other))
            .then(candidate.step_s.total_cmp(&other.step_s))
    });
    let best = ranked.remove(0);
    Choice {
        best,
        others: ranked,
    }
}

/// Returns the arrangements that `partition` allows, at least one. Their `step_s` is left at 0.
fn candidates(
    model: &Model,
    timings: &Timings,
    resources: &WorldResources,
    partition: Partition,
) -> impl Iterator<Item = Candidate> {
    let size = resources.ranks.len();
    // The depth of a pipeline is its number of stages. Each stage needs one rank and at least one
    // section (group of layers) of the model.
    let deepest = size.min(model.sections.len()).min(MAX_STAGES as usize);
    let depths = match partition {
        Partition::Segments => 0..0,
        Partition::Stages(Some(depth)) => depth as usize..depth as usize + 1,
        Partition::Stages(None) => deepest.min(2)..deepest + 1,
        Partition::Auto | Partition::Unpartitioned => 1..deepest + 1,
    };
    // Deep pipelines of similar depth perform similarly, so only some depths are tried.
    let last = depths.end.saturating_sub(1);
    let should_try = |depth: &usize| {
        *depth <= 4 || *depth == last || depth.is_power_of_two() || size.is_multiple_of(*depth)
    };
    // Convert each depth to a number of pipelines. Leftover ranks make some pipelines deeper, so
    // use enough pipelines that none exceeds `deepest`.
    let counts: BTreeSet<usize> = depths
        .filter(should_try)
        .map(|depth| (size / depth.max(1)).max(size.div_ceil(deepest)))
        .collect();
    let pipelined = counts.into_iter().rev().map(move |count| {
        let with_lookahead = |lookahead| {
            let arrangement = pipelines::arrange(
                model,
                timings,
                resources,
                count,
                FetchStrategy::Resident { lookahead },
            );
            Candidate::new(model, resources, arrangement)
        };
        // The lookahead is the number of shards by which a stage runs ahead of the next. Use 2 if
        // that fits in memory and leaves the stage boundaries unchanged.
        let with_lookahead_two = with_lookahead(2);
        let with_lookahead_one = with_lookahead(1);
        let is_affordable = with_lookahead_two.utilization <= MemoryEstimate::SAFE_UTILIZATION
            && with_lookahead_two.arrangement.workloads == with_lookahead_one.arrangement.workloads;
        if is_affordable {
            with_lookahead_two
        } else {
            with_lookahead_one
        }
    });
    // The FSDP-like candidate: every rank runs the whole model and fetches the parameters of one
    // section at a time.
    let per_section = matches!(partition, Partition::Segments | Partition::Auto).then(|| {
        Candidate::new(
            model,
            resources,
            pipelines::data_parallel(model, resources, FetchStrategy::PerSection),
        )
    });
    per_section.into_iter().chain(pipelined)
}

impl Candidate {
    fn new(model: &Model, resources: &WorldResources, arrangement: Arrangement) -> Self {
        let mut memory_estimates = Vec::new();
        for ranks in &arrangement.pipelines {
            for (stage, &rank) in ranks.iter().enumerate() {
                let workload = arrangement.workload(rank);
                memory_estimates.push((
                    rank,
                    estimate_memory(
                        model,
                        resources,
                        rank,
                        workload,
                        arrangement.strategy,
                        [stage, ranks.len()],
                    ),
                ));
            }
        }
        memory_estimates.sort_by_key(|(rank, _)| *rank);
        let memory_estimates: Vec<MemoryEstimate> = memory_estimates
            .into_iter()
            .map(|(_, needed)| needed)
            .collect();
        let utilizations = memory_estimates
            .iter()
            .zip(&resources.ranks)
            .map(|(needed, rank)| needed.utilization(rank.memory_limit));
        Self {
            utilization: utilizations.fold(0.0, f64::max),
            arrangement,
            memory_estimates,
            step_s: 0.0,
        }
    }

    /// Returns whether the estimated peak memory fits on every rank, without a safety margin.
    #[must_use]
    pub fn fits(&self) -> bool {
        self.utilization <= 1.0
    }

    /// Describes the memory use of the rank with the highest utilization, such as
    /// `1.20 GB of the 990 MB available to rank 2`.
    fn describe_peak_memory(&self, resources: &WorldResources) -> String {
        let mut ranks = self
            .memory_estimates
            .iter()
            .zip(&resources.ranks)
            .enumerate();
        let peak = ranks
            .find(|(_, (needed, rank))| needed.utilization(rank.memory_limit) >= self.utilization);
        let (rank_index, (needed, rank)) =
            peak.expect("invariant: some rank has the maximum utilization");
        let host_utilization = needed.utilization(MemoryLimit {
            device_bytes: None,
            ..rank.memory_limit
        });
        let (needed, limit, owner) = match rank.memory_limit.device_bytes {
            Some(limit) if host_utilization < self.utilization => {
                (needed.device_bytes, limit, "on the GPU of rank")
            }
            _ => (needed.host_bytes, rank.memory_limit.host_bytes, "to rank"),
        };
        format!(
            "{} of the {} available {owner} {rank_index}",
            format_bytes(needed),
            format_bytes(limit)
        )
    }
}

impl Choice {
    /// Explains in one sentence why this arrangement was chosen.
    #[must_use]
    pub fn reason(&self, resources: &WorldResources) -> String {
        let best = &self.best;
        let summary = if !best.fits() {
            "attempted despite insufficient memory"
        } else if self.others.is_empty() {
            "the only layout that the job allows"
        } else if best.utilization > MemoryEstimate::SAFE_UTILIZATION {
            "the layout that needs the least memory"
        } else {
            "the fastest layout that fits"
        };
        let mut reason = format!("{summary}: about {} per step", format_duration(best.step_s));
        if resources.ranks.len() > 1 {
            reason += &format!(
                " over links of {}/s",
                format_bytes(resources.link.bytes_per_s as u64)
            );
        }
        reason += &format!(", using {}", best.describe_peak_memory(resources));
        for other in self.others.iter().take(3) {
            let name = &other.arrangement;
            reason += &if other.utilization > MemoryEstimate::SAFE_UTILIZATION {
                format!(
                    "; {name} would use {:.0} % of a rank's memory",
                    100.0 * other.utilization
                )
            } else {
                format!("; {name} would take {}", format_duration(other.step_s))
            };
        }
        reason
    }
}

impl Model {
    /// Returns the minimum number of ranks on which the model fits with a safety margin, or `None`
    /// if no number suffices. `limit(n)` is the memory available to each of `n` ranks.
    pub fn required_ranks(
        &self,
        workers: &WorkersSpec,
        limit: impl Fn(u32) -> MemoryLimit,
    ) -> Option<u32> {
        // The state is split into `NUM_SEGMENTS` slices with at most two copies each, so further
        // ranks would hold none of it. Each rank also needs at least one shard.
        let max_ranks = self.num_shards.min(2 * NUM_SEGMENTS);
        let fits = |size: &u32| self.fits(workers, *size, limit(*size));
        // Estimates for many ranks are slow, so search above 8 only if the model fits on
        // `max_ranks`.
        (1..=8)
            .find(fits)
            .or_else(|| (9..=Some(max_ranks).filter(fits)?).find(fits))
    }

    /// Returns whether any allowed arrangement fits on `size` identical ranks with a safety margin.
    fn fits(&self, workers: &WorkersSpec, size: u32, limit: MemoryLimit) -> bool {
        let resources = WorldResources::uniform(size, limit, self.num_shards, workers.redundancy);
        let state_bytes = (1 + self.num_optimizer_vectors) * self.parameter_bytes();
        if state_bytes / u64::from(size) > limit.host_bytes {
            return false;
        }
        let timings = Timings::estimate_from_size(self);
        resources.is_some_and(|resources| {
            candidates(self, &timings, &resources, workers.partition)
                .any(|candidate| candidate.utilization <= MemoryEstimate::SAFE_UTILIZATION)
        })
    }
}

/// Returns a one-sentence out-of-memory message with suggested fixes, or `None` if the model fits.
#[must_use]
pub fn explain_memory_shortage(
    model: &Model,
    resources: &WorldResources,
    workers: &WorkersSpec,
) -> Option<String> {
    let timings = Timings::estimate_from_size(model);
    let layouts = candidates(model, &timings, resources, workers.partition);
    let smallest = layouts
        .min_by(|a, b| a.utilization.total_cmp(&b.utilization))
        .filter(|smallest| !smallest.fits())?;
    let limit = resources.min_memory();
    let size = u32::try_from(resources.ranks.len()).unwrap_or(u32::MAX);
    let mut remedies = Vec::new();
    let auto = WorkersSpec {
        partition: Partition::Auto,
        ..*workers
    };
    if model.fits(&auto, size, limit) {
        remedies.push("with workers.partition = \"auto\"".to_owned());
    }
    if let Some(required) = model.required_ranks(workers, |_| limit) {
        let key = if required > size { "min" } else { "max" };
        remedies.push(format!(
            "on {required} ranks with this much memory each (workers.{key} = {required})"
        ));
    }
    let without_redundancy = WorkersSpec {
        redundancy: Redundancy::None,
        ..*workers
    };
    if model.fits(&without_redundancy, size, limit) {
        remedies.push("with workers.redundancy = \"none\"".to_owned());
    }
    let suggestion = if remedies.is_empty() {
        "give the ranks more memory, raise train.logical_shards to allow more ranks and \
             smaller activations, or use a smaller model"
            .to_owned()
    } else {
        format!("it would fit {}", remedies.join(", or "))
    };
    let ranks = if size == 1 { "rank" } else { "ranks" };
    Some(format!(
        "the model does not fit on {size} {ranks}: with {} it needs {}; {suggestion}",
        smallest.arrangement,
        smallest.describe_peak_memory(resources)
    ))
}

/// Formats a size in kB, MB or GB.
#[must_use]
pub fn format_bytes(number: u64) -> String {
    match number {
        0..1_000_000 => format!("{:.0} kB", number as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.0} MB", number as f64 / 1e6),
        _ => format!("{:.2} GB", number as f64 / 1e9),
    }
}

/// Formats a duration in milliseconds or seconds.
#[must_use]
pub fn format_duration(time_s: f64) -> String {
    match time_s {
        ..0.01 => format!("{:.1} ms", time_s * 1e3),
        0.01..1.0 => format!("{:.0} ms", time_s * 1e3),
        _ => format!("{time_s:.2} s"),
    }
}
