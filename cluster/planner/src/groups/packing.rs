//! Orders devices so that a replica group spans as few machines and workers as possible.

use std::collections::BTreeMap;

use muster_cluster::ids::WorkerName;
use muster_cluster::state::ClusterState;

/// Returns the devices with the whole groups of each machine first. The machines keep their order.
pub(crate) fn pack<'a, T>(
    devices: Vec<(&'a WorkerName, T)>,
    group_size: usize,
    state: &ClusterState,
) -> Vec<(&'a WorkerName, T)> {
    let machines = split_by(devices, |(worker, _)| {
        state.nodes.get(*worker).map(|node| &node.host)
    });
    let machines = machines
        .into_iter()
        .map(|devices| whole_groups_first(split_by(devices, |(worker, _)| *worker), group_size));
    whole_groups_first(machines.collect(), group_size)
}

/// Splits items by a key, in the order in which the keys first occur.
fn split_by<T, K: Ord>(items: Vec<T>, key: impl Fn(&T) -> K) -> Vec<Vec<T>> {
    let mut indices = BTreeMap::new();
    let mut parts = Vec::new();
    for item in items {
        let index = *indices.entry(key(&item)).or_insert_with(|| {
            parts.push(Vec::new());
            parts.len() - 1
        });
        parts[index].push(item);
    }
    parts
}

fn whole_groups_first<T>(parts: Vec<Vec<T>>, group_size: usize) -> Vec<T> {
    let mut ordered = Vec::new();
    let mut remainders = Vec::new();
    for mut part in parts {
        remainders.extend(part.split_off(part.len() - part.len() % group_size));
        ordered.extend(part);
    }
    ordered.extend(remainders);
    ordered
}
