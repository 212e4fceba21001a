//! Protobuf conversions of a resolved (parsed and validated) job and its table of settings. The
//! messages are stored in the Raft log and snapshots, and sent to ranks. A job is resolved only
//! once, and the stored result is used from then on, even by other builds. See [`super::legacy`]
//! for jobs stored by older builds.

use std::path::PathBuf;

use muster_cluster::job::spec::{
    CheckpointInterval, CheckpointSpec, Partition, StopSpec, WorkersSpec,
};
use muster_cluster::job::table::Entry;
use muster_cluster::job::{Affects, JobSpec, Table, TrainingSettings};
use v1::job::Stop;

use super::error::{BadMessage, invalid};
use super::queue::{spec_from_proto, spec_to_proto};
use super::values::job_name;
use crate::v1;

/// Converts a job to a message.
#[must_use]
pub fn job_to_proto(spec: &JobSpec) -> v1::Job {
    // Destructure exhaustively, so that a new field cannot be forgotten here.
    let JobSpec {
        name,
        owner,
        num_shards,
        stop,
        workers,
        checkpoint,
        restarts,
        queue,
        work: TrainingSettings { identity, table },
    } = spec;
    v1::Job {
        name: name.to_string(),
        owner: owner.clone(),
        num_shards: *num_shards,
        stop: Some(match *stop {
            StopSpec::Steps(steps) => Stop::Steps(steps),
            StopSpec::Epochs(epochs) => Stop::Epochs(epochs),
        }),
        workers: (!spec.is_encrypted()).then(|| workers_to_proto(*workers)),
        encrypted_workers: spec.is_encrypted().then(|| workers_to_proto(*workers)),
        checkpoint: Some(checkpoint_to_proto(checkpoint)),
        identity: identity.clone(),
        table: Some(table_to_proto(table)),
        restarts: *restarts,
        queue: spec_to_proto(queue),
    }
}

/// Converts a message to a job.
///
/// # Errors
/// Returns an error if a field is missing or invalid.
pub fn job_from_proto(message: v1::Job) -> Result<JobSpec, BadMessage> {
    let spec = JobSpec {
        name: job_name(&message.name)?,
        owner: message.owner,
        num_shards: message.num_shards,
        stop: match message
            .stop
            .ok_or(BadMessage::Missing("stopping condition"))?
        {
            Stop::Steps(steps) => StopSpec::Steps(steps),
            Stop::Epochs(epochs) => StopSpec::Epochs(epochs),
        },
        workers: workers_from_proto(message.workers.or(message.encrypted_workers))?,
        checkpoint: checkpoint_from_proto(message.checkpoint)?,
        restarts: message.restarts,
        queue: spec_from_proto(message.queue.unwrap_or_default())?,
        work: TrainingSettings {
            identity: message.identity,
            table: table_from_proto(message.table.unwrap_or_default()),
        },
    };
    validate(&spec)?;
    Ok(spec)
}

/// Checks that `0 < min <= max <= max_ranks`. Later code relies on this when it divides by the
/// number of shards and splits the shards among the workers.
pub(super) fn validate(spec: &JobSpec) -> Result<(), BadMessage> {
    let shards = spec.num_shards;
    let WorkersSpec { min, max, .. } = spec.workers;
    if 0 < min && min <= max && max <= spec.max_ranks() {
        return Ok(());
    }
    let reason = format!("cannot split {shards} shards among {min} to {max} ranks");
    Err(invalid("job", reason))
}

/// Converts a settings table to a message.
#[must_use]
pub fn table_to_proto(table: &Table) -> v1::Table {
    let entry = |(key, entry): (&str, &Entry)| {
        let affects = match entry.affects {
            Affects::State => v1::Decides::State,
            Affects::Steps => v1::Decides::Steps,
            Affects::StopOrReports => v1::Decides::Course,
            Affects::Nothing => v1::Decides::Nothing,
        };
        let text = entry.text.clone();
        let decides = affects.into();
        (key.to_owned(), v1::Entry { text, decides })
    };
    v1::Table {
        entries: table.iter().map(entry).collect(),
    }
}

/// Converts a message to a settings table.
#[must_use]
pub fn table_from_proto(message: v1::Table) -> Table {
    let entry = |(key, entry): (String, v1::Entry)| {
        // `decides` is the part of the job that a change to the key affects. An unknown value
        // decodes as the first variant, `State`.
        let affects = match entry.decides() {
            v1::Decides::State => Affects::State,
            v1::Decides::Steps => Affects::Steps,
            v1::Decides::Course => Affects::StopOrReports,
            v1::Decides::Nothing => Affects::Nothing,
        };
        let text = entry.text;
        (key, Entry { text, affects })
    };
    message.entries.into_iter().map(entry).collect()
}

fn workers_to_proto(workers: WorkersSpec) -> v1::WorkersSpec {
    let WorkersSpec {
        min,
        max,
        spares,
        redundancy,
        partition,
        device,
    } = workers;
    v1::WorkersSpec {
        min,
        max,
        spares,
        redundancy: redundancy.name().to_owned(),
        partition: match partition {
            Partition::Unpartitioned => String::new(),
            _ => partition.name().to_owned(),
        },
        stages: partition.stages(),
        device: device.to_string(),
    }
}

pub(super) fn workers_from_proto(
    message: Option<v1::WorkersSpec>,
) -> Result<WorkersSpec, BadMessage> {
    let workers = message.ok_or(BadMessage::Missing("workers"))?;
    let redundancy = workers.redundancy.parse().ok();
    let partition = match workers.partition.as_str() {
        "" => Some(Partition::Unpartitioned),
        name => name.parse().ok(),
    };
    let device = workers.device.parse().ok();
    Ok(WorkersSpec {
        min: workers.min,
        max: workers.max,
        spares: workers.spares,
        redundancy: redundancy.ok_or_else(|| unknown_value("redundancy", &workers.redundancy))?,
        partition: partition
            .ok_or_else(|| unknown_value("partition", &workers.partition))?
            .with_stages(workers.stages),
        device: device.ok_or_else(|| unknown_value("device", &workers.device))?,
    })
}

fn checkpoint_to_proto(checkpoint: &CheckpointSpec) -> v1::CheckpointSpec {
    let folder = checkpoint.folder.as_ref();
    let (every_steps, every_ms) = match checkpoint.every {
        Some(CheckpointInterval::Steps(steps)) => (steps, None),
        Some(CheckpointInterval::Milliseconds(ms)) => (CheckpointInterval::LEGACY_STEPS, Some(ms)),
        None => (CheckpointInterval::LEGACY_STEPS, Some(0)),
    };
    v1::CheckpointSpec {
        // The path came from a string, so the conversion is lossless.
        folder: folder.map(|folder| folder.to_string_lossy().into_owned()),
        every_steps,
        every_ms,
        keep: checkpoint.keep,
        keep_every: checkpoint.keep_every,
    }
}

pub(super) fn checkpoint_from_proto(
    message: Option<v1::CheckpointSpec>,
) -> Result<CheckpointSpec, BadMessage> {
    let checkpoint = message.ok_or(BadMessage::Missing("checkpoint"))?;
    Ok(CheckpointSpec {
        folder: checkpoint.folder.map(PathBuf::from),
        every: match checkpoint.every_ms {
            None => Some(CheckpointInterval::Steps(checkpoint.every_steps)),
            Some(0) => None,
            Some(ms) => Some(CheckpointInterval::Milliseconds(ms)),
        },
        keep: checkpoint.keep,
        keep_every: checkpoint.keep_every,
    })
}

fn unknown_value(field: &'static str, name: &str) -> BadMessage {
    invalid(field, format!("unknown value {name:?}"))
}

#[cfg(test)]
pub(super) mod tests;
