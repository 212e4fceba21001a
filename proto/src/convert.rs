//! Conversions between the replicated types of `muster-cluster` and protobuf messages. Invalid
//! input produces an error that names the field, never a panic.
//!
//! `arena_hash` is the hash of all parameters.

mod access;
mod branch;
mod clock;
mod error;
mod exec;
mod layout;
mod legacy;
mod log_entry;
mod outputs;
mod peers;
mod program;
mod queue;
mod recovery;
mod removal;
mod resources;
mod revision;
mod spec;
mod state;
mod values;
mod worker;
mod world;

use std::path::PathBuf;

use muster_cluster::Device;
use muster_cluster::access::JobSecrets;
use muster_cluster::command::{Command, StampedCommand, Submission};
use muster_cluster::ids::{Generation, History, Incarnation, ProcessId, Step};
use muster_cluster::state::{DeviceLocation, FileRef, FoundCheckpoints, Manifest, Provenance};

use crate::v1;

pub use access::{actor, revoke_target};
pub use branch::branch_of;
pub use clock::{clock_steps_from_proto, clock_steps_to_proto};
pub use error::BadMessage;
pub use layout::{decode_layout, encode_layout};
pub use log_entry::LogEntry;
pub use peers::{addresses, peers};
pub use queue::{job_update, usage_from_proto, usage_to_proto};
pub use recovery::{commits, job_id};
pub use resources::{resources_from_proto, resources_to_proto};
pub use spec::{job_from_proto, job_to_proto, table_from_proto, table_to_proto};
pub use state::{
    decode_job_state, decode_member, decode_snapshot, encode_job_state, encode_member,
    encode_snapshot, job_from_snapshot, job_to_snapshot, response_from_proto, response_to_proto,
};
pub use values::{end_cause, finish, job_name, outcome, request_id, stop_reason, worker_name};
pub use worker::{node, register};
pub use world::{placements, ranges_from_proto, ranges_to_proto};

fn command_to_proto(stamped: &StampedCommand) -> v1::StampedCommand {
    use v1::stamped_command::Command as Wire;
    let mut job_spec = None;
    let mut secrets = None;
    let mut new_job_id = Vec::new();
    let mut auto_drain = None;
    let command = match &stamped.command {
        Command::Submit { submission, spec } => {
            job_spec = spec.as_deref().map(job_to_proto);
            secrets = access::secrets_to_proto(&submission.secrets);
            new_job_id = recovery::job_id_to_proto(submission.new_id);
            let keep_every = spec.as_ref().and_then(|spec| spec.checkpoint.keep_every);
            match &job_spec {
                Some(job) if job.resources().is_some() => {
                    Wire::SubmitWithResources(without_text(submission))
                }
                Some(_) if submission.branch.is_some() || keep_every.is_some() => {
                    Wire::SubmitWithBranch(without_text(submission))
                }
                Some(job) if job.queue.is_some() => Wire::SubmitWithQueue(without_text(submission)),
                Some(_) => Wire::Submit(without_text(submission)),
                None => Wire::Submit(submission.into()),
            }
        }
        Command::Stop { job, reason } => Wire::Stop(v1::Stop {
            job: job.to_string(),
            why: v1::StopReason::from(*reason).into(),
        }),
        Command::RegisterWorker { worker, node } => Wire::RegisterWorker(register(worker, node)),
        Command::StartWorld {
            job,
            world,
            reason,
            predecessor_progressed,
            suspect_shards,
            digests_variables,
        } => {
            let start = v1::StartWorld {
                job: job.to_string(),
                world: Some(world.into()),
                reason: reason.clone(),
                predecessor_progressed: *predecessor_progressed,
                suspect_shards: suspect_shards.as_ref().map(Into::into),
            };
            if *digests_variables {
                Wire::StartWorldWithDigests(start)
            } else {
                Wire::StartWorld(start)
            }
        }
        Command::StartStandby {
            job,
            process,
            location,
        } => Wire::StartStandby(v1::StartStandby {
            job: job.to_string(),
            process: process.0,
            worker: location.worker.to_string(),
            incarnation: location.incarnation.0,
            cuda: location.device.cuda(),
            extra_gpus: location.extra_gpus.clone(),
        }),
        Command::EndStandby {
            job,
            process,
            reason,
        } => Wire::EndStandby(v1::EndStandby {
            job: job.to_string(),
            process: process.0,
            reason: reason.clone(),
        }),
        Command::Scale { job, max } => Wire::Scale(v1::Scale {
            job: job.to_string(),
            max: *max,
        }),
        Command::Drain {
            worker,
            is_draining,
            reason,
        } => Wire::Drain(v1::Drain {
            worker: worker.to_string(),
            drains: *is_draining,
            reason: reason.clone(),
        }),
        Command::DrainIfIdle { worker, reason } => Wire::DrainIfIdle(v1::Drain {
            worker: worker.to_string(),
            drains: true,
            reason: reason.clone(),
        }),
        Command::AutoDrain { worker, drain } => {
            auto_drain = Some(drain.as_ref().map(Into::into).unwrap_or_default());
            Wire::Drain(v1::Drain {
                worker: worker.to_string(),
                drains: drain.is_some(),
                reason: String::new(),
            })
        }
        Command::SetClock(step) => Wire::SetClock((*step).into()),
        // Excludes a worker that produces incorrect results from a job.
        Command::ExcludeWorker {
            job,
            generation,
            worker,
            reason,
        } => Wire::Distrust(v1::Distrust {
            job: job.to_string(),
            generation: generation.0,
            worker: worker.to_string(),
            reason: reason.clone(),
        }),
        Command::AbandonState { job } => Wire::AbandonState(v1::AbandonState {
            job: job.to_string(),
        }),
        Command::CommitManifest {
            job,
            manifest,
            keeps_previous,
        } => Wire::CommitManifest(v1::CommitManifest {
            keeps_previous: *keeps_previous,
            job: job.to_string(),
            manifest: Some(manifest.into()),
        }),
        Command::RejectManifest {
            job,
            history,
            step,
            reason,
        } => Wire::RejectManifest(v1::RejectManifest {
            job: job.to_string(),
            history: history.0,
            step: step.0,
            reason: reason.clone(),
        }),
        Command::RecordOutputs { job, record } => {
            Wire::RecordOutputs(outputs::to_proto(job, record))
        }
        Command::ConfigureProgram {
            job,
            generation,
            settings,
        } => Wire::ConfigureProgram(program::to_proto(job, *generation, *settings)),
        Command::CorrectKind {
            job,
            generation,
            reason,
        } => Wire::CorrectKind(program::correction_to_proto(job, *generation, reason)),
        Command::RecordWorkerOutputs { job, record } => {
            Wire::RecordWorkerOutputs(outputs::worker_to_proto(job, record))
        }
        Command::EndBeforeStoring { job, generation } => {
            Wire::EndBeforeStoring(outputs::end_to_proto(job, *generation))
        }
        Command::RecordHolders { job, holders } => {
            let files = holders.iter().map(|(name, holders)| v1::FileRef {
                name: name.clone(),
                holders: holders.clone(),
                ..v1::FileRef::default()
            });
            Wire::RecordHolders(v1::RecordHolders {
                job: job.to_string(),
                files: files.collect(),
            })
        }
        Command::Finish {
            job,
            generation,
            outcome,
        } => Wire::Finish(finish(job, *generation, outcome)),
        Command::Access(command) => Wire::Access(command.into()),
        Command::Queue(command) => Wire::Queue(queue::command_to_proto(command)),
        Command::Recovery(command) => Wire::Recovery(command.into()),
    };
    let request_id = stamped
        .request
        .map(|request| request.to_vec())
        .unwrap_or_default();
    v1::StampedCommand {
        stamp_ms: stamped.stamp_ms,
        request_id,
        command: Some(command),
        spec: job_spec.as_ref().map(|_| v1::StoredJobSpec::default()),
        job_spec,
        actor: stamped.actor.as_ref().map(Into::into),
        secrets,
        auto_drain,
        new_job_id,
    }
}

fn command_from_proto(message: v1::StampedCommand) -> Result<StampedCommand, BadMessage> {
    use v1::stamped_command::Command as Wire;
    let request = request_id(&message.request_id)?;
    let digests_variables = matches!(message.command, Some(Wire::StartWorldWithDigests(_)));
    let command = match message.command.ok_or(BadMessage::Missing("command"))? {
        Wire::Submit(submit)
        | Wire::SubmitWithQueue(submit)
        | Wire::SubmitWithBranch(submit)
        | Wire::SubmitWithResources(submit) => {
            let submission = Submission {
                secrets: access::secrets_from_proto(message.secrets),
                new_id: job_id(&message.new_job_id),
                branch: branch_of(&submit)?,
                ..Submission::from(submit)
            };
            // Entries from older builds have no `job_spec`, only the text of the job file.
            let spec = message
                .job_spec
                .map(job_from_proto)
                .transpose()?
                .map(Box::new);
            Command::Submit { submission, spec }
        }
        Wire::Stop(stop) => Command::Stop {
            job: job_name(&stop.job)?,
            reason: stop_reason(stop.why)?,
        },
        Wire::RegisterWorker(worker) => Command::RegisterWorker {
            worker: worker_name(&worker.worker)?,
            node: node(worker)?,
        },
        Wire::StartWorld(start) | Wire::StartWorldWithDigests(start) => Command::StartWorld {
            job: job_name(&start.job)?,
            world: start
                .world
                .ok_or(BadMessage::Missing("world"))?
                .try_into()?,
            reason: start.reason,
            predecessor_progressed: start.predecessor_progressed,
            suspect_shards: start.suspect_shards.map(TryInto::try_into).transpose()?,
            digests_variables,
        },
        Wire::StartStandby(start) => Command::StartStandby {
            job: job_name(&start.job)?,
            process: ProcessId(start.process),
            location: DeviceLocation {
                worker: worker_name(&start.worker)?,
                incarnation: Incarnation(start.incarnation),
                device: Device::from_cuda_index(start.cuda),
                extra_gpus: start.extra_gpus.clone(),
            },
        },
        Wire::EndStandby(end) => Command::EndStandby {
            job: job_name(&end.job)?,
            process: ProcessId(end.process),
            reason: end.reason,
        },
        Wire::Scale(scale) => Command::Scale {
            job: job_name(&scale.job)?,
            max: scale.max,
        },
        Wire::Drain(drain) => match message.auto_drain {
            Some(cause) => Command::AutoDrain {
                worker: worker_name(&drain.worker)?,
                drain: drain.drains.then(|| cause.into()),
            },
            None => Command::Drain {
                worker: worker_name(&drain.worker)?,
                is_draining: drain.drains,
                reason: drain.reason,
            },
        },
        Wire::DrainIfIdle(drain) => Command::DrainIfIdle {
            worker: worker_name(&drain.worker)?,
            reason: drain.reason,
        },
        Wire::SetClock(step) => Command::SetClock(step.into()),
        Wire::Distrust(distrust) => Command::ExcludeWorker {
            job: job_name(&distrust.job)?,
            generation: Generation(distrust.generation),
            worker: worker_name(&distrust.worker)?,
            reason: distrust.reason,
        },
        Wire::AbandonState(abandon) => Command::AbandonState {
            job: job_name(&abandon.job)?,
        },
        Wire::CommitManifest(commit) => Command::CommitManifest {
            keeps_previous: commit.keeps_previous,
            job: job_name(&commit.job)?,
            manifest: commit
                .manifest
                .ok_or(BadMessage::Missing("manifest"))?
                .into(),
        },
        Wire::RejectManifest(reject) => Command::RejectManifest {
            job: job_name(&reject.job)?,
            history: History(reject.history),
            step: Step(reject.step),
            reason: reject.reason,
        },
        Wire::RecordHolders(v1::RecordHolders { job, files }) => Command::RecordHolders {
            job: job_name(&job)?,
            holders: (files.into_iter().map(|file| (file.name, file.holders))).collect(),
        },
        Wire::RecordOutputs(record) => outputs::from_proto(record)?,
        Wire::ConfigureProgram(message) => program::from_proto(&message)?,
        Wire::CorrectKind(message) => program::correction_from_proto(message)?,
        Wire::RecordWorkerOutputs(record) => outputs::worker_from_proto(record)?,
        Wire::EndBeforeStoring(end) => outputs::end_from_proto(&end)?,
        Wire::Finish(finish) => Command::Finish {
            job: job_name(&finish.job)?,
            generation: Generation(finish.generation),
            outcome: outcome(finish)?,
        },
        Wire::Access(command) => Command::Access(command.try_into()?),
        Wire::Queue(command) => Command::Queue(queue::command_from_proto(command)?),
        Wire::Recovery(command) => Command::Recovery(command.try_into()?),
    };
    Ok(StampedCommand {
        stamp_ms: message.stamp_ms,
        request,
        actor: message.actor.map(Some).map(actor).transpose()?,
        command,
    })
}

impl From<&Submission> for v1::Submit {
    fn from(submission: &Submission) -> Self {
        Self {
            draft: submission.draft.clone(),
            base_dir: submission.base_dir.to_string_lossy().into_owned(),
            data_digest: submission.data_digest.clone(),
            inputs: submission.inputs.clone(),
            source: submission.source.clone(),
            owner: submission.owner.clone(),
            ..without_text(submission)
        }
    }
}

/// Converts a submission to a message without the job file's text, directory, data digest and
/// owner. Used when the resolved job is stored too, because it already covers those fields.
fn without_text(submission: &Submission) -> v1::Submit {
    v1::Submit {
        fresh: submission.fresh,
        alone: submission.has_no_processes,
        found: submission.found.as_deref().map(Into::into),
        rules: submission.rules_version,
        branch: submission.branch.as_deref().map(Into::into),
        ..v1::Submit::default()
    }
}

impl From<v1::Submit> for Submission {
    fn from(message: v1::Submit) -> Self {
        Self {
            draft: message.draft,
            base_dir: PathBuf::from(message.base_dir),
            data_digest: message.data_digest,
            inputs: message.inputs,
            source: message.source,
            owner: message.owner,
            fresh: message.fresh,
            has_no_processes: message.alone,
            found: message.found.map(|found| Box::new(found.into())),
            rules_version: message.rules,
            secrets: JobSecrets::default(),
            new_id: None,
            // It may be invalid, so callers read it with `branch_of`.
            branch: None,
        }
    }
}

impl From<&FoundCheckpoints> for v1::Found {
    fn from(found: &FoundCheckpoints) -> Self {
        Self {
            settings: Some(table_to_proto(&found.settings)),
            manifests: found.manifests.iter().map(Into::into).collect(),
            job_id: recovery::job_id_to_proto(found.provenance.job_id),
            owner: found.provenance.owner.clone(),
            stamp_ms: found.provenance.stamp_ms,
        }
    }
}

impl From<v1::Found> for FoundCheckpoints {
    fn from(message: v1::Found) -> Self {
        Self {
            settings: table_from_proto(message.settings.unwrap_or_default()),
            manifests: message.manifests.into_iter().map(Into::into).collect(),
            provenance: Provenance {
                job_id: job_id(&message.job_id),
                owner: message.owner,
                stamp_ms: message.stamp_ms,
            },
        }
    }
}

impl From<&FileRef> for v1::FileRef {
    fn from(file: &FileRef) -> Self {
        Self {
            name: file.name.clone(),
            bytes: file.bytes,
            hash: file.hash.clone(),
            holders: file.holders.clone(),
        }
    }
}

impl From<v1::FileRef> for FileRef {
    fn from(message: v1::FileRef) -> Self {
        Self {
            name: message.name,
            bytes: message.bytes,
            hash: message.hash,
            holders: message.holders,
        }
    }
}

impl From<&Manifest> for v1::Manifest {
    fn from(manifest: &Manifest) -> Self {
        Self {
            history: manifest.history.0,
            generation: manifest.generation.0,
            step: manifest.step.0,
            folder: manifest.folder.clone(),
            files: manifest.files.iter().map(Into::into).collect(),
            arena_hash: manifest.arena_hash.clone(),
            optimizer_hash: manifest.optimizer_hash.clone(),
            trace: manifest.trace.clone(),
            identity: manifest.identity.clone(),
            folder_now: String::new(),
        }
    }
}

impl From<v1::Manifest> for Manifest {
    fn from(message: v1::Manifest) -> Self {
        Self {
            history: History(message.history),
            generation: Generation(message.generation),
            step: Step(message.step),
            folder: message.folder,
            files: message.files.into_iter().map(Into::into).collect(),
            arena_hash: message.arena_hash,
            optimizer_hash: message.optimizer_hash,
            trace: message.trace,
            identity: message.identity,
        }
    }
}
