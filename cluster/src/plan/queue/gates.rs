//! The conditions that keep a job from running regardless of free devices: holds, dependencies,
//! array limits and time limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::decision::{Action, Decision, QueueStatus};
use crate::ids::JobName;
use crate::plan::observed::Observed;
use crate::plan::observed_world::ObservedWorld;
use crate::quantity::format_duration_ms;
use crate::state::{ClusterState, Eviction, Job, Phase};
use crate::text::format_count;

/// Returns a decision for each job, in the same order. A job that passes is unrestricted.
pub(super) fn decide<'a>(
    (state, observed): (&ClusterState, &Observed),
    jobs: &[(&'a JobName, &'a Arc<Job>)],
    wall_ms: u64,
) -> Vec<Decision<'a>> {
    let array_of = |job: &'a Job| Some((job.spec.queue.array.as_ref()?, &job.spec.owner));
    let mut num_active: BTreeMap<_, u32> = BTreeMap::new();
    for (_, job) in jobs.iter().filter(|(_, job)| job.has_world()) {
        if let Some(array) = array_of(job) {
            *num_active.entry(array).or_default() += 1;
        }
    }
    let mut check_array_limit = |job: &'a Job| {
        let (limit, array) = (job.spec.queue.array_limit?, array_of(job)?);
        let num_active = num_active.entry(array).or_default();
        *num_active += 1;
        (*num_active > limit).then(|| {
            let (name, jobs) = (array.0, format_count(limit.into(), "job"));
            Action::Wait(format!("array {name} runs at most {jobs} at a time"))
        })
    };
    let has_caps = state.policy.teams.values().any(|team| team.cap.is_some());
    let decide = |&(name, job): &(&'a JobName, &'a Arc<Job>)| {
        let action = match job.phase {
            Phase::Queued => (check_queued(name, job))
                .or_else(|| has_caps.then(|| check_cap(state, job))?)
                .or_else(|| check_array_limit(job)),
            Phase::Running => check_running(job, wall_ms)
                .or_else(|| {
                    has_caps.then(|| check_memory(state, observed.worlds.get(name)?, job))?
                })
                .map(Action::Evict),
            Phase::Stopping(_) | Phase::Ended(_) => None,
        };
        Decision {
            name,
            job,
            action: action.unwrap_or(Action::Unrestricted),
            status: QueueStatus::default(),
        }
    };
    jobs.iter().map(decide).collect()
}

fn check_queued(name: &JobName, job: &Job) -> Option<Action> {
    let queue = &job.queue;
    let failed = queue.failed_dependency.as_ref();
    if let Some((dependency, condition)) = failed.and_then(|job| queue.pending.get_key_value(job)) {
        let verb = condition.verb();
        let reason = format!("it depends on job {dependency}, which did not {verb}");
        return Some(Action::Cancel(reason));
    }
    if queue.is_held {
        let reason = format!("held; run `muster release {name}` to let it start");
        return Some(Action::Wait(reason));
    }
    let (dependency, condition) = queue.pending.first_key_value()?;
    let others = match queue.pending.len() - 1 {
        0 => String::new(),
        count => format!(", and for {}", format_count(count as u64, "other job")),
    };
    let reason = format!("waiting for job {dependency} to {}", condition.verb());
    Some(Action::Wait(reason + &others))
}

/// A submission above the cap is refused, but an admin may lower the cap afterwards.
fn check_cap(state: &ClusterState, job: &Job) -> Option<Action> {
    let (team, min) = (state.policy.team_of(&job.spec), job.spec.workers.min);
    let cap = state.policy.teams.get(team)?.cap.filter(|cap| *cap < min)?;
    let devices = format_count(min.into(), "device");
    let reason = format!("it needs {devices}, but team {team} has a cap of {cap}");
    Some(Action::Wait(reason))
}

/// The number of ranks that a partitioned model needs is known only once the job runs.
fn check_memory(state: &ClusterState, observed: &ObservedWorld, job: &Job) -> Option<Eviction> {
    let required = observed.required_ranks;
    let team = (required > job.spec.workers.min).then(|| state.policy.team_of(&job.spec))?;
    let cap = state
        .policy
        .teams
        .get(team)?
        .cap
        .filter(|cap| *cap < required)?;
    Some(Eviction {
        requeues: false,
        reason: format!(
            "the model needs {required} ranks to fit in memory, but team {team} has a cap of {cap}"
        ),
    })
}

fn check_running(job: &Job, wall_ms: u64) -> Option<Eviction> {
    let limit_ms = job.spec.queue.time_limit_ms;
    if let Some(limit_ms) = limit_ms.filter(|limit_ms| job.queue.run_ms(wall_ms) >= *limit_ms) {
        return Some(Eviction {
            requeues: false,
            reason: format!(
                "it reached its time limit of {}",
                format_duration_ms(limit_ms)
            ),
        });
    }
    job.queue.is_held.then(|| Eviction {
        requeues: true,
        reason: "suspended on request".to_owned(),
    })
}
