//! Makes room for a claim by shrinking other jobs towards their minimum, and only then by
//! suspending some of them.
//!
//! A team's devices are safe from other teams up to its quota. Above that, they go to a team that
//! is within its own quota, or to a job with a higher priority. Under fair share, jobs of equal
//! priority also shrink each other, but never suspend each other.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::allocation::{Allocation, Cause, Claimant, JobId, Occupant};
use super::inventory::GroupId;

/// The number of candidates that one pass examines at most. Requests further back in the queue then
/// get only free devices, and preempt in a later pass.
const MAX_CANDIDATES_PER_PASS: usize = 1_000_000;

/// The number of suspensions up to which each is checked for being necessary.
const MAX_PRUNED_SUSPENSIONS: usize = 16;

/// A request for devices.
#[derive(Clone, Copy)]
pub(super) struct Claim<'g> {
    pub(super) purpose: Purpose,
    pub(super) account: usize,
    pub(super) num_devices: u32,
    /// The groups that the devices may come from, in ascending order.
    pub(super) groups: &'g [GroupId],
    /// The number of devices that the account may hold afterwards.
    pub(super) ceiling: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A job needs the devices to reach its minimum.
    Start(JobId),
    /// Like `Start`, but as if every job had run for the minimum time.
    StartLater(JobId),
    /// A job can use one more device.
    Grow(JobId),
    /// The account must return to its cap.
    Cap,
}

/// The jobs that may be preempted.
pub(super) struct Victims {
    /// The jobs that may hold more than their minimum.
    elastic: Vec<JobId>,
    /// The running jobs, ordered by priority and then from the newest to the oldest.
    running: Vec<JobId>,
    /// The jobs that start in this pass because of their quota.
    guaranteed: Vec<JobId>,
    /// The other jobs that start in this pass.
    borrowers: Vec<JobId>,
    num_examined: usize,
}

/// The order in which jobs are shrunk, from the greatest. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ShrinkScore {
    lowers_excess: bool,
    priority: Reverse<i32>,
    /// The bits of a positive float, which have the same order.
    share: u64,
    num_held: u32,
    job: JobId,
}

impl Victims {
    pub(super) fn new(allocation: &Allocation<'_>) -> Self {
        let jobs = &allocation.jobs;
        let running = (0..jobs.len()).filter(|job| jobs[*job].has_world);
        let mut running: Vec<JobId> = running.collect();
        running.sort_by_cached_key(|job| {
            let since_ms = jobs[*job].running_since_ms;
            (jobs[*job].priority, Reverse((since_ms, *job)))
        });
        let is_elastic =
            |job: &JobId| jobs[*job].num_wanted.max(jobs[*job].num_held) > jobs[*job].min;
        Self {
            elastic: running.iter().copied().filter(is_elastic).collect(),
            running,
            guaranteed: Vec::new(),
            borrowers: Vec::new(),
            num_examined: 0,
        }
    }

    /// Adds a job that starts in this pass, whose growth a stronger claim may take back.
    pub(super) fn add_elastic(&mut self, job: JobId) {
        self.elastic.push(job);
    }

    /// Adds a job that starts in this pass because of its quota. It is served before its team's
    /// jobs that are larger than the quota, but yields to those that have a higher priority.
    pub(super) fn add_guaranteed(&mut self, job: JobId) {
        self.guaranteed.push(job);
    }

    /// Adds a job that starts in this pass after the quotas were served. It yields to a later claim
    /// within a quota, which would otherwise suspend it as soon as it has started.
    pub(super) fn add_borrower(&mut self, job: JobId) {
        self.borrowers.push(job);
    }

    /// Withdraws the starts that would keep a job waiting for their minimum run time.
    pub(super) fn withdraw_starts_for(&self, allocation: &mut Allocation<'_>, job: JobId) {
        let Claimant {
            name,
            account,
            priority,
            ..
        } = allocation.jobs[job];
        for other in self.guaranteed.iter().copied() {
            if allocation.jobs[other].account == account
                && allocation.jobs[other].priority < priority
            {
                allocation.suspend(other, Cause::Priority(name));
            }
        }
    }

    /// Releases devices until the claim fits, and returns whether it does. If not, the caller
    /// decides whether to undo the releases.
    pub(super) fn make_room(&mut self, allocation: &mut Allocation<'_>, claim: Claim<'_>) -> bool {
        let mark = allocation.mark();
        if self.num_examined > MAX_CANDIDATES_PER_PASS || self.shrink(allocation, claim) {
            return claim.fits(allocation);
        }
        if matches!(claim.purpose, Purpose::Grow(_)) {
            return false;
        }
        let mut suspended = Vec::new();
        let borrowers = match claim.is_guaranteed(allocation) {
            true => &self.borrowers[..],
            false => &[],
        };
        self.num_examined += self.guaranteed.len() + borrowers.len() + self.running.len();
        let starting = self.guaranteed.iter().chain(borrowers).rev();
        for job in starting.chain(&self.running).copied() {
            let Some(cause) = claim.suspension_cause(allocation, job) else {
                continue;
            };
            if claim.useful_seat(allocation, job).is_some() {
                allocation.suspend(job, cause);
                suspended.push((job, cause));
                if claim.fits(allocation) {
                    self.minimize(allocation, claim, mark, suspended);
                    return true;
                }
            }
        }
        false
    }

    /// Repeats a successful preemption without the parts that the suspensions made unnecessary.
    fn minimize<'a>(
        &mut self,
        allocation: &mut Allocation<'a>,
        claim: Claim<'_>,
        mark: usize,
        all: Vec<(JobId, Cause<'a>)>,
    ) {
        let mut suffices = |suspended: &[(JobId, Cause<'a>)]| {
            allocation.undo(mark);
            for (job, _) in suspended {
                // A claim may be within its quota only because of an earlier suspension.
                let Some(cause) = claim.suspension_cause(allocation, *job) else {
                    return false;
                };
                allocation.suspend(*job, cause);
            }
            self.shrink(allocation, claim)
        };
        let mut needed = all.clone();
        if all.len() <= MAX_PRUNED_SUSPENSIONS {
            for index in (0..all.len() - 1).rev() {
                let spared = needed.remove(index);
                if !suffices(&needed) {
                    needed.insert(index, spared);
                }
            }
        }
        // A suspension can bring a team within its quota, which protects its other jobs from
        // shrinking. The original order is needed then.
        if !suffices(&needed) {
            allocation.undo(mark);
            self.shrink(allocation, claim);
            (all.into_iter()).for_each(|(job, cause)| allocation.suspend(job, cause));
        }
    }

    /// Takes one device at a time from the job with the weakest claim. Returns whether `claim`
    /// fits.
    fn shrink(&mut self, allocation: &mut Allocation<'_>, claim: Claim<'_>) -> bool {
        if claim.fits(allocation) {
            return true;
        }
        self.num_examined += self.elastic.len();
        let score = |allocation: &Allocation<'_>, job: JobId| {
            let victim =
                Some(&allocation.jobs[job]).filter(|victim| victim.num_held > victim.min)?;
            claim.shrink_cause(allocation, job)?;
            let account = &allocation.accounts[victim.account];
            Some(ShrinkScore {
                lowers_excess: victim.account == claim.account && claim.has_excess(allocation),
                priority: Reverse(victim.priority),
                share: account.share(account.num_held).to_bits(),
                num_held: victim.num_held,
                job,
            })
        };
        let mut scores = Vec::with_capacity(self.elastic.len());
        scores.extend((self.elastic.iter()).filter_map(|job| score(allocation, *job)));
        let mut scores = BinaryHeap::from(scores);
        while let Some(ShrinkScore { job, .. }) = scores.pop() {
            if claim.shrink_by_one(allocation, job).is_some() {
                if claim.fits(allocation) {
                    return true;
                }
                scores.extend(score(allocation, job));
            }
        }
        false
    }
}

impl Claim<'_> {
    pub(super) fn fits(&self, allocation: &Allocation<'_>) -> bool {
        !self.has_excess(allocation) && allocation.num_available(self.groups) >= self.num_devices
    }

    /// Whether the claim would put its account above the ceiling.
    pub(super) fn has_excess(&self, allocation: &Allocation<'_>) -> bool {
        allocation.accounts[self.account].num_held + self.num_devices > self.ceiling
    }

    /// Whether the account will be within its quota if the claim succeeds.
    pub(super) fn is_guaranteed(&self, allocation: &Allocation<'_>) -> bool {
        let account = &allocation.accounts[self.account];
        self.ceiling.min(account.num_held + self.num_devices) <= account.quota
    }

    /// Returns the reason why the claim may take a device above a job's minimum, if it may.
    #[inline]
    pub(super) fn shrink_cause<'a>(
        &self,
        allocation: &Allocation<'a>,
        job: JobId,
    ) -> Option<Cause<'a>> {
        if let Some(cause) = self.outranks(allocation, job) {
            return Some(cause);
        }
        let (claimant, victim) = (&allocation.jobs[self.job()?], &allocation.jobs[job]);
        let (own, other) = (
            &allocation.accounts[self.account],
            &allocation.accounts[victim.account],
        );
        if !allocation.policy.fair_share || victim.priority != claimant.priority {
            return None;
        }
        let is_growth = matches!(self.purpose, Purpose::Grow(_));
        let is_fair = match victim.account == self.account {
            true => !is_growth || victim.num_held > claimant.num_held + 1,
            false => {
                other.num_held > other.quota
                    && own.share(own.num_held + self.num_devices) < other.share(other.num_held)
            }
        };
        let is_due = !is_growth || victim.is_settled;
        (is_fair && is_due).then_some(Cause::FairShare(claimant.name))
    }

    fn suspension_cause<'a>(&self, allocation: &Allocation<'a>, job: JobId) -> Option<Cause<'a>> {
        let victim = &allocation.jobs[job];
        let other = &allocation.accounts[victim.account];
        // If the job holds part of its team's quota, that team would take those devices back.
        let is_safe = victim.account != self.account
            && other.num_held - victim.num_held < other.quota
            && !self.is_guaranteed(allocation);
        if is_safe || victim.suspended.is_some() || !self.accepts(victim.has_run_long_enough) {
            return None;
        }
        self.outranks(allocation, job)
    }

    /// Returns the reason why the claim is stronger than all claims of a job, if it is.
    #[inline]
    fn outranks<'a>(&self, allocation: &Allocation<'a>, job: JobId) -> Option<Cause<'a>> {
        let victim = &allocation.jobs[job];
        let (own, other) = (
            &allocation.accounts[self.account],
            &allocation.accounts[victim.account],
        );
        let is_own = victim.account == self.account;
        let Some(claimant) = self.job().map(|job| &allocation.jobs[job]) else {
            return is_own.then_some(Cause::Cap(own.name));
        };
        if !is_own && other.num_held <= other.quota {
            None
        } else if !is_own && self.is_guaranteed(allocation) {
            Some(Cause::Quota(own.name))
        } else {
            (victim.priority < claimant.priority).then_some(Cause::Priority(claimant.name))
        }
    }

    /// Returns the last seat of a job whose release brings the claim closer to fitting.
    fn useful_seat(&self, allocation: &Allocation<'_>, job: JobId) -> Option<usize> {
        let victim = &allocation.jobs[job];
        let lacks_devices = allocation.num_available(self.groups) < self.num_devices;
        let lowers_excess = victim.account == self.account && self.has_excess(allocation);
        let seats = || victim.seats.iter();
        let in_groups = seats().rposition(|seat| lacks_devices && seat.is_held_in(self.groups));
        in_groups.or_else(|| seats().rposition(|seat| lowers_excess && seat.released.is_none()))
    }

    fn shrink_by_one(&self, allocation: &mut Allocation<'_>, job: JobId) -> Option<()> {
        let cause = self.shrink_cause(allocation, job)?;
        let index = self.useful_seat(allocation, job)?;
        let victim = &allocation.jobs[job];
        let is_rank = |seat: usize| matches!(victim.seats[seat].occupant, Occupant::Rank(_));
        // A job's limit removes standbys before ranks, so a rank leaves only after all of them.
        let mut seats = vec![index];
        if is_rank(index) {
            let later = (index + 1..victim.seats.len()).rev();
            let later = later.take_while(|seat| !is_rank(*seat));
            seats.extend(later.filter(|seat| victim.seats[*seat].released.is_none()));
        }
        // A script restarts whenever it is resized.
        let restarts = is_rank(index) && victim.job.spec.restarts.is_some();
        let is_due = match self.purpose {
            Purpose::Grow(_) => victim.is_settled,
            _ => self.accepts(victim.has_run_long_enough),
        };
        if victim.num_held < victim.min + seats.len() as u32 || (restarts && !is_due) {
            return None;
        }
        for seat in seats {
            allocation.release(job, seat, cause);
        }
        Some(())
    }

    /// Whether the claim may disturb a job, given whether that job has had its minimum time.
    fn accepts(&self, has_had_minimum_time: bool) -> bool {
        has_had_minimum_time || matches!(self.purpose, Purpose::StartLater(_))
    }

    fn job(&self) -> Option<JobId> {
        match self.purpose {
            Purpose::Start(job) | Purpose::StartLater(job) | Purpose::Grow(job) => Some(job),
            Purpose::Cap => None,
        }
    }
}
