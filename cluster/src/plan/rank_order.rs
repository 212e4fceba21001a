//! The numbering of a torchrun script's ranks. Scripts and libraries assume that the ranks of a
//! machine are consecutive, and that rank 0 stays on the machine that has its files.

use std::collections::BTreeMap;

use crate::ids::WorkerName;
use crate::state::{ClusterState, Job};

/// Orders the ranks of a script by machine. Machines are ordered by their lowest worker name. Does
/// nothing for other kinds of job.
pub(super) fn group_by_machine<T>(ranks: &mut [(&WorkerName, T)], job: &Job, state: &ClusterState) {
    if job.spec.restarts.is_none() {
        return;
    }
    let host = |worker: &WorkerName| state.nodes.get(worker).map(|node| &node.host);
    ranks.sort_by_key(|(worker, _)| *worker);
    let mut first_workers = BTreeMap::new();
    for (worker, _) in ranks.iter() {
        first_workers.entry(host(worker)).or_insert(*worker);
    }
    ranks.sort_by_key(|(worker, _)| first_workers[&host(worker)]);
}
