//! The keys of scripts that start their own processes, or whose ranks have different roles.

use muster_cluster::job::{Resolved, keys};

/// Refuses the keys that contradict these, and removes the defaults that do not apply.
pub(super) fn resolve(resolved: &mut Resolved<'_>, has_shards: bool) {
    for path in [keys::workers::PER_NODE, keys::program::UNTIL_RANK_0_EXITS] {
        if has_shards && resolved.table.get(path) == Some("true") {
            let message = format!("{path} does not apply to muster.Run or --adapt; remove it");
            resolved.refuse(path, message);
        }
    }
    if has_shards || !resolved.table.is(keys::workers::PER_NODE, true) {
        return;
    }
    for path in [
        keys::program::ENV.path(),
        keys::program::HANG_TIMEOUT.path(),
        keys::program::PRELOAD.path(),
    ] {
        if resolved.table.get(path).is_some() {
            let message = format!(
                "{path} needs one process per rank, but workers.per_node starts one per machine; \
                 remove one of them"
            );
            resolved.refuse(path, message);
        }
    }
    if resolved.draft().value(keys::program::THREADS).is_none() {
        resolved.table.remove(keys::program::THREADS);
    }
}
