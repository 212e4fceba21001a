//! Estimates the step time of an arrangement (parallel layout) from measured compute times and the
//! link's latency and bandwidth.
//!
//! Compute times are given per logical shard and per section (a group of layers). The parameters
//! are stored in 32 segments, which are spread over the ranks.

use std::ops::Range;

use super::memory::{num_sums, parameters};
use super::{
    Arrangement, FetchStrategy, Model, SimulationResult, StageCost, Timings, WorldResources, order,
    simulate,
};
use crate::ids::RankId;
use crate::segments::{Holders, NUM_SEGMENTS};

/// Returns the estimated step time in seconds.
pub(super) fn step_s(
    model: &Model,
    timings: &Timings,
    resources: &WorldResources,
    arrangement: &Arrangement,
) -> f64 {
    let estimator = StepEstimator {
        model,
        timings,
        resources,
        arrangement,
        speeds: resources.speeds(),
    };
    let compute_s = match arrangement.strategy {
        FetchStrategy::PerSection => estimator.per_section_s(),
        FetchStrategy::Resident { lookahead } => {
            estimator.pipelines_s(lookahead) + estimator.transfers_s()
        }
    };
    // Each rank copies the gradient sums of its segments into place, scans them, and then updates.
    let update_times = resources.ranks.iter().map(|rank| {
        let share = f64::from(rank.num_segments) / f64::from(NUM_SEGMENTS);
        (timings.update_s + 3.0 * timings.copy_s) * share * rank.oversubscription
    });
    compute_s + resources.link.latency_s + longest(update_times)
}

fn longest(times: impl Iterator<Item = f64>) -> f64 {
    times.fold(0.0, f64::max)
}

struct StepEstimator<'a> {
    model: &'a Model,
    timings: &'a Timings,
    resources: &'a WorldResources,
    arrangement: &'a Arrangement,
    speeds: Vec<f64>,
}

/// The bytes that each rank sends and receives in one exchange.
struct Traffic(Vec<[f64; 2]>);

impl Traffic {
    fn add(&mut self, from: RankId, to: RankId, bytes: f64) {
        if from != to {
            self.0[from.0 as usize][0] += bytes;
            self.0[to.0 as usize][1] += bytes;
        }
    }
}

impl StepEstimator<'_> {
    fn ranks(&self) -> impl Iterator<Item = RankId> {
        (0u32..).map(RankId).take(self.speeds.len())
    }

    fn oversubscription(&self, rank: RankId) -> f64 {
        self.resources.ranks[rank.0 as usize].oversubscription
    }

    fn no_traffic(&self) -> Traffic {
        Traffic(vec![[0.0; 2]; self.speeds.len()])
    }

    fn sending_s(&self, traffic: &Traffic) -> f64 {
        let link = self.resources.link;
        link.latency_s + longest(traffic.0.iter().flatten().copied()) / link.bytes_per_s
    }

    /// Finds the segments (fixed slices of the parameters) that overlap `sections`. Returns the
    /// holders of each segment and the size of the overlap in bytes.
    fn holders(&self, sections: &Range<usize>) -> Vec<(Holders, f64)> {
        let offset = |section| parameters(self.model, &(0..section)) as f64;
        let tied = self.model.extra_tied_bytes(sections) as f64;
        let byte_ranges = [[offset(sections.start), offset(sections.end)], [0.0, tied]];
        let len = self.model.parameter_bytes() as f64 / f64::from(NUM_SEGMENTS);
        let bytes_by_holder = (0u32..)
            .zip(&self.resources.holders)
            .map(|(segment, holders)| {
                let start = f64::from(segment) * len;
                let overlaps =
                    byte_ranges.map(|[from, to]| (to.min(start + len) - from.max(start)).max(0.0));
                (*holders, overlaps.iter().sum())
            });
        bytes_by_holder.filter(|(_, bytes)| *bytes > 0.0).collect()
    }

    fn pipelines_s(&self, lookahead: u32) -> f64 {
        let pipelines = || self.arrangement.pipelines.iter();
        let results: Vec<SimulationResult> = pipelines()
            .map(|ranks| self.simulate_pipeline(ranks, lookahead))
            .collect();
        let time_s = longest(results.iter().map(|result| result.time_s));
        // Ranks that share CPU cores compute more slowly, but an idle rank yields its share to the
        // others.
        let ranks = pipelines()
            .flatten()
            .zip(results.iter().flat_map(|result| &result.busy_s));
        let slowed_times = ranks.map(|(rank, busy_s)| {
            busy_s * self.oversubscription(*rank) + (time_s - busy_s) / self.oversubscription(*rank)
        });
        time_s.max(slowed_times.sum::<f64>() / self.speeds.len() as f64)
    }

    fn simulate_pipeline(&self, ranks: &[RankId], lookahead: u32) -> SimulationResult {
        let shards = self.arrangement.workload(ranks[0]).shards;
        let is_tied = self.model.tied_bytes > 0;
        let schedules: Vec<_> = (0..ranks.len())
            .map(|stage| order(stage, ranks.len(), shards, lookahead, is_tied))
            .collect();
        let costs = ranks.iter().map(|rank| {
            let sections = &self.arrangement.workload(*rank).sections;
            let times = self.timings.stage_times(sections);
            let [forward_s, backward_s] = times.map(|time| time / self.speeds[rank.0 as usize]);
            StageCost {
                forward_s,
                backward_s,
                input_bytes: self.model.sections[sections.start].input_bytes,
            }
        });
        let costs: Vec<_> = costs.collect();
        simulate(&schedules, &costs, shards, is_tied, self.resources.link)
            .expect("invariant: generated schedules are valid")
    }

    /// Returns the time for three transfers: parameters to the stages, partial gradient sums to
    /// each segment's owner, and the total gradient to its shadow (the rank with the redundant
    /// copy).
    fn transfers_s(&self) -> f64 {
        let [mut fetched, mut sums, mut totals] = [(); 3].map(|()| self.no_traffic());
        let num_pipelines = self.arrangement.pipelines.len() as f64;
        let mut copying_s = 0.0_f64;
        for rank in self.ranks() {
            let workload = self.arrangement.workload(rank);
            let [_, num_final] = num_sums(self.model, workload.shards);
            for (holders, bytes) in self.holders(&workload.sections) {
                fetched.add(holders.source_for(rank), rank, bytes);
                sums.add(rank, holders.owner, bytes * num_final as f64);
                if let Some(shadow) = holders
                    .shadow
                    .filter(|shadow| *shadow != rank || num_pipelines > 1.0)
                {
                    totals.add(holders.owner, shadow, bytes / num_pipelines);
                }
            }
            let share = parameters(self.model, &workload.sections) as f64
                / self.model.parameter_bytes().max(1) as f64;
            copying_s =
                copying_s.max(2.0 * self.timings.copy_s * share * self.oversubscription(rank));
        }
        let sending_s: f64 = [fetched, sums, totals]
            .iter()
            .map(|traffic| self.sending_s(traffic))
            .sum();
        copying_s + sending_s + self.resources.link.latency_s
    }

    fn per_section_s(&self) -> f64 {
        let link = self.resources.link;
        let size = self.speeds.len() as f64;
        let times = self.timings.sections.iter();
        let shard_s: f64 = times.map(|time| time.forward_s + time.backward_s).sum();
        let shards = |rank| self.arrangement.workload(rank).shards;
        let computing = self.ranks().map(|rank| {
            // Each gradient is flattened, the parameters are copied twice, and all sums are
            // scanned.
            let shards_s = f64::from(shards(rank).num_shards()) * (shard_s + self.timings.copy_s);
            (shards_s / self.speeds[rank.0 as usize] + 5.0 * self.timings.copy_s)
                * self.oversubscription(rank)
        });
        let fetching = (0..self.model.sections.len()).map(|section| {
            let mut fetched = self.no_traffic();
            for (holders, bytes) in self.holders(&(section..section + 1)) {
                self.ranks()
                    .for_each(|rank| fetched.add(holders.source_for(rank), rank, bytes));
            }
            2.0 * self.sending_s(&fetched) + 3.0 * link.latency_s
        });
        let num_vectors = 1.0
            + longest(
                self.ranks()
                    .map(|rank| num_sums(self.model, shards(rank))[1] as f64),
            );
        let reduced_bytes = num_vectors * self.model.parameter_bytes() as f64 * (size - 1.0) / size;
        longest(computing) + fetching.sum::<f64>() + reduced_bytes / link.bytes_per_s
    }
}
