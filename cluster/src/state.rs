//! The state that Raft replicates: jobs, worlds, manifests and nodes. Heartbeats, ranks' progress
//! and metrics are not here: the leader observes them.

mod hash;
mod ledger;
mod manifest;
mod outcome;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::answered::Answered;
use crate::device::{Device, Gpu, NumericsClass};
use crate::ids::{Generation, History, Incarnation, JobName, ProcessId, RankId, Step, WorkerName};
use crate::job::{JobSpec, Table};
use crate::segments::NUM_SEGMENTS;

pub use ledger::LedgerEntry;
pub use manifest::{FileRef, Found, Manifest};
pub use outcome::{Outcome, OutcomeKind, ProgramFailure, StopWhy};
pub use world::{Finish, Heal, Part, Placement, Poison, Seat, World};

/// Everything that survives the loss of a coordinator.
#[derive(Clone, Debug, Default)]
pub struct ClusterState {
    /// The jobs by name. A copy of the state shares those that have not changed since. The owner of
    /// a state may take out jobs that are over, and puts one back before a command that names it.
    pub jobs: BTreeMap<JobName, Arc<Job>>,
    /// The jobs that have not ended.
    pub(crate) open: BTreeSet<JobName>,
    /// Every worker that ever registered, by name.
    pub nodes: BTreeMap<WorkerName, Node>,
    /// The workers that an operator wants free: they get no ranks, and those they have leave at a
    /// step boundary.
    pub draining: BTreeSet<WorkerName>,
    /// The latest stamp of an entry, in milliseconds since the epoch; it never goes back.
    pub stamp_ms: u64,
    /// The answers to the last requests, so that a retry gets the first answer.
    pub answered: Answered,
}

/// A machine's worker, as it registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The worker's present life.
    pub incarnation: Incarnation,
    /// How many ranks the worker can hold at once on its processors.
    pub num_devices: u32,
    /// Its GPUs, by index; each holds one rank at once.
    pub gpus: Vec<Gpu>,
    /// The numerics class of its processors.
    pub class: NumericsClass,
    /// The host, without a port, by which other ranks reach its ranks.
    pub host: String,
}

impl Node {
    /// The numerics class of a rank on one of the worker's devices; `None` where it has no such
    /// GPU.
    #[must_use]
    pub fn class_on(&self, device: Device) -> Option<&NumericsClass> {
        match device {
            Device::Cpu => Some(&self.class),
            Device::Cuda(index) => {
                let gpu = self.gpus.iter().find(|gpu| gpu.index == index);
                gpu.map(|gpu| &gpu.class)
            }
        }
    }
}

/// One job.
#[derive(Clone, Debug)]
pub struct Job {
    /// The job as its last submission was understood, with later changes of its `workers`.
    pub spec: JobSpec,
    /// Whether it waits, runs, stops or has ended.
    pub phase: Phase,
    /// The number of its line of committed steps; raised when it falls back or is submitted again.
    pub history: History,
    /// The number of its newest world; 0 before the first.
    pub generation: Generation,
    /// Its newest world, while the job runs.
    pub world: Option<World>,
    /// Processes that are to enter a later world: joiners and hot spares.
    pub standbys: BTreeMap<ProcessId, Seat>,
    /// The number of its newest process; 0 before the first.
    pub newest_process: ProcessId,
    /// The workers that the job does not use until it is submitted again, each with the reason.
    pub distrusted: BTreeMap<WorkerName, String>,
    /// The shards that are suspected to kill ranks at one step again and again, if any are.
    pub poison: Option<Poison>,
    /// The world whose missed ranks an operator has given up, with the state that they hold.
    pub abandoned: Option<Generation>,
    /// Committed checkpoints, oldest first, at most `checkpoint.keep`.
    pub manifests: Vec<Manifest>,
    /// The checkpoints that a fresh start replaces as soon as it has one of its own.
    pub aside: Option<Found>,
    /// The settings of its last world, as [`Table::settings`] has them, where they were changed since.
    pub ran_with: Option<Table>,
    /// Every world of the job, oldest first.
    pub ledger: Vec<LedgerEntry>,
    /// Worlds in a row that applied no step.
    pub num_fruitless_worlds: u32,
    /// How many times the job was submitted, resumptions included.
    pub num_submissions: u64,
    /// When the job was last submitted, in milliseconds since the epoch.
    pub submitted_ms: u64,
}

/// The phase of a job.
///
/// ```text
/// submit -> Queued -> Running -> Ended(completed | failed)
///              ^         |  ^        |
///              |   stop  v  |        | submit (not after completed)
///              |      Stopping -> Ended(interrupted | cancelled)
///              +---------------------+
/// ```
#[derive(Clone, Debug, PartialEq)]
pub enum Phase {
    /// The job waits for a world.
    Queued,
    /// The job has a world.
    Running,
    /// The job has a world that is to end at the next step boundary.
    Stopping(StopWhy),
    /// The job is over, or rests until it is submitted again.
    Ended(Outcome),
}

impl Phase {
    /// The word for people and scripts.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Phase::Queued => "queued",
            Phase::Running => "running",
            Phase::Stopping(_) => "stopping",
            Phase::Ended(outcome) => outcome.kind.as_str(),
        }
    }
}

impl Job {
    /// The newest checkpoint; a world without one starts from initial values.
    #[must_use]
    pub fn latest_manifest(&self) -> Option<&Manifest> {
        self.manifests.last()
    }

    /// The step of the newest checkpoint, from which a world of new processes starts; 0 without
    /// one.
    #[must_use]
    pub fn committed_step(&self) -> Step {
        self.latest_manifest()
            .map_or(Step(0), |manifest| manifest.step)
    }

    /// The outcome of a job of which nothing is left but its last checkpoint.
    #[must_use]
    pub fn rest(&self, kind: OutcomeKind, reason: String) -> Outcome {
        let manifest = self.latest_manifest();
        let text = |get: fn(&Manifest) -> &String| manifest.map(get).cloned().unwrap_or_default();
        Outcome {
            kind,
            reason,
            step: self.committed_step(),
            arena_hash: text(|manifest| &manifest.arena_hash),
            optimizer_hash: text(|manifest| &manifest.optimizer_hash),
            trace: text(|manifest| &manifest.trace),
            metrics: BTreeMap::new(),
            peak_memory_bytes: Vec::new(),
            program_failure: None,
        }
    }

    /// Returns the outcome of a failed job, with the program failure that caused it if there is one.
    #[must_use]
    pub fn failed(&self, reason: String, program_failure: Option<ProgramFailure>) -> Outcome {
        Outcome {
            program_failure,
            ..self.rest(OutcomeKind::Failed, reason)
        }
    }

    /// Whether the job has a world, and so holds devices.
    #[must_use]
    pub fn has_world(&self) -> bool {
        self.world.is_some()
    }

    /// Whether the job has ended, or rests until it is submitted again.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    /// The worker and the device of each of its processes. A process that replaces one which has
    /// ended is listed with the same device as that one, until the next world.
    pub fn held(&self) -> impl Iterator<Item = (&WorkerName, Device)> {
        let ranks = self.world.iter().flat_map(|world| &world.ranks);
        let seats = ranks.map(|rank| &rank.seat).chain(self.standbys.values());
        seats.map(|seat| (&seat.worker, seat.device))
    }

    /// Whether a process is part of the job's world, or waits to enter one.
    #[must_use]
    pub fn has_process(&self, process: ProcessId) -> bool {
        let is_rank = |world: &World| world.has(process);
        self.standbys.contains_key(&process) || self.world.as_ref().is_some_and(is_rank)
    }

    /// Ends the job, for good or until it is submitted again.
    pub(crate) fn end(&mut self, outcome: Outcome) {
        self.phase = Phase::Ended(outcome);
        self.world = None;
        self.standbys.clear();
    }

    /// Whether `world` goes on from the last checkpoint, with processes of its own. One that
    /// replaces another world falls back, so each history has one world of this kind.
    pub(crate) fn is_followed_by(&self, world: &World) -> bool {
        let history = if self.has_world() {
            self.history.next()
        } else {
            self.history
        };
        let mut newest = self.newest_process;
        self.is_kept_in(world)
            && world.history == history
            && world.first_step == self.committed_step()
            && world.ranks.iter().all(|rank| {
                newest = newest.next();
                rank.process == newest
            })
    }

    /// Whether every segment of the optimizer's state has its holders in `world`.
    fn is_kept_in(&self, world: &World) -> bool {
        let size = world.ranks.len();
        let is_rank = |rank: RankId| (rank.0 as usize) < size;
        let num_segments = if self.spec.workers.redundancy.is_shared() {
            NUM_SEGMENTS as usize
        } else {
            0
        };
        world.segments.len() == num_segments
            && world.segments.iter().all(|holders| {
                is_rank(holders.owner)
                    && holders.shadow.is_none_or(is_rank)
                    && holders.shadow != Some(holders.owner)
            })
    }

    /// Whether `world` goes on with the state of the job's world: its ranks are of that world, or
    /// waited to enter it, and each has its part. Its first step may be one that the last world was
    /// past, where those who had applied it are gone; applied again it gives the same bits.
    pub(crate) fn is_healed_by(&self, world: &World) -> bool {
        let mut members = BTreeSet::new();
        let is_whole = |finish: &Finish| finish.parts.len() == world.ranks.len();
        self.is_kept_in(world)
            && world.history == self.history
            && self.has_world()
            && world.finish.as_ref().is_some_and(is_whole)
            && world
                .ranks
                .iter()
                .all(|rank| self.has_process(rank.process) && members.insert(rank.process))
    }
}
