//! The job file key that makes a framework's own trainer fault tolerant. See ADR 61.

use muster_cluster::job::{JobSpec, Key, Kind, Resolved, Table, source};

/// The path of the key that `--adapt` sets.
pub const ADAPT_PATH: &str = "program.adapt";

pub(super) const KEY: Key = Key::of("adapt", Kind::Flag, "true").optional().about(
    "Make the program's Transformers, TRL, Sentence Transformers or Lightning trainer fault \
     tolerant without changing its code, with the global batch of train.logical_shards processes \
     or else of the first submission's ranks; default: false.",
);

/// Whether a job has `program.adapt`.
#[must_use]
pub fn is_adapted(table: &Table) -> bool {
    table.get(ADAPT_PATH) == Some("true")
}

/// Whether a job's program sees one process for each shard, rather than no process group.
pub(crate) fn shows_processes(table: &Table) -> bool {
    is_adapted(table) && table.source_value(source::SHOWS_PROCESSES).is_some()
}

/// Records that an adapted job shows its processes. That can change what a program trains, so jobs
/// from before this default continue without it.
#[must_use]
pub fn with_process_view_of_new_job(spec: JobSpec) -> JobSpec {
    let value = is_adapted(spec.table()).then_some("true");
    spec.with_source_value(source::SHOWS_PROCESSES, value)
}

/// Validates the key.
pub(super) fn resolve(resolved: &mut Resolved<'_>) {
    let table = &mut resolved.table;
    if !is_adapted(table) {
        // `adapt = false` describes the same job as no key.
        table.remove(ADAPT_PATH);
        return;
    }
    if table.get("program.env").is_some() {
        let message = "adapt applies only to PyTorch trainers; remove adapt or env";
        resolved.refuse(ADAPT_PATH, message);
    }
}
