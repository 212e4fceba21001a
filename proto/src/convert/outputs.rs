//! Protobuf conversions of a job's stored outputs.

use muster_cluster::command::Command;
use muster_cluster::ids::{Generation, JobName};
use muster_cluster::state::{EarlierOutputs, JobOutputs, OutputsRecord, StoredOutputs};

use super::error::BadMessage;
use super::values::job_name;
use crate::v1;

pub(super) fn to_proto(job: &JobName, record: &OutputsRecord) -> v1::RecordOutputs {
    v1::RecordOutputs {
        job: job.to_string(),
        generation: record.generation.0,
        stored: record.stored.iter().map(Into::into).collect(),
    }
}

pub(super) fn from_proto(message: v1::RecordOutputs) -> Result<Command, BadMessage> {
    Ok(Command::RecordOutputs {
        job: job_name(&message.job)?,
        record: OutputsRecord {
            generation: Generation(message.generation),
            stored: message.stored.into_iter().map(Into::into).collect(),
        },
    })
}

pub(super) fn end_to_proto(job: &JobName, generation: Generation) -> v1::EndBeforeStoring {
    v1::EndBeforeStoring {
        job: job.to_string(),
        generation: generation.0,
    }
}

pub(super) fn end_from_proto(message: &v1::EndBeforeStoring) -> Result<Command, BadMessage> {
    Ok(Command::EndBeforeStoring {
        job: job_name(&message.job)?,
        generation: Generation(message.generation),
    })
}

impl From<&StoredOutputs> for v1::StoredOutputs {
    fn from(stored: &StoredOutputs) -> Self {
        Self {
            worker: stored.worker.clone(),
            folder: stored.folder.clone(),
            file: stored.file.as_ref().map(Into::into),
            problem: stored.problem.clone(),
            directory_id: stored.directory_id,
            skipped: stored.skipped.clone(),
            program_folder: stored.program_folder.clone(),
        }
    }
}

impl From<v1::StoredOutputs> for StoredOutputs {
    fn from(message: v1::StoredOutputs) -> Self {
        Self {
            worker: message.worker,
            folder: message.folder,
            file: message.file.map(Into::into),
            problem: message.problem,
            directory_id: message.directory_id,
            skipped: message.skipped,
            program_folder: message.program_folder,
        }
    }
}

impl From<&JobOutputs> for v1::JobOutputs {
    fn from(outputs: &JobOutputs) -> Self {
        Self {
            is_enabled: outputs.is_enabled,
            is_awaited: outputs.is_awaited,
            generation: outputs.generation.0,
            stored: outputs.stored.iter().map(Into::into).collect(),
            replaced: outputs.replaced.iter().map(Into::into).collect(),
        }
    }
}

impl From<v1::JobOutputs> for JobOutputs {
    fn from(message: v1::JobOutputs) -> Self {
        Self {
            is_enabled: message.is_enabled,
            is_awaited: message.is_awaited,
            generation: Generation(message.generation),
            stored: message.stored.into_iter().map(Into::into).collect(),
            replaced: message.replaced.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<EarlierOutputs<'_>> for v1::EarlierOutputs {
    fn from(outputs: EarlierOutputs<'_>) -> Self {
        Self {
            previous_generation: outputs.previous_generation.0,
            generation: outputs.generation.0,
            archives: outputs.archives.into_iter().map(Into::into).collect(),
            problems: outputs.problems,
        }
    }
}
