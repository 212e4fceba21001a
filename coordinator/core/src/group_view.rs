//! Describes the replica groups of a job to clients.

use muster_cluster::state::Job;
use muster_proto::v1;

use crate::ranks::WorldTracker;

/// Adds a rank's replica group to its view, or marks it as idle, if the job has groups.
pub(crate) fn with_group(
    mut view: v1::RankView,
    job: &Job,
    tracker: Option<&WorldTracker>,
) -> v1::RankView {
    let Some((groups, world)) = job.spec.groups().zip(job.world.as_ref()) else {
        return view;
    };
    let num_ranks = world.ranks.len() as u32;
    let size = groups.size_in(num_ranks);
    let index = view.rank / size;
    let observed = tracker.map(|tracker| &tracker.observed);
    let is_excluded = observed.is_some_and(|observed| observed.excluded_groups.contains(&index));
    if view.rank < groups.num_members(num_ranks) && !is_excluded {
        view.group = Some(v1::GroupMember {
            index,
            position: view.rank % size,
            is_training: observed.is_some_and(|observed| {
                observed.active_groups.contains(&index) && observed.closing_since_ms.is_none()
            }),
        });
    } else if matches!(view.state.as_str(), "ready" | "running") {
        "idle".clone_into(&mut view.state);
    }
    view
}
