//! Gang scheduling: finds devices for all ranks of a world at once, or explains why the job must
//! wait.
//!
//! The devices must come from one pool: they share a numerics class (the same build and kind of
//! hardware), and their workers can reach each other. `queue` and `reservations` decide the order
//! in which jobs are served.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::Timeouts;
use muster_cluster::command::Command;
use muster_cluster::device::{Device, NumericsClass};
use muster_cluster::ids::{JobName, ProcessId, WorkerName};
use muster_cluster::job::keys;
use muster_cluster::segment_assignment;
use muster_cluster::state::{
    ClusterState, DeviceLocation, Job, Placement, StoredOutputs, SuspectShards, World,
};
use muster_cluster::tree::IndexRange;

use super::balance;
use super::candidates::{Candidate, Drawbacks, FreeWorker, candidates};
use super::devices::{self, Devices, Kind};
use super::footprint::{self, Footprint};
use super::groups::packing;
use super::locality;
use super::observed_world::ObservedWorld;
use super::rank_order::{contiguous_order, group_by_machine};
use super::reservations::QueuePosition;
use super::verdict::Wait;
use super::workers::Resource;

/// A request to start all ranks of a job as new processes.
pub(super) struct WorldRequest<'a> {
    pub(super) name: &'a JobName,
    pub(super) job: &'a Job,
    /// The reason why the job needs a new world.
    pub(super) reason: String,
    /// The time at which the job had enough workers and began to wait for more.
    pub(super) since: Option<u64>,
    /// The observations of the job's last world.
    pub(super) observed_world: Option<&'a ObservedWorld>,
    /// Whether that world is a script's, and has ended because it lost a machine.
    pub(super) has_lost_machine: bool,
    /// The workers on which the last job has failed, each with the time.
    pub(super) last_failure_ms: &'a BTreeMap<WorkerName, u64>,
    /// The logical shards suspected of crashing ranks.
    pub(super) suspect_shards: Option<SuspectShards>,
    /// The kind of device to run on.
    pub(super) kind: Kind<'a>,
    /// The maximum number of ranks.
    pub(super) max: u32,
    /// The reason for choosing `kind`, if the job left the choice to the planner.
    pub(super) kind_reason: Option<String>,
    /// The job's position in the queue.
    pub(super) position: QueuePosition<'a>,
}

/// The score of a candidate. Fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CandidateScore<'a> {
    /// Whether the job resumes on the numerics class that wrote its checkpoint, which keeps the
    /// results bitwise identical.
    keeps_class: bool,
    drawbacks: Option<Reverse<Drawbacks>>,
    num_ranks: u32,
    /// The last failure on the best worker of a machine, for a job that must stay on one.
    last_failure_ms: Reverse<Option<u64>>,
    class: Reverse<&'a NumericsClass>,
    machine: Reverse<Option<&'a str>>,
}

/// Explains why a job waits when no suitable device is available. `kind_reason` is the reason for
/// the device kind, if the planner chose it. `is_reserved` means that some devices are free but
/// reserved for an earlier job.
pub(super) fn no_free_devices(
    state: &ClusterState,
    job: &Job,
    kind: Kind<'_>,
    kind_reason: Option<&str>,
    position: QueuePosition<'_>,
    is_reserved: bool,
) -> Wait {
    let details = devices::unusable_gpus(state, kind)
        + &clause(kind_reason)
        + &footprint::describe(&job.spec)
        + &excluded_workers(job)
        + &restricted_workers(state, job);
    let explanation = match position.reserved_for {
        Some(earlier_job) if is_reserved && position.capacity >= job.spec.workers.min => {
            let earlier_job = earlier_job.anonymized();
            format!("waiting for job {earlier_job}, which was submitted earlier{details}")
        }
        _ => shortage_message(job, kind, 0, position) + &details,
    };
    Wait::new(explanation)
}

/// Returns the message that too few devices are free, or that the cluster has too few in total.
fn shortage_message(
    job: &Job,
    kind: Kind<'_>,
    num_free: u32,
    position: QueuePosition<'_>,
) -> String {
    let size = job.spec.resources().devices_per_process();
    let min = job.spec.workers.min * size;
    let noun = kind.noun();
    let num_free = num_free * size;
    match position.capacity {
        capacity if (1..min).contains(&capacity) => {
            format!("waiting for {noun}: {min} needed, but the cluster has only {capacity}")
        }
        _ => format!("waiting for {noun}: {num_free} free, {min} needed"),
    }
}

/// Formats an optional remark as a trailing clause; empty for `None`.
fn clause(detail: Option<&str>) -> String {
    detail
        .map(|detail| format!("; {detail}"))
        .unwrap_or_default()
}

/// Returns the command that starts a world on devices taken from `free`, or the reason why the job
/// must wait.
pub(super) fn place_world(
    free: &mut Devices<'_>,
    state: &ClusterState,
    request: WorldRequest<'_>,
    clock: (Timeouts, u64),
) -> Result<Command, Wait> {
    let WorldRequest { job, kind, max, .. } = request;
    let full_disks = request.full_disks(clock.1);
    let mut pools = candidates(free, job, kind, &full_disks);
    let with_full_disk = |mut wait: Wait| {
        if let Some(worker) = full_disks.first() {
            wait.reason +=
                &format!("; a disk of {worker} is full, and will be tried again (see `muster du`)");
        }
        wait
    };
    request.order_workers(&mut pools, state, clock);
    let min = job.spec.workers.min;
    let last_class = job.class_of_checkpoint();
    let best = pools.iter().max_by_key(|candidate| CandidateScore {
        keeps_class: candidate.num_devices >= min && Some(candidate.class) == last_class,
        num_ranks: candidate.num_devices.min(max),
        drawbacks: candidate.drawbacks.map(Reverse),
        last_failure_ms: Reverse(
            (candidate.machine.and(candidate.workers.first()))
                .and_then(|worker| request.last_failure_ms.get(worker.name).copied()),
        ),
        class: Reverse(candidate.class),
        machine: Reverse(candidate.machine),
    });
    let Some(best) = best else {
        let kind_reason = request.kind_reason.as_deref();
        let position = request.position;
        let wait = no_free_devices(state, job, kind, kind_reason, position, false);
        return Err(with_full_disk(wait));
    };
    if let Some(wait) = request.reason_to_wait(&pools, best, state, clock) {
        return Err(with_full_disk(wait));
    }
    let reason = request.reason_to_start(&pools, best);
    let ranks = request.place_ranks(best, free, state);
    for placement in &ranks {
        free.take(job, &placement.location);
    }
    Ok(Command::StartWorld {
        job: request.name.clone(),
        world: World {
            history: if job.has_world() {
                job.history.next()
            } else {
                job.history
            },
            generation: job.generation.next(),
            first_step: job.committed_step(),
            segments: segment_assignment::initial(
                job.spec.workers.redundancy,
                job.spec.workers.partition,
                ranks.len(),
            ),
            ranks,
            recovery: None,
        },
        reason,
        predecessor_progressed: request.has_lost_machine
            || (request.observed_world).is_some_and(|world| !world.is_failed_attempt()),
        suspect_shards: request.suspect_shards,
        // Earlier builds reject such an entry, so set this only if it makes a difference.
        digests_variables: job.previous_settings.as_ref().is_some_and(|previous| {
            previous.get(keys::program::VARIABLES) != job.spec.table().get(keys::program::VARIABLES)
        }),
    })
}

impl<'a> WorldRequest<'a> {
    /// Returns the workers that have recently had no room for the job's files.
    fn full_disks(&self, now_ms: u64) -> BTreeSet<&'a WorkerName> {
        let worlds = self.observed_world.into_iter();
        worlds
            .flat_map(|world| world.full_disks.avoided(now_ms))
            .collect()
    }

    /// Sorts the workers of each pool from the most to the least suitable, and removes those in
    /// backoff if the job can start without them.
    fn order_workers(
        &self,
        pools: &mut [Candidate<'_>],
        state: &ClusterState,
        (timeouts, now_ms): (Timeouts, u64),
    ) {
        let job = self.job;
        let observed_world = self.observed_world;
        let failure_counts = match (observed_world, &job.world) {
            (Some(observed_world), Some(world)) => observed_world.failures_after(world, now_ms),
            _ => BTreeMap::new(),
        };
        let failures = |worker: &WorkerName| {
            let failures = failure_counts.get(worker);
            failures.filter(|failures| failures.incarnation == state.nodes[worker].incarnation)
        };
        let is_host_unusable = |worker: &WorkerName| {
            observed_world.is_some_and(|observations| {
                observations
                    .unusable_hosts
                    .contains_key(&state.nodes[worker].host)
            })
        };
        // A script may have saved its state on the disks of its last workers.
        let may_have_state = job.queue.eviction.is_some()
            || job.outputs.stored.iter().any(StoredOutputs::is_incomplete)
            || !job.workers_with_due_outputs().is_empty();
        let previous = (job.ledger.last()).filter(|_| job.spec.is_script() && may_have_state);
        let previous_ranks = previous.iter().flat_map(|world| &world.ranks);
        let previous_workers: BTreeSet<_> =
            previous_ranks.map(|rank| &rank.location.worker).collect();
        let drawbacks = |worker: &FreeWorker<'_>| Drawbacks {
            is_host_unusable: is_host_unusable(worker.name),
            was_isolated: observed_world
                .is_some_and(|world| world.isolations.contains(worker.name)),
            num_failures: failures(worker.name).map_or(0, |failures| failures.count),
            is_new: !previous_workers.contains(worker.name),
        };
        for candidate in pools {
            // A broken worker is always free, and would get every job that arrives alone.
            if !self.last_failure_ms.is_empty() {
                (candidate.workers).sort_by_key(|worker| self.last_failure_ms.get(worker.name));
            }
            locality::pack(
                &mut candidate.workers,
                job.spec.usable_ranks(candidate.num_devices.min(self.max)),
                |worker| (worker.node, worker.num_devices),
            );
            candidate.workers.sort_by_key(drawbacks);
            if candidate.machine.is_some() && candidate.num_devices >= job.spec.workers.min {
                candidate.drawbacks = candidate.workers.first().map(drawbacks);
            }
            candidate.exclude_backing_off(job.spec.workers.min, |worker| {
                let failures = failures(worker);
                is_host_unusable(worker)
                    || failures.is_some_and(|failures| failures.is_backing_off(timeouts, now_ms))
            });
        }
    }

    /// Returns the reason why the job cannot start in its best pool yet, if there is one.
    fn reason_to_wait(
        &self,
        pools: &[Candidate<'_>],
        best: &Candidate<'_>,
        state: &ClusterState,
        (timeouts, now_ms): (Timeouts, u64),
    ) -> Option<Wait> {
        let Self { job, kind, max, .. } = *self;
        let num_free = best.num_devices;
        let noun = kind.noun();
        if num_free < job.spec.workers.min {
            let mut reason = shortage_message(job, kind, num_free, self.position)
                + &devices::unusable_gpus(state, kind)
                + &clause(self.kind_reason.as_deref())
                + &unused_workers(pools, best)
                + &footprint::describe(&job.spec)
                + &excluded_workers(job)
                + &restricted_workers(state, job);
            // A job that already has a world may use all free devices, even reserved ones.
            if let Some(earlier_job) = self.position.reserved_for.filter(|_| !job.has_world()) {
                let earlier_job = earlier_job.anonymized();
                reason += &format!(
                    "; the other free devices are reserved for job {earlier_job}, which was \
                     submitted earlier"
                );
            }
            return Some(Wait::new(reason));
        }
        let observations = self.observed_world.filter(|_| job.has_world());
        let required = observations.map_or(0, |observations| observations.required_ranks.min(max));
        if num_free < required {
            return Some(Wait::new(format!(
                "waiting for {noun}: {num_free} free, but the model needs {required} to fit in \
                 memory"
            )));
        }
        let wants_more = num_free + best.num_backing_off < max;
        let waited_ms = now_ms.saturating_sub(self.since.unwrap_or(now_ms));
        (wants_more && waited_ms < timeouts.gather_ms).then(|| Wait {
            waits_for_more_ranks: true,
            reason: format!(
                "waiting briefly for more {noun}: {num_free} of up to {max} available{}",
                unused_workers(pools, best)
            ),
        })
    }

    /// Returns the reason for the new world, with remarks about the devices that it gets.
    fn reason_to_start(&self, pools: &[Candidate<'_>], best: &Candidate<'_>) -> String {
        let mut reason = self.reason.clone();
        if self.job.has_world() {
            reason += &format!("; falling back to step {}", self.job.committed_step());
        }
        reason += &clause(self.kind_reason.as_deref());
        let last_class = self.job.class_of_checkpoint();
        if let Some(difference) = last_class.and_then(|last| last.difference(best.class)) {
            reason += &format!(
                "; results may not be bitwise identical because the new ranks have {difference}"
            );
        }
        if best.num_devices < self.max {
            reason += &unused_workers(pools, best);
        }
        reason
    }

    /// Places one rank on each of the first free devices of a pool, and splits the shards evenly.
    fn place_ranks(
        &self,
        best: &Candidate<'_>,
        free: &Devices<'_>,
        state: &ClusterState,
    ) -> Vec<Placement> {
        let Self { job, kind, max, .. } = *self;
        let num_ranks = job.spec.usable_ranks(best.num_devices.min(max));
        let size = Footprint::of(&job.spec).num_devices as usize;
        let is_usable = |resource: &&Resource<'_>| {
            free.count(resource) > 0 && kind.allows(resource) && resource.pool.class == best.class
        };
        // Each rank is represented by its first device.
        let devices = best.workers.iter().flat_map(|worker| {
            let resources = worker.resources.iter().filter(is_usable).step_by(size);
            let devices = resources.flat_map(move |resource| {
                let count = free.count(resource).min(num_ranks);
                std::iter::repeat_n((worker.name, resource.device), count as usize)
            });
            devices.take(worker.num_devices as usize)
        });
        let extra_gpus = |name: &WorkerName, first: Device| -> Vec<u32> {
            let workers = best.workers.iter().filter(|worker| worker.name == name);
            let resources = workers
                .flat_map(|worker| worker.resources)
                .filter(is_usable);
            let later = resources.filter(|resource| resource.device > first);
            later
                .filter_map(|resource| resource.device.cuda())
                .take(size - 1)
                .collect()
        };
        let mut devices = match job.spec.groups() {
            Some(groups) => {
                packing::pack(devices.collect(), groups.size_in(num_ranks) as usize, state)
            }
            None => devices.take(num_ranks as usize).collect(),
        };
        devices.truncate(num_ranks as usize);
        group_by_machine(&mut devices, job, state);
        let order = contiguous_order(devices.iter().map(|(worker, _)| *worker), job, state);
        let mut ranks: Vec<Placement> = order
            .into_iter()
            .map(|index| devices[index])
            .zip(job.newest_process.0 + 1..)
            .map(|((worker, device), process)| Placement {
                process: ProcessId(process),
                location: DeviceLocation {
                    worker: worker.clone(),
                    incarnation: state.nodes[worker].incarnation,
                    device,
                    extra_gpus: extra_gpus(worker, device),
                },
                shards: IndexRange::new(0, job.spec.num_shards),
            })
            .collect();
        if job.spec.groups().is_none() {
            balance::assign(&mut ranks, job, state, None);
        }
        ranks
    }
}

/// Lists the workers that the job has excluded, as a trailing clause; empty if there are none.
fn excluded_workers(job: &Job) -> String {
    if job.excluded_workers.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = job
        .excluded_workers
        .keys()
        .map(WorkerName::as_str)
        .collect();
    format!("; excluded for incorrect results: {}", names.join(", "))
}

/// Lists the workers that accept only another user's jobs, as a trailing clause; empty if there
/// are none.
fn restricted_workers(state: &ClusterState, job: &Job) -> String {
    let names = state.nodes.iter().filter_map(|(worker, node)| {
        let only = node.only_owner.as_ref()?;
        (*only != job.spec.owner).then(|| format!("{worker} (only for {})", only.escape_debug()))
    });
    summarize_workers(
        "because a worker that is not root runs only its own user's jobs (see `muster worker \
         --run-as`)",
        names,
    )
}

/// Lists the workers that are unused only because of their class or address, as a trailing clause;
/// empty if there are none.
fn unused_workers(pools: &[Candidate<'_>], best: &Candidate<'_>) -> String {
    let describe = |candidate: &Candidate<'_>, explanation: &str| {
        let workers = candidate.workers.iter();
        let names = workers.map(|worker| format!("{} ({explanation})", worker.name));
        names.collect::<Vec<_>>()
    };
    let other_classes = pools.iter().filter_map(|candidate| {
        let difference = best.class.difference(candidate.class)?;
        Some(describe(candidate, difference))
    });
    let unreachable = pools
        .iter()
        .filter(|candidate| candidate.is_local != best.is_local);
    let unreachable = unreachable.map(|candidate| {
        describe(
            candidate,
            if candidate.is_local {
                "reachable only from its own machine; set its address with --host"
            } else {
                "on another machine, which cannot reach workers started without --host"
            },
        )
    });
    summarize_workers(
        "because a job runs in a single numerics class",
        other_classes.flatten(),
    ) + &summarize_workers(
        "because ranks must be able to reach each other",
        unreachable.flatten(),
    )
}

/// Lists the first few workers and counts the rest, as a trailing clause.
pub(super) fn summarize_workers(explanation: &str, names: impl Iterator<Item = String>) -> String {
    const MAX_NAMED: usize = 3;
    let names: Vec<String> = names.collect();
    if names.is_empty() {
        return String::new();
    }
    let listed = names[..names.len().min(MAX_NAMED)].join(", ");
    let overflow = match names.len().saturating_sub(MAX_NAMED) {
        0 => String::new(),
        overflow => format!(" and {overflow} more"),
    };
    format!("; not using {listed}{overflow} {explanation}")
}
