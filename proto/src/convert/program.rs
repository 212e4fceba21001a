//! Protobuf conversions of the settings that a program chooses, and of a correction of its kind.

use muster_cluster::command::Command;
use muster_cluster::ids::{Generation, JobName};
use muster_cluster::job::ProgramSettings;

use super::error::BadMessage;
use super::values::job_name;
use crate::v1;

impl From<ProgramSettings> for v1::ProgramSettings {
    fn from(ProgramSettings { num_shards, seed }: ProgramSettings) -> Self {
        Self { num_shards, seed }
    }
}

impl From<v1::ProgramSettings> for ProgramSettings {
    fn from(v1::ProgramSettings { num_shards, seed }: v1::ProgramSettings) -> Self {
        Self { num_shards, seed }
    }
}

pub(super) fn to_proto(
    job: &JobName,
    generation: Generation,
    settings: ProgramSettings,
) -> v1::ConfigureProgram {
    v1::ConfigureProgram {
        job: job.to_string(),
        generation: generation.0,
        settings: Some(settings.into()),
    }
}

pub(super) fn from_proto(message: &v1::ConfigureProgram) -> Result<Command, BadMessage> {
    Ok(Command::ConfigureProgram {
        job: job_name(&message.job)?,
        generation: Generation(message.generation),
        settings: message.settings.unwrap_or_default().into(),
    })
}

pub(super) fn correction_to_proto(
    job: &JobName,
    generation: Generation,
    reason: &str,
) -> v1::CorrectKind {
    v1::CorrectKind {
        job: job.to_string(),
        generation: generation.0,
        reason: reason.to_owned(),
    }
}

pub(super) fn correction_from_proto(message: v1::CorrectKind) -> Result<Command, BadMessage> {
    Ok(Command::CorrectKind {
        job: job_name(&message.job)?,
        generation: Generation(message.generation),
        reason: message.reason,
    })
}
