//! Serves the jobs' requests for devices in order:
//!
//! 1. Teams above their cap give up devices.
//! 2. Running jobs that have lost ranks return to their minimum.
//! 3. Each team starts and grows jobs within its quota.
//! 4. The remaining requests follow by priority, and then by fair share or submission time.
//!
//! A job starts with its minimum, and grows by one device or replica group per request.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::rc::Rc;

use super::allocation::{Allocation, JobId};
use super::backfill::Reservations;
use super::claim::{Claim, Purpose};
use super::inventory::DeviceSet;
use super::preemption::Victims;

/// The number of per-worker groups that one pass examines in vain. After that, it skips a request if
/// one of the same account with equal requirements has failed. Successful starts have the same limit.
const MAX_GROUPS_EXAMINED: usize = 250_000;
/// The work of making a claim, as a number of groups.
const GROUPS_PER_CLAIM: usize = 8;

/// The reason why a job gets no devices.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// Too few devices are free.
    Shortage { num_free: u32 },
    /// Another job goes first.
    Ahead(JobId),
    /// The jobs that it will preempt have not had their minimum run time.
    MinRunTime,
    /// The job's team has reached its cap.
    Cap,
}

/// The jobs that have no world, in the order in which they were served. Those without an obstacle
/// were assigned devices.
pub(super) type Queue = Vec<(JobId, Option<Obstacle>)>;

/// The open requests of one account.
#[derive(Default)]
struct Requests {
    starts: VecDeque<JobId>,
    /// The jobs that can grow, by priority and then, under fair share, from the smallest.
    growth: BinaryHeap<(i32, Reverse<(u32, JobId)>)>,
    /// The devices that the account's waiting jobs will take before its next one.
    num_queued_devices: u32,
    /// The job that waits for the team's cap, which later jobs must not overtake.
    first_at_cap: Option<JobId>,
    /// For each set of devices, the job that waits for the team's other jobs to leave its quota.
    first_at_quota: BTreeMap<usize, JobId>,
    /// For each set of per-worker groups, the first job that could not start or grow.
    first_failed: BTreeMap<(usize, Turn), JobId>,
    /// For each such set, the last job that started, and whether a later one has been postponed.
    last_started: BTreeMap<usize, (JobId, bool)>,
}

/// The properties of a claim that decide whether preemption can satisfy it, apart from its size.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ClaimKey {
    set: usize,
    num_groups: usize,
    account: usize,
    priority: i32,
    account_limit: u32,
    is_growth: bool,
}

struct Service<'s, 'a> {
    allocation: &'s mut Allocation<'a>,
    victims: Victims,
    reservations: Reservations,
    requests: Vec<Requests>,
    /// The smallest number of devices for which each kind of claim has failed.
    failures: BTreeMap<ClaimKey, u32>,
    /// The work for failed requests, which [`MAX_GROUPS_EXAMINED`] limits.
    num_examined: usize,
    /// The work for successful starts.
    num_examined_for_starts: usize,
    queue: Queue,
}

/// Assigns the devices, and returns the queue.
pub(super) fn serve(allocation: &mut Allocation<'_>) -> Queue {
    let accounts = 0..allocation.accounts.len();
    let jobs = 0..allocation.jobs.len();
    let mut service = Service {
        victims: Victims::new(allocation, jobs.clone()),
        reservations: Reservations::new(allocation),
        requests: accounts.clone().map(|_| Requests::default()).collect(),
        failures: BTreeMap::new(),
        num_examined: 0,
        num_examined_for_starts: 0,
        queue: Vec::new(),
        allocation,
    };
    for account in accounts.clone() {
        service.enforce_cap(account);
    }
    for job in jobs {
        service.add_requests(job);
    }
    for account in accounts.clone() {
        service.serve_quota(account);
    }
    let turns = accounts.filter_map(|account| service.next_turn(account));
    let mut turns: BinaryHeap<_> = turns.collect();
    while let Some((_, account, purpose)) = turns.pop() {
        match purpose {
            Turn::Start => service.start_next(account),
            Turn::Grow => service.grow_next(account),
        }
        turns.extend(service.next_turn(account));
    }
    service.queue
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Turn {
    Start,
    Grow,
}

/// The order in which accounts take turns, from the greatest. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TurnScore {
    priority: i32,
    /// The bits of a positive float, which have the same order; 0 without fair share.
    share: Reverse<u64>,
    job: Reverse<JobId>,
}

impl<'a> Service<'_, 'a> {
    fn enforce_cap(&mut self, account: usize) {
        let claim = Claim {
            purpose: Purpose::Cap,
            account,
            num_devices: 0,
            groups: &[],
            account_limit: self.allocation.accounts[account].cap,
        };
        // A partial result stands: the remaining jobs have not had their minimum run time.
        self.victims.make_room(self.allocation, claim);
    }

    fn add_requests(&mut self, job: JobId) {
        let claimant = &self.allocation.jobs[job];
        if !claimant.has_world {
            return self.requests[claimant.account].starts.push_back(job);
        }
        let is_short = claimant.suspended.is_none() && claimant.num_held < claimant.min;
        // A running job has several sets only if it must move to another machine.
        let sets = claimant.sets.iter().filter(|_| is_short);
        let set = sets.max_by_key(|set| self.allocation.num_available_to(job, &set.groups));
        if let Some(set) = set.cloned() {
            // A suspension cannot be taken back, so it needs more evidence than a silent worker.
            let purpose = if claimant.may_be_intact {
                Purpose::Grow(job)
            } else {
                Purpose::Start(job)
            };
            let claim = self.claim(purpose, job, &set);
            self.allocation.count_lost_processes(job, 1);
            if !self.take(job, &set, claim) {
                self.allocation.count_lost_processes(job, -1);
                if !claim.exceeds_account_limit(self.allocation) {
                    self.reserve(job);
                }
            }
        }
        self.request_growth(job);
    }

    fn request_growth(&mut self, job: JobId) {
        let claimant = &self.allocation.jobs[job];
        if (claimant.min..claimant.num_wanted).contains(&claimant.num_held) {
            let size = claimant.num_held * u32::from(self.allocation.policy.fair_share);
            let growth = &mut self.requests[claimant.account].growth;
            growth.push((claimant.priority, Reverse((size, job))));
        }
    }

    fn serve_quota(&mut self, account: usize) {
        let quota = self.allocation.accounts[account].quota;
        let num_unused =
            |service: &Self| quota.saturating_sub(service.allocation.accounts[account].num_held);
        let mut later = VecDeque::new();
        let mut is_blocked = quota == 0;
        for job in std::mem::take(&mut self.requests[account].starts) {
            let min = self.allocation.jobs[job].min;
            // Smaller jobs must not keep the quota from a job that fits in it.
            is_blocked |= (num_unused(self) + 1..=quota).contains(&min);
            if is_blocked || min > quota {
                later.push_back(job);
            } else if self.start(job) {
                self.victims.add_guaranteed(job);
            } else {
                is_blocked = true;
            }
        }
        self.requests[account].starts = later;
        while !is_blocked && num_unused(self) > 0 && !self.requests[account].growth.is_empty() {
            self.grow_next(account);
        }
    }

    fn next_turn(&self, account: usize) -> Option<(TurnScore, usize, Turn)> {
        let requests = &self.requests[account];
        let jobs = &self.allocation.jobs;
        let is_fair = self.allocation.policy.fair_share;
        let start = requests.starts.front().copied();
        let growth = requests.growth.peek().map(|(_, Reverse((_, job)))| *job);
        let grows_first = |(start, growth): (JobId, JobId)| {
            if is_fair {
                jobs[growth].priority > jobs[start].priority
            } else {
                growth < start
            }
        };
        let (turn, job, num_ahead) = match start {
            Some(job) if !start.zip(growth).is_some_and(grows_first) => {
                (Turn::Start, job, requests.num_queued_devices)
            }
            _ => (Turn::Grow, growth?, 0),
        };
        let state = &self.allocation.accounts[account];
        let share = state.share((state.num_held + 1).saturating_add(num_ahead));
        let score = TurnScore {
            priority: jobs[job].priority,
            share: Reverse(if is_fair { share.to_bits() } else { 0 }),
            job: Reverse(job),
        };
        Some((score, account, turn))
    }

    fn start_next(&mut self, account: usize) {
        if let Some(job) = self.requests[account].starts.pop_front()
            && self.start(job)
        {
            self.victims.add_borrower(job);
        }
    }

    /// Adds a job to the queue, and returns whether it was assigned its minimum.
    fn start(&mut self, job: JobId) -> bool {
        let obstacle = self.try_start_within_budget(job).err();
        self.queue.push((job, obstacle));
        let claimant = &self.allocation.jobs[job];
        if obstacle.is_some() {
            let num_queued = &mut self.requests[claimant.account].num_queued_devices;
            *num_queued = num_queued.saturating_add(claimant.min);
        } else if claimant.num_wanted > claimant.min {
            self.victims.add_elastic(job);
            self.request_growth(job);
        }
        obstacle.is_none()
    }

    /// Returns a job whose similar request has failed, if the pass has no time to try another.
    fn earlier_failure(&self, job: JobId, turn: Turn) -> Option<JobId> {
        let claimant = &self.allocation.jobs[job];
        let set = claimant
            .sets
            .first()
            .filter(|_| self.num_examined > MAX_GROUPS_EXAMINED)?;
        let first_failed = &self.requests[claimant.account].first_failed;
        first_failed.get(&(set.id, turn)).copied()
    }

    fn record_failure(&mut self, job: JobId, turn: Turn) {
        let claimant = &self.allocation.jobs[job];
        if self.allocation.is_per_worker()
            && let Some(set) = claimant.sets.first()
        {
            let first_failed = &mut self.requests[claimant.account].first_failed;
            first_failed.entry((set.id, turn)).or_insert(job);
            self.num_examined += cost_of_claims(&claimant.sets);
        }
    }

    fn try_start_within_budget(&mut self, job: JobId) -> Result<(), Obstacle> {
        let claimant = &self.allocation.jobs[job];
        let account = claimant.account;
        let sets = Rc::clone(&claimant.sets);
        let Some(set) = sets.first().filter(|_| self.allocation.is_per_worker()) else {
            return self.try_start(job);
        };
        if let Some(first) = self.earlier_failure(job, Turn::Start) {
            return Err(Obstacle::Ahead(first));
        }
        if self.num_examined_for_starts > MAX_GROUPS_EXAMINED
            && let Some(entry) = self.requests[account].last_started.get_mut(&set.id)
        {
            // The job starts in a later pass. Until then, a reservation keeps its place.
            let last = entry.0;
            let is_reserved = std::mem::replace(&mut entry.1, true);
            if !is_reserved {
                self.reserve(job);
            }
            return Err(Obstacle::Ahead(last));
        }
        self.try_start(job)
            .inspect_err(|_| self.record_failure(job, Turn::Start))?;
        self.num_examined_for_starts += cost_of_claims(&sets);
        self.requests[account]
            .last_started
            .insert(set.id, (job, false));
        Ok(())
    }

    fn try_start(&mut self, job: JobId) -> Result<(), Obstacle> {
        let claimant = &self.allocation.jobs[job];
        let account = claimant.account;
        let min = claimant.min;
        let mut sets = claimant.sets.to_vec();
        let requests = &self.requests[account];
        let team = &self.allocation.accounts[account];
        let quota = team.quota;
        let cap = team.cap;
        let num_needed = team.num_held + min;
        let at_quota = sets.iter().find_map(|set| {
            let first = *requests.first_at_quota.get(&set.id)?;
            Some((
                first,
                self.reservations.first_holder(&set.groups) == Some(first),
            ))
        });
        // Backfill may overtake a job only if that job has the reservation.
        let unprotected = at_quota.filter(|(_, has_reservation)| !has_reservation);
        if let Some(first) = requests
            .first_at_cap
            .or(unprotected.map(|(first, _)| first))
        {
            return Err(Obstacle::Ahead(first));
        }
        let may_use_quota = min <= quota && at_quota.is_none();
        // Prefer a pool that needs no preemption, and then the numerics class of the checkpoint.
        sets.sort_by_cached_key(|set| {
            let num_available = self.allocation.num_available_to(job, &set.groups);
            let keeps_class = Some(set.pool.class) == claimant.last_class;
            Reverse((num_available >= min, keeps_class, num_available))
        });
        for set in &sets {
            let claim = self.claim(Purpose::Start(job), job, set);
            let within_quota = Claim {
                account_limit: quota,
                ..claim
            };
            if self.take_unreserved(job, set, claim) {
                return Ok(());
            }
            // A job that could displace its own team's jobs from the quota is guaranteed too, but
            // it displaces them only if it must.
            let mark = self.allocation.mark();
            let is_guaranteed = may_use_quota && self.make_room(job, set, within_quota);
            self.allocation.undo(mark);
            if is_guaranteed && (self.take(job, set, claim) || self.take(job, set, within_quota)) {
                return Ok(());
            }
        }
        if num_needed > cap {
            self.requests[account].first_at_cap = Some(job);
            return Err(Obstacle::Cap);
        }
        if may_use_quota && num_needed > quota {
            let first_at_quota = &mut self.requests[account].first_at_quota;
            first_at_quota.extend(sets.iter().map(|set| (set.id, job)));
        }
        let groups = sets.first().map_or(&[][..], |set| &set.groups);
        let num_free = self.allocation.num_available_to(job, groups);
        let holder = self.reservations.job_ahead(self.allocation, job, groups);
        let is_imminent = self.reserve(job);
        if is_imminent {
            self.victims.withdraw_starts_for(self.allocation, job);
        }
        Err(match holder.filter(|_| num_free >= min) {
            _ if is_imminent => Obstacle::MinRunTime,
            Some(holder) => Obstacle::Ahead(holder),
            None => Obstacle::Shortage { num_free },
        })
    }

    fn grow_next(&mut self, account: usize) {
        let requests = &mut self.requests[account];
        let Some((_, Reverse((_, job)))) = requests.growth.pop() else {
            return;
        };
        let claimant = &self.allocation.jobs[job];
        let has_shrunk = claimant.seats.iter().any(|seat| seat.released.is_some());
        // Only fair share would let the waiting job take the devices back.
        let must_yield = requests.first_at_cap.is_some() && !self.allocation.policy.fair_share;
        let Some(set) = (claimant.sets.first().cloned()).filter(|_| !has_shrunk && !must_yield)
        else {
            return;
        };
        if self.earlier_failure(job, Turn::Grow).is_some() {
            return;
        }
        let claim = self.claim(Purpose::Grow(job), job, &set);
        if self.take_unreserved(job, &set, claim) {
            self.request_growth(job);
        } else {
            self.record_failure(job, Turn::Grow);
        }
    }

    fn claim<'g>(&self, purpose: Purpose, job: JobId, set: &'g DeviceSet<'_>) -> Claim<'g> {
        let claimant = &self.allocation.jobs[job];
        Claim {
            purpose,
            account: claimant.account,
            num_devices: claimant
                .min
                .saturating_sub(claimant.num_held)
                .max(claimant.growth_step()),
            groups: &set.groups,
            account_limit: self.allocation.accounts[claimant.account].cap,
        }
    }

    /// Reserves devices in every pool of a job. See [`Reservations::reserve`] for the result.
    fn reserve(&mut self, job: JobId) -> bool {
        let mut is_imminent = false;
        let sets = Rc::clone(&self.allocation.jobs[job].sets);
        for set in &*sets {
            let claim = self.claim(Purpose::Start(job), job, set);
            is_imminent |=
                (self.reservations).reserve(self.allocation, &mut self.victims, job, claim);
        }
        is_imminent
    }

    /// Like [`Self::take`], but leaves reserved devices to the jobs that they are reserved for.
    fn take_unreserved(&mut self, job: JobId, set: &Rc<DeviceSet<'a>>, claim: Claim<'_>) -> bool {
        let groups = &self.reservations.usable(self.allocation, job, claim);
        !groups.is_empty() && self.take(job, set, Claim { groups, ..claim })
    }

    /// Releases devices until a claim fits, or else changes nothing. Returns whether it fits.
    fn make_room(&mut self, job: JobId, set: &DeviceSet<'_>, claim: Claim<'_>) -> bool {
        if claim.fits(self.allocation) {
            return true;
        }
        let key = ClaimKey {
            set: set.id,
            num_groups: claim.groups.len(),
            account: claim.account,
            priority: self.allocation.jobs[job].priority,
            account_limit: claim.account_limit,
            is_growth: claim.purpose == Purpose::Grow(job),
        };
        let smallest_failure = self.failures.entry(key).or_insert(u32::MAX);
        let mark = self.allocation.mark();
        let fits =
            claim.num_devices < *smallest_failure && self.victims.make_room(self.allocation, claim);
        if !fits {
            *smallest_failure = claim.num_devices.min(*smallest_failure);
            self.allocation.undo(mark);
        }
        fits
    }

    /// Assigns the devices of a claim, by preemption if necessary. Returns whether that succeeded.
    fn take(&mut self, job: JobId, set: &Rc<DeviceSet<'a>>, claim: Claim<'_>) -> bool {
        if !self.make_room(job, set, claim) {
            return false;
        }
        let size = self.allocation.jobs[job].footprint.num_devices;
        for _ in 0..claim.num_devices / size {
            let groups = self.allocation.choose_worker(job, claim.groups);
            for _ in 0..size {
                if let Some(group) = self.allocation.assign(job, groups) {
                    (self.reservations).record(self.allocation, job, claim.purpose, group);
                }
            }
            self.allocation.finish_process(job, groups);
        }
        if self.allocation.is_per_worker() {
            self.allocation.jobs[job].usable_groups = claim.groups.to_vec();
        }
        self.allocation.jobs[job].sets = Rc::new([Rc::clone(set)]);
        true
    }
}

/// Returns the work of making a claim for each set, as a number of groups.
fn cost_of_claims(sets: &[Rc<DeviceSet<'_>>]) -> usize {
    let costs = sets.iter().map(|set| GROUPS_PER_CLAIM + set.groups.len());
    costs.sum()
}
