//! Moves a job that cannot hand its state to a standby (a process waiting to join it). The job is
//! suspended: it saves a checkpoint, returns to the queue, and resumes on other workers.

use std::collections::BTreeMap;

use muster_cluster::command::{Command, QueueCommand};
use muster_cluster::device::NumericsClass;
use muster_cluster::ids::WorkerName;
use muster_cluster::state::{Eviction, Phase};

use super::devices::{Devices, Kind};
use super::footprint::{Amount, Footprint, machine_for};
use super::placement::summarize_workers;
use super::rank_status::{RankStatus, RunningJob};
use super::workers::Pool;

/// The time for which a job past its pool's budget waits for a worker that may be restarting.
const REPLACEMENT_WAIT_MS: u64 = 20_000;

/// Suspends a job with one logical shard whose worker is draining. Such a job has no room for a
/// second rank, so its standby only holds a device and proves that the job can start there.
pub(super) fn move_only_rank(running: &RunningJob<'_>) -> Option<Command> {
    let spec = &running.job.spec;
    if spec.num_shards > 1 || spec.groups().is_some() || running.ready_standbys().is_empty() {
        return None;
    }
    suspend(running, &drain_purpose(running)?)
}

/// Suspends a job that has been waiting for ranks on the machines of a pool that may create no more.
/// They can then be released.
pub(super) fn suspend_past_budget(running: &RunningJob<'_>) -> Option<Command> {
    let job = running.job;
    let observed = running.observed;
    let closed_ms = running.observed_world.and_then(|it| it.closing_since_ms);
    let closed_for_ms = closed_ms.map(|it| running.now_ms.saturating_sub(it));
    let idle_for_ms = (job.queue.idle_since_ms).map(|it| observed.wall_ms.saturating_sub(it));
    let is_paid =
        |worker| observed.over_budget.contains(worker) && observed.connected.contains_key(worker);
    let is_stranded = closed_for_ms.max(idle_for_ms) >= Some(REPLACEMENT_WAIT_MS)
        && job.standbys.is_empty()
        && job.locations().any(|it| is_paid(&it.worker));
    let reason =
        "suspended because it lacks ranks, and its pool's max_machine_hours_per_day is used up";
    evict(running, reason.to_owned()).filter(|_| is_stranded)
}

/// A pool, and one of its machines if the job must stay on one.
type Target<'a> = (Pool<'a>, Option<&'a str>);

/// The free devices that a job cannot use only because of their numerics class, or because it must
/// stay on one machine. Devices are counted as the number of the job's processes that fit on them.
pub(super) struct OtherClasses<'a> {
    running: &'a RunningJob<'a>,
    class: &'a NumericsClass,
    /// The number of devices of the job's own class, including busy ones.
    own_capacity: usize,
    /// The number of free devices on each worker.
    pools: BTreeMap<Target<'a>, BTreeMap<&'a WorkerName, usize>>,
}

impl<'a> OtherClasses<'a> {
    /// Returns `None` if there are no such devices.
    pub(super) fn find(running: &'a RunningJob<'a>, free: &Devices<'_>) -> Option<Self> {
        let job = running.job;
        let workers = running.workers;
        // An upgraded worker's device still belongs to the rank that the job lost there.
        let mut free = free.clone();
        free.release(job);
        if !free.can_serve(job.spec.workers.device) {
            return None;
        }
        let first = &job.world.as_ref()?.ranks.first()?.location;
        let kind = Kind::of(first.device, &job.spec);
        let is_local = workers.get(&first.worker)?.is_local;
        let own_machine = machine_for(&job.spec, workers.get(&first.worker)?.node);
        let footprint = Footprint::of(&job.spec);
        let mut found = Self {
            running,
            class: job.ledger.last()?.class.as_ref()?,
            own_capacity: 0,
            pools: BTreeMap::new(),
        };
        for worker in workers.all() {
            // A worker that is shutting down may return with the same class.
            let is_expected =
                worker.counts_as_capacity || running.observed.leaving.contains(worker.name);
            if !is_expected
                || running.must_leave(worker.name)
                || !job.can_run_on(worker.name, worker.node)
            {
                continue;
            }
            let machine = machine_for(&job.spec, worker.node);
            for resources in workers
                .resources_of(worker)
                .chunk_by(|a, b| a.pool.cmp(&b.pool).is_eq())
            {
                let pool = resources[0].pool;
                let allowed = resources.iter().filter(|resource| kind.allows(resource));
                if pool.class != found.class || machine != own_machine {
                    let num_devices: u32 = allowed.map(|resource| free.count(resource)).sum();
                    let num_free = footprint.num_fitting(num_devices, free.room(worker));
                    if num_free > 0 {
                        let target = found.pools.entry((pool, machine)).or_default();
                        *target.entry(worker.name).or_default() += num_free as usize;
                    }
                } else if worker.is_local == is_local {
                    let num_devices: u32 = allowed.map(|resource| resource.capacity).sum();
                    let offered = Amount::offered_by(worker.node);
                    found.own_capacity += footprint.num_fitting(num_devices, offered) as usize;
                }
            }
        }
        (!found.pools.is_empty()).then_some(found)
    }

    /// Suspends a job that must leave a draining worker, and can continue only in another class.
    pub(super) fn move_draining(&self) -> Option<Command> {
        self.targets().next()?;
        suspend(self.running, &drain_purpose(self.running)?)
    }

    /// Suspends a job that waits for ranks, if its workers have changed their build. Other hardware
    /// would change a job's results while a failed machine may yet return, so only a script, whose
    /// results Muster does not guarantee, moves there.
    pub(super) fn move_stalled(&self) -> Option<Command> {
        if self.targets().any(|class| class == self.class) {
            return suspend(
                self.running,
                "to another machine, because its own has too few devices left",
            );
        }
        let is_script = self.running.job.spec.is_script();
        let mut targets = self.targets();
        let target = targets.find(|class| is_script || class.build != self.class.build)?;
        let difference = self.class.difference(target)?;
        let purpose = format!("to workers with {difference}, because too few others remain");
        suspend(self.running, &purpose)
    }

    /// Lists the workers, as a trailing clause.
    pub(super) fn describe(&self) -> String {
        let others = self
            .pools
            .iter()
            .filter(|((pool, _), _)| pool.class != self.class);
        let names = others.flat_map(|((pool, _), workers)| {
            let difference = self.class.difference(pool.class).unwrap_or_default();
            (workers.keys()).map(move |worker| format!("{worker} ({difference})"))
        });
        summarize_workers("because a job runs in a single numerics class", names)
    }

    /// Iterates over the classes in which the job could start now, unless its own is large enough.
    fn targets(&self) -> impl Iterator<Item = &NumericsClass> {
        let (min, _) = self.running.bounds();
        let pools = self.pools.iter().filter(move |(_, workers)| {
            self.own_capacity < min && workers.values().sum::<usize>() >= min
        });
        pools.map(|((pool, _), _)| pool.class)
    }
}

/// Names the draining worker of a job whose ranks can all save a checkpoint.
fn drain_purpose(running: &RunningJob<'_>) -> Option<String> {
    let world = running.job.world.as_ref()?;
    let mut workers = world.ranks.iter().map(|rank| &rank.location.worker);
    let worker = workers.find(|worker| running.must_leave(worker))?;
    let is_alive = |status: &RankStatus<'_>| matches!(status, RankStatus::Alive);
    (running.statuses(world).iter().all(is_alive))
        .then(|| format!("off {worker}, which is being drained"))
}

/// Suspends a running job. `purpose` says where it moves to.
pub(super) fn suspend(running: &RunningJob<'_>, purpose: &str) -> Option<Command> {
    evict(running, format!("suspended to move it {purpose}"))
}

fn evict(running: &RunningJob<'_>, reason: String) -> Option<Command> {
    (running.job.phase == Phase::Running).then(|| {
        Command::Queue(QueueCommand::Evict {
            job: running.name.clone(),
            generation: running.job.generation,
            eviction: Eviction {
                requeues: true,
                reason,
            },
        })
    })
}
