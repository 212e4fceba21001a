//! Formats the requests of a job, and the allocation of the workers' CPUs, memory and GPUs.

use muster_cluster::quantity::{format_cpus, format_memory};
use muster_proto::convert::resources_from_proto;
use muster_proto::v1;

/// The titles of [`allocation_rows`].
pub(crate) const ALLOCATION_HEADER: [&str; 3] = ["WORKER", "CPUS ALLOCATED", "MEMORY ALLOCATED"];

/// Returns the line of `muster show` with a job's requests and restrictions, if it has any.
pub(crate) fn requests(job: &v1::JobView) -> Option<String> {
    let resources = resources_from_proto(job.queue.as_ref()?.resources.as_ref()?).ok()?;
    let mut parts = Vec::new();
    if resources.has_requests() {
        parts.push(format!("{} per rank", resources.describe_requests()));
    }
    if resources.single_machine {
        parts.push("a single machine".to_owned());
    }
    if resources.per_node {
        parts.push("one rank per machine".to_owned());
    }
    if !resources.exclude.is_empty() {
        let names: Vec<String> = resources.exclude.iter().map(ToString::to_string).collect();
        parts.push(format!("not on {}", names.join(", ")));
    }
    Some(format!("requests: {}", parts.join("; ")))
}

/// Returns one row for each worker that reports its capacity.
pub(crate) fn allocation_rows(nodes: &[v1::NodeView]) -> Vec<Vec<String>> {
    let row = |node: &v1::NodeView| {
        let total = node.capacity?;
        let used = node.allocated.unwrap_or_default();
        Some(vec![
            node.worker.clone(),
            [used.millicpus, total.millicpus].map(format_cpus).join("/"),
            [used.memory_bytes, total.memory_bytes]
                .map(format_memory)
                .join("/"),
        ])
    };
    nodes.iter().filter_map(row).collect()
}

/// Returns one row for each GPU of a worker.
pub(crate) fn gpu_rows(node: &v1::NodeView) -> impl Iterator<Item = Vec<String>> {
    node.gpus.iter().map(|view| {
        let gpu = view.gpu.clone().unwrap_or_default();
        #[expect(clippy::cast_precision_loss, reason = "one digit is shown")]
        let gigabytes = gpu.memory_bytes as f64 / 1e9;
        let job = match view.job.as_str() {
            _ if !gpu.fault.is_empty() => "faulty",
            "" if gpu.programs_only => "free (programs only)",
            "" => "free",
            job => job,
        };
        vec![
            node.worker.clone(),
            format!("cuda:{}", gpu.index),
            gpu.name,
            format!("{gigabytes:.1} GB"),
            job.to_owned(),
        ]
    })
}

/// Formats the peak memory of each rank, or its range if there are many ranks.
pub(crate) fn peak_memory(bytes: &[u64]) -> String {
    const MAX_LISTED_RANKS: usize = 8;
    let mib = |bytes: &u64| (bytes >> 20).to_string();
    match (bytes.iter().min(), bytes.iter().max()) {
        (Some(min), Some(max)) if bytes.len() > MAX_LISTED_RANKS => {
            let num = bytes.len();
            let min = mib(min);
            let max = mib(max);
            format!("peak {min} to {max} MiB across {num} ranks")
        }
        _ => {
            let per_rank: Vec<String> = bytes.iter().map(mib).collect();
            format!("peak {} MiB per rank", per_rank.join(", "))
        }
    }
}

/// Describes the memory that the ranks of a finished built-in model have used. A program is a
/// separate process, whose memory is not measured.
pub(crate) fn memory_use(job: &v1::JobView) -> Option<String> {
    let bytes = &job.outcome.as_ref()?.peak_memory_bytes;
    let is_built_in = job.revisions.last()?.command.is_empty();
    (is_built_in && !bytes.is_empty()).then(|| format!("memory: {}", peak_memory(bytes)))
}
