//! Limits the number of CPU ranks to what fits in the available memory. An out-of-memory kill costs
//! more than starting fewer ranks.

use muster_cluster::job::JobSpec;
use muster_worker::memory::Memory;

/// Returns how many of the `requested` ranks fit in the available memory, but at least the job's
/// minimum and at least one. Also returns a warning if not all of them fit.
#[must_use]
pub fn limit_by_memory(spec: &JobSpec, requested: u32, memory: &Memory) -> (u32, Option<String>) {
    let needed_bytes = muster_models::estimate_rank_memory(spec);
    let Some(available) = memory.available_bytes else {
        return (requested, None);
    };
    let capacity = u32::try_from(available / needed_bytes.max(1)).unwrap_or(u32::MAX);
    let min_ranks = spec.workers.min.clamp(1, requested.max(1));
    let num_ranks = requested.min(capacity).max(min_ranks);
    let mib = |bytes: u64| format!("{} MiB", bytes >> 20);
    let warning = (capacity < requested).then(|| {
        let ranks = if num_ranks == 1 { "rank" } else { "ranks" };
        format!(
            "low memory: each rank needs about {}, but only {} are free; training with \
             {num_ranks} {ranks}",
            mib(needed_bytes),
            mib(available),
        )
    });
    (num_ranks, warning)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use muster_cluster::job::JobDraft;

    use super::*;

    #[test]
    fn rank_count_is_limited_by_memory() {
        let text = include_str!("../../../examples/digits/job.toml");
        let schema = muster_models::schema();
        let draft = JobDraft::parse(schema, text, "job.toml", "digits", &[]).unwrap();
        let mut spec = muster_models::check(&draft, Path::new("/"), "d1be57").unwrap();
        let rank_bytes = muster_models::estimate_rank_memory(&spec);
        let free = |bytes: u64| Memory {
            available_bytes: Some(bytes),
            ..Memory::default()
        };
        assert_eq!(
            limit_by_memory(&spec, 4, &free(100 * rank_bytes)),
            (4, None)
        );
        assert_eq!(
            limit_by_memory(&spec, 4, &Memory::default()),
            (4, None),
            "unknown memory imposes no limit"
        );
        let (num_ranks, warning) = limit_by_memory(&spec, 4, &free(2 * rank_bytes + 1));
        assert_eq!(num_ranks, 2);
        assert!(warning.unwrap().ends_with("training with 2 ranks"));
        assert_eq!(limit_by_memory(&spec, 4, &free(0)).0, 1);
        spec.workers.min = 3;
        assert_eq!(
            limit_by_memory(&spec, 4, &free(0)).0,
            3,
            "workers.min is a lower bound"
        );
    }
}
