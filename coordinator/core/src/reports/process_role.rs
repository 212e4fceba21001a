//! Identifies the process that a worker's message refers to, as a rank or a standby of its job.

use muster_cluster::ids::{JobName, ProcessId, RankId, WorkerName};
use muster_cluster::state::ClusterState;
use muster_proto::{convert, v1};

use crate::links::{Links, Session};

/// The role of a process in its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessRole {
    /// A rank of the job's latest world.
    Rank(RankId),
    /// A process waiting to join a world.
    Standby,
}

/// Returns the job, worker and role of a process, if the stream is that of its worker.
pub(super) fn find_role(
    state: &ClusterState,
    links: &Links,
    session: Session,
    key: &v1::RankKey,
) -> Option<(JobName, WorkerName, ProcessRole)> {
    let name = convert::job_name(&key.job).ok()?;
    let job = state.jobs.get(&name)?;
    let world = job.world.as_ref()?;
    let link = links.get(session)?;
    let process = ProcessId(key.process);
    let ranks = (0u32..).map(RankId).zip(&world.ranks);
    let mut ranks = ranks.filter(|(_, placement)| placement.process == process);
    let (role, location) = match (ranks.next(), job.standbys.get(&process)) {
        (Some((rank, placement)), _) => (ProcessRole::Rank(rank), &placement.location),
        (None, Some(location)) => (ProcessRole::Standby, location),
        (None, None) => return None,
    };
    let is_from_assigned_worker =
        location.worker == link.worker && location.incarnation == link.node.incarnation;
    (is_from_assigned_worker && key.history == job.history.0)
        .then(|| (name, link.worker.clone(), role))
}
