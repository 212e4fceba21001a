//! Reserves devices for the first job that cannot start, and lets later jobs use them if that does
//! not delay it (EASY backfill, after Lifka, "The ANL/IBM SP scheduling system", 1995).

use super::allocation::{Allocation, Cause, JobId};
use super::claim::{Claim, Purpose};
use super::inventory::GroupId;
use super::preemption::Victims;

/// The reservations of one pass. Each group of devices has at most one.
pub(super) struct Reservations {
    all: Vec<Reservation>,
    by_group: Vec<Option<usize>>,
    /// The reservation of each worker's CPUs and memory, which jobs on its other devices respect.
    by_worker: Vec<Option<usize>>,
}

struct Reservation {
    job: JobId,
    num_devices: u32,
    /// Whether the job is within its team's quota.
    is_guaranteed: bool,
    /// The time by which time limits free enough devices; `None` if they never do.
    start_ms: Option<u64>,
    /// The number of devices that the job will not need then.
    num_extra: u32,
}

impl Reservations {
    pub(super) fn new(allocation: &Allocation<'_>) -> Self {
        Self {
            all: Vec::new(),
            by_group: vec![None; allocation.unassigned.len()],
            by_worker: vec![None; allocation.rooms.len()],
        }
    }

    /// Reserves the groups of a job's failed claim, except those that are already reserved. Returns
    /// whether the job waits only for other jobs to reach their minimum run time.
    pub(super) fn reserve(
        &mut self,
        allocation: &mut Allocation<'_>,
        victims: &mut Victims,
        job: JobId,
        claim: Claim<'_>,
    ) -> bool {
        if (claim.groups.iter()).all(|group| self.by_group[*group].is_some()) {
            return false;
        }
        // A job that waits behind another for a worker's CPUs or memory reserves nothing there.
        let is_open = |group: &GroupId| {
            let other = self
                .of_room(allocation, job, *group)
                .filter(|it| it.job != job);
            other.is_none_or(|it| it.is_unaffected_by(allocation, job, claim.purpose))
        };
        let groups: Vec<GroupId> = claim.groups.iter().copied().filter(is_open).collect();
        if groups.iter().all(|group| self.by_group[*group].is_some()) {
            return false;
        }
        let claim = Claim {
            groups: &groups,
            ..claim
        };
        let needs_no_preemption = allocation.is_per_worker() && claim.fits(allocation);
        let mut reservation = Reservation {
            job,
            num_devices: claim.num_devices,
            is_guaranteed: claim.is_guaranteed(allocation),
            start_ms: None,
            num_extra: 0,
        };
        let mark = allocation.mark();
        let purpose = Purpose::StartLater(job);
        // If only the minimum run time is in the way, nothing may start: a new job would get its
        // own minimum run time.
        let is_imminent = victims.make_room(allocation, Claim { purpose, ..claim });
        if !is_imminent && allocation.needs_packing(job) {
            reservation.start_ms = release_by_deadline(allocation, job, claim);
        } else if !is_imminent {
            let holders = allocation
                .jobs_on(claim.groups)
                .into_iter()
                .filter_map(|id| {
                    let holder = &allocation.jobs[id];
                    let seats = holder.seats.iter();
                    let num_held = seats.filter(|seat| seat.is_held_in(claim.groups)).count();
                    Some((
                        holder.deadline_ms.filter(|_| num_held > 0)?,
                        num_held as u32,
                    ))
                });
            let mut holders: Vec<(u64, u32)> = holders.collect();
            holders.sort_unstable();
            let mut num_available = allocation.num_available(claim.groups);
            for (deadline_ms, num_held) in holders {
                num_available += num_held;
                if let Some(num_extra) = num_available.checked_sub(claim.num_devices) {
                    reservation.start_ms = Some(deadline_ms);
                    reservation.num_extra = num_extra;
                    break;
                }
            }
        }
        allocation.undo(mark);
        for group in claim.groups {
            self.by_group[*group].get_or_insert(self.all.len());
        }
        let footprint = allocation.jobs[job].footprint;
        if !footprint.amount.is_zero() {
            // A backlog of GPU jobs must not keep CPU jobs off the workers whose GPUs are all busy.
            for own in allocation.by_worker(claim.groups) {
                if allocation.num_available(own) >= footprint.num_devices {
                    self.by_worker[allocation.group_workers[own[0]]].get_or_insert(self.all.len());
                }
            }
        }
        self.all.push(reservation);
        is_imminent && !needs_no_preemption
    }

    /// Returns the groups of a claim that the job may use.
    pub(super) fn usable(
        &self,
        allocation: &Allocation<'_>,
        job: JobId,
        claim: Claim<'_>,
    ) -> Vec<GroupId> {
        if self.all.is_empty() {
            return claim.groups.to_vec();
        }
        let is_usable = |group: &GroupId| {
            self.by_group[*group].is_none_or(|index| {
                let reservation = &self.all[index];
                claim.num_devices <= reservation.num_extra
                    || reservation.is_unaffected_by(allocation, job, claim.purpose)
            })
        };
        let is_room_usable = |group: &GroupId| {
            let reservation = self.of_room(allocation, job, *group);
            reservation.is_none_or(|it| it.is_unaffected_by(allocation, job, claim.purpose))
        };
        let groups = claim.groups.iter().copied();
        groups.filter(is_usable).filter(is_room_usable).collect()
    }

    /// Returns a job that has reserved devices, CPUs or memory that `job` needs in these groups.
    pub(super) fn job_ahead(
        &self,
        allocation: &Allocation<'_>,
        job: JobId,
        groups: &[GroupId],
    ) -> Option<JobId> {
        let holder = |group: &GroupId| self.of_room(allocation, job, *group).map(|it| it.job);
        self.first_holder(groups)
            .or_else(|| groups.iter().find_map(holder))
    }

    /// Returns the reservation of the CPUs and memory of a group's worker, if `job` requests any.
    fn of_room(
        &self,
        allocation: &Allocation<'_>,
        job: JobId,
        group: GroupId,
    ) -> Option<&Reservation> {
        if allocation.jobs[job].footprint.amount.is_zero() {
            return None;
        }
        Some(&self.all[self.by_worker[allocation.group_workers[group]]?])
    }

    /// Records that a job was assigned a device of a group.
    pub(super) fn record(
        &mut self,
        allocation: &Allocation<'_>,
        job: JobId,
        purpose: Purpose,
        group: GroupId,
    ) {
        if let Some(reservation) = self.by_group[group].map(|index| &mut self.all[index])
            && !reservation.is_unaffected_by(allocation, job, purpose)
        {
            reservation.num_extra = reservation.num_extra.saturating_sub(1);
        }
    }

    /// Returns the first job that has reserved one of these groups.
    pub(super) fn first_holder(&self, groups: &[GroupId]) -> Option<JobId> {
        let indices = groups.iter().filter_map(|group| self.by_group[*group]);
        indices.min().map(|index| self.all[index].job)
    }
}

impl Reservation {
    /// Whether a job returns its new devices in time, or need not respect the reservation.
    fn is_unaffected_by(&self, allocation: &Allocation<'_>, job: JobId, purpose: Purpose) -> bool {
        let holder = &allocation.jobs[self.job];
        let other = &allocation.jobs[job];
        let times = other.deadline_ms.zip(self.start_ms);
        let can_be_shrunk = || {
            let claim = Claim {
                purpose: Purpose::Start(self.job),
                account: holder.account,
                num_devices: self.num_devices,
                groups: &[],
                account_limit: allocation.accounts[holder.account].cap,
            };
            !other.job.spec.is_script() && claim.shrink_cause(allocation, job).is_some()
        };
        times.is_some_and(|(deadline_ms, start_ms)| deadline_ms <= start_ms)
            || (other.priority > holder.priority && !self.is_guaranteed)
            || (purpose == Purpose::Grow(job) && can_be_shrunk())
    }
}

/// Releases the other jobs on a claim's workers in the order of their deadlines, and returns the
/// deadline at which the claim fits. The caller undoes the releases.
fn release_by_deadline(
    allocation: &mut Allocation<'_>,
    job: JobId,
    claim: Claim<'_>,
) -> Option<u64> {
    let others = allocation.jobs_on(claim.groups).into_iter();
    let holders = others.filter_map(|id| {
        let holder = &allocation.jobs[id];
        Some((
            holder
                .deadline_ms
                .filter(|_| id != job && holder.num_held > 0)?,
            id,
        ))
    });
    let mut holders: Vec<(u64, JobId)> = holders.collect();
    holders.sort_unstable();
    let cause = Cause::Priority(allocation.jobs[job].name);
    allocation.with_tally(Some(job), claim.groups, |allocation| {
        holders.into_iter().find_map(|(deadline_ms, holder)| {
            allocation.suspend(holder, cause);
            (!claim.lacks_devices(allocation)).then_some(deadline_ms)
        })
    })
}
