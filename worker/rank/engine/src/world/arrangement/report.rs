//! Reports the chosen arrangement, and the number of ranks that the model needs, to the coordinator.

use muster_cluster::partition::{Choice, Model, Timings, WorldResources};
use muster_proto::v1;
use v1::rank_report::Report;

use crate::process::Process;

/// Reports an arrangement to the coordinator, unless a newer world has been assigned.
pub(crate) fn report_arrangement<P: Process>(
    process: &P,
    generation: u64,
    arrangement: v1::Arrangement,
) {
    process.update(|control| {
        if control.key().generation == generation {
            control.report(Report::Arrangement(arrangement));
        }
    });
}

/// Builds the minimal report that every rank sends, since any of them may be the only survivor.
pub(crate) fn min_ranks_report(fewest_ranks: u32) -> v1::Arrangement {
    v1::Arrangement {
        fewest_ranks,
        ..v1::Arrangement::default()
    }
}

/// Builds the report of rank 0, which also describes the work and memory of every rank.
pub(super) fn full_report(
    choice: &Choice,
    model: &Model,
    timings: &Timings,
    resources: &WorldResources,
    fewest_ranks: u32,
) -> v1::Arrangement {
    let best = &choice.best;
    let workloads = best
        .arrangement
        .workloads
        .iter()
        .zip(&best.memory_estimates)
        .zip(&resources.ranks);
    let workloads = workloads.map(|((workload, estimate), rank)| v1::Field {
        sections: model.names(&workload.sections),
        shards_start: workload.shards.start,
        shards_end: workload.shards.end,
        share: timings.share(&workload.sections),
        need_bytes: estimate.host_bytes,
        room_bytes: rank.memory_limit.host_bytes,
    });
    v1::Arrangement {
        name: best.arrangement.to_string(),
        reason: choice.reason(resources),
        fields: workloads.collect(),
        fewest_ranks,
        step_ms: best.step_s * 1e3,
    }
}
