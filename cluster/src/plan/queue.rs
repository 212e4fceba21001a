//! The queue planner: decides the order in which jobs are served and how many ranks each may have,
//! with a reason for each decision. It counts devices; [`plan`](super::plan) places the ranks.
//!
//! One pass works through these files:
//!
//! 1. `gates` sets aside the jobs that must not run, such as held jobs.
//! 2. `inventory` groups interchangeable devices, and `claimants` describes the remaining jobs.
//! 3. `service` serves their requests in order, and records the result in an `allocation`. It asks
//!    `preemption` to make room, and `backfill` which devices are reserved.
//! 4. `estimate` predicts start times, and `verdicts` turns the allocation into decisions.
//!
//! Step 3 is skipped unless a policy, a priority or a time limit makes a difference. Jobs are then
//! served in submission order, and each may take up to `workers.max` devices.
//!
//! The planner keeps no state. While ranks are leaving, each pass reaches the same decision again.

mod allocation;
mod backfill;
mod claimants;
mod decision;
mod estimate;
mod gates;
mod inventory;
mod preemption;
mod service;
mod verdicts;

use std::cmp::Reverse;

pub use decision::{Action, Allotment, Decision, QueueStatus};

use super::devices::Devices;
use super::observed::Observed;
use super::timeouts::Timeouts;
use crate::device::Device;
use crate::ids::WorkerName;
use crate::state::{ClusterState, Job};
use allocation::Allocation;
use inventory::Inventory;

/// The queue's decisions for all open jobs.
#[derive(Debug)]
pub struct Schedule<'a> {
    /// One decision per job, in the order in which the jobs get devices.
    pub decisions: Vec<Decision<'a>>,
    /// Whether the queue has allotted the devices. Otherwise they go to the first job that asks.
    pub is_allotted: bool,
    inventory: Option<Inventory<'a>>,
}

impl Schedule<'_> {
    /// Whether an allotment covers every GPU, or every CPU slot, as on a uniform cluster.
    pub(super) fn permits_all(&self, allotment: &Allotment) -> bool {
        let inventory = self.inventory.as_ref();
        inventory.is_some_and(|devices| devices.covers_one_kind(&allotment.groups))
    }

    /// Whether a free device is of a kind that an allotment adds to its job.
    #[must_use]
    pub fn permits(&self, allotment: &Allotment, worker: &WorkerName, device: Device) -> bool {
        let group = (self.inventory.as_ref()).and_then(|devices| devices.group_of(worker, device));
        group.is_some_and(|group| allotment.groups.contains(&group))
    }
}

/// Decides what the queue does with every open job.
#[must_use]
pub fn schedule<'a>(
    state: &'a ClusterState,
    observed: &'a Observed,
    timeouts: Timeouts,
    now_ms: u64,
) -> Schedule<'a> {
    let free = Devices::free(state, observed);
    schedule_on(state, observed, &free, (timeouts, now_ms))
}

/// Like [`schedule`], for a caller that has already found the free devices.
pub(super) fn schedule_on<'a>(
    state: &'a ClusterState,
    observed: &'a Observed,
    free: &Devices,
    (timeouts, now_ms): (Timeouts, u64),
) -> Schedule<'a> {
    let wall_ms = state.stamp_ms.max(observed.wall_ms);
    let mut jobs: Vec<_> = state.open_jobs().collect();
    // The sort is stable, so ties are broken by name.
    jobs.sort_by_cached_key(|(_, job)| (Reverse(job.spec.queue.priority), job.submitted_ms));
    let mut decisions = gates::decide((state, observed), &jobs, wall_ms);
    let active = (decisions.iter()).filter(|decision| decision.action == Action::Unrestricted);
    let active: Vec<&Job> = active.map(|decision| decision.job).collect();
    let is_allotted = needs_allotment(state, &active);
    let mut inventory = None;
    if is_allotted || active.iter().any(|job| !job.has_world()) {
        let devices = inventory.insert(Inventory::new(state, observed, free, (timeouts, now_ms)));
        let mut allocation = Allocation::new(&state.policy, devices, wall_ms);
        claimants::add_all(&mut allocation, devices, &mut decisions);
        let queue = match is_allotted {
            true => service::serve(&mut allocation),
            false => allocation.waiting().map(|job| (job, None)).collect(),
        };
        let estimates = estimate::start_times(&allocation, &queue);
        for ((position, (job, _)), estimate) in (1..).zip(&queue).zip(estimates) {
            let status = &mut decisions[allocation.jobs[*job].decision].status;
            (status.position, status.estimated_start_ms) = (Some(position), estimate);
        }
        if is_allotted {
            verdicts::record(&allocation, queue, &mut decisions);
            decisions.sort_by_cached_key(|decision| {
                (!decision.job.has_world(), decision.status.position)
            });
        }
    }
    Schedule {
        decisions,
        is_allotted,
        inventory,
    }
}

/// Whether the jobs may be served in any other way than first come, first served.
fn needs_allotment(state: &ClusterState, jobs: &[&Job]) -> bool {
    let priority = |job: &&Job| job.spec.queue.priority;
    let mut queued = jobs.iter().filter(|job| !job.has_world());
    let is_any_running = jobs.iter().any(|job| job.has_world());
    state.policy.fair_share
        || !state.policy.teams.is_empty()
        || jobs.first().map(priority) != jobs.last().map(priority)
        || queued.any(|job| {
            let may_backfill = is_any_running && job.spec.queue.time_limit_ms.is_some();
            may_backfill || job.queue.eviction.is_some()
        })
}
