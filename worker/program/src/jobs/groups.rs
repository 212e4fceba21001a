//! The job file keys for replica groups, and their validation.

use muster_cluster::job::{Affects, GroupSpec, Resolved, keys};

/// The settings that replica groups do not support: the key, its values, and the reason.
const CONFLICTS: [(&str, &[&str], &str); 5] = [
    (
        keys::train::MASTER_WEIGHTS.path(),
        &["true"],
        "the program chooses the precision of its shards",
    ),
    (
        keys::workers::REDUNDANCY.path(),
        &["shadow", "none"],
        "the program shards its own optimizer state",
    ),
    (
        keys::program::STATE_LOCATION.path(),
        &["host"],
        "the state stays in the program",
    ),
    (
        keys::train::REDUCTION.path(),
        &["fast"],
        "groups always sum their gradients in the canonical order",
    ),
    (
        keys::workers::ENCRYPT.path(),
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
        for (path, value) in [
            (keys::program::SHADOWS, false),
            (keys::program::ELASTIC_GROUP, true),
            (keys::program::STRICT_REDUCTION_ORDER, true),
        ] {
            if resolved.table.is(path, value) {
                let key = path.key.name;
                let message = format!(
                    "{key} applies only to replica groups; set group_size, or remove {key}"
                );
                resolved.refuse(path, message);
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
    let min = resolved.table.value(keys::workers::MIN).unwrap_or(1);
    let max = resolved.table.value(keys::workers::MAX).ok();
    let size = groups.size;
    if let Some(max) = max.filter(|max| groups.num_members(*max) != *max) {
        let message = format!(
            "max = {max} is not a multiple of group_size = {size}; set max = {}, or change group_size",
            max.next_multiple_of(size)
        );
        resolved.refuse(keys::workers::MAX, message);
    } else {
        let min = min.next_multiple_of(groups.size_in(min));
        resolved
            .table
            .set(keys::workers::MIN, min, Affects::Nothing);
    }
}
