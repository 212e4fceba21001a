//! Queue benchmarks. They call the planner directly, and start no processes.
//!
//! `comparison` replays a job `trace` under fixed `assumptions`. `replay` simulates the cluster for
//! the real `planner` and for the `baselines`. `passes` times the planner on a large cluster. Both
//! benchmarks keep the real cluster state in a `control_plane`.

mod assumptions;
mod baselines;
mod comparison;
mod control_plane;
mod passes;
mod planner;
mod replay;
#[cfg(test)]
mod tests;
mod trace;

pub(crate) use passes::run as time_passes;

const DEFAULT_CLUSTER_SIZES: [u32; 2] = [1_300, 1_600];

/// Replays a trace. The arguments are its path and any numbers of GPUs. Returns `None` if they are
/// invalid.
pub(crate) fn replay_trace(arguments: &[&str]) -> Option<Result<String, String>> {
    let (path, sizes) = arguments.split_first()?;
    let size = |text: &&str| text.parse::<u16>().ok().filter(|size| *size > 0);
    let sizes = sizes.iter().map(|text| size(text).map(u32::from));
    let mut sizes = sizes.collect::<Option<Vec<u32>>>()?;
    if sizes.is_empty() {
        sizes.extend(DEFAULT_CLUSTER_SIZES);
    }
    Some(comparison::run(path, &sizes))
}
