//! Checks that each machine's shards stay contiguous for a program that reduces on its devices, and
//! that renumbering its ranks preserves all other properties.

use std::collections::BTreeSet;

use muster_cluster::state::{ClusterState, Job, World};
use proptest::prelude::*;

use super::Cluster;
use super::random_events::events;
use crate::testing::{submit, worker};

/// Checks that the ranks of each machine are consecutive. Shards are always in the order of ranks.
pub(super) fn check(state: &ClusterState, job: &Job, world: &World) -> Result<(), TestCaseError> {
    if job.spec.has_resident_state() {
        let workers = world.ranks.iter().map(|rank| &rank.location.worker);
        let mut hosts: Vec<_> = workers.map(|worker| &state.nodes[worker].host).collect();
        hosts.dedup();
        prop_assert_eq!(hosts.iter().collect::<BTreeSet<_>>().len(), hosts.len());
    }
    Ok(())
}

proptest! {
    #[test]
    fn shards_of_a_machine_stay_contiguous(events in events(120), is_sharded in any::<bool>()) {
        let mut cluster = Cluster::default();
        for (name, host) in [("w0", "10.0.0.1"), ("w1", "10.0.0.2"), ("w2", "10.0.0.1")] {
            cluster.register_worker(worker(name), 11);
            let node = cluster.state.nodes.get_mut(&worker(name)).unwrap();
            (node.host, node.num_devices) = (host.to_owned(), 2);
        }
        let redundancy = if is_sharded { "workers.redundancy=shadow" } else { "workers.redundancy=full" };
        cluster.apply(submit("j0", &["workers.max=6", "program.state_location=device", redundancy]));
        for (kind, _, random) in events {
            cluster.run_to_quiescence()?;
            // These kinds are the events of a job's processes.
            cluster.on_event((18 + kind % 15, 0, random));
        }
    }
}
