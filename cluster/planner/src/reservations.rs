//! First-come, first-served reservations. Free devices are reserved for jobs that are waiting for
//! more, so that later, smaller jobs cannot starve them. If `queue` has allotted the devices, none
//! are reserved here. `placement` picks the devices that a job gets.

use std::collections::BTreeMap;
use std::rc::Rc;

use muster_cluster::command::Command;
use muster_cluster::ids::JobName;
use muster_cluster::state::{DeviceLocation, Job};

use super::devices::{Devices, Kind};
use super::requirements::{Demand, Requirements};
use super::verdict::Wait;
use super::workers::Pool;

/// The number of devices in each pool (devices that one job can use together), including busy ones.
type Capacity<'a> = Rc<BTreeMap<Pool<'a>, u32>>;

/// The free devices, and the jobs that some of them are reserved for.
pub(super) struct Reservations<'a> {
    /// All devices that no process occupies.
    free: Devices<'a>,
    /// The free devices that are not reserved; `None` if no job is waiting.
    unreserved: Option<Devices<'a>>,
    /// The jobs that have reservations, in submission order.
    waiting: Vec<(Kind<'a>, &'a JobName)>,
    capacities: BTreeMap<Requirements<'a>, Capacity<'a>>,
    /// The reasons why queued jobs wait, which hold until a device is taken or reserved.
    waits: BTreeMap<Demand<'a>, Wait>,
}

/// The queue position of a job that finds too few devices, used to explain the wait.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueuePosition<'a> {
    /// The size of the largest pool that the job could use, including busy devices.
    pub(super) capacity: u32,
    /// The first job that has reserved devices of this kind.
    pub(super) reserved_for: Option<&'a JobName>,
}

impl<'a> Reservations<'a> {
    pub(super) fn new(free: Devices<'a>) -> Self {
        Self {
            free,
            unreserved: None,
            waiting: Vec::new(),
            capacities: BTreeMap::new(),
            waits: BTreeMap::new(),
        }
    }

    /// Returns the devices available to a job that has no world (running process group).
    pub(super) fn unreserved(&self) -> &Devices<'a> {
        self.unreserved.as_ref().unwrap_or(&self.free)
    }

    /// Returns all free devices, including reserved ones. A running job that needs more devices to
    /// continue may use them. Otherwise two jobs could deadlock, each holding devices that the
    /// other needs.
    pub(super) fn free(&self) -> &Devices<'a> {
        &self.free
    }

    /// Returns the queue position of a job that finds too few devices.
    pub(super) fn position(&mut self, job: &'a Job, kind: Kind<'a>) -> QueuePosition<'a> {
        let capacity = self.capacity(job, kind).values().copied().max();
        QueuePosition {
            capacity: capacity.unwrap_or_default(),
            reserved_for: self.first_waiting(kind),
        }
    }

    /// Returns the reason why a queued job waits, if that is known from a job with the same demand.
    pub(super) fn known_wait(&self, job: &'a Job) -> Option<Wait> {
        self.waits
            .get(&Demand::new(job, self.free.workers))
            .cloned()
    }

    /// Records the reason why a queued job waits. Call this before [`Self::reserve`].
    pub(super) fn record_wait(&mut self, job: &'a Job, wait: &Wait) {
        if !wait.waits_for_more_ranks {
            self.waits
                .insert(Demand::new(job, self.free.workers), wait.clone());
        }
    }

    /// Reserves the devices that a waiting job could use, so that later jobs do not get them. A job
    /// that is too large for the cluster reserves nothing.
    pub(super) fn reserve(&mut self, name: &'a JobName, job: &'a Job, kind: Kind<'a>) {
        let capacity = self.capacity(job, kind);
        let min = job.spec.workers.min;
        let fits = |pool: Pool<'_>| capacity.get(&pool).is_some_and(|count| *count >= min);
        if !capacity.values().any(|count| *count >= min) {
            return;
        }
        let mut unreserved = self.unreserved.take().unwrap_or_else(|| self.free.clone());
        let workers = self.free.workers.all().iter();
        let mut reserves_any = false;
        for worker in workers.filter(|worker| job.can_run_on(worker.name, worker.node)) {
            reserves_any |= unreserved.reserve(worker, kind, fits);
        }
        self.unreserved = Some(unreserved);
        if reserves_any {
            self.waits.clear();
        }
        if reserves_any && self.first_waiting(kind).is_none() {
            self.waiting.push((kind, name));
        }
    }

    /// Returns the first job that has reserved devices of this kind.
    fn first_waiting(&self, kind: Kind<'_>) -> Option<&'a JobName> {
        let is_same_kind = |other: Kind<'_>| (other == Kind::Slots) == (kind == Kind::Slots);
        let mut waiting = self
            .waiting
            .iter()
            .filter(|(other, _)| is_same_kind(*other));
        waiting.next().map(|(_, name)| *name)
    }

    /// Allocates the devices of a queued job's new world, or of a new standby.
    pub(super) fn take(&mut self, job: &Job, command: &Command) {
        for location in locations_in(command) {
            self.waits.clear();
            self.free.take(job, location);
            if let Some(unreserved) = &mut self.unreserved {
                unreserved.take(job, location);
            }
        }
    }

    /// Allocates the devices of a world that replaces a lost one. `remaining` are the devices that
    /// remain free.
    pub(super) fn replace_world(&mut self, job: &Job, command: &Command, remaining: &Devices<'_>) {
        // The leader may defer this command and still propose those of later jobs, so the devices
        // that the job releases become free only in the next pass.
        self.free.intersect(remaining);
        self.waits.clear();
        if let Some(unreserved) = &mut self.unreserved {
            locations_in(command).for_each(|location| unreserved.take(job, location));
        }
    }

    fn capacity(&mut self, job: &'a Job, kind: Kind<'a>) -> Capacity<'a> {
        let requirements = Requirements::new(job, kind, self.free.workers);
        if let Some(cached) = self.capacities.get(&requirements) {
            return Rc::clone(cached);
        }
        let mut counts: BTreeMap<Pool<'a>, u32> = BTreeMap::new();
        let workers = self.free.workers;
        for worker in workers.all() {
            if !worker.counts_as_capacity || !job.can_run_on(worker.name, worker.node) {
                continue;
            }
            let resources = workers.resources_of(worker).iter();
            for resource in resources.filter(|resource| kind.allows(resource)) {
                let count = counts.entry(resource.pool).or_default();
                *count = count.saturating_add(resource.capacity);
            }
        }
        let counts = Rc::new(counts);
        self.capacities.insert(requirements, Rc::clone(&counts));
        counts
    }
}

/// Iterates over the locations of the processes that a command starts.
fn locations_in(command: &Command) -> impl Iterator<Item = &DeviceLocation> {
    let (ranks, standby) = match command {
        Command::StartWorld { world, .. } => (&world.ranks[..], None),
        Command::StartStandby { location, .. } => (&[][..], Some(location)),
        _ => (&[][..], None),
    };
    ranks.iter().map(|rank| &rank.location).chain(standby)
}
