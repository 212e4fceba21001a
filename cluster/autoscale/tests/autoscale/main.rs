//! Tests of the autoscaler's decisions: single cases, and two seeded simulations.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod decisions;
mod pools_file;
mod simulation;
mod stored_results;
#[expect(dead_code, reason = "the other fixtures serve the planner")]
#[path = "../../../src/testing.rs"]
mod testing;

use muster_autoscale::{Autoscaler, Demand, Needs, Pool, Spending};
use muster_cluster::device::DeviceSpec;
use muster_cluster::job::Resources;
use muster_cluster::job::queue::Labels;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Starts an autoscaler for the cluster with the tag `c`.
fn autoscaler(pools: &[Pool]) -> Autoscaler {
    let pools = pools.iter().map(|pool| (pool.clone(), Spending::default()));
    Autoscaler::new(pools.collect(), "c")
}

/// Returns the demand of a queued CPU job.
fn demand(job: &str, ranks: std::ops::RangeInclusive<u32>) -> Demand {
    Demand {
        job: job.to_owned(),
        needs: Needs {
            device: DeviceSpec::Cpu,
            gpu_model: String::new(),
            labels: Labels::new(),
            resources: Resources::default(),
            class: None,
        },
        min_ranks: *ranks.start(),
        wanted_ranks: *ranks.end(),
        placed_ranks: 0,
        group_size: 1,
    }
}
