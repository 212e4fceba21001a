//! The messages that tell users why the queue delays, limits or suspends a job.

use muster_cluster::quantity::format_duration_ms;
use muster_cluster::text::format_count;

use super::allocation::{Allocation, Cause, Claimant, JobId};
use super::decision::Allotment;
use super::service::Obstacle;
use crate::footprint;

/// Explains why a job cannot start yet, although the queue has assigned it enough devices.
pub(super) fn explain_pending_release(
    allocation: &Allocation<'_>,
    id: JobId,
    num_missing: u32,
) -> String {
    if allocation.needs_packing(id) {
        let requests = footprint::describe(&allocation.jobs[id].job.spec);
        format!("waiting for other jobs to release resources{requests}")
    } else {
        let devices = format_count(num_missing.into(), "device");
        format!("waiting for other jobs to release {devices}")
    }
}

/// Explains why a job loses devices, as a clause that follows a word such as "suspended".
pub(super) fn explain_cause(cause: Cause<'_>) -> String {
    match cause {
        Cause::Priority(job) => {
            format!("for job {}, which has a higher priority", job.anonymized())
        }
        Cause::FairShare(job) => format!("to give job {} its fair share", job.anonymized()),
        Cause::Quota(team) => format!("to return devices to the quota of team {team}"),
        Cause::Cap(team) => format!("because team {team} is above its cap"),
    }
}

/// Explains why a job gets fewer ranks than `workers.max`. Returns `None` if the queue is not the
/// cause, because the job has all the devices that there are.
pub(super) fn explain_limit(
    allocation: &Allocation<'_>,
    job: &Claimant<'_>,
    allotment: &Allotment,
) -> Option<String> {
    let account = &allocation.accounts[job.account];
    let competes = |other: &Claimant<'_>| other.decision != job.decision;
    Some(if !allotment.cause.is_empty() {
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
    } else if allocation.jobs.iter().any(competes) {
        "the other devices are in use or reserved".to_owned()
    } else {
        return None;
    })
}

/// Explains why a queued job was assigned no devices.
pub(super) fn explain_obstacle(
    allocation: &Allocation<'_>,
    job: &Claimant<'_>,
    obstacle: Obstacle,
) -> String {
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
