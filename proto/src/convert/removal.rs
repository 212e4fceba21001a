//! Protobuf conversions for the removal of jobs and workers.

use std::path::Path;

use muster_cluster::command::RemovalCommand;
use muster_cluster::ids::{Generation, History, Step};
use muster_cluster::retirement::KeepReason;
use muster_cluster::state::{JobFiles, RecordedProgress, is_folder_of};

use super::error::{BadMessage, invalid};
use super::recovery::job_id;
use super::values::{job_name, worker_name};
use crate::v1;
use v1::removal_command::Command as Wire;

impl From<&JobFiles> for v1::JobFiles {
    fn from(files: &JobFiles) -> Self {
        Self {
            job: files.job.to_string(),
            id: files.id.0.to_vec(),
            owner: files.owner.clone(),
            submitted_ms: files.submitted_ms,
            folders: files.folders.iter().cloned().collect(),
            inputs: files.inputs.iter().cloned().collect(),
            inputs_used_ms: files.inputs_used_ms,
            newest_process: files.newest_process,
            machines: files.machines.iter().cloned().collect(),
            progress: files.progress.map(|it| v1::RecordedProgress {
                history: it.history.0,
                generation: it.generation.0,
                step: it.step.0,
            }),
        }
    }
}

impl TryFrom<v1::JobFiles> for JobFiles {
    type Error = BadMessage;

    fn try_from(message: v1::JobFiles) -> Result<Self, BadMessage> {
        let job = job_name(&message.job)?;
        if let Some(other) = message.folders.iter().find(|it| !is_folder_of(&job, it)) {
            return Err(invalid(
                "folder",
                format!("{other:?} is not a folder of job {job}"),
            ));
        }
        Ok(Self {
            job,
            id: job_id(&message.id).ok_or(BadMessage::Missing("job id"))?,
            owner: message.owner,
            submitted_ms: message.submitted_ms,
            folders: message.folders.into_iter().collect(),
            inputs: message.inputs.into_iter().collect(),
            inputs_used_ms: message.inputs_used_ms,
            newest_process: message.newest_process,
            machines: message.machines.into_iter().collect(),
            progress: message.progress.map(|it| RecordedProgress {
                history: History(it.history),
                generation: Generation(it.generation),
                step: Step(it.step),
            }),
        })
    }
}

impl v1::KeptFolder {
    /// Returns the report of a folder that is kept for this reason.
    #[must_use]
    pub fn new(path: &Path, reason: KeepReason) -> Self {
        let reason = match reason {
            KeepReason::NotWritten => v1::KeepReason::NotWritten,
            KeepReason::Newer => v1::KeepReason::Newer,
            KeepReason::OtherJob => v1::KeepReason::OtherJob,
            KeepReason::Unreachable => v1::KeepReason::Unreachable,
            KeepReason::NoAccount => v1::KeepReason::NoAccount,
        };
        Self {
            path: path.display().to_string(),
            reason: reason.into(),
        }
    }
}

impl From<v1::KeepReason> for KeepReason {
    fn from(reason: v1::KeepReason) -> Self {
        match reason {
            v1::KeepReason::NotWritten => Self::NotWritten,
            v1::KeepReason::Newer => Self::Newer,
            v1::KeepReason::OtherJob => Self::OtherJob,
            v1::KeepReason::Unreachable => Self::Unreachable,
            v1::KeepReason::NoAccount => Self::NoAccount,
        }
    }
}

impl From<&RemovalCommand> for v1::RemovalCommand {
    fn from(command: &RemovalCommand) -> Self {
        let command = Some(match command {
            RemovalCommand::Jobs { jobs, is_retention } => Wire::Jobs(v1::RemoveJobs {
                jobs: jobs.iter().map(Into::into).collect(),
                is_retention: *is_retention,
            }),
            RemovalCommand::Deleted { machine, keys } => Wire::Deleted(v1::FilesDeleted {
                machine: machine.clone(),
                keys: keys.clone(),
            }),
            RemovalCommand::Worker(worker) => Wire::Worker(worker.to_string()),
            RemovalCommand::Holder { worker, jobs } => Wire::Holder(v1::RemoveHolder {
                worker: worker.to_string(),
                jobs: jobs.iter().map(ToString::to_string).collect(),
            }),
        });
        Self { command }
    }
}

impl TryFrom<v1::RemovalCommand> for RemovalCommand {
    type Error = BadMessage;

    fn try_from(message: v1::RemovalCommand) -> Result<Self, BadMessage> {
        let command = message.command.ok_or(BadMessage::Missing("command"))?;
        Ok(match command {
            Wire::Jobs(v1::RemoveJobs { jobs, is_retention }) => Self::Jobs {
                jobs: (jobs.into_iter().map(JobFiles::try_from)).collect::<Result<_, _>>()?,
                is_retention,
            },
            Wire::Deleted(v1::FilesDeleted { machine, keys }) => Self::Deleted { machine, keys },
            Wire::Worker(worker) => Self::Worker(worker_name(&worker)?),
            Wire::Holder(v1::RemoveHolder { worker, jobs }) => Self::Holder {
                worker: worker_name(&worker)?,
                jobs: (jobs.iter().map(|job| job_name(job))).collect::<Result<_, _>>()?,
            },
        })
    }
}
