//! Protobuf conversions of a job's stored outputs.

use muster_cluster::command::Command;
use muster_cluster::copies;
use muster_cluster::ids::{Generation, JobName};
use muster_cluster::state::{
    EarlierOutputs, JobOutputs, OutputsRecord, StoredOutputs, WorkerOutputs,
};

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

pub(super) fn worker_to_proto(job: &JobName, record: &WorkerOutputs) -> v1::RecordWorkerOutputs {
    v1::RecordWorkerOutputs {
        job: job.to_string(),
        generation: record.generation.0,
        stored: record.stored.as_ref().map(Into::into),
        reused: record.reused.clone(),
        superseded: record.superseded.clone(),
        abandoned: record.abandoned.clone(),
    }
}

pub(super) fn worker_from_proto(message: v1::RecordWorkerOutputs) -> Result<Command, BadMessage> {
    Ok(Command::RecordWorkerOutputs {
        job: job_name(&message.job)?,
        record: Box::new(WorkerOutputs {
            generation: Generation(message.generation),
            stored: message.stored.map(Into::into),
            reused: message.reused,
            superseded: message.superseded,
            abandoned: message.abandoned,
        }),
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

impl v1::EarlierOutputs {
    /// Returns the encoded length of the message.
    #[must_use]
    pub fn num_bytes(&self) -> usize {
        prost::Message::encoded_len(self)
    }
}

impl v1::StoredOutputs {
    /// Returns the size of the archive with its parts.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        let files = self.file.iter().chain(&self.parts);
        files.fold(0, |total, file| total.saturating_add(file.bytes))
    }

    /// Returns the holders of the archive, or those of a part that is closer to being lost.
    #[must_use]
    pub fn fewest_holders(&self) -> Option<&[String]> {
        let holders = self
            .file
            .iter()
            .chain(&self.parts)
            .map(|it| &it.holders[..]);
        holders.min_by_key(|it| (!copies::is_lost(it), it.len()))
    }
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
            parts: stored.parts.iter().map(Into::into).collect(),
            last_world: stored.last_world.map(|it| it.0),
            superseded: stored.superseded.map(|it| it.0),
            num_files: stored.num_files,
            largest_files: stored.largest_files.clone(),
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
            parts: message.parts.into_iter().map(Into::into).collect(),
            last_world: message.last_world.map(Generation),
            superseded: message.superseded.map(Generation),
            num_files: message.num_files,
            largest_files: message.largest_files,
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
            ahead: (outputs.ahead.iter())
                .map(|(worker, generation)| (worker.clone(), generation.0))
                .collect(),
            discarded_generation: outputs.discarded_generation.0,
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
            ahead: (message.ahead.into_iter())
                .map(|(worker, generation)| (worker, Generation(generation)))
                .collect(),
            discarded_generation: Generation(message.discarded_generation),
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
            has_own: outputs.has_own,
            is_pending: false,
            first_rank: outputs.first_rank,
            is_split: outputs.is_split,
        }
    }
}
