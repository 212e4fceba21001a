//! Turns the allocation at the end of a pass into an action and a reason for each job.

use super::allocation::{Allocation, Cause, Claimant, JobId, Occupant, Seat};
use super::decision::{Action, Allotment, Decision};
use super::service::{Obstacle, Queue};
use crate::plan::footprint;
use crate::quantity::format_duration_ms;
use crate::state::Eviction;
use crate::text::format_count;

/// Records the action of every job that competed for devices.
pub(super) fn record(allocation: &Allocation<'_>, queue: Queue, decisions: &mut [Decision<'_>]) {
    // Devices count towards a cap until their processes have left.
    let accounts = allocation.accounts.iter();
    let headroom = accounts.map(|account| account.cap.saturating_sub(account.num_occupied));
    let mut headroom: Vec<u32> = headroom.collect();
    let running = (0..allocation.jobs.len()).filter(|job| allocation.jobs[*job].has_world);
    for (id, obstacle) in running.map(|job| (job, None)).chain(queue) {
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
        if let Action::Allot(allotment) = &decision.action
            && allotment.limit < job.num_processes(job.max)
        {
            let reason = explain_limit(allocation, job, allotment);
            decision.status.limit = Some((allotment.limit, reason));
        }
    }
}

fn allot(allocation: &Allocation<'_>, id: JobId, headroom: &mut u32) -> Action {
    let job = &allocation.jobs[id];
    let account = &allocation.accounts[job.account];
    let held = || job.seats.iter().filter(|seat| seat.released.is_none());
    let free = || held().filter(|seat| seat.occupant == Occupant::Nobody);
    let num_added = (free().count() as u32).min(*headroom);
    *headroom -= num_added;
    let num_usable = held().filter_map(Seat::process).count() as u32 + num_added;
    if !job.has_world && num_usable < job.min {
        if allocation.needs_packing(id) {
            let requests = footprint::describe(&job.job.spec);
            return Action::Wait(format!(
                "waiting for other jobs to release resources{requests}"
            ));
        }
        let devices = format_count((job.min - num_usable).into(), "device");
        return Action::Wait(format!("waiting for other jobs to release {devices}"));
    }
    let mut groups: Vec<_> = free().filter_map(|seat| seat.group).collect();
    let group_limits = allocation.add_alternatives(id, &mut groups);
    groups.sort_unstable();
    groups.dedup();
    let released = job.seats.iter().filter(|seat| seat.released.is_some());
    let cause = job.seats.iter().find_map(|seat| seat.released);
    // A job below its minimum takes any device that becomes free, as far as its team's cap allows.
    let within_cap = (job.num_held).saturating_add(account.cap.saturating_sub(account.num_held));
    let limit = num_usable.max(job.min.min(within_cap));
    let ranks = job
        .seats
        .iter()
        .filter(|seat| matches!(seat.occupant, Occupant::Rank(_)));
    Action::Allot(Box::new(Allotment {
        limit: job.num_processes(limit),
        group_limits,
        is_full: limit as usize <= ranks.count(),
        leaving: released.filter_map(Seat::process).collect(),
        cause: cause.map(explain_cause).unwrap_or_default(),
        groups,
    }))
}

fn explain_cause(cause: Cause<'_>) -> String {
    match cause {
        Cause::Priority(job) => {
            format!("for job {}, which has a higher priority", job.anonymized())
        }
        Cause::FairShare(job) => format!("to give job {} its fair share", job.anonymized()),
        Cause::Quota(team) => format!("to return devices to the quota of team {team}"),
        Cause::Cap(team) => format!("because team {team} is above its cap"),
    }
}

fn explain_limit(allocation: &Allocation<'_>, job: &Claimant<'_>, allotment: &Allotment) -> String {
    let account = &allocation.accounts[job.account];
    if !allotment.cause.is_empty() {
        format!("limited {}", allotment.cause)
    } else if job.num_processes(job.num_held) > allotment.limit {
        "waiting for other jobs to release devices".to_owned()
    } else if account.num_held >= account.cap {
        format!("team {} is at its cap of {}", account.name, account.cap)
    } else if job.num_held >= job.num_wanted {
        "a script is resized only after min_run_time".to_owned()
    } else if footprint::needs_counts_per_worker(&job.job.spec) {
        format!(
            "there is no room for more ranks{}",
            footprint::describe(&job.job.spec)
        )
    } else {
        "the other devices are in use or reserved".to_owned()
    }
}

fn explain_obstacle(allocation: &Allocation<'_>, job: &Claimant<'_>, obstacle: Obstacle) -> String {
    match obstacle {
        Obstacle::Shortage { num_free }
            if allocation.is_per_worker() && footprint::needs_counts_per_worker(&job.job.spec) =>
        {
            format!(
                "waiting for resources: room for {}, {} needed{}",
                format_count(job.num_processes(num_free).into(), "rank"),
                job.num_processes(job.min),
                footprint::describe(&job.job.spec)
            )
        }
        Obstacle::Shortage { num_free } => {
            let noun = job.sets.first().map(|set| set.kind.noun());
            let noun = noun.unwrap_or_default();
            format!("waiting for {noun}: {num_free} free, {} needed", job.min)
        }
        Obstacle::Ahead(other) => {
            let other = allocation.jobs[other].name.anonymized();
            format!("waiting for job {other}, which is ahead in the queue")
        }
        Obstacle::MinRunTime => format!(
            "waiting until the jobs that it preempts have run for {} (min_run_time)",
            format_duration_ms(allocation.policy.min_run_ms)
        ),
        Obstacle::Cap => {
            let account = &allocation.accounts[job.account];
            format!(
                "waiting for team {} to have room under its cap of {}: {} in use, {} needed",
                account.name, account.cap, account.num_held, job.min
            )
        }
    }
}
