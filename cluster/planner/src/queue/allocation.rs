//! The devices that each job and team holds, as one planning pass changes them. Releases are
//! logged, so that a preemption that does not free enough devices can be undone.

use std::collections::BTreeSet;

use muster_cluster::device::NumericsClass;
use muster_cluster::ids::{JobName, ProcessId, WorkerName};
use muster_cluster::job::GroupSpec;
use muster_cluster::policy::Policy;
use muster_cluster::state::Job;

use super::inventory::{DeviceSets, GroupId, Inventory};
use crate::devices::Devices;
use crate::footprint::{Amount, Footprint};

/// The weight of past usage in a share, relative to the devices held now. With a factor of `g`, the
/// long-run shares on `n` devices differ from the weights by at most about `0.5 / (g * n)`.
const PAST_USAGE_FACTOR: f64 = 4.0;

/// An index into [`Allocation::jobs`]. Lower indices have a higher priority or an earlier
/// submission.
pub(super) type JobId = usize;

/// The assignment of devices to jobs.
pub(super) struct Allocation<'a> {
    pub(super) policy: &'a Policy,
    /// Milliseconds since the epoch.
    pub(super) now_ms: u64,
    pub(super) jobs: Vec<Claimant<'a>>,
    pub(super) accounts: Vec<Account<'a>>,
    /// The unassigned devices of each group.
    pub(super) unassigned: Vec<Unassigned>,
    /// The CPUs and memory of each worker; empty if groups may span workers.
    pub(super) rooms: Vec<Room<'a>>,
    /// For each group, an index into `rooms`.
    pub(super) group_workers: Vec<usize>,
    pub(super) tally: Option<Tally>,
    changes: Vec<Change>,
}

/// A running count of the devices that are available to one job in some groups.
pub(super) struct Tally {
    pub(super) job: JobId,
    pub(super) groups: Vec<GroupId>,
    pub(super) num_available: u64,
}

/// The CPUs and memory of one worker that no job holds.
pub(super) struct Room<'a> {
    pub(super) worker: &'a WorkerName,
    pub(super) free: Amount,
    /// The free amount, plus that of the processes that have yet to leave.
    pub(super) available: Amount,
    /// The jobs that had a seat on the worker before this pass, once for each seat.
    pub(super) running_jobs: Vec<JobId>,
    /// The jobs that this pass has assigned a process on the worker.
    pub(super) assigned_jobs: BTreeSet<JobId>,
}

/// A job that competes for devices.
pub(super) struct Claimant<'a> {
    pub(super) name: &'a JobName,
    pub(super) job: &'a Job,
    pub(super) has_world: bool,
    /// The index of the job's decision.
    pub(super) decision: usize,
    /// An index into [`Allocation::accounts`].
    pub(super) account: usize,
    pub(super) priority: i32,
    pub(super) footprint: Footprint,
    /// The number of devices at `workers.min`.
    pub(super) min: u32,
    /// The number of devices at `workers.max`.
    pub(super) max: u32,
    pub(super) replica_groups: Option<GroupSpec>,
    /// The number of devices up to which the job grows.
    pub(super) num_wanted: u32,
    /// The pools that the job can start in, or the one that it runs in.
    pub(super) sets: DeviceSets<'a>,
    /// The groups of the job's last successful claim, if devices are counted per worker.
    pub(super) usable_groups: Vec<GroupId>,
    /// The job's devices: first those of ranks, then those of standbys, and then new ones.
    pub(super) seats: Vec<Seat<'a>>,
    /// The worker and the healthy devices of each process that a GPU fault has ended, if it had
    /// more than one device's resources. Only the job itself can reuse them.
    pub(super) lost_processes: Vec<(usize, Vec<GroupId>)>,
    /// The number of seats that are not released.
    pub(super) num_held: u32,
    /// The numerics class of the job's checkpoint.
    pub(super) last_class: Option<&'a NumericsClass>,
    pub(super) running_since_ms: Option<u64>,
    /// Whether the job has run for the policy's minimum time.
    pub(super) has_run_long_enough: bool,
    /// Whether the job has also kept its ranks for that time.
    pub(super) has_stable_size: bool,
    /// Whether the job is below its minimum, but a rank on a silent worker may still be training.
    pub(super) may_be_intact: bool,
    /// The time at which the job reaches its time limit, if it runs from now on.
    pub(super) deadline_ms: Option<u64>,
    /// The deadline, or an earlier end that the job's speed predicts.
    pub(super) expected_end_ms: Option<u64>,
    /// The reason for taking all of the job's seats, if this pass has done so.
    pub(super) suspended: Option<Cause<'a>>,
}

/// One device of a job.
#[derive(Clone, Copy)]
pub(super) struct Seat<'a> {
    /// `None` if no other job could use the device.
    pub(super) group: Option<GroupId>,
    pub(super) occupant: Occupant,
    /// The reason for taking the device from the job, if this pass has done so.
    pub(super) released: Option<Cause<'a>>,
}

/// The current use of a job's device.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occupant {
    Rank(ProcessId),
    Standby(ProcessId),
    /// The device is free, and this pass has assigned it.
    Nobody,
    /// Like `Nobody`, but another job has yet to release something else that the process needs.
    Pending,
    /// This pass has assigned the device, but another job has yet to release it.
    OtherJob,
}

/// The reason for taking a device from a job.
#[derive(Clone, Copy)]
pub(super) enum Cause<'a> {
    Priority(&'a JobName),
    FairShare(&'a JobName),
    /// The named team reclaims its quota.
    Quota(&'a str),
    /// The named team is above its cap.
    Cap(&'a str),
}

/// A team or, under fair share without teams, a user.
pub(super) struct Account<'a> {
    pub(super) name: &'a str,
    /// The number of devices that other accounts cannot take from it.
    pub(super) quota: u32,
    /// The maximum number of devices that it may hold.
    pub(super) cap: u32,
    pub(super) weight: f64,
    /// The account's part of the recent usage, as a number of devices.
    pub(super) past_usage: f64,
    /// The number of its jobs' seats that are not released.
    pub(super) num_held: u32,
    /// The number of devices that its processes occupy, including those that are leaving.
    pub(super) num_occupied: u32,
}

/// The devices of one group that no job holds.
#[derive(Clone, Copy)]
pub(super) struct Unassigned {
    pub(super) num_free: u32,
    /// The number of devices whose processes have yet to leave.
    pub(super) num_releasing: u32,
}

enum Change {
    Release { job: JobId, seat: usize },
    Suspend { job: JobId },
}

impl Account<'_> {
    /// Returns the account's share of the cluster with its `nth` device. The device goes to the
    /// account for which this is lowest (the Sainte-Laguë method).
    pub(super) fn share(&self, nth: u32) -> f64 {
        (f64::from(nth) - 0.5 + PAST_USAGE_FACTOR * self.past_usage) / self.weight
    }
}

impl Seat<'_> {
    /// Returns the job's process on the device, if it has one.
    pub(super) fn process(&self) -> Option<ProcessId> {
        match self.occupant {
            Occupant::Rank(process) | Occupant::Standby(process) => Some(process),
            Occupant::Nobody | Occupant::Pending | Occupant::OtherJob => None,
        }
    }

    pub(super) fn is_held_in(&self, groups: &[GroupId]) -> bool {
        let is_in_groups = |group| groups.binary_search(&group).is_ok();
        self.released.is_none() && self.group.is_some_and(is_in_groups)
    }
}

impl<'a> Allocation<'a> {
    pub(super) fn new(
        policy: &'a Policy,
        inventory: &Inventory<'a>,
        free: &Devices<'_>,
        now_ms: u64,
    ) -> Self {
        let workers = inventory
            .cluster
            .2
            .all()
            .iter()
            .take_while(|_| inventory.is_per_worker);
        let rooms = workers.map(|worker| Room {
            worker: worker.name,
            free: free.room(worker),
            available: free.room(worker),
            running_jobs: Vec::new(),
            assigned_jobs: BTreeSet::new(),
        });
        let unassigned = inventory.groups.iter().map(|group| Unassigned {
            num_free: group.num_free,
            num_releasing: 0,
        });
        Self {
            policy,
            now_ms,
            jobs: Vec::new(),
            accounts: Vec::new(),
            unassigned: unassigned.collect(),
            rooms: rooms.collect(),
            group_workers: inventory
                .groups
                .iter()
                .map(|group| group.worker.id)
                .collect(),
            tally: None,
            changes: Vec::new(),
        }
    }

    /// Iterates over the jobs that have no world.
    pub(super) fn waiting(&self) -> impl Iterator<Item = JobId> {
        (0..self.jobs.len()).filter(|job| !self.jobs[*job].has_world)
    }

    /// Counts the devices of these groups that are free or about to be.
    pub(super) fn num_available(&self, groups: &[GroupId]) -> u32 {
        let counts = groups.iter().map(|group| self.unassigned[*group]);
        counts.fold(0, |sum: u32, count| {
            (sum.saturating_add(count.num_free)).saturating_add(count.num_releasing)
        })
    }

    /// Assigns one available device to a job, preferring a free one. Returns its group.
    pub(super) fn assign(&mut self, job: JobId, groups: &[GroupId]) -> Option<GroupId> {
        let find = |count: fn(&Unassigned) -> u32| {
            (groups.iter().copied()).find(|group| count(&self.unassigned[*group]) > 0)
        };
        let (group, occupant) = match find(|count| count.num_free) {
            Some(group) => (group, Occupant::Nobody),
            None => (find(|count| count.num_releasing)?, Occupant::OtherJob),
        };
        self.jobs[job].seats.push(Seat {
            group: Some(group),
            occupant,
            released: None,
        });
        self.count_seat(job, self.jobs[job].seats.len() - 1, 1);
        // Earlier releases are final now, because their devices may have been assigned.
        self.changes.clear();
        Some(group)
    }

    /// Takes a device from a job, unless it is already released.
    pub(super) fn release(&mut self, job: JobId, seat: usize, cause: Cause<'a>) {
        let released = &mut self.jobs[job].seats[seat].released;
        if released.is_none() {
            *released = Some(cause);
            self.count_seat(job, seat, -1);
            self.changes.push(Change::Release { job, seat });
        }
    }

    /// Takes all devices from a job.
    pub(super) fn suspend(&mut self, job: JobId, cause: Cause<'a>) {
        for seat in 0..self.jobs[job].seats.len() {
            self.release(job, seat, cause);
        }
        self.jobs[job].suspended = Some(cause);
        self.changes.push(Change::Suspend { job });
    }

    /// Returns a point to which [`Self::undo`] can return, until the next [`Self::assign`].
    pub(super) fn mark(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn undo(&mut self, mark: usize) {
        for change in self.changes.split_off(mark) {
            match change {
                Change::Release { job, seat } => {
                    self.jobs[job].seats[seat].released = None;
                    self.count_seat(job, seat, 1);
                }
                Change::Suspend { job } => self.jobs[job].suspended = None,
            }
        }
    }

    /// Updates the counts for a seat that its job gains (1) or loses (-1).
    fn count_seat(&mut self, job: JobId, index: usize, change: i32) {
        let group = self.jobs[job].seats[index].group;
        let num_before = self.num_tallied_on_worker(group);
        let job = &mut self.jobs[job];
        let account = &mut self.accounts[job.account];
        let seat = job.seats[index];
        job.num_held = job.num_held.saturating_add_signed(change);
        account.num_held = account.num_held.saturating_add_signed(change);
        if let Some(group) = seat.group {
            let count = match seat.occupant {
                Occupant::Nobody | Occupant::Pending => &mut self.unassigned[group].num_free,
                _ => &mut self.unassigned[group].num_releasing,
            };
            *count = count.saturating_add_signed(-change);
            let Footprint {
                num_devices,
                amount,
                ..
            } = job.footprint;
            if !amount.is_zero() && index.is_multiple_of(num_devices as usize) {
                let room = &mut self.rooms[self.group_workers[group]];
                room.available = room.available.plus(i64::from(-change), amount);
                if seat.process().is_none() {
                    room.free = room.free.plus(i64::from(-change), amount);
                }
            }
        }
        let num_after = self.num_tallied_on_worker(group);
        if let Some(tally) = &mut self.tally {
            tally.num_available = tally.num_available + num_after - num_before;
        }
    }

    /// Returns the part of the tally that is on the worker of `group`.
    fn num_tallied_on_worker(&self, group: Option<GroupId>) -> u64 {
        self.tally.as_ref().zip(group).map_or(0, |(tally, group)| {
            let own = self.on_same_worker(&tally.groups, group);
            u64::from(self.num_available_to(tally.job, own))
        })
    }
}
