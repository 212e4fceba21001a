//! The keys of scripts that start their own processes, or whose ranks have different roles.

use muster_cluster::job::resources::PER_NODE_PATH;
use muster_cluster::job::{Affects, Key, Kind, Resolved};

pub(crate) const UNTIL_FIRST_PATH: &str = "program.until_rank_0_exits";

pub(super) const KEYS: [Key; 1] = [Key::of("until_rank_0_exits", Kind::Flag, "true")
    .optional()
    .affects(Affects::Nothing)
    .about("Stop a script's other ranks once rank 0 has succeeded; default: false.")];

/// Refuses the keys that contradict these, and removes the defaults that do not apply.
pub(super) fn resolve(resolved: &mut Resolved<'_>, has_shards: bool) {
    for path in [PER_NODE_PATH, UNTIL_FIRST_PATH] {
        if has_shards && resolved.table.get(path) == Some("true") {
            let message = format!("{path} does not apply to muster.Run or --adapt; remove it");
            resolved.refuse(path, message);
        }
    }
    if has_shards || resolved.table.get(PER_NODE_PATH) != Some("true") {
        return;
    }
    for path in ["program.env", "program.hang_timeout", "program.preload"] {
        if resolved.table.get(path).is_some() {
            let message = format!(
                "{path} needs one process per rank, but {PER_NODE_PATH} starts one per machine; \
                 remove one of them"
            );
            resolved.refuse(path, message);
        }
    }
    if resolved.draft().value("program.threads").is_none() {
        resolved.table.remove("program.threads");
    }
}
