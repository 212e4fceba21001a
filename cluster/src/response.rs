//! The results of commands: an effect, or a refusal whose message explains what to do.
//!
//! Many results refer to a job's world, which is its current process group.

use crate::ids::{Generation, History, JobName, Step, WorkerName};
use crate::job::Change;

/// The result of applying a command.
pub type CommandResult = Result<Effect, Refusal>;

/// The change that a command made.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// A job was queued.
    Queued {
        /// The job's name, as given in its job file.
        job: JobName,
        /// The step at which the job starts: the step of its newest checkpoint, or 0.
        from: Step,
    },
    /// The job had already completed. Nothing changed.
    AlreadyFinished {
        /// The job that was submitted again.
        job: JobName,
        /// The number of steps that the job ran.
        step: Step,
    },
    /// The job is already running. Only its `workers` limits were updated, and they take effect
    /// with its next world.
    AlreadyRunning {
        /// The job that was submitted again.
        job: JobName,
    },
    /// The job will stop at the next step boundary.
    Stopping {
        /// The job that is stopping.
        job: JobName,
        /// Whether the job has already stopped, because it had no world.
        is_stopped: bool,
    },
    /// A worker was registered, or another command without details to report was applied.
    Registered,
    /// A job has a new world.
    WorldStarted {
        /// The job that the world belongs to.
        job: JobName,
    },
    /// A job has a new standby process, which waits to join a world.
    StandbyStarted,
    /// A standby process was removed from its job.
    StandbyEnded,
    /// A job's maximum number of ranks changed.
    Scaled {
        /// The job, which need not be running.
        job: JobName,
        /// The maximum number of ranks in its future worlds.
        max: u32,
    },
    /// A node started or stopped draining.
    Drained {
        /// The node's worker.
        worker: WorkerName,
        /// Whether the node is draining; `false` if it returned to service.
        is_draining: bool,
    },
    /// A job excluded a worker that computes incorrect results.
    WorkerExcluded {
        /// The job whose ranks detected the incorrect results.
        job: JobName,
        /// The worker, which other jobs may continue to use.
        worker: WorkerName,
    },
    /// A job stopped waiting for the state held by its unreachable ranks.
    StateAbandoned {
        /// The job, which falls back to a checkpoint if no other rank has the state.
        job: JobName,
    },
    /// A checkpoint was committed, so the job can resume from it.
    ManifestCommitted {
        /// The job that wrote the checkpoint.
        job: JobName,
        /// The step of the checkpoint.
        step: Step,
    },
    /// A corrupt checkpoint was discarded.
    ManifestRejected {
        /// The job that wrote the checkpoint.
        job: JobName,
        /// The step of the checkpoint.
        step: Step,
    },
    /// A job was suspended, and is queued again.
    Suspended {
        /// The job, which has released its devices.
        job: JobName,
    },
    /// A job ended.
    Finished {
        /// The job, which has released its devices.
        job: JobName,
    },
}

/// The reason why a command changed nothing.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Refusal {
    /// The same request was refused earlier, with this message.
    #[error("{0}")]
    AlreadyRefused(String),
    /// No job has this name.
    #[error("no job named {0:?}; run `muster ps` to list jobs")]
    UnknownJob(String),
    /// A submitter referred to another user's job.
    #[error("job {0} belongs to another user: submitters can access only their own jobs")]
    ForeignJob(String),
    /// A token or a credential cannot be used or changed. The string explains why.
    #[error("{0}")]
    Access(String),
    /// A job's queue settings conflict with the policy or with other jobs. The string explains why.
    #[error("{0}")]
    Queue(String),
    /// The submission is not a valid job. The string explains why.
    #[error("{0}")]
    BadJob(String),
    /// The name belongs to an existing job whose state is incompatible with the submission.
    #[error(
        "job {job} already exists with different settings: {}; undo the change to resume it, \
         submit under another name, or start over with --fresh",
        format_changes(changes)
    )]
    IdentityMismatch {
        /// The existing job.
        job: JobName,
        /// The changed settings that are incompatible with its state.
        changes: Vec<Change>,
    },
    /// A running job was submitted again with different settings.
    #[error(
        "job {job} is running with different settings: {}; run `muster cancel {job}` and \
         submit it again once it has stopped, to resume from its last step with the new \
         settings",
        format_changes(changes)
    )]
    SettingsMismatch {
        /// The running job.
        job: JobName,
        /// The settings that differ from its current ones.
        changes: Vec<Change>,
    },
    /// `--fresh` was requested for a running job.
    #[error("job {0} is running; cancel it before starting over with --fresh")]
    StillRunning(JobName),
    /// The job has already ended.
    #[error("job {job} has already ended ({outcome_name}); there is nothing to stop")]
    AlreadyEnded {
        /// The job to stop.
        job: JobName,
        /// The name of its outcome, such as `completed`.
        outcome_name: &'static str,
    },
    /// The command refers to a world other than the job's newest one.
    #[error("rejected {command} for generation {actual}: job {job} is at generation {current}")]
    Stale {
        /// The job that the command refers to.
        job: JobName,
        /// A description of the rejected command, for the message.
        command: &'static str,
        /// The generation that the command was created for.
        actual: Generation,
        /// The job's current generation.
        current: Generation,
    },
    /// The checkpoint manifest is not newer than the last committed step, or belongs to another
    /// history.
    #[error(
        "rejected the manifest for step {step} of history {history}: job {job} is at step \
         {committed} of history {current}"
    )]
    StaleManifest {
        /// The job that wrote the checkpoint.
        job: JobName,
        /// The manifest's history.
        history: History,
        /// The manifest's step.
        step: Step,
        /// The job's current history.
        current: History,
        /// The job's last committed step.
        committed: Step,
    },
    /// The checkpoint cannot be discarded, because it is the job's only one.
    #[error(
        "cannot discard the checkpoint at step {step}: job {job} has no other; use --fresh \
         to start over"
    )]
    OnlyCheckpoint {
        /// The job that would have to start over without the checkpoint.
        job: JobName,
        /// The checkpoint's step.
        step: Step,
    },
    /// The requested number of workers is out of range.
    #[error(
        "cannot scale job {job} to {max} ranks: expected {min} (workers.min) to {shards} \
         (logical_shards)"
    )]
    BadScale {
        /// The job to scale.
        job: JobName,
        /// The requested number.
        max: u32,
        /// The lower bound: the job's `workers.min`.
        min: u32,
        /// The upper bound: the job's number of logical shards.
        shards: u32,
    },
    /// The requested number of workers does not form a valid number of replica groups.
    #[error(
        "cannot scale job {job} to {max} ranks: expected a multiple of {group_size} (group_size) \
         from {} (workers.min) to {} (one group per shard)",
        .bounds.0,
        .bounds.1
    )]
    BadGroupScale {
        /// The job to scale.
        job: JobName,
        /// The requested number.
        max: u32,
        /// The number of ranks in a replica group.
        group_size: u32,
        /// The lowest and highest valid number.
        bounds: (u32, u32),
    },
    /// The job has no world, so it is not waiting for any rank's state.
    #[error(
        "job {0} is not waiting for an unreachable rank, so there is no state to abandon; \
         run `muster show {0}` to see its status"
    )]
    NothingToAbandon(JobName),
    /// No worker has this name.
    #[error("no worker named {0}; run `muster nodes` to list workers")]
    UnknownWorker(WorkerName),
    /// A worker daemon tried to register, but a newer daemon has the same name.
    #[error(
        "a newer process is already registered as worker {worker}; stop one of the two, or \
         give them different names with --name"
    )]
    OlderIncarnation {
        /// The name that both daemons use.
        worker: String,
    },
}

/// Formats changes as a comma-separated list.
fn format_changes(changes: &[Change]) -> String {
    changes
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}
