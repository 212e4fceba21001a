//! Tells the machines that may vanish with their disks from those that last.
//!
//! The machines of an autoscaler's pool are named `POOL-TAG-N`, where `TAG` is the start of the
//! cluster's id. They are temporary, and so is a worker with [`TEMPORARY_LABEL`].

use crate::state::Node;

/// The label that `muster worker --temporary` sets to `true`.
pub const TEMPORARY_LABEL: &str = "muster/temporary";

/// Returns the part of a cluster's id that the names of its pools' machines have.
#[must_use]
pub fn cluster_tag(cluster_id: &[u8]) -> String {
    let digits = cluster_id.iter().take(4).map(|byte| format!("{byte:02x}"));
    Vec::from_iter(digits).concat()
}

/// Returns the pool of a machine, if it is in one of the cluster with this tag.
#[must_use]
pub fn pool_of<'a>(machine: &'a str, cluster_tag: &str) -> Option<&'a str> {
    let (rest, number) = machine.rsplit_once('-')?;
    let (pool, tag) = rest.rsplit_once('-')?;
    (tag == cluster_tag && number.parse::<usize>().is_ok()).then_some(pool)
}

/// Whether a worker's machine may vanish with its disk.
#[must_use]
pub fn is_temporary(worker: &str, node: &Node, cluster_tag: &str) -> bool {
    let label = node.labels.get(TEMPORARY_LABEL);
    label.is_some_and(|value| value == "true") || pool_of(worker, cluster_tag).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_with_the_clusters_tag_belong_to_a_pool() {
        let tag = cluster_tag(&[0x0a, 0xbc, 0, 1, 2, 3]);
        assert_eq!(pool_of("spot-a-0abc0001-12", &tag), Some("spot-a"));
        for name in ["spot-0abc0002-1", "spot-0abc0001-x", "0abc0001-1", "gpu"] {
            assert_eq!(pool_of(name, &tag), None, "{name}");
        }
    }
}
