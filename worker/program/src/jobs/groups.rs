//! The job file keys for replica groups, and their validation.

use muster_cluster::job::spec::MAX_SHARDS;
use muster_cluster::job::{Affects, GroupSpec, Key, Kind, Resolved};

use super::LOCATION_PATH;
use super::numerics::MASTER_WEIGHTS_PATH;

pub(super) const KEYS: [Key; 4] = [
    Key::integer("group_size", 1, MAX_SHARDS as u64, "8")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Number of ranks in a replica group, for a muster.Run program that shards its model \
             (FSDP, tensor, pipeline or expert parallelism); default: each rank has the whole model.",
        ),
    Key::of("shadows", Kind::Flag, "true")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Whether a lone replica group keeps copies of its state in host memory, so that \
             a failure costs no step; default: true.",
        ),
    Key::of("elastic_group", Kind::Flag, "false")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Whether a lone FSDP group shrinks, down to workers.min, if a member cannot be \
             replaced; default: false.",
        ),
    Key::of("strict_reduction_order", Kind::Flag, "false")
        .optional()
        .affects(Affects::Nothing)
        .about(
            "Whether the job waits for other devices if no replica group sums in its original \
             order, so that results stay bitwise identical; default: false.",
        ),
];

/// The settings that replica groups do not support: the key, its values, and the reason.
const CONFLICTS: [(&str, &[&str], &str); 5] = [
    (
        MASTER_WEIGHTS_PATH,
        &["true"],
        "the program chooses the precision of its shards",
    ),
    (
        "workers.redundancy",
        &["shadow", "none"],
        "the program shards its own optimizer state",
    ),
    (LOCATION_PATH, &["host"], "the state stays in the program"),
    (
        "train.reduction",
        &["fast"],
        "groups always sum their gradients in the canonical order",
    ),
    (
        "workers.encrypt",
        &["true"],
        "members communicate over NCCL or gloo, which are not encrypted",
    ),
];

/// Returns the reason why replica groups do not support a setting, if they do not.
#[must_use]
pub fn group_conflict(path: &str, value: &str) -> Option<&'static str> {
    let mut conflicts = CONFLICTS.into_iter();
    let conflict = conflicts.find(|(key, values, _)| *key == path && values.contains(&value));
    conflict.map(|(.., reason)| reason)
}

/// Validates the keys of replica groups, and fills in the defaults that depend on them.
pub(super) fn resolve(resolved: &mut Resolved<'_>) {
    let Some(groups) = GroupSpec::from_table(&resolved.table) else {
        for (key, value) in [
            ("shadows", "false"),
            ("elastic_group", "true"),
            ("strict_reduction_order", "true"),
        ] {
            let path = format!("program.{key}");
            if resolved.table.get(&path) == Some(value) {
                let message = format!(
                    "{key} applies only to replica groups; set group_size, or remove {key}"
                );
                resolved.refuse(&path, message);
            }
        }
        return;
    };
    for (path, ..) in CONFLICTS {
        if let Some(reason) = resolved
            .table
            .get(path)
            .and_then(|value| group_conflict(path, value))
        {
            let message = format!("{path} conflicts with group_size, because {reason}; remove it");
            resolved.refuse(path, message);
        }
    }
    let number = |key: &str| resolved.table.optional::<u32>(key).ok().flatten();
    let min = number("workers.min").unwrap_or(1);
    let max = number("workers.max");
    let size = groups.size;
    if let Some(max) = max.filter(|max| groups.num_members(*max) != *max) {
        let message = format!(
            "max = {max} is not a multiple of group_size = {size}; set max = {}, or change group_size",
            max.next_multiple_of(size)
        );
        resolved.refuse("workers.max", message);
    } else {
        let min = min.next_multiple_of(groups.size_in(min));
        resolved.table.set("workers.min", min, Affects::Nothing);
    }
}
