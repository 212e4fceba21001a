//! JSON representations of events and views, as `muster` prints them for scripts. They contain the
//! same information as the human-readable output, without truncation. Fields are only ever added.

mod dashboard;
mod usage;

use muster_cluster::job::source;
use muster_cluster::job::variables::mask_reason;
use muster_proto::event::{Event, RankTime};
use muster_proto::v1;
use serde_json::{Value, json};

pub use self::dashboard::{job_page, job_row, job_settings, mark_text, pools};
pub use self::usage::usage;
use crate::group::GroupStatus;
use crate::ledger::{Span, spans};

/// Parses the JSON of a job event. Returns `None` for an event from a newer build.
#[must_use]
pub fn event(record: &v1::EventRecord) -> Option<Event> {
    serde_json::from_str(&record.json).ok()
}

/// Returns the JSON name of a submission status.
#[must_use]
pub fn submitted(status: v1::SubmitStatus) -> &'static str {
    match status {
        v1::SubmitStatus::Resumed => "resumed",
        v1::SubmitStatus::AlreadyFinished => "already_finished",
        v1::SubmitStatus::AlreadyRunning => "already_running",
        v1::SubmitStatus::Queued | v1::SubmitStatus::Unspecified => "queued",
    }
}

/// Converts one line of rank output, or a notice about missing lines, to JSON.
#[must_use]
pub fn log(line: &v1::LogRecord) -> Value {
    if line.num_missing > 0 {
        return json!({ "time": line.time, "missing": line.num_missing, "text": line.text });
    }
    json!({ "time": line.time, "generation": line.generation, "rank": line.rank, "text": line.text })
}

/// Converts a worker's GPU to JSON.
fn gpu(view: &v1::GpuView) -> Value {
    let gpu = view.gpu.clone().unwrap_or_default();
    json!({
        "index": gpu.index,
        "name": gpu.name,
        "memory_bytes": gpu.memory_bytes,
        "uuid": gpu.uuid,
        "class": gpu.class.unwrap_or_default().gpu,
        "job": (!view.job.is_empty()).then_some(&view.job),
        "programs_only": gpu.programs_only,
        "fault": (!gpu.fault.is_empty()).then_some(&gpu.fault),
    })
}

/// Converts a worker to JSON. Its incarnation identifies one lifetime of its daemon. Its numerics
/// class lists the build and hardware properties that affect results, including the canary (the
/// hash of a small fixed computation).
#[must_use]
pub fn node(node: &v1::NodeView) -> Value {
    let class = node.class.clone().unwrap_or_default();
    let v1::Version { number, commit } = node.version.clone().unwrap_or_default();
    let reasons = [&node.drain_reason, &node.operator_reason];
    let failure = node.health.as_ref().map(|health| &health.failure);
    json!({
        "worker": node.worker,
        "version": (!number.is_empty()).then_some(number),
        "commit": (!commit.is_empty()).then_some(commit),
        "connected": node.connected,
        "devices": node.num_devices,
        "busy": node.num_busy,
        "host": node.host,
        "capacity": node.capacity.map(capacity),
        "allocated": capacity(node.allocated.unwrap_or_default()),
        "labels": node.labels,
        "temporary": node.is_temporary,
        "incarnation": node.incarnation,
        "last_seen_ms_ago": node.last_seen_ms_ago,
        "draining": node.draining,
        "drain_reason": reasons.into_iter().find(|reason| !reason.is_empty()),
        "health": health(node),
        "health_reason": failure.filter(|failure| !failure.is_empty()),
        "jobs": node.jobs,
        "unknown_files": node.unknown_files,
        "drains": (!node.drains.is_empty()).then_some(&node.drains),
        "class": { "build": class.build, "canary": class.canary, "libc": class.libc, "cpu": class.cpu },
        "gpus": node.gpus.iter().map(gpu).collect::<Vec<_>>(),
        "machine": node.machine.as_ref().map(machine),
    })
}

/// Converts files that would be lost with some workers to JSON.
#[must_use]
pub fn only_copy(copy: &v1::OnlyCopy) -> Value {
    json!({ "job": copy.job, "workers": copy.workers, "files": copy.files, "problem": copy.problem })
}

fn capacity(capacity: v1::Capacity) -> Value {
    json!({ "cpus": cpus(capacity.millicpus), "memory_bytes": capacity.memory_bytes })
}

fn resources(resources: &v1::Resources) -> Value {
    json!({
        "cpus": resources.millicpus.map(cpus),
        "memory_bytes": resources.memory_bytes,
        "gpus": resources.gpus,
        "single_machine": resources.single_machine,
        "per_node": resources.per_node,
        "exclude": resources.exclude,
    })
}

fn cpus(millicpus: u64) -> f64 {
    millicpus as f64 / 1000.0
}

/// Returns `healthy`, `checking` or `unhealthy`, or `None` if the worker reports no health check.
#[must_use]
pub fn health(node: &v1::NodeView) -> Option<&'static str> {
    let health = node.health.as_ref()?;
    Some(match (health.failure.is_empty(), health.is_checking) {
        (false, _) => "unhealthy",
        (true, true) => "checking",
        (true, false) => "healthy",
    })
}

fn stored_outputs(stored: &v1::StoredOutputs) -> Value {
    let file = stored.file.clone().unwrap_or_default();
    json!({
        "worker": stored.worker,
        "folder": stored.folder,
        "file": (!file.name.is_empty()).then_some(&file.name),
        "bytes": stored.total_bytes(),
        "holders": stored.fewest_holders().unwrap_or_default(),
        "problem": (!stored.problem.is_empty()).then_some(&stored.problem),
        "num_files": stored.num_files,
        "largest_files": stored.largest_files,
    })
}

/// Converts a machine's resource usage to JSON.
fn machine(machine: &v1::MachineUse) -> Value {
    let gpu = |gpu: &v1::GpuUse| {
        json!({
            "index": gpu.index, "busy": gpu.busy, "busy_known": gpu.is_busy_known,
            "memory_bytes": gpu.memory_bytes,
            "memory_total_bytes": gpu.memory_total_bytes, "watts": gpu.watts, "celsius": gpu.celsius,
        })
    };
    json!({
        "processors": machine.processors,
        "memory_bytes": machine.memory_bytes,
        "memory_total_bytes": machine.memory_total_bytes,
        "disk_free_bytes": machine.disk_free_bytes,
        "disk_total_bytes": machine.disk_total_bytes,
        "received_bytes_per_s": machine.received_bytes_per_s,
        "sent_bytes_per_s": machine.sent_bytes_per_s,
        "gpus": machine.gpus.iter().map(gpu).collect::<Vec<_>>(),
    })
}

/// Returns a job's state for display. A `running` job whose ranks are not known to be working is
/// `waiting`, `unreachable`, `pulling` or `storing` instead.
#[must_use]
pub fn status(job: &v1::JobView) -> &str {
    if job.inactive_status.is_empty() {
        &job.state
    } else {
        &job.inactive_status
    }
}

/// Returns the number of a job's ranks that have not exited, and whose workers are online.
#[must_use]
pub fn num_live_ranks(job: &v1::JobView) -> u32 {
    job.world_size.saturating_sub(job.num_lost_ranks)
}

/// Converts a job to the JSON of a row in a list. The queue's fields are null if they are unknown,
/// or if the coordinator predates them.
#[must_use]
pub fn job_summary(job: &v1::JobView) -> Value {
    let rank_time: RankTime = job.rank_time.unwrap_or_default().into();
    let queue = job.queue.as_ref();
    let text = |text: &String| (!text.is_empty()).then(|| text.clone());
    json!({
        "job": job.job,
        "owner": job.owner,
        "project": job.source.get(source::FOLDER),
        "state": job.state,
        "status": status(job),
        "reason": job.reason,
        "step": job.step,
        "total_steps": job.total_steps,
        "world_size": job.world_size,
        "live_ranks": num_live_ranks(job),
        "workers": { "min": job.workers_min, "max": job.workers_max },
        "submitted_ms": job.submitted_ms,
        "loss": job.loss,
        "goodput": rank_time.goodput(),
        "priority": queue.map(|queue| queue.priority),
        "team": queue.and_then(|queue| text(&queue.team)),
        "position": queue.and_then(|queue| queue.position),
        "estimated_start": queue.and_then(|queue| queue.estimated_start_ms).map(|ms| ms / 1000),
        "held": queue.map(|queue| queue.held),
        "resources": queue.and_then(|queue| queue.resources.as_ref()).map(resources),
        "time_limit_s": queue.and_then(|queue| queue.time_limit_ms).map(seconds),
        "run_time_s": queue.map(|queue| seconds(queue.run_ms)),
        "array": queue.and_then(|queue| text(&queue.array)),
        "rank_limit": queue.and_then(|queue| queue.rank_limit),
        "limit_reason": queue.and_then(|queue| text(&queue.limit_reason)),
        "last_checkpoint": job.last_checkpoint.map(last_checkpoint),
        "checkpoint_failure": job.checkpoint_failure.as_ref().map(checkpoint_failure),
        "demand": job.demand.as_ref().map(demand),
        "gpu_use": job.gpu_use.map(gpu_use),
    })
}

fn demand(demand: &v1::Demand) -> Value {
    let class = |class: &v1::NumericsClass| {
        json!({
            "build": class.build, "canary": class.canary, "libc": class.libc, "cpu": class.cpu,
            "gpu": class.gpu,
        })
    };
    json!({
        "device": demand.device,
        "gpu_model": (!demand.gpu_model.is_empty()).then_some(&demand.gpu_model),
        "labels": demand.labels,
        "resources": demand.resources.as_ref().map(resources),
        "class": demand.class.as_ref().map(class),
        "min_ranks": demand.min_ranks,
        "wanted_ranks": demand.wanted_ranks,
        "placed_ranks": demand.placed_ranks,
        "group_size": demand.group_size,
        "workers": demand.workers,
        "waiting_for": (!demand.waiting_for.is_empty()).then_some(&demand.waiting_for),
    })
}

fn gpu_use(usage: v1::JobGpuUse) -> Value {
    json!({
        "gpus": usage.num_gpus,
        "utilization": usage.utilization,
        "memory_bytes": usage.memory_bytes,
        "memory_total_bytes": usage.memory_total_bytes,
        "idle_s": usage.idle_ms.map(seconds),
    })
}

fn revision(revision: &v1::RevisionView) -> Value {
    json!({
        "first_step": revision.first_step,
        "last_step": revision.last_step,
        "command": (!revision.command.is_empty()).then_some(&revision.command),
        "code": (!revision.code.is_empty()).then_some(&revision.code),
        "changes": revision.changes,
        "imported": revision.is_imported,
    })
}

fn last_checkpoint(last: v1::LastCheckpoint) -> Value {
    json!({ "step": last.step, "time": last.committed_ms.map(seconds) })
}

fn checkpoint_failure(view: &v1::CheckpointFailureView) -> Value {
    let failure = view.failure.clone().unwrap_or_default();
    json!({
        "message": view.message,
        "reason": failure.reason,
        "worker": failure.worker,
        "first_step": failure.first_step,
        "step": failure.step,
        "since": seconds(failure.since_ms),
        "last_checkpoint_age_s": view.last_checkpoint_age_ms.map(seconds),
    })
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

/// Converts a job to JSON, with its ranks, standbys, checkpoints and worlds.
#[must_use]
pub fn job(job: &v1::JobView) -> Value {
    let rank = |rank: &v1::RankView| {
        json!({
            "rank": rank.rank, "worker": rank.worker, "device": rank.device, "pid": rank.pid, "state": rank.state,
            "shards": [rank.shards_start, rank.shards_end],
            "group": rank.group.map(|group| json!({
                "index": group.index, "position": group.position,
                "state": if group.is_training { "training" } else { "starting" },
            })),
            "shard_us": (rank.shard_us > 0).then_some(rank.shard_us),
            "update_us": (rank.update_us > 0).then_some(rank.update_us),
            "awaited_us": (rank.awaited_us > 0).then_some(rank.awaited_us),
            "busy": (!rank.busy.is_empty()).then_some(&rank.busy),
            "slow": (!rank.slow_in.is_empty())
                .then(|| json!({ "in": rank.slow_in, "percent": rank.slow_percent })),
        })
    };
    let standby = |standby: &v1::StandbyView| {
        json!({
            "process": standby.process, "worker": standby.worker, "device": standby.device, "pid": standby.pid,
            "state": standby.state, "reason": standby.reason,
            "bytes": [standby.bytes_taken, standby.bytes_total],
        })
    };
    // `arena_hash` is the hash of all parameters, and `trace` is a running hash of the samples that
    // the job has read.
    let manifest = |manifest: &v1::Manifest| {
        let file = |file: &v1::FileRef| json!({ "name": file.name, "bytes": file.bytes, "hash": file.hash, "holders": file.holders });
        json!({
            "step": manifest.step, "history": manifest.history, "generation": manifest.generation,
            "folder": manifest.folder, "files": manifest.files.iter().map(file).collect::<Vec<_>>(),
            "arena_hash": manifest.arena_hash, "optimizer_hash": manifest.optimizer_hash, "trace": manifest.trace,
        })
    };
    let world = |entry: &v1::LedgerView| {
        json!({
            "history": entry.history, "generation": entry.generation, "first_step": entry.first_step,
            "world_size": entry.world_size, "reason": mask_reason(&entry.reason), "stamp_ms": entry.stamp_ms,
        })
    };
    let rank_time: RankTime = job.rank_time.unwrap_or_default().into();
    let outcome = job.outcome.as_ref();
    let peaks = outcome.map(|outcome| outcome.peak_memory_bytes.clone());
    // A distrusted worker produced incorrect results, and is excluded from the job.
    let distrusted =
        |view: &v1::DistrustedView| json!({ "worker": view.worker, "reason": view.reason });
    let spike = |view: &v1::SpikeView| json!({ "step": view.step, "reason": view.reason, "skipped": view.skipped });
    let details = json!({
        "history": job.history,
        "generation": job.generation,
        "step_us": (job.step_us > 0).then_some(job.step_us),
        "identity": job.identity,
        "image": (!job.image.is_empty()).then_some(&job.image),
        "rank_time": rank_time,
        "peak_memory_bytes": peaks,
        "distrusted": job.distrusted.iter().map(distrusted).collect::<Vec<_>>(),
        "storing_outputs": job.is_storing_outputs,
        "outputs": job.outputs.iter().map(stored_outputs).collect::<Vec<_>>(),
        "revisions": job.revisions.iter().map(revision).collect::<Vec<_>>(),
        "untrained_changes": job.untrained_changes,
        "spikes": job.spikes.iter().map(spike).collect::<Vec<_>>(),
        "ranks": job.ranks.iter().map(rank).collect::<Vec<_>>(),
        "partition": job.arrangement.as_ref().map(arrangement),
        "standbys": job.standbys.iter().map(standby).collect::<Vec<_>>(),
        "checkpoints": job.manifests.iter().map(manifest).collect::<Vec<_>>(),
        "worlds": job.ledger.iter().map(world).collect::<Vec<_>>(),
    });
    let mut json = job_summary(job);
    if let (Value::Object(fields), Value::Object(details)) = (&mut json, details) {
        fields.extend(details);
    }
    json
}

/// Converts the parallel layout of a partitioned model to JSON.
fn arrangement(arrangement: &v1::Arrangement) -> Value {
    // Each of an arrangement's `fields` is the workload of one rank: its model sections (groups of
    // layers) and shards.
    let workload = |workload: &v1::Field| {
        json!({
            "sections": workload.sections, "shards": [workload.shards_start, workload.shards_end],
            "need_bytes": workload.need_bytes, "room_bytes": workload.room_bytes,
        })
    };
    json!({
        "name": arrangement.name, "reason": arrangement.reason, "step_ms": arrangement.step_ms,
        "fewest_ranks": arrangement.fewest_ranks,
        "ranks": arrangement.fields.iter().map(workload).collect::<Vec<_>>(),
    })
}

/// Converts a job's worlds to JSON, oldest first. Each entry lists the world's ranks and the steps
/// that took effect.
#[must_use]
pub fn worlds(ledger: &v1::LedgerReply) -> Vec<Value> {
    let worlds = ledger.worlds.iter().zip(spans(ledger));
    worlds.map(|(record, span)| world(record, span)).collect()
}

fn world(world: &v1::WorldRecord, span: Span) -> Value {
    let rank = |rank: &v1::Placement| {
        json!({
            "rank": rank.rank, "worker": rank.worker, "incarnation": rank.incarnation,
            "process": rank.process, "shards": [rank.shards_start, rank.shards_end],
        })
    };
    // The steps from `counts_to` to `last` were either rolled back (void) or run again by a later
    // world.
    let discarded = (span.last > span.counts_to).then_some([span.counts_to, span.last]);
    json!({
        "history": world.history,
        "generation": world.generation,
        "steps": [span.first, span.counts_to],
        "void": discarded.filter(|_| span.is_void),
        "applied_again": discarded.filter(|_| !span.is_void),
        "ranks": world.ranks.iter().map(rank).collect::<Vec<_>>(),
        "reason": mask_reason(&world.reason),
        "stamp_ms": world.stamp_ms,
        "hash": world.told_hash,
    })
}

/// Converts the status of a coordinator group to JSON.
#[must_use]
pub fn group(status: &GroupStatus) -> Value {
    let reply = status.best_answer();
    let members = status.members.iter();
    let members = members.map(|(view, reply)| member(status, view, reply.as_ref()));
    json!({
        "cluster": status.cluster_id(),
        "leader": status.leader_id(),
        "term": reply.term,
        "committed": reply.committed,
        "members": members.collect::<Vec<_>>(),
        "stranded_workers": status.stranded_workers(),
    })
}

fn member(status: &GroupStatus, member: &v1::MemberView, reply: Option<&v1::GroupReply>) -> Value {
    let mut json = json!({
        "id": member.id,
        "address": member.address,
        "kind": member.kind,
        "answers": reply.is_some(),
        "lag": status.lag(member.id, reply),
    });
    if let Some(reply) = reply {
        json["role"] = reply.role.clone().into();
        json["term"] = reply.term.into();
        json["committed"] = reply.committed.into();
        json["applied"] = reply.applied.into();
        json["first_index"] = reply.first_index.into();
        json["last_index"] = reply.last_index.into();
        json["snapshot_index"] = reply.snapshot_index.into();
        json["snapshot_age_ms"] = reply.snapshot_age_ms.into();
        json["snapshot_bytes"] = reply.snapshot_bytes.into();
        json["disk_used_bytes"] = reply.disk_used_bytes.into();
        json["disk_free_bytes"] = reply.disk_free_bytes.into();
        json["num_syncs"] = reply.num_syncs.into();
        json["sync_us"] = reply.sync_us.into();
        json["elected_ms"] = reply.elected_ms.into();
        json["elected_why"] = reply.elected_why.clone().into();
        json["pid"] = reply.pid.into();
        json["version"] = reply.version.clone().into();
        json["commit"] = json!((!reply.commit.is_empty()).then_some(&reply.commit));
    }
    json
}

#[cfg(test)]
mod tests;
