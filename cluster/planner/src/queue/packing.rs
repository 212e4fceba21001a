//! Fits processes on individual workers. This applies while some job requests CPUs, memory, several
//! GPUs per process or a single machine. No group of devices spans workers then.
//!
//! A process with several GPUs has that many consecutive seats. Its CPUs and memory are assigned
//! and released with the first of them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use muster_cluster::ids::WorkerName;

use super::allocation::{Allocation, Claimant, JobId, Occupant, Room, Tally};
use super::inventory::GroupId;

/// The score of a worker for a job's next process. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WorkerScore {
    /// Whether the process need not wait for another job's processes to exit.
    is_free: bool,
    /// Whether a suspended script may have saved its state on the worker's disk.
    may_have_state: bool,
    has_previous_process: bool,
    /// The number of the job's missing processes that fit.
    num_useful: u32,
    /// The tightest fit keeps other workers free for large requests.
    num_fitting: Reverse<u32>,
    group: Reverse<GroupId>,
}

impl<'a> Allocation<'a> {
    /// Whether this pass counts devices, CPUs and memory for each worker.
    pub(super) fn is_per_worker(&self) -> bool {
        !self.rooms.is_empty()
    }

    /// Whether a job needs more than any one device for each process.
    pub(super) fn needs_packing(&self, job: JobId) -> bool {
        self.is_per_worker() && !self.jobs[job].footprint.is_one_device()
    }

    /// Splits ascending groups into those of each worker.
    pub(super) fn by_worker<'g>(
        &self,
        groups: &'g [GroupId],
    ) -> impl Iterator<Item = &'g [GroupId]> {
        groups.chunk_by(move |a, b| self.group_workers[*a] == self.group_workers[*b])
    }

    /// Like [`Self::num_available`], but counts only the devices of whole processes of a job, for
    /// which the workers also have the CPUs and memory.
    pub(super) fn num_available_to(&self, job: JobId, groups: &[GroupId]) -> u32 {
        if !self.needs_packing(job) {
            return self.num_available(groups);
        }
        let counts = self.by_worker(groups).map(|own| self.num_fitting(job, own));
        let num_processes = counts.fold(0, u32::saturating_add);
        num_processes.saturating_mul(self.jobs[job].footprint.num_devices)
    }

    /// Whether at least `num_devices` of these groups are available to a job.
    pub(super) fn has_room(&self, job: JobId, groups: &[GroupId], num_devices: u32) -> bool {
        if let Some(tally) = &self.tally {
            debug_assert_eq!((tally.job, tally.groups.len()), (job, groups.len()));
            return tally.num_available >= u64::from(num_devices);
        }
        if !self.is_per_worker() {
            return self.num_available(groups) >= num_devices;
        }
        let size = self.jobs[job].footprint.num_devices;
        let mut sum = 0u32;
        self.by_worker(groups).any(|own| {
            sum = sum.saturating_add(self.num_fitting(job, own) * size);
            sum >= num_devices
        })
    }

    /// Runs a search that calls [`Self::has_room`] after each release, only for this job and these
    /// groups. The calls take constant time, instead of visiting every worker.
    pub(super) fn with_tally<T>(
        &mut self,
        job: Option<JobId>,
        groups: &[GroupId],
        search: impl FnOnce(&mut Self) -> T,
    ) -> T {
        if let Some(job) = job.filter(|_| self.is_per_worker()) {
            let counts = self.by_worker(groups).map(|own| self.num_fitting(job, own));
            let num_processes: u64 = counts.map(u64::from).sum();
            self.tally = Some(Tally {
                job,
                groups: groups.to_vec(),
                num_available: num_processes * u64::from(self.jobs[job].footprint.num_devices),
            });
        }
        let result = search(self);
        self.tally = None;
        result
    }

    /// Returns the jobs that may have seats on the workers of these groups, in ascending order.
    pub(super) fn jobs_on(&self, groups: &[GroupId]) -> Vec<JobId> {
        if !self.is_per_worker() {
            return (0..self.jobs.len()).collect();
        }
        let rooms = self.by_worker(groups).map(|own| self.room_of(own[0]));
        let jobs = rooms.flat_map(|room| room.running_jobs.iter().chain(&room.assigned_jobs));
        let mut jobs: Vec<JobId> = jobs.copied().collect();
        jobs.sort_unstable();
        jobs.dedup();
        jobs
    }

    /// Makes the resources of a job's lost processes available (1), or unavailable again (-1).
    pub(super) fn count_lost_processes(&mut self, job: JobId, change: i32) {
        let claimant = &self.jobs[job];
        for (worker, groups) in &claimant.lost_processes {
            let room = &mut self.rooms[*worker];
            room.available = room
                .available
                .plus(change.into(), claimant.footprint.amount);
            for group in groups {
                let count = &mut self.unassigned[*group].num_releasing;
                *count = count.saturating_add_signed(change);
            }
        }
    }

    /// Returns the groups of the workers that have room for a process of a job.
    pub(super) fn groups_with_room(&self, job: JobId, groups: &[GroupId]) -> Vec<GroupId> {
        let workers = self.by_worker(groups);
        let workers = workers.filter(|own| self.num_fitting(job, own) > 0);
        workers.flatten().copied().collect()
    }

    /// Returns the groups from which a job's next process takes its devices.
    pub(super) fn choose_worker<'g>(&self, job: JobId, groups: &'g [GroupId]) -> &'g [GroupId] {
        if !self.is_per_worker() {
            return groups;
        }
        let claimant = &self.jobs[job];
        let footprint = claimant.footprint;
        let previous = claimant.seats.last().and_then(|seat| seat.group);
        let num_missing =
            claimant.num_wanted.saturating_sub(claimant.num_held) / footprint.num_devices;
        let score = |own: &'g [GroupId]| -> Option<(WorkerScore, &'g [GroupId])> {
            let room = self.room_of(*own.first()?);
            let num_fitting = Some(self.num_fitting(job, own)).filter(|count| *count > 0)?;
            let counts = own.iter().map(|group| self.unassigned[*group].num_free);
            let score = WorkerScore {
                is_free: footprint.num_fitting(counts.sum(), room.free) > 0,
                may_have_state: claimant.may_have_state_on(room.worker),
                has_previous_process: previous.is_some_and(|group| own.contains(&group)),
                num_useful: num_fitting.min(num_missing),
                num_fitting: Reverse(num_fitting),
                group: Reverse(own[0]),
            };
            Some((score, own))
        };
        // Most processes join the previous one, which needs no search.
        let same = previous.and_then(|group| score(self.on_same_worker(groups, group)));
        let best = (same.filter(|(score, _)| score.is_free))
            .or_else(|| self.by_worker(groups).filter_map(score).max());
        best.map(|(_, own)| own).unwrap_or_default()
    }

    /// Completes the assignment of a job's newest process, to the worker of `groups`. The process
    /// can start only if all that it requests is free.
    pub(super) fn finish_process(&mut self, job: JobId, groups: &[GroupId]) {
        let Some(group) = groups.first().filter(|_| self.is_per_worker()) else {
            return;
        };
        let room = &mut self.rooms[self.group_workers[*group]];
        room.assigned_jobs.insert(job);
        let claimant = &mut self.jobs[job];
        let first = claimant.seats.len() - claimant.footprint.num_devices as usize;
        let seats = &mut claimant.seats[first..];
        if room.free.is_overdrawn_for(&[claimant.footprint.amount])
            || seats.iter().any(|seat| seat.occupant == Occupant::OtherJob)
        {
            for seat in seats
                .iter_mut()
                .filter(|seat| seat.occupant == Occupant::Nobody)
            {
                seat.occupant = Occupant::Pending;
            }
        }
    }

    /// Returns a seat of `victim` whose release frees something that `job` lacks for one more
    /// process on a worker of `groups`. Prefers a worker on which the victim has already shrunk.
    pub(super) fn seat_in_the_way(
        &self,
        job: JobId,
        groups: &[GroupId],
        victim: JobId,
    ) -> Option<usize> {
        let footprint = self.jobs[job].footprint;
        let victim = &self.jobs[victim];
        let is_in_the_way = |group: GroupId| {
            let own = self.on_same_worker(groups, group);
            if own.is_empty() {
                return false;
            }
            let num_wanted = self.num_fitting(job, own).saturating_add(1);
            if footprint.is_per_node && num_wanted > 1 || self.is_node_of(job, group) {
                return false;
            }
            let available = self.room_of(group).available;
            let remainder = available.plus(-i64::from(num_wanted), footprint.amount);
            let lacks_devices = self.num_available(own) / footprint.num_devices < num_wanted;
            (lacks_devices && own.contains(&group))
                || remainder.is_overdrawn_for(&[footprint.amount, victim.footprint.amount])
        };
        let released = victim.seats.iter().find(|seat| seat.released.is_some());
        let preferred = released.and_then(|seat| seat.group);
        let seats = victim.seats.iter().enumerate();
        seats
            .filter(|(_, seat)| seat.released.is_none() && seat.group.is_some_and(is_in_the_way))
            .max_by_key(|(index, seat)| (seat.group == preferred, *index))
            .map(|(index, _)| index)
    }

    /// Returns the part of ascending `groups` that is on the worker of `group`.
    pub(super) fn on_same_worker<'g>(
        &self,
        groups: &'g [GroupId],
        group: GroupId,
    ) -> &'g [GroupId] {
        let worker = self.group_workers[group];
        let start = groups.partition_point(|other| self.group_workers[*other] < worker);
        let end = groups.partition_point(|other| self.group_workers[*other] <= worker);
        &groups[start..end]
    }

    /// Extends `groups`, which has one entry for each device that a job adds, with the workers that
    /// no other job was assigned, so that placement can still choose by locality. Returns the job's
    /// number of devices in the groups of the other workers.
    pub(super) fn add_alternatives(
        &self,
        job: JobId,
        groups: &mut Vec<GroupId>,
    ) -> BTreeMap<GroupId, u32> {
        let mut limits = BTreeMap::new();
        if !self.is_per_worker() || groups.is_empty() {
            return limits;
        }
        let is_shared = |group: GroupId| {
            let mut jobs = self.room_of(group).assigned_jobs.iter();
            jobs.any(|other| *other != job)
        };
        for group in groups.iter().filter(|group| is_shared(**group)) {
            *limits.entry(*group).or_insert(0) += 1;
        }
        let usable = self.jobs[job].usable_groups.iter().copied();
        groups.extend(usable.filter(|group| !is_shared(*group)));
        limits
    }

    /// Counts the processes of a job that fit in `groups`, which belong to one worker.
    fn num_fitting(&self, job: JobId, groups: &[GroupId]) -> u32 {
        match self.num_available(groups) {
            0 => 0,
            _ if self.is_node_of(job, groups[0]) => 0,
            count => {
                (self.jobs[job].footprint).num_fitting(count, self.room_of(groups[0]).available)
            }
        }
    }

    /// Whether a job with one process per machine already has one on the worker of `group`.
    fn is_node_of(&self, job: JobId, group: GroupId) -> bool {
        let room = self.room_of(group);
        self.jobs[job].footprint.is_per_node
            && (room.assigned_jobs.contains(&job) || room.running_jobs.contains(&job))
    }

    fn room_of(&self, group: GroupId) -> &Room<'a> {
        &self.rooms[self.group_workers[group]]
    }
}

impl Claimant<'_> {
    /// Converts a number of the job's devices to processes.
    pub(super) fn num_processes(&self, num_devices: u32) -> u32 {
        num_devices / self.footprint.num_devices
    }

    /// Adds the other seats of the processes that have one of `seats`.
    pub(super) fn extend_to_whole_processes(&self, seats: &mut Vec<usize>) {
        let size = self.footprint.num_devices as usize;
        if size > 1 {
            let firsts = seats.iter().map(|seat| seat - seat % size);
            *seats = firsts.flat_map(|first| first..first + size).collect();
            seats.sort_unstable();
            seats.dedup();
        }
    }

    fn may_have_state_on(&self, worker: &WorkerName) -> bool {
        let job = self.job;
        let is_suspended_script = job.spec.is_script() && job.queue.eviction.is_some();
        let world = job.ledger.last().filter(|_| is_suspended_script);
        world.is_some_and(|world| {
            world
                .ranks
                .iter()
                .any(|rank| rank.location.worker == *worker)
        })
    }
}
