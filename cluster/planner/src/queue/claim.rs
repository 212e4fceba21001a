//! A request for devices, and the rules that say which jobs it may take them from. Such a job is
//! called a victim.
//!
//! A team's devices are safe from other teams up to its quota. Above that, they go to a team that
//! is within its own quota, or to a job with a higher priority. Under fair share, jobs of equal
//! priority also shrink each other, but never suspend each other.

use super::allocation::{Allocation, Cause, Claimant, JobId};
use super::inventory::GroupId;

/// A request for devices.
#[derive(Clone, Copy)]
pub(super) struct Claim<'g> {
    pub(super) purpose: Purpose,
    /// The account that the devices are charged to.
    pub(super) account: usize,
    pub(super) num_devices: u32,
    /// The groups that the devices may come from, in ascending order.
    pub(super) groups: &'g [GroupId],
    /// The number of devices that the account may hold afterwards. This is its cap, or its quota
    /// if the claim must stay within that.
    pub(super) account_limit: u32,
}

/// The reason for a claim.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A job needs the devices to reach its minimum.
    Start(JobId),
    /// Like `Start`, but as if every job had run for the minimum time.
    StartLater(JobId),
    /// A job can use one more device.
    Grow(JobId),
    /// The account must return to its cap. Such a claim asks for no devices.
    Cap,
}

impl Claim<'_> {
    /// Whether the claim can be met without any further preemption.
    pub(super) fn fits(&self, allocation: &Allocation<'_>) -> bool {
        !self.exceeds_account_limit(allocation) && !self.lacks_devices(allocation)
    }

    pub(super) fn lacks_devices(&self, allocation: &Allocation<'_>) -> bool {
        (self.job()).is_some_and(|job| !allocation.has_room(job, self.groups, self.num_devices))
    }

    /// Returns the claim's job, if it needs more than any one device for each process.
    pub(super) fn job_to_pack(&self, allocation: &Allocation<'_>) -> Option<JobId> {
        self.job().filter(|job| allocation.needs_packing(*job))
    }

    pub(super) fn exceeds_account_limit(&self, allocation: &Allocation<'_>) -> bool {
        allocation.accounts[self.account].num_held + self.num_devices > self.account_limit
    }

    /// Whether the account will be within its quota if the claim succeeds.
    pub(super) fn is_guaranteed(&self, allocation: &Allocation<'_>) -> bool {
        let account = &allocation.accounts[self.account];
        self.account_limit.min(account.num_held + self.num_devices) <= account.quota
    }

    /// Returns the reason why the claim may take a device above a job's minimum, if it may.
    #[inline]
    pub(super) fn shrink_cause<'a>(
        &self,
        allocation: &Allocation<'a>,
        job: JobId,
    ) -> Option<Cause<'a>> {
        let victim = &allocation.jobs[job];
        self.preemption_cause(allocation, victim)
            .or_else(|| self.fair_share_cause(allocation, victim))
    }

    /// Returns the reason why the claim may take all devices of a job, if it may.
    pub(super) fn suspension_cause<'a>(
        &self,
        allocation: &Allocation<'a>,
        job: JobId,
    ) -> Option<Cause<'a>> {
        let victim = &allocation.jobs[job];
        let is_protected = self.cuts_into_quota(allocation, victim, victim.num_held);
        if is_protected || victim.suspended.is_some() || !self.may_interrupt(victim) {
            return None;
        }
        self.preemption_cause(allocation, victim)
    }

    /// Whether some of a job's `num_devices` belong to the quota of another team, which would take
    /// them back.
    pub(super) fn cuts_into_quota(
        &self,
        allocation: &Allocation<'_>,
        victim: &Claimant<'_>,
        num_devices: u32,
    ) -> bool {
        let other = &allocation.accounts[victim.account];
        victim.account != self.account
            && other.num_held - num_devices < other.quota
            && !self.is_guaranteed(allocation)
    }

    /// Whether a job has run long enough for the claim to suspend or restart it.
    pub(super) fn may_interrupt(&self, victim: &Claimant<'_>) -> bool {
        victim.has_run_long_enough || matches!(self.purpose, Purpose::StartLater(_))
    }

    /// Returns the cap, quota or priority that puts the claim ahead of a job, if there is one.
    #[inline]
    fn preemption_cause<'a>(
        &self,
        allocation: &Allocation<'a>,
        victim: &Claimant<'_>,
    ) -> Option<Cause<'a>> {
        let own = &allocation.accounts[self.account];
        let other = &allocation.accounts[victim.account];
        let is_same_account = victim.account == self.account;
        let Some(claimant) = self.job().map(|job| &allocation.jobs[job]) else {
            return is_same_account.then_some(Cause::Cap(own.name));
        };
        if !is_same_account && other.num_held <= other.quota {
            None
        } else if !is_same_account && self.is_guaranteed(allocation) {
            Some(Cause::Quota(own.name))
        } else {
            (victim.priority < claimant.priority).then_some(Cause::Priority(claimant.name))
        }
    }

    /// Returns a cause if fair share moves a device from a job of equal priority to the claim.
    #[inline]
    fn fair_share_cause<'a>(
        &self,
        allocation: &Allocation<'a>,
        victim: &Claimant<'_>,
    ) -> Option<Cause<'a>> {
        let claimant = &allocation.jobs[self.job()?];
        if !allocation.policy.fair_share || victim.priority != claimant.priority {
            return None;
        }
        let is_growth = matches!(self.purpose, Purpose::Grow(_));
        if is_growth && !victim.has_stable_size {
            return None;
        }
        let num_lost = victim.shrink_step();
        let is_fair = if victim.account == self.account {
            // Growth must bring the two sizes closer together, and not just swap them.
            !is_growth || victim.num_held >= claimant.num_held + claimant.growth_step() + num_lost
        } else {
            let own = &allocation.accounts[self.account];
            let other = &allocation.accounts[victim.account];
            // A job that is being assigned its devices may not hold a whole step yet.
            let num_left = (other.num_held + 1).saturating_sub(num_lost);
            other.num_held > other.quota
                && own.share(own.num_held + self.num_devices) < other.share(num_left)
        };
        is_fair.then_some(Cause::FairShare(claimant.name))
    }

    /// Returns the job that asks for the devices.
    pub(super) fn job(&self) -> Option<JobId> {
        match self.purpose {
            Purpose::Start(job) | Purpose::StartLater(job) | Purpose::Grow(job) => Some(job),
            Purpose::Cap => None,
        }
    }
}
