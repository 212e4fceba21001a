//! The answers to commands: an effect, or a refusal that says what to do.

use crate::ids::{Generation, History, JobName, Step, WorkerName};
use crate::job::Change;

/// The answer to a command.
pub type Answer = Result<Effect, Refusal>;

/// The change that a command made.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// A job is queued.
    Queued {
        /// The job's name, as its file has it.
        job: JobName,
        /// The step that its first world starts from: that of its newest checkpoint, or 0.
        from: Step,
    },
    /// The job ran to its end before; nothing was changed.
    AlreadyFinished {
        /// The job that was submitted again.
        job: JobName,
        /// The number of steps that it ran.
        step: Step,
    },
    /// The job runs now; nothing was changed but the range of its workers, which counts from its
    /// next world on.
    AlreadyRunning {
        /// The job that was submitted again.
        job: JobName,
    },
    /// The job ends at the next step boundary.
    Stopping {
        /// The job that is to stop.
        job: JobName,
        /// Whether the job rests already, since it had no world.
        at_rest: bool,
    },
    /// A worker is known.
    Registered,
    /// A job has a new world.
    WorldStarted {
        /// The job whose newest world it is.
        job: JobName,
    },
    /// A job has another process, which waits to enter a world.
    StandbyStarted,
    /// A process of a job is forgotten.
    StandbyEnded,
    /// A job's next worlds have another size.
    Scaled {
        /// The job, which may run or not.
        job: JobName,
        /// The most ranks of its next worlds.
        max: u32,
    },
    /// A node is to be free, or is given back.
    Drained {
        /// The worker of the node.
        worker: WorkerName,
        /// Whether its ranks leave; `false` where the node is given back.
        drains: bool,
    },
    /// A job uses a worker no more.
    Distrusted {
        /// The job whose ranks found the worker out.
        job: JobName,
        /// The worker, which other jobs may go on using.
        worker: WorkerName,
    },
    /// A job no longer waits for the state that missed ranks of its world hold.
    StateAbandoned {
        /// The job, which falls back where nobody else has the state.
        job: JobName,
    },
    /// A checkpoint counts: the job may go on from it.
    ManifestCommitted {
        /// The job that wrote the checkpoint.
        job: JobName,
        /// The number of steps that the checkpoint has seen.
        step: Step,
    },
    /// A damaged checkpoint counts no more.
    ManifestRejected {
        /// The job that wrote the checkpoint.
        job: JobName,
        /// The number of steps that the checkpoint has seen.
        step: Step,
    },
    /// A job is over.
    Finished {
        /// The job, which holds no device any more.
        job: JobName,
    },
}

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Refusal {
    /// The same request was refused before, in these words.
    #[error("{0}")]
    Earlier(String),
    /// No job has this name.
    #[error("no job is named {0:?}; `muster ps` lists the jobs")]
    UnknownJob(String),
    /// The submission makes no job; the text says why.
    #[error("{0}")]
    BadJob(String),
    /// The name is taken by a job with other bits.
    #[error(
        "job {job} exists and differs: {}; submit under another name, or start over with --fresh",
        list(changes)
    )]
    OtherIdentity {
        /// The job that has the name.
        job: JobName,
        /// The settings that would change the meaning of its state.
        changes: Vec<Change>,
    },
    /// Other settings were asked for while the job runs.
    #[error(
        "job {job} runs with other settings: {}; `muster cancel {job}`, and submit it again when it has \
         ended: it goes on from its last step with the new ones",
        list(changes)
    )]
    OtherSettings {
        /// The job that runs.
        job: JobName,
        /// The settings that differ from those that it runs with.
        changes: Vec<Change>,
    },
    /// `--fresh` was asked for while the job runs.
    #[error("job {0} is running; cancel it before starting over with --fresh")]
    StillRunning(JobName),
    /// The job is over.
    #[error("job {job} has ended ({how}); there is nothing to stop")]
    AlreadyEnded {
        /// The job that was to stop.
        job: JobName,
        /// The word for its outcome, such as `completed`.
        how: &'static str,
    },
    /// The command is meant for a world that is not the job's newest one any more.
    #[error("{what} of generation {got} is refused: job {job} is at generation {current}")]
    Stale {
        /// The job that the command names.
        job: JobName,
        /// The refused thing, as the message calls it.
        what: &'static str,
        /// The generation that the command was made for.
        got: Generation,
        /// The job's generation.
        current: Generation,
    },
    /// The manifest belongs to another line of steps, or is not above the last committed step.
    #[error(
        "the manifest of step {step} in history {history} is refused: job {job} is at step {committed} of history {current}"
    )]
    StaleManifest {
        /// The job that wrote the checkpoint.
        job: JobName,
        /// The manifest's history.
        history: History,
        /// The manifest's step.
        step: Step,
        /// The job's history.
        current: History,
        /// The job's last committed step.
        committed: Step,
    },
    /// The checkpoint is all that a job has of its past.
    #[error(
        "the checkpoint of step {step} is the only one of job {job}, and is not given up; --fresh starts over"
    )]
    OnlyCheckpoint {
        /// The job that would begin anew without it.
        job: JobName,
        /// The checkpoint's step.
        step: Step,
    },
    /// A job cannot have so many workers.
    #[error(
        "job {job} cannot have {max} workers: expected {min} to {shards}, its workers.min and its logical_shards"
    )]
    BadScale {
        /// The job that was to be scaled.
        job: JobName,
        /// The number that was asked for.
        max: u32,
        /// The least number: the job's `workers.min`.
        min: u32,
        /// The greatest number: the job's shards.
        shards: u32,
    },
    /// The job has no world, so it waits for no rank's state.
    #[error(
        "job {0} waits for no rank that is missed, so there is no state to abandon; `muster show {0}` says what it does"
    )]
    NothingToAbandon(JobName),
    /// No worker has this name.
    #[error("no worker is named {0}; `muster nodes` lists them")]
    UnknownWorker(WorkerName),
    /// An older life of a worker registers.
    #[error(
        "worker {worker} is registered by a newer process; stop one of the two, or name them differently with --name"
    )]
    OlderIncarnation {
        /// The name that both lives register under.
        worker: String,
    },
}

/// Changes as a part of a sentence.
fn list(changes: &[Change]) -> String {
    changes
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}
