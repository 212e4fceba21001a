//! The conditions that keep a job from running regardless of free devices: holds, dependencies,
//! array limits and time limits.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::ids::JobName;
use muster_cluster::quantity::format_duration_ms;
use muster_cluster::state::{ClusterState, Eviction, Job, Phase, STORING_OUTPUTS};
use muster_cluster::text::format_count;

use super::decision::{Action, Decision, QueueStatus, Turn};
use crate::observed::Observed;
use crate::observed_world::ObservedWorld;

/// Returns a decision for each job, in the same order. A job that passes is unrestricted.
pub(super) fn decide<'a>(
    (state, observed): (&ClusterState, &Observed),
    jobs: impl ExactSizeIterator<Item = (&'a JobName, &'a Arc<Job>)>,
    wall_ms: u64,
) -> Vec<Decision<'a>> {
    let has_caps = state.policy.teams.values().any(|team| team.cap.is_some());
    let decide = |(name, job): (&'a JobName, &'a Arc<Job>)| {
        let action = match job.phase {
            Phase::Queued => {
                (check_queued(name, job)).or_else(|| has_caps.then(|| check_cap(state, job))?)
            }
            Phase::Running => check_running(job, wall_ms)
                .or_else(|| {
                    has_caps.then(|| check_memory(state, observed.worlds.get(name)?, job))?
                })
                .map(Action::Evict),
            Phase::Storing(_) => Some(Action::Wait(STORING_OUTPUTS.to_owned())),
            Phase::Stopping(_) | Phase::Ended(_) => None,
        };
        Decision {
            name,
            job,
            turn: Turn::default(),
            has_world: job.has_world(),
            action: action.unwrap_or(Action::Unrestricted),
            status: QueueStatus::default(),
        }
    };
    let mut decisions = Vec::with_capacity(jobs.len());
    let mut order = Vec::new();
    let mut has_array_limits = false;
    for (index, entry @ (name, job)) in (0u32..).zip(jobs) {
        decisions.push(decide(entry));
        // An array's jobs are submitted together. By name alone, index 10 would precede index 2.
        let array = job.spec.queue.array.as_ref();
        let name_length = array.map_or(0, |_| name.as_str().len());
        let priority = Reverse(job.spec.queue.priority);
        order.push((priority, job.submitted_ms, name_length, index));
        has_array_limits |= job.spec.queue.array_limit.is_some();
    }
    order.sort_unstable();
    for (precedence, (.., index)) in (0..).zip(order) {
        decisions[index as usize].turn.precedence = precedence;
    }
    if has_array_limits {
        apply_array_limits(&mut decisions);
    }
    decisions
}

/// Makes the queued jobs of an array wait if the jobs ahead of them use up its limit.
fn apply_array_limits(decisions: &mut [Decision<'_>]) {
    let members = decisions.iter_mut().filter_map(|decision| {
        let spec = &decision.job.spec;
        Some(((spec.queue.array.as_ref()?, &spec.owner), decision))
    });
    let mut members: Vec<_> = members.collect();
    let is_active = |decision: &Decision<'_>| decision.job.phase != Phase::Queued;
    members.sort_by_key(|(_, decision)| (!is_active(decision), decision.turn));
    let mut num_active: BTreeMap<_, u32> = BTreeMap::new();
    for (array, decision) in members {
        let num_active = num_active.entry(array).or_default();
        if is_active(decision) {
            *num_active += 1;
        } else if let Some(limit) = decision.job.spec.queue.array_limit
            && decision.action == Action::Unrestricted
        {
            *num_active += 1;
            if *num_active > limit {
                let name = array.0;
                let jobs = format_count(limit.into(), "job");
                decision.action =
                    Action::Wait(format!("array {name} runs at most {jobs} at a time"));
            }
        }
    }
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
    let team = state.policy.team_of(&job.spec);
    let min = job.spec.workers.min;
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
