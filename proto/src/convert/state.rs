//! Protobuf conversions for the contents of a Raft snapshot: jobs, Raft group members, and the
//! responses that are cached for retried requests.

use std::collections::BTreeMap;

use muster_cluster::Device;
use muster_cluster::command::Submission;
use muster_cluster::ids::{
    FolderId, Generation, History, Incarnation, JobName, ProcessId, RequestId, Step, StorageIds,
};
use muster_cluster::job::{Error, JobSpec};
use muster_cluster::response::Effect;
use muster_cluster::response_cache::CachedResponse;
use muster_cluster::state::{
    DeviceLocation, EarlierFolders, Job, JobOutputs, LedgerEntry, Phase, StopReason,
};

use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message as _};

use super::access::{secrets_from_proto, secrets_to_proto};
use super::error::{BadMessage, invalid};
use super::legacy;
use super::queue::{state_from_proto, state_to_proto};
use super::recovery::{job_id, job_id_to_proto};
use super::spec::{job_from_proto, job_to_proto, table_from_proto, table_to_proto};
use super::values::{finish, job_name, outcome, request_id, worker_name};
use super::world::placements;
use crate::v1;

/// The field number of `Snapshot.ended`.
const ENDED_TAG: u32 = 9;

/// Encodes a snapshot.
#[must_use]
pub fn encode_snapshot(snapshot: &v1::Snapshot) -> Vec<u8> {
    snapshot.encode_to_vec()
}

/// Decodes a snapshot without its finished jobs. These are passed to `on_finished_job` one at a
/// time, because together they can be large.
///
/// # Errors
/// Returns an error if the bytes cannot be decoded or `on_finished_job` fails.
pub fn decode_snapshot(
    bytes: &[u8],
    mut on_finished_job: impl FnMut(v1::EndedJob) -> Result<(), BadMessage>,
) -> Result<v1::Snapshot, BadMessage> {
    let undecodable = |error: DecodeError| BadMessage::Undecodable(error.to_string());
    let mut snapshot = v1::Snapshot::default();
    let mut remaining = bytes;
    while !remaining.is_empty() {
        let field_start = remaining;
        let (tag, wire_type) = decode_key(&mut remaining).map_err(undecodable)?;
        skip_field(wire_type, tag, &mut remaining, DecodeContext::default())
            .map_err(undecodable)?;
        // A single encoded field is itself a valid message.
        let (field, _) = field_start.split_at(field_start.len() - remaining.len());
        if tag == ENDED_TAG {
            let partial = v1::Snapshot::decode(field).map_err(undecodable)?;
            partial
                .ended
                .into_iter()
                .try_for_each(&mut on_finished_job)?;
        } else {
            snapshot.merge(field).map_err(undecodable)?;
        }
    }
    Ok(snapshot)
}

/// Encodes a member, as the payload of a membership change.
#[must_use]
pub fn encode_member(member: &v1::Member) -> Vec<u8> {
    member.encode_to_vec()
}

/// Decodes a member.
///
/// # Errors
/// Returns an error if the bytes are not a valid message.
pub fn decode_member(bytes: &[u8]) -> Result<v1::Member, BadMessage> {
    v1::Member::decode(bytes).map_err(|error| BadMessage::Undecodable(error.to_string()))
}

/// Encodes a finished job for a snapshot.
#[must_use]
pub fn encode_job_state(job: &v1::JobState) -> Vec<u8> {
    job.encode_to_vec()
}

/// Decodes a finished job from a snapshot.
///
/// # Errors
/// Returns an error if the bytes are not a valid message.
pub fn decode_job_state(bytes: &[u8]) -> Result<v1::JobState, BadMessage> {
    v1::JobState::decode(bytes).map_err(|error| BadMessage::Undecodable(error.to_string()))
}

/// Converts a job to its snapshot form, without the totals derived from its events.
#[must_use]
pub fn job_to_snapshot(name: &JobName, job: &Job) -> v1::JobState {
    let phase = match &job.phase {
        Phase::Queued => v1::JobPhase::Queued,
        Phase::Running => v1::JobPhase::Running,
        Phase::Stopping(StopReason::Interrupted | StopReason::Signal(_)) => {
            v1::JobPhase::Interrupted
        }
        Phase::Stopping(StopReason::Cancelled) => v1::JobPhase::Cancelled,
        Phase::Storing(_) => v1::JobPhase::Storing,
        Phase::Ended(_) => v1::JobPhase::Ended,
    };
    let stop_reason = match job.phase {
        Phase::Stopping(reason @ StopReason::Signal(_)) => reason.into(),
        _ => v1::StopReason::Unspecified,
    };
    let outcome = match &job.phase {
        Phase::Storing(outcome) | Phase::Ended(outcome) => {
            Some(finish(name, job.generation, outcome))
        }
        _ => None,
    };
    let standby = |(process, location): (&ProcessId, &DeviceLocation)| v1::StartStandby {
        job: String::new(),
        process: process.0,
        worker: location.worker.to_string(),
        incarnation: location.incarnation.0,
        cuda: location.device.cuda(),
        extra_gpus: location.extra_gpus.clone(),
    };
    // The workers that the job has excluded for producing incorrect results.
    let distrusted = job.excluded_workers.iter();
    let distrusted = distrusted.map(|(worker, reason)| v1::DistrustedView {
        worker: worker.to_string(),
        reason: reason.clone(),
    });
    v1::JobState {
        name: name.to_string(),
        submission: None,
        phase: phase.into(),
        stop_reason: stop_reason.into(),
        history: job.history.0,
        generation: job.generation.0,
        world: job.world.as_ref().map(Into::into),
        standbys: job.standbys.iter().map(standby).collect(),
        newest_process: job.newest_process.0,
        distrusted: distrusted.collect(),
        suspect_shards: job.suspect_shards.as_ref().map(Into::into),
        abandoned: job.abandoned.map(|generation| generation.0),
        manifests: job.manifests.iter().map(Into::into).collect(),
        ledger: job.ledger.iter().map(world_record_to_proto).collect(),
        num_worlds_without_progress: job.num_worlds_without_progress,
        num_submissions: job.num_submissions,
        submitted_ms: job.submitted_ms,
        outcome,
        progress: None,
        spec: None,
        previous_checkpoints: job.previous_checkpoints.as_ref().map(Into::into),
        previous_settings: job.previous_settings.as_ref().map(table_to_proto),
        job_spec: Some(job_to_proto(&job.spec)),
        secrets: secrets_to_proto(&job.secrets),
        queue: Some(state_to_proto(&job.queue)),
        id: job_id_to_proto(job.ids.map(|ids| ids.job)),
        earlier_folders: job.earlier_folders.folders.iter().cloned().collect(),
        first_history: job.earlier_folders.first_history.0,
        folder_id: job.ids.map_or(0, |ids| ids.folder.0),
        replaced_checkpoints: job.replaced_checkpoints.iter().map(Into::into).collect(),
        imported_stamp_ms: job.imported_stamp_ms,
        is_restored: job.is_restored,
        outputs: (job.outputs != JobOutputs::default()).then(|| (&job.outputs).into()),
        branches: job.branches.iter().map(Into::into).collect(),
        revisions: job.revisions.iter().map(Into::into).collect(),
    }
}

/// Reads a job from a snapshot. Jobs from older builds contain the submitted text, which
/// `resolve_job` resolves again.
///
/// # Errors
/// Returns an error if a field is missing or invalid. Text that cannot be resolved is not an error.
pub fn job_from_snapshot(
    message: v1::JobState,
    resolve_job: &dyn Fn(&Submission) -> Result<JobSpec, Error>,
) -> Result<(JobName, Job), BadMessage> {
    let name = job_name(&message.name)?;
    let ledger = message.ledger.into_iter().map(LedgerEntry::try_from);
    let ledger: Vec<LedgerEntry> = ledger.collect::<Result<_, _>>()?;
    let spec = match message.job_spec {
        Some(spec) => job_from_proto(spec)?,
        None => legacy::rebuild_job(message.submission, message.spec, &ledger, resolve_job)?,
    };
    let phase = match (v1::JobPhase::try_from(message.phase), message.outcome) {
        (Ok(v1::JobPhase::Queued), _) => Phase::Queued,
        (Ok(v1::JobPhase::Running), _) => Phase::Running,
        (Ok(v1::JobPhase::Interrupted), _) => Phase::Stopping(
            super::stop_reason(message.stop_reason).unwrap_or(StopReason::Interrupted),
        ),
        (Ok(v1::JobPhase::Cancelled), _) => Phase::Stopping(StopReason::Cancelled),
        (Ok(v1::JobPhase::Storing), Some(finish)) => Phase::Storing(outcome(finish)?),
        (Ok(v1::JobPhase::Ended), Some(finish)) => Phase::Ended(outcome(finish)?),
        (_, _) => {
            return Err(invalid(
                "phase",
                format!("unexpected value {}", message.phase),
            ));
        }
    };
    let mut standbys = BTreeMap::new();
    for standby in message.standbys {
        let location = DeviceLocation {
            worker: worker_name(&standby.worker)?,
            incarnation: Incarnation(standby.incarnation),
            device: Device::from_cuda_index(standby.cuda),
            extra_gpus: standby.extra_gpus.clone(),
        };
        standbys.insert(ProcessId(standby.process), location);
    }
    let mut distrusted = BTreeMap::new();
    for view in message.distrusted {
        distrusted.insert(worker_name(&view.worker)?, view.reason);
    }
    let mut queue = state_from_proto(message.queue.unwrap_or_default())?;
    // Earlier builds did not record when a job left the queue.
    if message.world.is_some() && queue.running_since_ms.is_none() {
        let mut starts_ms = ledger.iter().map(|world| world.stamp_ms);
        queue.running_since_ms = starts_ms.find(|start_ms| *start_ms >= message.submitted_ms);
    }
    let folder = FolderId(message.folder_id);
    let replaced_checkpoints = message.replaced_checkpoints.into_iter();
    let branches = message.branches.into_iter().map(TryInto::try_into);
    let revisions = message.revisions.into_iter().map(TryInto::try_into);
    let job = Job {
        spec,
        ids: job_id(&message.id).map(|job| StorageIds { job, folder }),
        earlier_folders: EarlierFolders {
            folders: message.earlier_folders.into_iter().collect(),
            first_history: History(message.first_history),
        },
        replaced_checkpoints: replaced_checkpoints.map(Into::into).collect(),
        imported_stamp_ms: message.imported_stamp_ms,
        is_restored: message.is_restored,
        outputs: message.outputs.unwrap_or_default().into(),
        branches: branches.collect::<Result<_, _>>()?,
        revisions: revisions.collect::<Result<_, _>>()?,
        phase,
        history: History(message.history),
        generation: Generation(message.generation),
        world: message.world.map(TryInto::try_into).transpose()?,
        standbys,
        newest_process: ProcessId(message.newest_process),
        excluded_workers: distrusted,
        suspect_shards: message.suspect_shards.map(TryInto::try_into).transpose()?,
        abandoned: message.abandoned.map(Generation),
        manifests: message.manifests.into_iter().map(Into::into).collect(),
        previous_checkpoints: message.previous_checkpoints.map(Into::into),
        previous_settings: message.previous_settings.map(table_from_proto),
        ledger,
        num_worlds_without_progress: message.num_worlds_without_progress,
        num_submissions: message.num_submissions,
        submitted_ms: message.submitted_ms,
        secrets: secrets_from_proto(message.secrets),
        queue,
    };
    Ok((name, job))
}

fn world_record_to_proto(entry: &LedgerEntry) -> v1::WorldRecord {
    v1::WorldRecord {
        history: entry.history.0,
        generation: entry.generation.0,
        first_step: entry.first_step.0,
        last_step: None,
        ranks: placements(&entry.ranks),
        reason: entry.reason.clone(),
        stamp_ms: entry.stamp_ms,
        class: entry.class.as_ref().map(Into::into),
        told_hash: entry.hash.clone(),
        unmasked_hash: String::new(),
    }
}

/// Converts a cached response to its snapshot form.
#[must_use]
pub fn response_to_proto(
    stamp_ms: u64,
    request: RequestId,
    response: &CachedResponse,
) -> v1::CachedResponse {
    use v1::cached_response::Response as Wire;
    let queued = |job: &JobName, step: Step| v1::QueuedResponse {
        job: job.to_string(),
        step: step.0,
    };
    let response = match response {
        Err(refusal) => Wire::Refusal(refusal.clone()),
        Ok(Effect::Queued { job, from }) => Wire::Queued(queued(job, *from)),
        Ok(Effect::AlreadyFinished { job, step }) => Wire::AlreadyFinished(queued(job, *step)),
        Ok(Effect::AlreadyRunning { job }) => Wire::AlreadyRunning(job.to_string()),
        Ok(Effect::Stopping {
            job,
            is_stopped: true,
        }) => Wire::Stopped(job.to_string()),
        Ok(Effect::Stopping { job, .. }) => Wire::Stopping(job.to_string()),
        Ok(Effect::Scaled { job, max }) => Wire::Scaled(v1::Scale {
            job: job.to_string(),
            max: *max,
        }),
        Ok(Effect::Drained {
            worker,
            is_draining,
        }) => Wire::Drained(v1::Drain {
            worker: worker.to_string(),
            drains: *is_draining,
            reason: String::new(),
        }),
        Ok(Effect::StateAbandoned { job }) => Wire::Abandoned(job.to_string()),
        Ok(
            Effect::Registered
            | Effect::WorldStarted { .. }
            | Effect::StandbyStarted
            | Effect::StandbyEnded
            | Effect::WorkerExcluded { .. }
            | Effect::ManifestCommitted { .. }
            | Effect::ManifestRejected { .. }
            | Effect::Suspended { .. }
            | Effect::Finished { .. },
        ) => Wire::Done(true),
    };
    v1::CachedResponse {
        request_id: request.to_vec(),
        stamp_ms,
        response: Some(response),
    }
}

/// Reads a cached response from a snapshot. Returns its timestamp, request id and result.
///
/// # Errors
/// Returns an error if a field is missing or invalid.
pub fn response_from_proto(
    message: v1::CachedResponse,
) -> Result<(u64, RequestId, CachedResponse), BadMessage> {
    use v1::cached_response::Response as Wire;
    let request = request_id(&message.request_id)?.ok_or(BadMessage::Missing("request id"))?;
    let response = match message.response.ok_or(BadMessage::Missing("response"))? {
        Wire::Refusal(refusal) => Err(refusal),
        Wire::Queued(queued) => Ok(Effect::Queued {
            job: job_name(&queued.job)?,
            from: Step(queued.step),
        }),
        Wire::AlreadyFinished(finished) => Ok(Effect::AlreadyFinished {
            job: job_name(&finished.job)?,
            step: Step(finished.step),
        }),
        Wire::AlreadyRunning(job) => Ok(Effect::AlreadyRunning {
            job: job_name(&job)?,
        }),
        Wire::Stopping(job) => Ok(Effect::Stopping {
            job: job_name(&job)?,
            is_stopped: false,
        }),
        Wire::Stopped(job) => Ok(Effect::Stopping {
            job: job_name(&job)?,
            is_stopped: true,
        }),
        Wire::Scaled(scale) => Ok(Effect::Scaled {
            job: job_name(&scale.job)?,
            max: scale.max,
        }),
        Wire::Drained(drain) => Ok(Effect::Drained {
            worker: worker_name(&drain.worker)?,
            is_draining: drain.drains,
        }),
        Wire::Abandoned(job) => Ok(Effect::StateAbandoned {
            job: job_name(&job)?,
        }),
        Wire::Done(_) => Ok(Effect::Registered),
    };
    Ok((message.stamp_ms, request, response))
}
