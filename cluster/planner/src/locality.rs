//! Keeps the ranks of a job on one machine, or else in one rack, where that is possible.

use std::collections::BTreeMap;

use muster_cluster::state::Node;

/// The worker label that names a rack.
const RACK_LABEL: &str = "rack";

/// Returns the rack of a worker, if it has one.
pub(super) fn rack(node: &Node) -> Option<&str> {
    node.labels.get(RACK_LABEL).map(String::as_str)
}

/// Moves the workers of the smallest machine or rack that has `num_ranks` free devices to the
/// front. Changes nothing if the first workers are already that close together. `describe` returns
/// a worker's node and its number of free devices.
pub(super) fn pack<'a, T>(
    workers: &mut [T],
    num_ranks: u32,
    describe: impl Fn(&T) -> (&'a Node, u32),
) {
    let domains: [fn(&Node) -> Option<&str>; 2] = [|node| Some(&node.host), rack];
    for domain_of in domains {
        let nodes = || workers.iter().map(&describe);
        let first = nodes().next().and_then(|(node, _)| domain_of(node));
        let leading = nodes().take_while(|(node, _)| first.is_some() && domain_of(node) == first);
        if leading.map(|(_, free)| u64::from(free)).sum::<u64>() >= u64::from(num_ranks) {
            return;
        }
        let mut sizes: BTreeMap<&str, u32> = BTreeMap::new();
        for (node, num_free) in nodes() {
            if let Some(domain) = domain_of(node) {
                let size = sizes.entry(domain).or_default();
                *size = size.saturating_add(num_free);
            }
        }
        let fitting = sizes.into_iter().filter(|(_, size)| *size >= num_ranks);
        if let Some((best, _)) = fitting.min_by_key(|(_, size)| *size) {
            workers.sort_by_key(|worker| domain_of(describe(worker).0) != Some(best));
            return;
        }
    }
}
