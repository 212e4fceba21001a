//! How many ranks on processors this machine has memory for. A rank that is killed for want of
//! memory costs more than a rank that is not started.

use muster_cluster::job::JobSpec;
use muster_worker::memory::Memory;

/// As many of `wanted` ranks as fit into the available memory, but at least the job's minimum and
/// one; with a warning for the user where not all fit.
pub(crate) fn limit_by_memory(
    spec: &JobSpec,
    wanted: u32,
    memory: &Memory,
) -> (u32, Option<String>) {
    let needed = muster_models::rank_bytes(spec);
    let Some(available) = memory.available_bytes else {
        return (wanted, None);
    };
    let room = u32::try_from(available / needed.max(1)).unwrap_or(u32::MAX);
    let least = spec.workers.min.clamp(1, wanted.max(1));
    let number = wanted.min(room).max(least);
    let mib = |bytes: u64| format!("{} MiB", bytes >> 20);
    let remark = (room < wanted).then(|| {
        let ranks = if number == 1 { "rank" } else { "ranks" };
        format!(
            "memory is short: a rank of this job needs about {}, and {} are free; trains with {number} {ranks}",
            mib(needed),
            mib(available),
        )
    });
    (number, remark)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use muster_cluster::job::JobDraft;

    use super::*;

    #[test]
    fn a_run_has_no_more_ranks_than_there_is_memory_for() {
        let text = include_str!("../../../examples/digits/job.toml");
        let schema = muster_models::schema();
        let draft = JobDraft::parse(schema, text, "job.toml", "digits", &[]).unwrap();
        let mut spec = muster_models::check(&draft, Path::new("/"), "d1be57").unwrap();
        let each = muster_models::rank_bytes(&spec);
        let free = |bytes: u64| Memory {
            available_bytes: Some(bytes),
            ..Memory::default()
        };
        assert_eq!(limit_by_memory(&spec, 4, &free(100 * each)), (4, None));
        assert_eq!(
            limit_by_memory(&spec, 4, &Memory::default()),
            (4, None),
            "nobody knows"
        );
        let (number, remark) = limit_by_memory(&spec, 4, &free(2 * each + 1));
        assert_eq!(number, 2);
        assert!(remark.unwrap().ends_with("trains with 2 ranks"));
        assert_eq!(limit_by_memory(&spec, 4, &free(0)).0, 1);
        spec.workers.min = 3;
        assert_eq!(
            limit_by_memory(&spec, 4, &free(0)).0,
            3,
            "it does not run with fewer"
        );
    }
}
