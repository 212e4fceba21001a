//! Refuses the requests for which a local run would wait forever.

use muster_cluster::job::Resources;
use muster_cluster::quantity::{format_cpus, format_memory};
use muster_worker::memory::Memory;

use crate::output::WORKER_NAME_PREFIX;

/// Checks that each of the run's `num_workers` on this machine can start a rank.
///
/// # Errors
/// Returns the first request that cannot be met, with a suggested fix.
pub(crate) fn check(wanted: &Resources, num_workers: u32, num_machines: u32) -> Result<(), String> {
    let num_cpus = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let total_bytes = || Memory::of_this_process().total_bytes.unwrap_or_default();
    let is_own =
        |name: &str| (0..num_workers).any(|index| name == format!("{WORKER_NAME_PREFIX}{index}"));
    let (problem, setting) = if let Some(gpus @ 2..) = wanted.gpus {
        let problem = format!("gpus is {gpus}, but a local run gives each rank one GPU");
        (problem, "gpus=1".to_owned())
    } else if let Some(millicpus) = wanted.millicpus.filter(|it| *it > num_cpus * 1000) {
        let cpus = format_cpus(millicpus);
        let problem = format!("cpus is {cpus}, but this machine has {num_cpus}");
        (problem, format!("cpus={num_cpus}"))
    } else if let Some(bytes) = wanted.memory_bytes.filter(|it| *it > total_bytes()) {
        let memory = format_memory(bytes);
        let total = format_memory(total_bytes());
        let problem = format!("memory is {memory}, but this machine has {total}");
        (problem, format!("memory={total}"))
    } else if wanted.single_machine && num_machines > 1 {
        let problem = "single_machine is true, but this run has several nodes".to_owned();
        (problem, "single_machine=false".to_owned())
    } else if let Some(name) = wanted.exclude.iter().find(|name| is_own(name.as_str())) {
        let problem = format!("exclude lists {name}, which is a worker of this run");
        (problem, "exclude='[]'".to_owned())
    } else {
        return Ok(());
    };
    Err(format!(
        "workers.{problem}; pass --set workers.{setting}, or use `muster submit` with a cluster"
    ))
}

#[cfg(test)]
mod tests {
    use muster_cluster::WorkerName;

    use super::*;

    #[test]
    fn impossible_requests_are_refused_in_turn() {
        let mut wanted = Resources {
            millicpus: Some(100_000_000),
            memory_bytes: Some(1 << 50),
            gpus: Some(2),
            single_machine: true,
            per_node: false,
            exclude: [WorkerName::new("worker-1").unwrap()].into(),
        };
        let error = |wanted: &Resources, num_machines| check(wanted, 2, num_machines).unwrap_err();
        assert!(error(&wanted, 1).starts_with("workers.gpus is 2"));
        wanted.gpus = Some(1);
        assert!(error(&wanted, 1).starts_with("workers.cpus is 100000"));
        wanted.millicpus = Some(1_000);
        assert!(error(&wanted, 1).starts_with("workers.memory"));
        wanted.memory_bytes = Some(1 << 20);
        assert!(error(&wanted, 2).starts_with("workers.single_machine"));
        assert!(error(&wanted, 1).starts_with("workers.exclude"));
        assert_eq!(check(&wanted, 1, 1), Ok(()));
    }
}
