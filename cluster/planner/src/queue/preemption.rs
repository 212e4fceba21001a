//! Makes room for a claim by taking devices from other jobs, as far as the rules in `claim` allow.
//! The [parent module](super) explains the terms.
//!
//! 1. Shrink jobs towards their minimum, one device at a time.
//! 2. If that is not enough, suspend whole jobs until the claim fits.
//! 3. A suspension may free more than was missing, so undo what has become unnecessary.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::allocation::{Allocation, Cause, Claimant, JobId, Occupant};
use super::claim::{Claim, Purpose};

/// The number of candidates that one pass examines at most. Requests further back in the queue then
/// get only free devices, and preempt in a later pass.
const MAX_CANDIDATES_PER_PASS: usize = 1_000_000;

/// The number of suspensions up to which each is checked for being necessary.
const MAX_PRUNED_SUSPENSIONS: usize = 16;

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
    /// The work done in this pass, which [`MAX_CANDIDATES_PER_PASS`] limits.
    num_examined: usize,
}

/// The order in which jobs are shrunk, from the greatest. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ShrinkScore {
    /// Whether the job belongs to the claim's own account, and that is above its limit.
    lowers_excess: bool,
    priority: Reverse<i32>,
    /// The share of the job's account, as the bits of a positive float, which have the same order.
    share: u64,
    num_held: u32,
    job: JobId,
}

impl Victims {
    pub(super) fn new(allocation: &Allocation<'_>, ids: impl Iterator<Item = JobId>) -> Self {
        let jobs = &allocation.jobs;
        let running = ids.filter(|job| jobs[*job].has_world);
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

    /// Cancels this pass's starts of lower-priority jobs within the quota of a waiting job's team.
    /// Once started, they would keep that job waiting for their minimum run time.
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
        if self.num_examined > MAX_CANDIDATES_PER_PASS {
            return claim.fits(allocation);
        }
        // A job that must stay on one machine makes a claim for each. If all of them examined every
        // job, they would use up the work of the pass. Jobs elsewhere matter only to an account's limit.
        let is_for_machine = (claim.job())
            .is_some_and(|job| allocation.jobs[job].job.spec.resources().single_machine);
        let examines_all = claim.exceeds_account_limit(allocation)
            && self.num_examined < MAX_CANDIDATES_PER_PASS / 10;
        if !is_for_machine || examines_all {
            return self.preempt_where_useful(allocation, claim);
        }
        let jobs = allocation.jobs_on(claim.groups);
        let mut local = Self::new(allocation, jobs.iter().copied());
        let starting = jobs
            .iter()
            .copied()
            .filter(|job| !allocation.jobs[*job].has_world);
        (local.guaranteed, local.borrowers) =
            starting.partition(|job| self.guaranteed.contains(job));
        local.elastic = jobs;
        let fits = local.preempt_where_useful(allocation, claim);
        self.num_examined += local.num_examined;
        fits
    }

    fn preempt_where_useful(&mut self, allocation: &mut Allocation<'_>, claim: Claim<'_>) -> bool {
        let mark = allocation.mark();
        if allocation.is_per_worker() {
            self.num_examined += claim.groups.len();
        }
        let mut attempt = |allocation: &mut Allocation<'_>, claim: Claim<'_>| {
            allocation.undo(mark);
            allocation.with_tally(claim.job(), claim.groups, |allocation| {
                self.preempt(allocation, claim)
            })
        };
        let fits = attempt(allocation, claim);
        let Some(job) = claim.job_to_pack(allocation).filter(|_| fits) else {
            return fits;
        };
        // Releases on a worker that still has no room for a process were useless.
        let groups = &allocation.groups_with_room(job, claim.groups);
        attempt(allocation, Claim { groups, ..claim }) || attempt(allocation, claim)
    }

    fn preempt(&mut self, allocation: &mut Allocation<'_>, claim: Claim<'_>) -> bool {
        let mark = allocation.mark();
        if self.shrink(allocation, claim) {
            return true;
        }
        // No job is suspended so that another one can grow.
        if matches!(claim.purpose, Purpose::Grow(_)) {
            return false;
        }
        let mut suspended = Vec::new();
        let borrowers = if claim.is_guaranteed(allocation) {
            &self.borrowers[..]
        } else {
            &[]
        };
        self.num_examined += self.guaranteed.len() + borrowers.len() + self.running.len();
        // Jobs that have not started yet lose no work, so they go first.
        let starting = self.guaranteed.iter().chain(borrowers).rev();
        for job in starting.chain(&self.running).copied() {
            let Some(cause) = claim.suspension_cause(allocation, job) else {
                continue;
            };
            if useful_seat(allocation, claim, job).is_some() {
                allocation.suspend(job, cause);
                suspended.push((job, cause));
                if claim.fits(allocation) {
                    self.undo_unnecessary(allocation, claim, mark, suspended);
                    return true;
                }
            }
        }
        false
    }

    /// Repeats a successful preemption, which began at `mark` and suspended the jobs in `all`.
    /// This time the suspensions come first, and only those that are needed, so fewer jobs shrink.
    fn undo_unnecessary<'a>(
        &mut self,
        allocation: &mut Allocation<'a>,
        claim: Claim<'_>,
        mark: usize,
        all: Vec<(JobId, Cause<'a>)>,
    ) {
        // Starts over with only these suspensions, and returns whether shrinking does the rest.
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
            // The last suspension made the claim fit. Try to spare each of the others.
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

    /// Takes one device at a time from the job with the greatest [`ShrinkScore`]. Returns whether
    /// the claim fits.
    fn shrink(&mut self, allocation: &mut Allocation<'_>, claim: Claim<'_>) -> bool {
        if claim.fits(allocation) {
            return true;
        }
        self.num_examined += self.elastic.len();
        let score = |allocation: &Allocation<'_>, job: JobId| {
            let victim = &allocation.jobs[job];
            if victim.num_held <= victim.min {
                return None;
            }
            claim.shrink_cause(allocation, job)?;
            let account = &allocation.accounts[victim.account];
            Some(ShrinkScore {
                lowers_excess: victim.account == claim.account
                    && claim.exceeds_account_limit(allocation),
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
            if shrink_by_one(allocation, claim, job) {
                if claim.fits(allocation) {
                    return true;
                }
                scores.extend(score(allocation, job));
            }
        }
        false
    }
}

/// Returns the last seat of a job whose release brings a claim closer to fitting: one with a device
/// that the claim lacks, or else any seat if the job's account is above the claim's limit.
fn useful_seat(allocation: &Allocation<'_>, claim: Claim<'_>, job: JobId) -> Option<usize> {
    let victim = &allocation.jobs[job];
    let mut seats = victim.seats.iter();
    let in_the_way = || match claim.job_to_pack(allocation) {
        Some(claimant) => allocation.seat_in_the_way(claimant, claim.groups, job),
        None => victim
            .seats
            .iter()
            .rposition(|seat| seat.is_held_in(claim.groups)),
    };
    if claim.lacks_devices(allocation)
        && let Some(seat) = in_the_way()
    {
        Some(seat)
    } else if victim.account == claim.account && claim.exceeds_account_limit(allocation) {
        seats.rposition(|seat| seat.released.is_none())
    } else {
        None
    }
}

/// Releases one useful seat of a job if the rules allow it, and returns whether they do.
fn shrink_by_one(allocation: &mut Allocation<'_>, claim: Claim<'_>, job: JobId) -> bool {
    let Some(cause) = claim.shrink_cause(allocation, job) else {
        return false;
    };
    let Some(index) = useful_seat(allocation, claim, job) else {
        return false;
    };
    let victim = &allocation.jobs[job];
    let is_rank = |seat: usize| matches!(victim.seats[seat].occupant, Occupant::Rank(_));
    // A job's limit removes standbys before ranks, so a rank leaves only after all of them.
    let mut seats = vec![index];
    if is_rank(index) {
        let later = (index + 1..victim.seats.len()).rev();
        let later = later.take_while(|seat| !is_rank(*seat));
        seats.extend(later.filter(|seat| victim.seats[*seat].released.is_none()));
    }
    let standbys = seats[1..].to_vec();
    victim.extend_to_whole_groups(&mut seats);
    victim.extend_to_whole_processes(&mut seats);
    if (victim.replica_groups.is_some() || victim.footprint.num_devices > 1)
        && claim.cuts_into_quota(allocation, victim, seats.len() as u32)
    {
        return false;
    }
    // A torchrun script or a lone replica group restarts whenever it is resized.
    let restarts = is_rank(index) && (victim.job.spec.is_script() || victim.is_lone_group());
    let may_restart = match claim.purpose {
        Purpose::Grow(_) => victim.has_stable_size,
        _ => claim.may_interrupt(victim),
    };
    if victim.num_held < victim.min + seats.len() as u32 || (restarts && !may_restart) {
        return false;
    }
    // Standbys exit at once, so the next pass must still find a reason to remove the rank.
    let mark = allocation.mark();
    for seat in &standbys {
        allocation.release(job, *seat, cause);
    }
    if !standbys.is_empty() && claim.shrink_cause(allocation, job).is_none() {
        allocation.undo(mark);
        return false;
    }
    for seat in seats {
        allocation.release(job, seat, cause);
    }
    true
}
