//! Protobuf conversions for the ids of jobs and commits, and for the commands of disaster recovery.

use muster_cluster::command::RecoveryCommand;
use muster_cluster::ids::{Generation, History, JobId, Step};
use muster_cluster::retirement::Commits;

use super::error::BadMessage;
use super::values::job_name;
use crate::v1;
use v1::recovery_command::Command as Wire;

/// Reads a job's id. Returns `None` for the empty field of an earlier build.
#[must_use]
pub fn job_id(bytes: &[u8]) -> Option<JobId> {
    bytes.try_into().ok().map(JobId)
}

pub(super) fn job_id_to_proto(id: Option<JobId>) -> Vec<u8> {
    id.map(|id| id.0.to_vec()).unwrap_or_default()
}

/// Reads a list of a job's commits.
#[must_use]
pub fn commits(commits: &[v1::CommitId]) -> Commits {
    let commits = commits.iter();
    commits
        .map(|it| (History(it.history), Step(it.step), it.manifest_hash.clone()))
        .collect()
}

impl From<&RecoveryCommand> for v1::RecoveryCommand {
    fn from(command: &RecoveryCommand) -> Self {
        let command = match command {
            RecoveryCommand::IdentifyCluster(id) => Wire::IdentifyCluster(id.to_vec()),
            RecoveryCommand::AdoptCheckpoints { job, found } => {
                Wire::AdoptCheckpoints(v1::AdoptCheckpoints {
                    job: job.to_string(),
                    found: Some(found.as_ref().into()),
                })
            }
            RecoveryCommand::Restart { job, generation } => Wire::Restart(v1::RestartJob {
                job: job.to_string(),
                generation: generation.0,
            }),
        };
        Self {
            command: Some(command),
        }
    }
}

impl TryFrom<v1::RecoveryCommand> for RecoveryCommand {
    type Error = BadMessage;

    fn try_from(message: v1::RecoveryCommand) -> Result<Self, BadMessage> {
        Ok(
            match message.command.ok_or(BadMessage::Missing("command"))? {
                Wire::IdentifyCluster(id) => {
                    let id = id
                        .try_into()
                        .map_err(|_| BadMessage::Missing("cluster id"))?;
                    Self::IdentifyCluster(id)
                }
                Wire::AdoptCheckpoints(adopt) => Self::AdoptCheckpoints {
                    job: job_name(&adopt.job)?,
                    found: Box::new(adopt.found.ok_or(BadMessage::Missing("found"))?.into()),
                },
                Wire::Restart(restart) => Self::Restart {
                    job: job_name(&restart.job)?,
                    generation: Generation(restart.generation),
                },
            },
        )
    }
}
