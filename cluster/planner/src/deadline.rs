//! Determines when a plan can change although neither the state nor the observations do. The leader
//! runs no planning pass before then, so every rule that reads the time must be covered here.

use muster_cluster::Timeouts;
use muster_cluster::state::Phase;

use super::observed::Observed;
use super::pass::Plan;
use super::queue::{Decision, QueueStatus, Schedule};

/// The time at which a plan may become outdated. Earlier variants compare as less.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Deadline {
    /// A backoff, a grace period or the decay of usage is running, so the leader plans periodically.
    #[default]
    Periodic,
    /// A job reaches its time limit at this log timestamp.
    At(u64),
    /// Only a change of the inputs can change the plan.
    Never,
}

/// Returns the deadline of a plan, whose `waits` need only include the jobs that have a world.
pub(super) fn next(
    plan: &Plan,
    schedule: &Schedule<'_>,
    observed: &Observed,
    (timeouts, now_ms): (Timeouts, u64),
) -> Deadline {
    let grace_ms = super::workers::reconnect_grace_ms(timeouts).max(timeouts.fallback_after_ms);
    let may_return = |since_ms: &u64| now_ms.saturating_sub(*since_ms) <= grace_ms;
    let has_timer = observed.silent_since_ms.values().any(may_return)
        || !plan.commands.is_empty()
        || !plan.closing.is_empty()
        || plan.waits.values().any(|wait| wait.waits_for_more_ranks)
        || !plan.imbalanced.is_empty();
    if has_timer {
        return Deadline::Periodic;
    }
    let deadlines = schedule.decisions.iter().map(|decision| {
        // Usage decays, and a job is protected from preemption only for a while.
        let is_contended = schedule.is_allotted && decision.status != QueueStatus::default();
        if is_contended {
            Deadline::Periodic
        } else if decision.job.has_world() {
            of_running_job(plan, schedule, decision, observed)
        } else {
            Deadline::Never
        }
    });
    deadlines.min().unwrap_or(Deadline::Never)
}

fn of_running_job(
    plan: &Plan,
    schedule: &Schedule<'_>,
    decision: &Decision<'_>,
    observed: &Observed,
) -> Deadline {
    let Decision { name, job, .. } = *decision;
    let num_ranks = job.world.as_ref().map_or(0, |world| world.ranks.len());
    let may_grow = schedule.is_allotted && num_ranks < job.spec.workers.max as usize;
    let is_backing_off = observed.worlds.get(name).is_some_and(|world| {
        !world.failures.is_empty()
            || world.standby_preempted_ms.is_some()
            || world.isolations.has_timer()
    });
    let has_timer = job.phase != Phase::Running
        || plan.waits.contains_key(name)
        || job.spec.groups().is_some()
        || may_grow
        || is_backing_off;
    if has_timer {
        return Deadline::Periodic;
    }
    let Some(limit_ms) = job.spec.queue.time_limit_ms else {
        return Deadline::Never;
    };
    let remaining_ms = limit_ms.saturating_sub(job.queue.run_ms(observed.wall_ms));
    Deadline::At(observed.wall_ms.saturating_add(remaining_ms))
}
