//! Decides when a healthy world of replica groups gains or loses ranks.
//!
//! Groups join and leave at a step boundary, as long as one that has the state stays. Otherwise the
//! job is suspended, and resumes from a checkpoint.

use muster_cluster::state::{Phase, World};
use muster_cluster::text::format_count;

use super::capacity::{Sizes, is_leaving};
use crate::observed_world::ObservedWorld;
use crate::rank_status::{RankStatus, RunningJob};
use crate::relocation;
use crate::verdict::{CloseDirective, Verdict};

/// The time after which a job whose groups are all excluded is placed again.
const FIRST_RETRY_DELAY_MS: u64 = 10_000;

/// The number of times that this delay doubles while the job stays at one step.
const MAX_RETRY_DOUBLINGS: usize = 6;

/// The way in which a world changes, with the reason.
enum Change {
    Pause(String),
    Suspend(String),
}

/// Decides whether a world in which nothing has failed continues.
pub(crate) fn decide(
    running: &RunningJob<'_>,
    world: &World,
    statuses: &[RankStatus<'_>],
    sizes: Sizes,
) -> Verdict {
    // A rank on a disconnected worker cannot report its state, so a change would drop that rank.
    let can_change = running.job.phase == Phase::Running
        && statuses
            .iter()
            .all(|status| matches!(status, RankStatus::Alive));
    let observed = running.observed_world.filter(|_| can_change);
    match observed.and_then(|observed| find_change(running, world, observed, sizes)) {
        None => Verdict::Healthy,
        Some(Change::Pause(reason)) => Verdict::Close(CloseDirective::AfterStep(reason), None),
        Some(Change::Suspend(reason)) => {
            let purpose = format!("to a new replica group: {reason}");
            relocation::suspend(running, &purpose).map_or(Verdict::Healthy, Verdict::Recover)
        }
    }
}

fn find_change(
    running: &RunningJob<'_>,
    world: &World,
    observed: &ObservedWorld,
    sizes: Sizes,
) -> Option<Change> {
    let num_ranks = world.ranks.len();
    let ready = running.ready_standbys();
    let leaving: Vec<_> = world
        .ranks
        .iter()
        .filter(|rank| is_leaving(running, rank))
        .collect();
    if let Some(first) = leaving.first()
        && num_ranks - leaving.len() + ready.len() >= sizes.min
    {
        let reason = if running.is_preempted(first.process) {
            scaling_reason(running, sizes)
        } else {
            running.leave_reason(&first.location.worker)
        };
        let groups = (0u32..).zip(world.ranks.chunks_exact(sizes.group));
        let mut staying = groups
            .filter(|(_, ranks)| !ranks.iter().any(|rank| is_leaving(running, rank)))
            .filter(|(group, _)| !observed.excluded_groups.contains(group))
            .peekable();
        if staying.peek().is_none() {
            return Some(Change::Suspend(reason));
        }
        let keeps_state = staying.any(|(group, _)| observed.active_groups.contains(&group));
        return keeps_state.then_some(Change::Pause(reason));
    }
    if sizes.max < sizes.group {
        return Some(Change::Suspend(scaling_reason(running, sizes)));
    }
    if observed.excluded_groups.len() == (num_ranks / sizes.group).max(1) {
        return retry_placement(running, world, observed);
    }
    // A world that closes before any group has the state may have to start over.
    if observed.active_groups.is_empty() {
        return None;
    }
    if num_ranks > sizes.max {
        return Some(Change::Pause(scaling_reason(running, sizes)));
    }
    let standbys = &running.job.standbys;
    if sizes.num_members(num_ranks + ready.len()) > sizes.num_members(num_ranks) {
        let reason = format!("{} is ready to join", standbys[ready.first()?].worker);
        if sizes.group == sizes.full_group() {
            return Some(Change::Pause(reason));
        }
        // An elastic group restarts in order to grow, so it takes all of its new members at once.
        let has_all =
            ready.len() == standbys.len() || num_ranks + ready.len() >= sizes.full_group();
        return (has_all && observed.progressed).then_some(Change::Pause(reason));
    }
    // By the first step, the job has started any standbys that can complete a group.
    let num_idle = num_ranks % sizes.group;
    (num_idle > 0 && standbys.is_empty() && observed.progressed).then(|| {
        let ranks = format_count(num_idle as u64, "idle rank");
        Change::Pause(format!(
            "releasing {ranks}, because too few devices are free for another group"
        ))
    })
}

/// Gives up devices on which no group may train. Only running programs can tell their order of
/// summation, so the job must try again to find suitable ones.
fn retry_placement(
    running: &RunningJob<'_>,
    world: &World,
    observed: &ObservedWorld,
) -> Option<Change> {
    let earlier = running
        .job
        .ledger
        .iter()
        .rev()
        .skip(1)
        .take(MAX_RETRY_DOUBLINGS);
    let num_attempts = earlier
        .take_while(|entry| entry.first_step == world.first_step)
        .count();
    let due_ms = observed.groups_reported_ms + (FIRST_RETRY_DELAY_MS << num_attempts);
    let reason = "its devices sum in another order, and program.strict_reduction_order is set";
    (running.now_ms >= due_ms).then(|| Change::Suspend(reason.to_owned()))
}

fn scaling_reason(running: &RunningJob<'_>, sizes: Sizes) -> String {
    let ranks = format_count(sizes.max as u64, "rank");
    let cause = running.limit.map_or("", |limit| limit.cause);
    format!("scaling down to {ranks} {cause}")
        .trim_end()
        .to_owned()
}
