//! Finds the devices for a job's world: for all of its ranks at once, in one numerics class, or for
//! none, with the reason why the job waits. Which job is served first is decided elsewhere.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::devices::{self, Devices, Kind, Pool};
use super::observed_world::ObservedWorld;
use super::reservations::QueuePosition;
use super::segments;
use super::timeouts::Timeouts;
use super::verdict::Wait;
use crate::command::Command;
use crate::device::{Device, NumericsClass};
use crate::ids::{JobName, ProcessId, WorkerName};
use crate::state::{ClusterState, Job, Placement, Poison, Seat, World};
use crate::tree;

/// A job that needs a world of new processes.
pub(super) struct WorldRequest<'a> {
    pub(super) name: &'a JobName,
    pub(super) job: &'a Job,
    /// Why the job needs one.
    pub(super) why: String,
    /// Since when there are enough workers, while the job waits for more.
    pub(super) since: Option<u64>,
    /// The observations of its last world.
    pub(super) observed_world: Option<&'a ObservedWorld>,
    /// The shards that are suspected to kill ranks.
    pub(super) poison: Option<Poison>,
    /// The kind of devices that the job is to run on.
    pub(super) kind: Kind,
    /// Why the kind was chosen, where the job leaves that open.
    pub(super) chosen: Option<String>,
    /// The job's position among those that wait.
    pub(super) position: QueuePosition<'a>,
}

/// A worker with its free devices of one class.
struct FreeWorker<'a> {
    name: &'a WorkerName,
    slots: u32,
    /// By index; a worker has these or slots, not both.
    gpus: Vec<u32>,
}

impl FreeWorker<'_> {
    fn num_devices(&self) -> u32 {
        let num_gpus = u32::try_from(self.gpus.len()).unwrap_or(u32::MAX);
        self.slots.saturating_add(num_gpus)
    }

    fn devices(&self) -> impl Iterator<Item = Device> {
        let slots = std::iter::repeat_n(Device::Cpu, self.slots as usize);
        slots.chain(self.gpus.iter().copied().map(Device::Cuda))
    }
}

/// The free devices of one pool, of which a world can be made.
struct Candidate<'a> {
    class: &'a NumericsClass,
    /// Whether its workers are reached only from their own machine.
    is_local: bool,
    /// By how few processes of the job each lost before they had part in a step, then by name.
    workers: Vec<FreeWorker<'a>>,
    num_devices: u32,
    /// The devices of workers that are left out for a while; `num_devices` does not count them.
    num_backing_off: u32,
}

impl Candidate<'_> {
    /// Leaves out the workers that back off, where at least `min` devices stay.
    fn let_back_off(&mut self, min: u32, backs_off: impl Fn(&WorkerName) -> bool) {
        let workers = self.workers.iter();
        let num_out = workers.filter(|worker| backs_off(worker.name));
        let num_out = num_out.fold(0u32, |sum, worker| sum.saturating_add(worker.num_devices()));
        if self.num_devices.saturating_sub(num_out) >= min {
            self.workers.retain(|worker| !backs_off(worker.name));
            self.num_devices -= num_out;
            self.num_backing_off = num_out;
        }
    }
}

/// How good a candidate is; the first field that differs decides.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CandidateScore<'a> {
    /// The job goes on in the class of its checkpoint, with the bits it would have had.
    keeps_class: bool,
    num_ranks: u32,
    class: Reverse<&'a NumericsClass>,
}

/// Why a job waits while no device is free that it may have; `chosen` is why it is to have this
/// kind, where it leaves that open. `is_kept`: some devices are free, and reserved for the job that
/// comes first.
pub(super) fn nothing_is_free(
    state: &ClusterState,
    job: &Job,
    kind: Kind,
    chosen: Option<&str>,
    position: QueuePosition<'_>,
    is_kept: bool,
) -> Wait {
    let none = if devices::has_any(state, kind) {
        String::new()
    } else {
        "; no worker lends one".to_owned()
    };
    let more = none + &behind(chosen) + &distrusted(job);
    let why = match position.behind {
        Some(first) if is_kept && position.capacity >= job.spec.workers.min => {
            format!("waits behind job {first}, which was submitted before it{more}")
        }
        _ => too_few(job, kind, 0, position) + &more,
    };
    let gathers = false;
    Wait { gathers, why }
}

/// The message that too few devices are free, or that there are too few at all.
fn too_few(job: &Job, kind: Kind, num_free: u32, position: QueuePosition<'_>) -> String {
    let (min, noun) = (job.spec.workers.min, kind.noun());
    match position.capacity {
        capacity if (1..min).contains(&capacity) => {
            format!("waits for {noun}: needs {min}, the cluster has {capacity}")
        }
        _ => format!("waits for {noun}: {num_free} free, {min} needed"),
    }
}

/// A further remark as the end of a sentence; empty for none.
fn behind(more: Option<&str>) -> String {
    more.map(|more| format!("; {more}")).unwrap_or_default()
}

/// Starts a world on devices that are taken out of `free`, or says in one sentence why the job
/// waits.
pub(super) fn place(
    free: &mut Devices,
    state: &ClusterState,
    request: WorldRequest<'_>,
    (timeouts, now_ms): (Timeouts, u64),
) -> Result<Command, Wait> {
    let WorldRequest {
        name,
        job,
        why,
        since,
        observed_world,
        poison,
        kind,
        chosen,
        position,
    } = request;
    let (min, max) = (job.spec.workers.min, job.spec.workers.max);
    let last_class = class_of_checkpoint(job);
    let known = match (observed_world, &job.world) {
        (Some(observed_world), Some(world)) => observed_world.failures_behind(world, now_ms),
        _ => BTreeMap::new(),
    };
    let failures = |worker: &WorkerName| {
        let failures = known.get(worker);
        failures.filter(|one| one.incarnation == state.nodes[worker].incarnation)
    };
    let is_unable = |worker: &WorkerName| {
        observed_world.is_some_and(|seen| seen.unable.contains_key(&state.nodes[worker].host))
    };
    let mut all = candidates(state, free, job, kind);
    for candidate in &mut all {
        let times = |worker| failures(worker).map_or(0, |failures| failures.times);
        candidate
            .workers
            .sort_by_key(|worker| (is_unable(worker.name), times(worker.name)));
        candidate.let_back_off(min, |worker| {
            let failures = failures(worker);
            is_unable(worker) || failures.is_some_and(|one| one.backs_off(timeouts, now_ms))
        });
    }
    let best = all.iter().max_by_key(|candidate| CandidateScore {
        keeps_class: candidate.num_devices >= min && Some(candidate.class) == last_class,
        num_ranks: candidate.num_devices.min(max),
        class: Reverse(candidate.class),
    });
    let Some(best) = best else {
        let chosen = chosen.as_deref();
        return Err(nothing_is_free(state, job, kind, chosen, position, false));
    };
    let found = best.num_devices;
    if found < min {
        let others = behind(chosen.as_deref()) + &left_out(&all, best) + &distrusted(job);
        // A job that had a world may have all free devices, reserved or not.
        let first = position.behind.filter(|_| !job.has_world());
        let kept = first.map(|first| {
            format!("; what else is free is kept for job {first}, which was submitted before it")
        });
        let why = too_few(job, kind, found, position) + &others + &kept.unwrap_or_default();
        return Err(Wait {
            gathers: false,
            why,
        });
    }
    let fewest = observed_world
        .filter(|_| job.has_world())
        .map_or(0, |seen| seen.fewest_ranks.min(max));
    if found < fewest {
        let why = format!(
            "waits for {}: {found} free, and fewer than {fewest} have no room for the model",
            kind.noun()
        );
        return Err(Wait {
            gathers: false,
            why,
        });
    }
    let hopes_for_more = found + best.num_backing_off < max;
    if hopes_for_more && now_ms.saturating_sub(since.unwrap_or(now_ms)) < timeouts.gather_ms {
        let others = left_out(&all, best);
        let noun = kind.noun();
        let why = format!("gathers {noun}: {found} of at most {max} are there{others}");
        return Err(Wait { gathers: true, why });
    }

    let is_fallback = job.has_world();
    let mut reason = why;
    if is_fallback {
        reason += &format!("; falls back to step {}", job.committed_step());
    }
    reason += &behind(chosen.as_deref());
    if let Some(difference) = last_class.and_then(|last| last.difference(best.class)) {
        reason += &format!("; {difference} than before, so bits may differ");
    }
    if found < max {
        reason += &left_out(&all, best);
    }

    let runs = tree::runs(job.spec.num_shards, found.min(max))
        .expect("workers.max is checked to be at most num_shards, and min to be at least 1");
    let places = best.workers.iter();
    let places = places.flat_map(|worker| worker.devices().map(|device| (worker.name, device)));
    let ranks: Vec<Placement> = places
        .zip(runs)
        .zip(job.newest_process.0 + 1..)
        .map(|(((worker, device), shards), process)| Placement {
            process: ProcessId(process),
            seat: Seat {
                worker: worker.clone(),
                incarnation: state.nodes[worker].incarnation,
                device,
            },
            shards,
        })
        .collect();
    for placement in &ranks {
        free.take(&placement.seat);
    }
    Ok(Command::StartWorld {
        job: name.clone(),
        world: World {
            history: if is_fallback {
                job.history.next()
            } else {
                job.history
            },
            generation: job.generation.next(),
            first_step: job.committed_step(),
            segments: segments::initial(
                job.spec.workers.redundancy,
                job.spec.workers.partition,
                ranks.len(),
            ),
            ranks,
            finish: None,
        },
        reason,
        predecessor_progressed: observed_world.is_some_and(|seen| seen.progressed),
        poison,
    })
}

/// The class that computed the checkpoint which the next world starts from. A world that starts
/// from initial values is bound to no class.
pub(super) fn class_of_checkpoint(job: &Job) -> Option<&NumericsClass> {
    let generation = job.latest_manifest()?.generation;
    let mut worlds = job.ledger.iter().rev();
    worlds
        .find(|entry| entry.generation == generation)?
        .class
        .as_ref()
}

/// The candidates for a job's world, one for each pool that has free devices.
fn candidates<'a>(
    state: &'a ClusterState,
    free: &Devices,
    job: &Job,
    kind: Kind,
) -> Vec<Candidate<'a>> {
    let mut by_pool: BTreeMap<Pool<'a>, Vec<FreeWorker<'a>>> = BTreeMap::new();
    for worker in free.workers() {
        let Some((worker, node)) = state.nodes.get_key_value(worker) else {
            continue;
        };
        if job.distrusted.contains_key(worker) {
            continue;
        }
        let mut add = |class, slots, gpus| {
            let one = FreeWorker {
                name: worker,
                slots,
                gpus,
            };
            if one.num_devices() > 0 {
                by_pool.entry(Pool::of(node, class)).or_default().push(one);
            }
        };
        if kind == Kind::Slots {
            let slots = u32::try_from(free.slots(worker)).unwrap_or_default();
            add(&node.class, slots, Vec::new());
            continue;
        }
        for (class, mut gpus) in free.gpus_by_class(worker, node) {
            gpus.retain(|index| kind.takes_gpu(*index));
            add(class, 0, gpus);
        }
    }
    let candidate = |(pool, workers): (Pool<'a>, Vec<FreeWorker<'a>>)| Candidate {
        class: pool.class,
        is_local: pool.is_local,
        num_devices: workers
            .iter()
            .fold(0u32, |sum, worker| sum.saturating_add(worker.num_devices())),
        workers,
        num_backing_off: 0,
    };
    by_pool.into_iter().map(candidate).collect()
}

/// Names the workers that the job does not trust, as the end of a sentence; empty for none.
fn distrusted(job: &Job) -> String {
    if job.distrusted.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = job.distrusted.keys().map(WorkerName::as_str).collect();
    format!(
        "; left out, since they computed wrongly: {}",
        names.join(", ")
    )
}

/// Names the workers that only their class or their address keeps out, as the end of a sentence; empty
/// for none.
fn left_out(all: &[Candidate<'_>], best: &Candidate<'_>) -> String {
    let named = |candidate: &Candidate<'_>, why: &str| {
        let workers = candidate.workers.iter();
        let named = workers.map(|worker| format!("{} ({why})", worker.name));
        named.collect::<Vec<_>>()
    };
    let of_other_classes = all.iter().filter_map(|candidate| {
        let difference = best.class.difference(candidate.class)?;
        Some(named(candidate, difference))
    });
    let elsewhere = all.iter().filter(|one| one.is_local != best.is_local);
    let elsewhere = elsewhere.map(|candidate| {
        named(
            candidate,
            match candidate.is_local {
                true => "reached only from its own machine; --host says where others reach it",
                false => "on another machine, where workers without --host are not reached",
            },
        )
    });
    few(
        "since a job runs in one numerics class",
        of_other_classes.flatten(),
    ) + &few("since ranks must reach each other", elsewhere.flatten())
}

/// The first of some workers, and how many more there are.
fn few(why: &str, named: impl Iterator<Item = String>) -> String {
    const MAX_NAMED: usize = 3;
    let all: Vec<String> = named.collect();
    if all.is_empty() {
        return String::new();
    }
    let named = all[..all.len().min(MAX_NAMED)].join(", ");
    let more = match all.len().saturating_sub(MAX_NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("; left out, {why}: {named}{more}")
}
