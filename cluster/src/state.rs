//! The state that Raft replicates: jobs, their worlds, checkpoint manifests and nodes.
//!
//! Heartbeats, rank progress and metrics are not replicated; the leader observes them.

mod branch;
mod earlier_outputs;
mod hash;
mod job_files;
mod ledger;
mod manifest;
mod outcome;
mod outputs;
mod queue;
mod revision;
mod usage;
mod wall_clock;
mod work_folders;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::access::{Access, AuditLog, JobSecrets};
use crate::device::{Device, Gpu, NumericsClass};
use crate::ids::{
    Generation, History, Incarnation, JobName, ProcessId, RankId, Step, StorageIds, WorkerName,
};
use crate::job::queue::Labels;
use crate::job::{Capacity, JobSpec, Table};
use crate::policy::Policy;
use crate::response_cache::ResponseCache;
use crate::segments::NUM_SEGMENTS;

pub use branch::{Branch, BranchRecord};
pub use earlier_outputs::{EarlierOutputs, Move};
pub use job_files::{EarlierFolders, JobFiles, RecordedProgress, folder_name, is_folder_of};
pub use ledger::LedgerEntry;
pub use manifest::{FileRef, FoundCheckpoints, Manifest, Provenance};
pub use outcome::{EndCause, Outcome, OutcomeKind, ProgramFailure, StopReason, StopSignal};
pub use outputs::{
    JobOutputs, OUTPUTS_PREFIX, OutputsRecord, STORING_OUTPUTS, StoredOutputs, WorkerOutputs,
    generation_of_archive,
};
pub use queue::{Eviction, QueueState};
pub use revision::Revision;
pub(crate) use usage::Charge;
pub use usage::{Account, Usage};
pub use wall_clock::{ClockStep, Shift, WallClock};
pub use work_folders::WorkFolderState;
pub use world::{
    CatchUp, DeviceLocation, Placement, RankRecovery, RecoveryPlan, SuspectShards, World,
};

/// The cluster state that survives the loss of a coordinator.
#[derive(Clone, Debug, Default)]
pub struct ClusterState {
    /// The cluster's id, unless it is that of the coordinators' Raft group.
    pub cluster_id: Option<[u8; 16]>,
    /// The wall-clock time at which the state was last restored from a backup. Each member of the
    /// restored group has its own value, so no command may depend on it.
    pub restored_ms: Option<u64>,
    /// The jobs by name. Clones of the state share unchanged jobs. The caller may remove ended
    /// jobs, but must restore a job before applying a command that refers to it.
    pub jobs: BTreeMap<JobName, Arc<Job>>,
    /// The jobs that have not ended.
    pub(crate) open: BTreeSet<JobName>,
    /// The jobs that may have unmet dependencies.
    pub(crate) dependents: BTreeSet<JobName>,
    /// Every worker that has registered and was not removed, by name.
    pub nodes: BTreeMap<WorkerName, Node>,
    /// The workers that get no new ranks. If an operator is draining one, its current ranks leave
    /// at a step boundary.
    pub draining: BTreeSet<WorkerName>,
    /// The draining workers that the leader took out of service. Their current ranks stay.
    pub auto_drains: BTreeMap<WorkerName, AutoDrain>,
    /// The reasons that operators gave for their drains.
    pub drain_reasons: BTreeMap<WorkerName, String>,
    /// The latest timestamp of a log entry, in milliseconds. It never decreases.
    pub stamp_ms: u64,
    /// The conversion of timestamps to wall-clock time.
    pub wall_clock: WallClock,
    /// The responses to recent requests, so that a retry gets the original response.
    pub responses: ResponseCache,
    /// The roots, tokens and credentials of a secure cluster.
    pub access: Arc<Access>,
    /// The latest requests of a secure cluster's clients.
    pub audit: AuditLog,
    /// The admin's configuration of the queue.
    pub policy: Arc<Policy>,
    /// The device time of each user and team.
    pub usage: Usage,
    /// The removed jobs whose files have not all been deleted, by [`JobFiles::key`].
    pub deletions: Arc<BTreeMap<String, Arc<JobFiles>>>,
}

impl ClusterState {
    /// Whether a worker's ranks and files must leave it.
    #[must_use]
    pub fn is_drained_by_operator(&self, worker: &WorkerName) -> bool {
        self.draining.contains(worker) && !self.auto_drains.contains_key(worker)
    }

    /// Returns a job that has a process on a worker, if there is one.
    #[must_use]
    pub fn first_job_on(&self, worker: &WorkerName) -> Option<&JobName> {
        let uses_worker = |job: &Job| job.locations().any(|it| it.worker == *worker);
        let found = self.open_jobs().find(|(_, job)| uses_worker(job));
        found.map(|(name, _)| name)
    }

    /// Returns the sum of the requests of each worker's processes.
    #[must_use]
    pub fn allocated(&self) -> BTreeMap<&WorkerName, Capacity> {
        let mut allocated: BTreeMap<&WorkerName, Capacity> = BTreeMap::new();
        for (_, job) in self.open_jobs() {
            let request = job.spec.resources().per_process();
            for location in job.locations().filter(|_| request != Capacity::default()) {
                let sum = allocated.entry(&location.worker).or_default();
                sum.millicpus = sum.millicpus.saturating_add(request.millicpus);
                sum.memory_bytes = sum.memory_bytes.saturating_add(request.memory_bytes);
            }
        }
        allocated
    }
}

/// The cause of a drain that no operator requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutoDrain {
    /// The user whose jobs failed on the worker.
    pub owner: String,
    /// The evidence, in one sentence.
    pub reason: String,
}

/// A machine, as registered by its worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Identifies the current run of the worker daemon. Increases each time the daemon restarts.
    pub incarnation: Incarnation,
    /// The number of ranks that the worker can run concurrently on its CPUs.
    pub num_devices: u32,
    /// The worker's GPUs, ordered by index. Each runs one rank at a time.
    pub gpus: Vec<Gpu>,
    /// The numerics class of the worker's CPUs: the build and hardware properties that affect
    /// results.
    pub class: NumericsClass,
    /// The host name or address, without a port, at which peers reach this worker's ranks.
    pub host: String,
    /// The only user whose jobs the worker accepts, if it cannot isolate users from each other.
    pub only_owner: Option<String>,
    /// The labels by which jobs select the worker.
    pub labels: Labels,
    /// The CPUs and memory that the worker offers; `None` in the logs of early releases, until it
    /// registers again.
    pub capacity: Option<Capacity>,
}

impl Node {
    /// Whether the worker accepts the jobs of `owner`.
    #[must_use]
    pub fn accepts_jobs_of(&self, owner: &str) -> bool {
        self.only_owner.as_deref().is_none_or(|only| only == owner)
    }

    /// Returns the numerics class of one of the worker's devices, or `None` if it has no such GPU.
    #[must_use]
    pub fn numerics_class(&self, device: Device) -> Option<&NumericsClass> {
        match device {
            Device::Cpu => Some(&self.class),
            Device::Cuda(index) => {
                let gpu = self.gpus.iter().find(|gpu| gpu.index == index);
                gpu.map(|gpu| &gpu.class)
            }
        }
    }

    /// Returns the hardware error that took one of the worker's devices out of service, if any.
    #[must_use]
    pub fn fault(&self, device: Device) -> Option<&str> {
        let index = device.cuda()?;
        let gpu = self.gpus.iter().find(|gpu| gpu.index == index)?;
        gpu.fault.as_deref()
    }
}

/// The replicated state of one job.
#[derive(Clone, Debug)]
pub struct Job {
    /// The spec from the latest submission, with any later changes to `workers`.
    pub spec: JobSpec,
    /// The job's ids. `None` for a job of an earlier build, whose ids follow from the cluster's.
    pub ids: Option<StorageIds>,
    /// The folders that the job has used before its current one.
    pub earlier_folders: EarlierFolders,
    /// The job's lifecycle phase.
    pub phase: Phase,
    /// An id that increases at each rollback to a checkpoint and at each resubmission.
    pub history: History,
    /// The number of the newest world; 0 before the first.
    pub generation: Generation,
    /// The newest world, while the job is running.
    pub world: Option<World>,
    /// The processes that wait to join a later world: new ranks and hot spares.
    pub standbys: BTreeMap<ProcessId, DeviceLocation>,
    /// The number of the newest process; 0 before the first.
    pub newest_process: ProcessId,
    /// The workers that are excluded until the job is submitted again, each with the reason.
    pub excluded_workers: BTreeMap<WorkerName, String>,
    /// The logical shards suspected of repeatedly crashing ranks at one step, if any.
    pub suspect_shards: Option<SuspectShards>,
    /// The world whose unreachable ranks an operator has abandoned, together with their state.
    pub abandoned: Option<Generation>,
    /// Committed checkpoints, oldest first: the last `checkpoint.keep`, the periodic ones of
    /// `checkpoint.keep_every`, and those from which `branches` started.
    pub manifests: Vec<Manifest>,
    /// The job's fork and rewinds, oldest first.
    pub branches: Vec<BranchRecord>,
    /// The versions of the job that trained its steps, oldest first.
    pub revisions: Vec<Revision>,
    /// The stored outputs of the job's program.
    pub outputs: JobOutputs,
    /// The checkpoints from before a fresh start, kept until the job commits a new checkpoint.
    pub previous_checkpoints: Option<FoundCheckpoints>,
    /// The job's own checkpoints from before a fresh start, once a commit has retired them.
    pub replaced_checkpoints: Vec<Manifest>,
    /// The latest [`Provenance::stamp_ms`] among the checkpoints that the job has imported.
    pub imported_stamp_ms: u64,
    /// Whether the job was open in a backup that has been restored, and has not committed a
    /// checkpoint or restarted since.
    pub is_restored: bool,
    /// The settings that the job last ran with (see [`Table::settings`]). `None` unless they have
    /// changed since.
    pub previous_settings: Option<Table>,
    /// A hash-chained record of every world of the job, oldest first.
    pub ledger: Vec<LedgerEntry>,
    /// The number of consecutive worlds that applied no step.
    pub num_worlds_without_progress: u32,
    /// The number of times that the job was submitted, including resumptions.
    pub num_submissions: u64,
    /// The log timestamp of the latest submission.
    pub submitted_ms: u64,
    /// The key and the encrypted secrets of the latest submission, until the job has ended and
    /// stored its outputs.
    pub secrets: JobSecrets,
    /// The queue's record of the latest submission.
    pub queue: QueueState,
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
///
/// A job that the queue suspends goes from `Stopping` directly to `Queued`. A submitted program
/// reaches `Ended` through `Storing`.
#[derive(Clone, Debug, PartialEq)]
pub enum Phase {
    /// The job is waiting for a world.
    Queued,
    /// The job has a world.
    Running,
    /// The job has a world that will stop at the next step boundary.
    Stopping(StopReason),
    /// The job has released its devices, and ends with this outcome once its outputs are recorded.
    Storing(Outcome),
    /// The job has ended, or is stopped until it is submitted again.
    Ended(Outcome),
}

impl Phase {
    /// Returns the name shown to users and scripts.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Phase::Queued => "queued",
            Phase::Running => "running",
            Phase::Stopping(_) => "stopping",
            Phase::Storing(outcome) => match outcome.kind {
                OutcomeKind::Completed | OutcomeKind::Failed => "running",
                OutcomeKind::Interrupted | OutcomeKind::Cancelled => "stopping",
            },
            Phase::Ended(outcome) => outcome.kind.as_str(),
        }
    }
}

impl Job {
    /// Whether the job may start processes on a worker: it is allowed there, and the worker's total
    /// capacity meets the requests of one process.
    pub fn can_run_on(&self, worker: &WorkerName, node: &Node) -> bool {
        let resources = self.spec.resources();
        let is_enough = |capacity: Capacity| {
            let request = resources.per_process();
            request.millicpus <= capacity.millicpus && request.memory_bytes <= capacity.memory_bytes
        };
        self.is_allowed_on(worker, node) && node.capacity.is_none_or(is_enough)
    }

    /// Whether a worker accepts the job's owner and has its labels, and the job has not excluded it.
    pub fn is_allowed_on(&self, worker: &WorkerName, node: &Node) -> bool {
        let mut labels = self.spec.queue.labels.iter();
        node.accepts_jobs_of(&self.spec.owner)
            && !self.excluded_workers.contains_key(worker)
            && !self.spec.resources().exclude.contains(worker)
            && labels.all(|(key, value)| node.labels.get(key) == Some(value))
    }

    /// Returns the newest checkpoint. Without one, a world starts from the initial parameters.
    #[must_use]
    pub fn latest_manifest(&self) -> Option<&Manifest> {
        self.manifests.last()
    }

    /// Returns the step of the newest checkpoint, from which a world of new processes starts, or 0
    /// if there is none.
    #[must_use]
    pub fn committed_step(&self) -> Step {
        self.latest_manifest()
            .map_or(Step(0), |manifest| manifest.step)
    }

    /// Returns the numerics class that produced the checkpoint from which the next world starts. A
    /// world that starts from the initial parameters may use any class.
    pub fn class_of_checkpoint(&self) -> Option<&NumericsClass> {
        let generation = self.latest_manifest()?.generation;
        let mut worlds = self.ledger.iter().rev();
        worlds
            .find(|entry| entry.generation == generation)?
            .class
            .as_ref()
    }

    /// Returns the outcome of a job whose only remaining state is its last checkpoint.
    #[must_use]
    pub fn outcome_at_checkpoint(&self, kind: OutcomeKind, reason: String) -> Outcome {
        let manifest = self.latest_manifest();
        let text = |get: fn(&Manifest) -> &String| manifest.map(get).cloned().unwrap_or_default();
        Outcome {
            kind,
            reason,
            cause: None,
            step: self.committed_step(),
            arena_hash: text(|manifest| &manifest.arena_hash),
            optimizer_hash: text(|manifest| &manifest.optimizer_hash),
            trace: text(|manifest| &manifest.trace),
            metrics: BTreeMap::new(),
            peak_memory_bytes: Vec::new(),
            program_failure: None,
        }
    }

    /// Returns the outcome of a failed job, with the program failure that caused it if there is
    /// one.
    #[must_use]
    pub fn failed(&self, reason: String, program_failure: Option<ProgramFailure>) -> Outcome {
        Outcome {
            program_failure,
            ..self.outcome_at_checkpoint(OutcomeKind::Failed, reason)
        }
    }

    /// Returns whether the job has a world, and therefore occupies devices.
    #[must_use]
    pub fn has_world(&self) -> bool {
        self.world.is_some()
    }

    /// Returns whether the job has ended or is stopped until it is submitted again.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    /// Returns the outcome of a job that has ended, or that only has its outputs left to store.
    #[must_use]
    pub fn outcome(&self) -> Option<&Outcome> {
        match &self.phase {
            Phase::Storing(outcome) | Phase::Ended(outcome) => Some(outcome),
            Phase::Queued | Phase::Running | Phase::Stopping(_) => None,
        }
    }

    /// Returns whether the job has run to completion.
    #[must_use]
    pub fn has_completed(&self) -> bool {
        matches!(&self.phase, Phase::Ended(outcome) if outcome.kind == OutcomeKind::Completed)
    }

    /// Returns whether the job has completed, and its program has not failed when it ran again.
    #[must_use]
    pub fn has_succeeded(&self) -> bool {
        let is_clean = |outcome: &Outcome| outcome.program_failure.is_none();
        self.has_completed() && matches!(&self.phase, Phase::Ended(outcome) if is_clean(outcome))
    }

    /// Iterates over the devices of the job's processes, with their workers. Until the next world, a
    /// replacement process is listed with the same device as the process that exited.
    pub fn occupied_devices(&self) -> impl Iterator<Item = (&WorkerName, Device)> {
        self.locations().flat_map(|location| {
            location
                .devices()
                .map(move |device| (&location.worker, device))
        })
    }

    /// Iterates over the locations of the job's ranks, and then of its standbys.
    pub fn locations(&self) -> impl Iterator<Item = &DeviceLocation> {
        let ranks = self.world.iter().flat_map(|world| &world.ranks);
        ranks
            .map(|rank| &rank.location)
            .chain(self.standbys.values())
    }

    /// Returns whether a process is a rank or a standby of the job.
    #[must_use]
    pub fn has_process(&self, process: ProcessId) -> bool {
        let is_rank = |world: &World| world.has(process);
        self.standbys.contains_key(&process) || self.world.as_ref().is_some_and(is_rank)
    }

    /// Iterates over the files whose holders are kept up to date.
    pub(crate) fn repaired_files_mut(&mut self) -> impl Iterator<Item = &mut FileRef> {
        let previous = self.previous_checkpoints.iter_mut();
        let manifests = previous.flat_map(|previous| &mut previous.manifests);
        let manifests = manifests.chain(&mut self.manifests);
        let files = manifests.flat_map(|manifest| &mut manifest.files);
        let outputs = self.outputs.stored.iter_mut();
        files.chain(outputs.flat_map(|it| it.file.iter_mut().chain(&mut it.parts)))
    }

    /// Replaces the holders of the checkpoint files that `holders` names.
    pub(crate) fn record_holders(&mut self, holders: &BTreeMap<String, Vec<String>>) {
        for file in self.repaired_files_mut() {
            if let Some(holders) = holders.get(&file.name) {
                file.holders.clone_from(holders);
            }
        }
    }

    /// Ends the job, permanently or until it is submitted again.
    pub(crate) fn end(&mut self, outcome: Outcome) {
        self.phase = Phase::Ended(outcome);
        self.world = None;
        self.standbys.clear();
        // The workers may need the secrets to store the outputs in a bucket.
        if !self.is_storing_outputs() {
            self.secrets = JobSecrets::default();
        }
        self.queue.eviction = None;
    }

    /// Returns whether `world` is a valid restart from the last checkpoint with new processes.
    /// Replacing a running world this way is a rollback and needs a new history, so each history
    /// has exactly one such start.
    pub(crate) fn is_valid_restart(&self, world: &World) -> bool {
        let history = if self.has_world() {
            self.history.next()
        } else {
            self.history
        };
        let mut newest = self.newest_process;
        self.has_valid_holders(world)
            && world.history == history
            && world.first_step == self.committed_step()
            && world.ranks.iter().all(|rank| {
                newest = newest.next();
                rank.process == newest
            })
    }

    /// Returns whether `world` has valid holders for every segment (fixed slice) of the optimizer
    /// state.
    fn has_valid_holders(&self, world: &World) -> bool {
        let size = world.ranks.len();
        let is_rank = |rank: RankId| (rank.0 as usize) < size;
        let num_segments = if self.spec.workers.redundancy.shards_optimizer_state() {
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

    /// Returns whether `world` is a valid recovery from the in-memory state of the current world.
    /// Its ranks must be current ranks or standbys, each with a [`RankRecovery`]. The world may
    /// repeat a step that only failed ranks had applied, because the results are bitwise identical.
    pub(crate) fn is_valid_recovery(&self, world: &World) -> bool {
        let mut members = BTreeSet::new();
        let has_all_parts = |recovery: &RecoveryPlan| recovery.parts.len() == world.ranks.len();
        self.has_valid_holders(world)
            && world.history == self.history
            && self.has_world()
            && world.recovery.as_ref().is_some_and(has_all_parts)
            && world
                .ranks
                .iter()
                .all(|rank| self.has_process(rank.process) && members.insert(rank.process))
    }
}
