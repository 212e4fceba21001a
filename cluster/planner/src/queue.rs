//! The queue planner: decides the order in which jobs are served and how many ranks each may have,
//! with a reason for each decision. It counts devices; [`plan`](super::plan) places the ranks.
//!
//! # Terms
//!
//! - A *claimant* is a job that competes for devices in this pass, whether it runs or waits.
//! - A *seat* is one device of a claimant: one that it uses, or one that this pass assigns to it.
//!   The job *holds* the seat unless the pass *releases* it, which is how a job is preempted.
//! - An *account* is the unit of sharing, with a quota, a cap and a weight. It is a team or, under
//!   fair share without teams, a user. With neither, all jobs belong to one account.
//! - A *claim* is one request for more seats: as many as a job needs to reach `workers.min`, or
//!   one to grow. It is met from unassigned devices, or by releasing the seats of other jobs.
//!   A job with `replica_groups` grows and shrinks by one such group.
//!
//! For example, job A runs on all 8 devices with a minimum of 2, and job B arrives with a higher
//! priority and needs 4. Both are claimants, and A holds 8 seats. B's claim for 4 devices releases
//! 4 of them. The pass limits A to 4 ranks, and B starts once the other 4 have exited.
//!
//! # One pass
//!
//! 1. `gates` sets aside the jobs that must not run, such as held jobs.
//! 2. `inventory` groups interchangeable devices, and `claimants` describes the remaining jobs.
//! 3. `service` serves their requests in order, and records the result in an `allocation`. It asks
//!    `preemption` to make room for a `claim`, and `backfill` which devices are reserved.
//!    If jobs request CPUs or memory, `packing` fits each process on a worker.
//! 4. `estimate` predicts start times, and `verdicts` turns the allocation into decisions.
//!    `reasons` explains them to users.
//!
//! Step 3 is skipped unless a policy, a priority, a time limit or a request matters. Jobs are then
//! served in submission order, and each may take up to `workers.max` devices. Devices for a waiting
//! job are then set aside by `plan::reservations`, after its placement has failed. That also covers
//! waits that counting cannot predict, such as a brief wait for more workers.
//!
//! A long queue does not fit in the CPU's caches. The loops that read the jobs therefore visit them
//! by name, the order of the state's maps, and only compact summaries are sorted.
//!
//! `demand` is not part of a pass. It tells an autoscaler which jobs more machines would help.
//!
//! The planner keeps no state. While ranks are leaving, each pass reaches the same decision again.

mod allocation;
mod backfill;
mod claim;
mod claimants;
mod decision;
mod demand;
mod estimate;
mod gates;
mod inventory;
mod oversized;
mod packing;
mod preemption;
mod reasons;
mod replica_groups;
mod service;
mod verdicts;

pub use decision::{Action, Allotment, Decision, QueueStatus};
pub use demand::{JobDemand, WaitingFor, demands, shares_a_limit};

use muster_cluster::Timeouts;
use muster_cluster::state::ClusterState;

use super::devices::Devices;
use super::footprint::needs_counts_per_worker;
use super::observed::Observed;
use super::workers::Workers;
use allocation::Allocation;
use inventory::{Distinctions, GroupId, Inventory};

/// The queue's decisions for all open jobs.
pub(super) struct Schedule<'a> {
    /// One decision per job, ordered by name.
    pub(super) decisions: Vec<Decision<'a>>,
    /// Whether the queue has allotted the devices. Otherwise they go to the first job that asks.
    pub(super) is_allotted: bool,
    /// The group of each resource, if the queue has allotted the devices.
    groups: Vec<Option<GroupId>>,
    /// For each group, whether a new process was assigned to its worker. Empty unless the queue has
    /// allotted the devices per worker.
    is_promised: Vec<bool>,
}

impl Schedule<'_> {
    /// Returns the free devices of the workers that no job counts on, if the queue has allotted the
    /// devices per worker.
    pub(super) fn unpromised<'w>(&self, free: &Devices<'w>) -> Option<Devices<'w>> {
        (!self.is_promised.is_empty()).then(|| {
            free.filtered(|resource, count| match self.groups[resource.id] {
                Some(group) if !self.is_promised[group] => count,
                _ => 0,
            })
        })
    }

    /// Returns the free devices from which an allotment adds to its job.
    pub(super) fn permitted<'w>(&self, allotment: &Allotment, free: &Devices<'w>) -> Devices<'w> {
        let mut limits = allotment.group_limits.clone();
        free.filtered(|resource, count| {
            let is_allotted = |group: &GroupId| allotment.groups.binary_search(group).is_ok();
            let Some(group) = self.groups[resource.id].filter(is_allotted) else {
                return 0;
            };
            limits.get_mut(&group).map_or(count, |limit| {
                let num_kept = count.min(*limit);
                *limit -= num_kept;
                num_kept
            })
        })
    }
}

/// Decides what the queue does with every open job. Returns the decisions in the order in which the
/// jobs get devices.
#[must_use]
pub fn schedule<'a>(
    state: &'a ClusterState,
    observed: &Observed,
    timeouts: Timeouts,
    now_ms: u64,
) -> Vec<Decision<'a>> {
    let workers = Workers::new(state, observed, (timeouts, now_ms));
    let (mut schedule, _) = schedule_on(state, observed, &workers, (timeouts, now_ms));
    (schedule.decisions).sort_by_cached_key(|decision| decision.turn);
    schedule.decisions
}

/// Like [`schedule`], but also returns what the placement of ranks needs: the device groups and the
/// free devices.
pub(super) fn schedule_on<'a: 'w, 'w>(
    state: &'a ClusterState,
    observed: &'w Observed,
    workers: &'w Workers<'w>,
    clock: (Timeouts, u64),
) -> (Schedule<'a>, Devices<'w>) {
    let wall_ms = state.stamp_ms.max(observed.wall_ms);
    let jobs: Vec<_> = state.open_jobs().collect();
    // Collect these while each job is in the CPU's cache.
    let mut free = Devices::all(workers);
    let mut distinctions = Distinctions::default();
    let jobs = jobs.into_iter().inspect(|&(_, job)| {
        free.occupy(job);
        distinctions.add(job);
    });
    let mut decisions = gates::decide((state, observed), jobs, wall_ms);
    let is_allotted = needs_allotment(state, &decisions);
    let mut groups = Vec::new();
    let mut is_promised = Vec::new();
    if is_allotted || active(&decisions).any(|decision| !decision.has_world) {
        let mut inventory = Inventory::new((state, observed), &free, &distinctions, clock);
        let mut allocation = Allocation::new(&state.policy, &inventory, &free, wall_ms);
        claimants::add_all(&mut allocation, &mut inventory, &mut decisions);
        let queue = if is_allotted {
            service::serve(&mut allocation)
        } else {
            allocation.waiting().map(|job| (job, None)).collect()
        };
        let estimates = estimate::start_times(&allocation, &queue);
        for ((position, (job, _)), estimate) in (1..).zip(&queue).zip(estimates) {
            let status = &mut decisions[allocation.jobs[*job].decision].status;
            status.position = Some(position);
            status.estimated_start_ms = estimate;
        }
        if is_allotted {
            verdicts::record(&allocation, queue, &mut decisions);
            for decision in decisions.iter_mut().filter(|decision| !decision.has_world) {
                decision.turn.position = Some(decision.status.position);
            }
            let workers = allocation.group_workers.iter();
            let rooms = workers.filter_map(|worker| allocation.rooms.get(*worker));
            is_promised = rooms.map(|room| !room.assigned_jobs.is_empty()).collect();
            groups = inventory.resource_groups;
        }
    }
    let schedule = Schedule {
        decisions,
        is_allotted,
        groups,
        is_promised,
    };
    (schedule, free)
}

/// Iterates over the decisions of the jobs that passed the gates.
fn active<'d, 'a>(decisions: &'d [Decision<'a>]) -> impl Iterator<Item = &'d Decision<'a>> {
    (decisions.iter()).filter(|decision| decision.action == Action::Unrestricted)
}

/// Whether the jobs may be served in any other way than first come, first served.
fn needs_allotment(state: &ClusterState, decisions: &[Decision<'_>]) -> bool {
    let priority = |decision: &Decision<'_>| decision.job.spec.queue.priority;
    let first_priority = active(decisions).next().map(priority);
    let is_any_running = active(decisions).any(|decision| decision.has_world);
    state.policy.fair_share
        || !state.policy.teams.is_empty()
        || active(decisions).any(|decision| {
            let job = decision.job;
            let may_backfill = is_any_running && job.spec.queue.time_limit_ms.is_some();
            // An allotment would end the brief wait for more workers, on which local runs rely.
            let starts_alone = decisions.len() == 1 && !decision.has_world;
            Some(priority(decision)) != first_priority
                || (needs_counts_per_worker(&job.spec) && !starts_alone)
                || (!decision.has_world && (may_backfill || job.queue.eviction.is_some()))
        })
}
