//! The inputs of a replay that a trace does not record: costs, time limits, elasticity and quotas.

use std::collections::BTreeMap;

use muster_cluster::splitmix::{GOLDEN_GAMMA, mix};

use super::trace::TraceJob;

/// Every scheduler runs at multiples of this interval. A freed GPU is idle until then.
pub(super) const INTERVAL_S: u64 = 60;
/// The time for which a job holds its GPUs without computing after each start or restart.
pub(super) const START_S: u64 = 60;
/// The time for which all ranks of a job pause when it shrinks or grows.
pub(super) const RESIZE_S: u64 = 60;
/// The time for which a suspended job holds its GPUs to write a checkpoint.
pub(super) const SUSPEND_S: u64 = 60;
/// The computing time between periodic checkpoints, which cost nothing.
pub(super) const CHECKPOINT_INTERVAL_S: u64 = 1_800;
/// The time for which a job runs before it can be suspended or killed.
pub(super) const MIN_RUN_S: u64 = 600;
pub(super) const GPUS_PER_MACHINE: u32 = 8;

/// Returns the time limit of a job whose smallest size is `min_gpus`: twice its run time at that
/// size.
pub(super) fn time_limit_s(job: &TraceJob, min_gpus: u32) -> u64 {
    2 * job.work().div_ceil(u64::from(min_gpus))
}

/// Returns the smallest size of the job at `index`: a quarter of its request if it is among the
/// `elastic_percent` of jobs that a hash selects.
pub(super) fn min_gpus(job: &TraceJob, index: usize, elastic_percent: u64) -> u32 {
    const SEED: u64 = 1;
    let hash = mix((SEED + index as u64).wrapping_mul(GOLDEN_GAMMA));
    if hash % 100 < elastic_percent {
        job.num_gpus.div_ceil(4)
    } else {
        job.num_gpus
    }
}

/// Divides the GPUs among the teams in proportion to their work in the trace, rounding down.
pub(super) fn quotas(trace: &[TraceJob], num_gpus: u32) -> BTreeMap<&str, u32> {
    let mut demands: BTreeMap<&str, u128> = BTreeMap::new();
    for job in trace {
        *demands.entry(&job.team).or_default() += u128::from(job.work());
    }
    let total: u128 = demands.values().sum();
    let quota = |(team, demand)| (team, (demand * u128::from(num_gpus) / total) as u32);
    demands.into_iter().map(quota).collect()
}
