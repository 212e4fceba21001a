//! The number of ranks that each job would run if the cluster had any number of machines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_cluster::Timeouts;
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::policy::Policy;
use muster_cluster::state::{ClusterState, DeviceLocation, Job, Phase};

use super::decision::{Action, Decision};
use super::gates;
use crate::observed::Observed;

/// The ranks that a job has and wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobDemand {
    pub min_ranks: u32,
    /// The total, including placed ranks and hot spares. 0 if the job may not run now.
    pub wanted_ranks: u32,
    /// The ranks and standbys that can stay where they are.
    pub placed_ranks: u32,
    /// The workers of the placed ranks.
    pub workers: BTreeSet<WorkerName>,
    pub waiting_for: Option<WaitingFor>,
}

/// The reason why a job has fewer ranks than its minimum. More machines help only with `Capacity`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitingFor {
    Capacity,
    Hold,
    Dependency,
    ArrayLimit,
    TeamCap,
}

impl WaitingFor {
    /// Returns the code that scripts see.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Capacity => "capacity",
            Self::Hold => "hold",
            Self::Dependency => "dependency",
            Self::ArrayLimit => "array_limit",
            Self::TeamCap => "team_cap",
        }
    }
}

/// Whether a job's demand depends on other jobs, through a team's cap or an array's limit.
#[must_use]
pub fn shares_a_limit(policy: &Policy, job: &Job) -> bool {
    job.spec.queue.array_limit.is_some() || team_cap(policy, job).is_some()
}

/// Returns the demand of each of `jobs`. These must be all open jobs if one [`shares_a_limit`].
#[must_use]
pub fn demands(
    state: &ClusterState,
    observed: &Observed,
    jobs: &[(&JobName, &Arc<Job>)],
    clock: (Timeouts, u64),
) -> BTreeMap<JobName, JobDemand> {
    let policy = &state.policy;
    let wall_ms = state.stamp_ms.max(observed.wall_ms);
    let mut decisions = gates::decide((state, observed), jobs.iter().copied(), wall_ms);
    decisions.sort_by_key(|decision| (!decision.has_world, decision.turn));
    let mut demands = BTreeMap::new();
    let mut capped_teams: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for decision in &decisions {
        let job = decision.job;
        let demand = uncapped_demand(state, observed, decision, clock);
        if let Some(cap) = team_cap(policy, job).filter(|_| demand.wanted_ranks > 0) {
            let team = capped_teams.entry((policy.team_of(&job.spec), cap));
            team.or_default().push((job, demand));
        } else {
            demands.insert(decision.name.clone(), demand);
        }
    }
    for ((_, cap), mut jobs) in capped_teams {
        share_cap(policy, cap, &mut jobs);
        demands.extend(
            jobs.into_iter()
                .map(|(job, demand)| (job.spec.name.clone(), demand)),
        );
    }
    demands
}

fn team_cap(policy: &Policy, job: &Job) -> Option<u32> {
    policy.teams.get(policy.team_of(&job.spec))?.cap
}

fn uncapped_demand(
    state: &ClusterState,
    observed: &Observed,
    decision: &Decision<'_>,
    (timeouts, now_ms): (Timeouts, u64),
) -> JobDemand {
    let job = decision.job;
    let is_lost = |worker| {
        let since_ms = observed.silent_since_ms.get(worker);
        since_ms.is_some_and(|ms| now_ms.saturating_sub(*ms) > timeouts.detect_ms)
    };
    let staying = job.locations().filter(|it| can_stay(state, job, it));
    let placed: Vec<_> = staying.filter(|it| !is_lost(&it.worker)).collect();
    // A partitioned model may need more ranks than the job has asked for.
    let world = observed
        .worlds
        .get(decision.name)
        .filter(|_| job.has_world());
    let required = world.map_or(0, |it| it.required_ranks.min(job.spec.num_shards));
    let workers = job.spec.workers;
    let mut demand = JobDemand {
        min_ranks: workers.min.max(required),
        wanted_ranks: 0,
        placed_ranks: placed.len() as u32,
        workers: placed.iter().map(|it| it.worker.clone()).collect(),
        waiting_for: None,
    };
    match (&decision.action, &job.phase) {
        (Action::Unrestricted, Phase::Queued | Phase::Running) => {
            let max = job.spec.usable_ranks(workers.max).max(demand.min_ranks);
            demand.wanted_ranks = max + workers.spares;
            demand.waiting_for =
                (demand.placed_ranks < demand.min_ranks).then_some(WaitingFor::Capacity);
        }
        (_, Phase::Queued) => demand.waiting_for = Some(closed_gate(&state.policy, job)),
        _ => {}
    }
    demand
}

/// Whether the replicated state lets a job keep a process at a location.
fn can_stay(state: &ClusterState, job: &Job, location: &DeviceLocation) -> bool {
    let worker = &location.worker;
    job.queue.idle_since_ms.is_none()
        && !state.is_drained_by_operator(worker)
        && !job.excluded_workers.contains_key(worker)
        && state.nodes.get(worker).is_some_and(|node| {
            node.incarnation == location.incarnation
                && location.devices().all(|it| node.fault(it).is_none())
        })
}

/// Names the gate that a queued job has not passed.
fn closed_gate(policy: &Policy, job: &Job) -> WaitingFor {
    if job.queue.is_held {
        WaitingFor::Hold
    } else if !job.queue.pending.is_empty() {
        WaitingFor::Dependency
    } else if team_cap(policy, job).is_some_and(|cap| cap < job.spec.workers.min) {
        WaitingFor::TeamCap
    } else {
        WaitingFor::ArrayLimit
    }
}

/// Lowers the demands of one team's jobs to its cap. They get their minimums in order, and then grow.
fn share_cap(policy: &Policy, cap: u32, jobs: &mut [(&Job, JobDemand)]) {
    let rank_size = |job: &Job| job.spec.resources().devices_per_process();
    let in_use = jobs
        .iter()
        .map(|(job, it)| it.placed_ranks * rank_size(job));
    let mut headroom = cap.saturating_sub(in_use.sum());
    // As in the queue, no job overtakes one that waits for the cap.
    let mut is_blocked = false;
    for (job, demand) in jobs.iter_mut().filter(|(_, it)| it.waiting_for.is_some()) {
        let num_missing = (demand.min_ranks - demand.placed_ranks) * rank_size(job);
        is_blocked |= num_missing > headroom;
        if is_blocked {
            demand.waiting_for = Some(WaitingFor::TeamCap);
            demand.wanted_ranks = demand.placed_ranks;
        } else {
            headroom -= num_missing;
        }
    }
    if is_blocked && !policy.fair_share {
        headroom = 0;
    }
    for (job, demand) in jobs {
        let num_granted = demand.min_ranks.max(demand.placed_ranks);
        let num_allowed = num_granted + headroom / rank_size(job);
        if num_allowed < demand.wanted_ranks {
            demand.wanted_ranks = job.spec.usable_ranks(num_allowed).max(num_granted);
        }
        headroom -= demand.wanted_ranks.saturating_sub(num_granted) * rank_size(job);
    }
}
