//! The commands that change the replicated state. Each is one log entry, timestamped by the leader
//! that proposed it.
//!
//! Many commands refer to a job's world, which is its current process group.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use crate::access::{AccessCommand, Actor, JobSecrets};
use crate::ids::{Generation, History, JobId, JobName, ProcessId, Step, WorkerName};
use crate::job::source::Source;
use crate::job::{Error, JobSpec, ProgramSettings};
use crate::policy::Policy;
use crate::state::{
    AutoDrain, ClockStep, DeviceLocation, Eviction, JobFiles, Manifest, OutputsRecord,
    SuspectShards, WorkerOutputs, World,
};

pub use crate::device::NumericsClass;
pub use crate::ids::RequestId;
pub use crate::state::{Branch, FoundCheckpoints, Node, Outcome, OutcomeKind, StopReason};

/// A command with its timestamp and request id.
#[derive(Clone, Debug, PartialEq)]
pub struct StampedCommand {
    /// Milliseconds since the epoch, apart from the offset in
    /// [`WallClock`](crate::state::WallClock).
    pub stamp_ms: u64,
    /// Chosen by a client, so that a retry is applied once; `None` for the leader's own commands.
    pub request: Option<RequestId>,
    /// The client that requested the command on a secure cluster; otherwise `None`.
    pub actor: Option<Actor>,
    pub command: Command,
}

/// A change to the replicated state.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Starts or resumes a job.
    Submit {
        /// The job as submitted.
        submission: Submission,
        /// The job, parsed once for all replicas so that different builds cannot interpret the text
        /// differently. `None` in a client's request and in entries from older builds: a
        /// coordinator then parses the job before it proposes or applies the command.
        spec: Option<Box<JobSpec>>,
    },
    /// Stops a job at the next step boundary, after a checkpoint.
    Stop {
        /// The job. The command is refused if the job has already ended.
        job: JobName,
        /// Determines whether the outcome is interrupted or cancelled.
        reason: StopReason,
    },
    /// Registers a worker and its devices.
    RegisterWorker {
        /// The name that the worker chose. The command is refused if a newer daemon has registered
        /// that name.
        worker: WorkerName,
        /// The worker's devices, build and address.
        node: Node,
    },
    /// Starts a new world for a job.
    StartWorld {
        /// A job that has not ended.
        job: JobName,
        /// The world. Its generation is one greater than the job's.
        world: World,
        /// The reason for the new world, in one sentence. It is stored in the job's ledger (its
        /// list of worlds).
        reason: String,
        /// Whether the previous world applied a step, was closed deliberately, or found a disk full.
        predecessor_progressed: bool,
        /// The logical shards suspected of crashing ranks repeatedly, if any.
        suspect_shards: Option<SuspectShards>,
        /// Whether the ledger lists a change of `program.variables` as digests. Earlier builds
        /// recorded the values, and their entries must replay to the same text.
        digests_variables: bool,
    },
    /// Starts a standby: a process that will join a later world.
    StartStandby {
        /// A job that has a world.
        job: JobName,
        /// The process. Its number is one greater than that of the job's newest process.
        process: ProcessId,
        /// The worker and the device that the process runs on.
        location: DeviceLocation,
    },
    /// Removes a standby that has exited or is not needed.
    EndStandby {
        /// The job that the process was started for.
        job: JobName,
        /// The process. Nothing changes if it is not a standby.
        process: ProcessId,
        /// The reason for removing the process, in one sentence.
        reason: String,
    },
    /// Changes a job's maximum number of ranks.
    Scale {
        /// The job. If its current world has more ranks, that world closes after a step.
        job: JobName,
        /// The maximum number of ranks in future worlds, from `workers.min` to the number of
        /// shards.
        max: u32,
    },
    /// Drains a node, or returns it to service.
    Drain {
        /// A worker that has registered at some point.
        worker: WorkerName,
        /// Whether the node's ranks must leave; `false` returns it to service.
        is_draining: bool,
        /// The operator's reason. If it is empty, a draining node keeps its reason.
        reason: String,
    },
    /// Drains a node, unless a job has a process on it.
    DrainIfIdle {
        /// A worker that has registered at some point.
        worker: WorkerName,
        /// The operator's reason. A node that an operator has already drained keeps its own.
        reason: String,
    },
    /// Takes a worker on which jobs keep failing out of service, or revises that decision. Neither
    /// changes an operator's drain.
    AutoDrain {
        /// A worker that has registered at some point.
        worker: WorkerName,
        /// The cause; `None` returns the worker to service.
        drain: Option<AutoDrain>,
    },
    /// Changes the offset between log timestamps and wall-clock time.
    SetClock(ClockStep),
    /// Excludes a worker from a job because it computes incorrect results.
    ExcludeWorker {
        /// The job whose ranks detected the problem. Other jobs continue to use the worker.
        job: JobName,
        /// The generation that detected the problem. The command is refused for an older one.
        generation: Generation,
        /// The worker to exclude, including all of its devices.
        worker: WorkerName,
        /// The evidence of incorrect results, in one sentence.
        reason: String,
    },
    /// Declares that a job's unreachable ranks and their state are permanently lost. Sent by an
    /// operator.
    AbandonState {
        /// A job that has a world. Other jobs have no state to abandon.
        job: JobName,
    },
    /// Commits a checkpoint whose files are all durable.
    CommitManifest {
        /// The job whose ranks wrote the files.
        job: JobName,
        /// The checkpoint's files and hashes. Refused if the job has since rolled back or been
        /// resubmitted, or if the step is not greater than the last committed step.
        manifest: Manifest,
        /// Whether the checkpoints from before a fresh start stay, because this one is written for
        /// a failure or a stop.
        keeps_previous: bool,
    },
    /// Discards a committed checkpoint that turned out to be corrupt, unless it is the job's only
    /// one.
    RejectManifest {
        /// The job that the checkpoint belongs to.
        job: JobName,
        /// The manifest's history id, which increases at each rollback or resubmission.
        history: History,
        /// The manifest's step.
        step: Step,
        /// A description of the corrupt file and its defect.
        reason: String,
    },
    /// Records that copies of checkpoint files have moved to other machines.
    RecordHolders {
        /// The job whose checkpoints list the files. Files that they no longer list are ignored.
        job: JobName,
        /// The new holders, by file name.
        holders: BTreeMap<String, Vec<String>>,
    },
    /// Records where the outputs of one of a job's workers are stored, or why they are not.
    RecordWorkerOutputs {
        /// The job that ran the program. It may have been submitted again since.
        job: JobName,
        record: Box<WorkerOutputs>,
    },
    /// Records the outputs of all of a job's workers. Only the logs of earlier releases have this.
    RecordOutputs {
        /// The job that ran the program. It may have been submitted again since.
        job: JobName,
        /// The result for each of its workers.
        record: OutputsRecord,
    },
    /// Ends a job without waiting for its outputs, because no second machine can store them.
    EndBeforeStoring {
        /// A job that is storing its outputs. Nothing changes for another one.
        job: JobName,
        /// The generation with which its program ended.
        generation: Generation,
    },
    /// Records the settings of a program, and moves its running processes to a world that uses them.
    ConfigureProgram {
        /// The job. The command is refused unless it
        /// [is configurable](crate::state::Job::is_configurable).
        job: JobName,
        /// The generation whose ranks requested this. The command is refused for another one.
        generation: Generation,
        /// The settings of the first rank's program.
        settings: ProgramSettings,
    },
    /// Queues a job again as the other kind, because its program has reported a wrong guess.
    CorrectKind {
        /// The job. The command is refused unless its
        /// [kind can be corrected](crate::state::Job::can_correct_kind).
        job: JobName,
        /// The generation whose program has reported this. The command is refused for another one.
        generation: Generation,
        /// The cause, for the user.
        reason: String,
    },
    /// Ends a job, or has it store its outputs first.
    Finish {
        /// A job that has a world.
        job: JobName,
        /// The generation that ended the job. The command is refused for an older one.
        generation: Generation,
        /// The result, as reported by the ranks or decided by the leader.
        outcome: Outcome,
    },
    /// Changes the tokens, credentials or roots of a secure cluster.
    Access(AccessCommand),
    /// Changes the queue.
    Queue(QueueCommand),
    /// Establishes the cluster's identity, or repairs a state that is older than the stored work.
    Recovery(RecoveryCommand),
}

/// A change that disaster recovery depends on; see ADR 42.
#[derive(Clone, Debug, PartialEq)]
pub enum RecoveryCommand {
    /// Gives the cluster its random id, unless it has one.
    IdentifyCluster([u8; 16]),
    /// Makes a job continue from its own checkpoints, whose commits this log has lost.
    AdoptCheckpoints {
        /// The job. The command is refused unless [`Job::is_behind`](crate::state::Job::is_behind).
        job: JobName,
        /// The checkpoints.
        found: Box<FoundCheckpoints>,
    },
    /// Restarts a job from its last checkpoint, because its ranks have had orders that this log has
    /// lost.
    Restart {
        /// A job that has a world.
        job: JobName,
        /// That world's generation. The command is refused for another one.
        generation: Generation,
    },
}

/// A change to the queue.
#[derive(Clone, Debug, PartialEq)]
pub enum QueueCommand {
    /// Changes a job's scheduling settings.
    Update {
        /// A job that has not ended.
        job: JobName,
        /// The settings to change.
        update: JobUpdate,
    },
    /// Replaces the policy.
    SetPolicy(Arc<Policy>),
    /// Stops a running job after a checkpoint, to suspend it or because of its time limit.
    Evict {
        /// A job that is running.
        job: JobName,
        /// The generation that the decision was made for. The command is refused for another one.
        generation: Generation,
        /// The reason, and whether the job returns to the queue.
        eviction: Eviction,
    },
    /// Suspends a running job after a checkpoint, until it is released.
    SuspendAndHold {
        /// A job that is running.
        job: JobName,
        /// The generation that the decision was made for. The command is refused for another one.
        generation: Generation,
        /// The reason, in one sentence.
        reason: String,
    },
    /// Stops or restarts the clock of a job's time limit.
    SetIdle {
        /// A job that is running.
        job: JobName,
        /// Whether the job has lost all of its processes, and waits for devices.
        is_idle: bool,
    },
    /// Cancels a job whose dependency can no longer be met.
    CancelDependent {
        /// A queued job.
        job: JobName,
        /// The reason, in one sentence.
        reason: String,
    },
    /// Removes finished jobs that exceed the policy's retention limits.
    Forget {
        /// The end time of each job. A job that has been submitted again since is kept.
        jobs: BTreeMap<JobName, u64>,
    },
    /// Removes jobs with their files, or a worker.
    Remove(RemovalCommand),
}

/// A step in reclaiming disk space; see ADR 52.
#[derive(Clone, Debug, PartialEq)]
pub enum RemovalCommand {
    /// Replaces finished jobs with the records that allow the deletion of their files.
    Jobs {
        /// The jobs. If one cannot be removed, none is.
        jobs: Vec<JobFiles>,
        /// Whether the policy has chosen them. It must then still allow the deletion of files.
        is_retention: bool,
    },
    /// Records that a machine has deleted its files of removed jobs.
    Deleted {
        /// One of [`JobFiles::machines`].
        machine: String,
        /// The [keys](JobFiles::key) of the jobs.
        keys: Vec<String>,
    },
    /// Removes a worker on which no job has a process, and stops waiting for its deletions.
    Worker(WorkerName),
    /// Drops a removed worker from the holders of files.
    Holder {
        /// The worker. Nothing changes if it has registered again.
        worker: WorkerName,
        /// The jobs that list it.
        jobs: Vec<JobName>,
    },
}

/// A change to a job's scheduling settings. `None` keeps the current value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobUpdate {
    /// The new priority.
    pub priority: Option<i32>,
    /// The new time limit.
    pub time_limit_ms: Option<u64>,
    /// Whether to hold or release the job.
    pub is_held: Option<bool>,
}

impl Command {
    /// Creates a submit command as a client sends it. The coordinator adds the spec.
    #[must_use]
    pub fn submit(submission: Submission) -> Self {
        let spec = None;
        Command::Submit { submission, spec }
    }

    /// Returns the job that the command refers to, or `None` for cluster-wide commands and for
    /// submissions that are not parsed yet.
    #[must_use]
    pub fn job(&self) -> Option<JobName> {
        match self {
            Command::Submit { spec, .. } => spec.as_ref().map(|spec| spec.name.clone()),
            Command::Stop { job, .. }
            | Command::StartWorld { job, .. }
            | Command::StartStandby { job, .. }
            | Command::EndStandby { job, .. }
            | Command::Scale { job, .. }
            | Command::ExcludeWorker { job, .. }
            | Command::AbandonState { job }
            | Command::CommitManifest { job, .. }
            | Command::RejectManifest { job, .. }
            | Command::RecordHolders { job, .. }
            | Command::RecordOutputs { job, .. }
            | Command::RecordWorkerOutputs { job, .. }
            | Command::EndBeforeStoring { job, .. }
            | Command::ConfigureProgram { job, .. }
            | Command::CorrectKind { job, .. }
            | Command::Finish { job, .. }
            | Command::Recovery(
                RecoveryCommand::AdoptCheckpoints { job, .. }
                | RecoveryCommand::Restart { job, .. },
            )
            | Command::Queue(
                QueueCommand::Update { job, .. }
                | QueueCommand::Evict { job, .. }
                | QueueCommand::SuspendAndHold { job, .. }
                | QueueCommand::SetIdle { job, .. }
                | QueueCommand::CancelDependent { job, .. },
            ) => Some(job.clone()),
            Command::RegisterWorker { .. }
            | Command::Drain { .. }
            | Command::DrainIfIdle { .. }
            | Command::AutoDrain { .. }
            | Command::SetClock(_)
            | Command::Access(_)
            | Command::Recovery(RecoveryCommand::IdentifyCluster(_))
            | Command::Queue(
                QueueCommand::SetPolicy(_) | QueueCommand::Forget { .. } | QueueCommand::Remove(_),
            ) => None,
        }
    }

    /// Returns every job that must be in the state when the command is applied, even if it has
    /// ended: the command's own jobs, and the parent and dependencies of a submission.
    #[must_use]
    pub fn required_jobs(&self) -> Vec<JobName> {
        let mut jobs = Vec::from_iter(self.job());
        if let Command::Queue(QueueCommand::Remove(RemovalCommand::Jobs {
            jobs: removed, ..
        })) = self
        {
            jobs.extend(removed.iter().map(|files| files.job.clone()));
        }
        if let Command::Queue(QueueCommand::Remove(RemovalCommand::Holder { jobs: held, .. })) =
            self
        {
            jobs.extend_from_slice(held);
        }
        if let Command::Submit {
            spec: Some(spec),
            submission,
        } = self
        {
            jobs.extend(submission.branch.as_ref().and_then(|it| it.parent.clone()));
            jobs.extend(spec.queue.after.keys().cloned());
        }
        jobs
    }
}

/// The current version of the rules by which a submission is accepted or refused. Each log entry
/// records the version that it was proposed with, so that the log replays to the same state in
/// every later build.
pub const SUBMISSION_RULES_VERSION: u32 = 6;

/// A job as a client submits it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Submission {
    /// The canonical text of the job file (the draft). This field and the next five are empty in
    /// the log, which stores the spec instead.
    pub draft: String,
    /// The folder against which relative paths in the draft are resolved.
    pub base_dir: PathBuf,
    /// BLAKE3 of the data source, in hex.
    pub data_digest: String,
    /// The hashes of the files that were uploaded for the job, by the job key that names each.
    pub inputs: BTreeMap<String, String>,
    /// The project that submits the job, and its code.
    pub source: Source,
    /// The name of the submitting user; empty if unknown.
    pub owner: String,
    /// Whether to start over, replacing any earlier job with this name.
    pub fresh: bool,
    /// Whether the submitter knows that no process of the job is alive.
    pub has_no_processes: bool,
    /// Checkpoints found in the job's folder, used if the replicated state lists none.
    pub found: Option<Box<FoundCheckpoints>>,
    /// The version of the rules that apply to the submission: [`SUBMISSION_RULES_VERSION`], or 0
    /// for those of the first released build.
    pub rules_version: u32,
    /// The job's key and encrypted secrets, which the coordinator adds.
    pub secrets: JobSecrets,
    /// A random id for a job that is new or starts over, which the coordinator adds. `None` in the
    /// entries of earlier builds.
    pub new_id: Option<JobId>,
    /// Set for a rewind or a fork. `found` then has its own copy of its first checkpoint, if any.
    pub branch: Option<Box<Branch>>,
}

/// A function that parses a submission into a spec. It is injected because the control plane knows
/// nothing about models or data formats. The second argument is the existing job with that name, if
/// any.
pub type ResolveJob =
    Arc<dyn Fn(&Submission, Option<&JobSpec>) -> Result<JobSpec, Error> + Send + Sync>;
