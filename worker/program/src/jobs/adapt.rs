//! The job file key that makes a framework's own trainer fault tolerant. See ADR 61.

use muster_cluster::job::{JobSpec, Resolved, Table, keys, source};

/// Whether a job has `program.adapt`.
#[must_use]
pub fn is_adapted(table: &Table) -> bool {
    table.is(keys::program::ADAPT, true)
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
        table.remove(keys::program::ADAPT);
        return;
    }
    if table.get(keys::program::ENV).is_some() {
        let message = "adapt applies only to PyTorch trainers; remove adapt or env";
        resolved.refuse(keys::program::ADAPT, message);
    }
}
