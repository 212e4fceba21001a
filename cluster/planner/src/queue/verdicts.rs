//! Turns the allocation at the end of a pass into an action for each job.
//!
//! The allocation says which devices a job will have once all preempted processes have left. An
//! action covers only the devices that the job can use now.

use muster_cluster::state::Eviction;

use super::allocation::{Account, Allocation, Claimant, JobId, Occupant, Seat};
use super::decision::{Action, Allotment, Decision};
use super::reasons::{explain_cause, explain_limit, explain_obstacle, explain_pending_release};
use super::service::Queue;

/// Records the action of every job that competed for devices.
pub(super) fn record(allocation: &Allocation<'_>, queue: Queue, decisions: &mut [Decision<'_>]) {
    let mut headroom: Vec<u32> = allocation.accounts.iter().map(headroom_under_cap).collect();
    // Running jobs use their team's headroom before queued jobs do. They have no obstacle.
    let running = (0..allocation.jobs.len()).filter(|id| allocation.jobs[*id].has_world);
    let in_order = running.map(|id| (id, None)).chain(queue);
    for (id, obstacle) in in_order {
        let job = &allocation.jobs[id];
        let decision = &mut decisions[job.decision];
        decision.action = match (obstacle, job.suspended) {
            (Some(obstacle), _) => Action::Wait(explain_obstacle(allocation, job, obstacle)),
            (None, Some(cause)) if !job.has_world => {
                Action::Wait(format!("waiting {}", explain_cause(cause)))
            }
            (None, Some(cause)) => Action::Evict(Eviction {
                requeues: true,
                reason: format!("suspended {}", explain_cause(cause)),
            }),
            (None, None) => allot(allocation, id, &mut headroom[job.account]),
        };

        // Tell the user if the queue holds the job below `workers.max`.
        if let Action::Allot(allotment) = &decision.action
            && allotment.limit < job.num_processes(job.max)
            && let Some(reason) = explain_limit(allocation, job, allotment)
        {
            decision.status.limit = Some((allotment.limit, reason));
        }
    }
}

/// Returns the number of devices on which a team may start processes now. Devices count towards
/// its cap until their processes have left.
fn headroom_under_cap(account: &Account<'_>) -> u32 {
    account.cap.saturating_sub(account.num_occupied)
}

/// Returns the action of a job that has devices in the allocation. Subtracts the devices that it
/// may add from its team's `headroom`.
fn allot(allocation: &Allocation<'_>, id: JobId, headroom: &mut u32) -> Action {
    let job = &allocation.jobs[id];
    let account = &allocation.accounts[job.account];
    let held = || job.seats.iter().filter(|seat| seat.released.is_none());
    let free = || held().filter(|seat| seat.occupant == Occupant::Nobody);

    // Count the devices that the job can use now: those that it runs on, and free ones.
    let num_in_use = held().filter_map(Seat::process).count() as u32;
    let num_free = free().count() as u32;
    let num_added = num_free.min(*headroom);
    *headroom -= num_added;
    let num_usable = num_in_use + num_added;
    if !job.has_world && num_usable < job.min {
        let num_missing = job.min - num_usable;
        return Action::Wait(explain_pending_release(allocation, id, num_missing));
    }

    // A job below its minimum may also take any device that becomes free later.
    let device_limit = num_usable.max(min_devices_within_cap(job, account));

    // List the device groups in which it may start processes.
    let mut groups: Vec<_> = free().filter_map(|seat| seat.group).collect();
    let group_limits = allocation.add_alternatives(id, &mut groups);
    groups.sort_unstable();
    groups.dedup();

    // List the processes that must give up their devices.
    let released = job.seats.iter().filter(|seat| seat.released.is_some());
    let leaving = released.filter_map(Seat::process).collect();
    let cause = job.seats.iter().find_map(|seat| seat.released);

    Action::Allot(Box::new(Allotment {
        limit: job.num_processes(device_limit),
        leaving,
        cause: cause.map(explain_cause).unwrap_or_default(),
        is_full: num_rank_devices(job) >= device_limit as usize,
        groups,
        group_limits,
    }))
}

/// Returns the number of devices at `workers.min`, or as many as the team's cap leaves the job.
fn min_devices_within_cap(job: &Claimant<'_>, account: &Account<'_>) -> u32 {
    let num_left_to_team = account.cap.saturating_sub(account.num_held);
    let num_allowed = job.num_held.saturating_add(num_left_to_team);
    num_allowed.min(job.min)
}

/// Counts the devices that the job's ranks occupy, including those that it must release.
fn num_rank_devices(job: &Claimant<'_>) -> usize {
    job.seats
        .iter()
        .filter(|seat| matches!(seat.occupant, Occupant::Rank(_)))
        .count()
}
