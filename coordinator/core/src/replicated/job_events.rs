//! Generates job events from applied commands, and appends them to each job's event stream.
//!
//! Replaying the log must reproduce each stream byte for byte. Every string generated here is
//! therefore part of the on-disk format and must not change.
//!
//! A `Generation` event announces a new world. Every event carries the job's history id, which
//! increases at each rollback or resubmission.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::apply::{CommandResult, Effect};
use muster_cluster::command::{Command, Outcome, OutcomeKind};
use muster_cluster::ids::{Generation, History, JobName, Step};
use muster_cluster::job::variables::mask_reason;
use muster_cluster::state::{ClusterState, Job, Manifest, Phase};
use muster_proto::event::{Event, EventKind, RankTime};

use crate::goodput::LiveStatus;
use crate::io::{Output, ms_to_seconds};
use crate::job_key::JobKey;
use crate::job_progress::JobProgress;

/// Publishes the events of an applied command. `command` is `None` for a submission, because
/// those events are built from `response` alone.
pub(crate) fn publish_events(
    state: &mut ClusterState,
    progress: &mut BTreeMap<JobName, Arc<JobProgress>>,
    command: Option<&Command>,
    response: &CommandResult,
    outputs: &mut Vec<Output>,
) {
    let Ok(effect) = response else { return };
    let Some(name) = affected_job(effect) else {
        return;
    };
    let Some(job) = state.jobs.get(name) else {
        return;
    };
    let now_s = time_s(state);
    let job_progress = progress.get(name).map(Arc::as_ref);
    let ranks_ended_s = job_progress.and_then(|it| it.goodput.ended_s());
    if let (Effect::Stopping { .. }, Phase::Storing(outcome)) = (effect, &job.phase) {
        // The ranks' time ends here, although the job's last event follows later.
        let ended_s = ranks_ended_s.unwrap_or(now_s);
        end_rank_time(progress.get_mut(name), ended_s, outcome.kind, outcome.step);
        outputs.push(Output::OutputsDue);
        return;
    }
    let was_storing = matches!(
        command,
        Some(
            Command::RecordOutputs { .. }
                | Command::RecordWorkerOutputs { .. }
                | Command::EndBeforeStoring { .. }
        )
    );
    let ranks_ended_s = ranks_ended_s.filter(|_| was_storing);
    let end = job.outcome().map(|outcome| (outcome.kind, outcome.step));
    let mut imported = Vec::new();
    let payload = match (effect, command) {
        (Effect::Queued { from, .. }, _) => {
            imported =
                unpublished_checkpoints(job, job_progress, |it| it.generation == Generation(0));
            EventKind::Submitted {
                from_step: from.0,
                workers: Some(job.spec.workers.max),
            }
        }
        (Effect::WorldStarted { .. }, _) => {
            let Some(world) = job.ledger.last() else {
                return;
            };
            EventKind::Generation {
                generation: world.generation.0,
                world_size: u32::try_from(world.ranks.len()).unwrap_or(u32::MAX),
                from_step: world.first_step.0,
                reason: mask_reason(&world.reason),
                ledger_hash: world.hash.clone(),
            }
        }
        (Effect::WorkerExcluded { .. }, Some(Command::ExcludeWorker { worker, reason, .. })) => {
            EventKind::Distrusted {
                worker: worker.to_string(),
                reason: reason.clone(),
            }
        }
        (Effect::ManifestCommitted { .. }, Some(Command::CommitManifest { manifest, .. })) => {
            checkpoint_event(manifest)
        }
        (Effect::ManifestRejected { step, .. }, Some(Command::RejectManifest { reason, .. })) => {
            EventKind::Damaged {
                step: step.0,
                reason: reason.clone(),
            }
        }
        (Effect::Suspended { .. }, _) => EventKind::Suspended {
            step: job.committed_step().0,
            reason: (job.queue.eviction.as_ref())
                .map_or_else(String::new, |eviction| eviction.reason.clone()),
        },
        (Effect::Finished { .. }, _)
        | (
            Effect::Stopping {
                is_stopped: true, ..
            },
            _,
        ) => match &job.phase {
            Phase::Ended(outcome) => {
                let ended_s = ranks_ended_s.unwrap_or(now_s);
                let problem = command.and_then(|it| outputs_problem(it, job));
                finished_event(job, job_progress, outcome, ended_s, now_s, problem)
            }
            _ => return,
        },
        _ => return,
    };
    // A recovery may end a job whose rank time has been counted already.
    if let EventKind::Finished { rank_time, .. } = &payload
        && !matches!(command, Some(Command::Recovery(_)))
    {
        let key = state.account_of(job);
        if let Some(account) = state.usage.accounts.get_mut(&key) {
            let (useful_s, measured_s) = goodput_s(job, *rank_time);
            account.useful_s += useful_s;
            account.measured_s += measured_s;
        }
    }
    let event = |history: History, payload| Event {
        time: now_s,
        job: name.to_string(),
        history: history.0,
        what: payload,
    };
    let current_event = event(job.history, payload);
    let imported = imported.into_iter();
    let imported_events = imported.map(|(history, payload)| event(history, payload));
    for event in imported_events.chain([current_event]).collect::<Vec<_>>() {
        publish(progress, event, outputs);
    }
    if let Some((ended_s, (kind, step))) = ranks_ended_s.zip(end) {
        end_rank_time(progress.get_mut(name), ended_s, kind, step);
    }
}

fn end_rank_time(
    progress: Option<&mut Arc<JobProgress>>,
    time_s: f64,
    kind: OutcomeKind,
    step: Step,
) {
    if let Some(progress) = progress {
        let goodput = &mut Arc::make_mut(progress).goodput;
        goodput.finish(time_s, kind.as_str(), step.0);
    }
}

/// Appends an event to its job's stream, unless it is a duplicate, such as a record that
/// arrived twice. Call this only while applying a log entry, so that all replicas stay
/// identical.
pub(crate) fn publish(
    progress: &mut BTreeMap<JobName, Arc<JobProgress>>,
    event: Event,
    outputs: &mut Vec<Output>,
) {
    let Ok(job) = JobName::new(&event.job) else {
        return;
    };
    let progress = Arc::make_mut(progress.entry(job.clone()).or_default());
    if progress.has_published(&event) {
        return;
    }
    progress.record(&event);
    let line = to_json_line(&event);
    progress.num_bytes += line.len() as u64;
    let key = JobKey {
        name: job,
        removal_round: progress.removal_round,
    };
    outputs.push(Output::Event { key, event, line });
}

/// Publishes the checkpoints that a job has just adopted.
pub(crate) fn publish_adopted_checkpoints(
    state: &ClusterState,
    progress: &mut BTreeMap<JobName, Arc<JobProgress>>,
    name: &JobName,
    outputs: &mut Vec<Output>,
) {
    let job_progress = progress.get(name).map(Arc::as_ref);
    for (history, what) in unpublished_checkpoints(&state.jobs[name], job_progress, |_| true) {
        let event = Event {
            time: time_s(state),
            job: name.to_string(),
            history: history.0,
            what,
        };
        publish(progress, event, outputs);
    }
}

/// Returns events for the checkpoints that `is_imported` selects. They were not committed
/// through this log, so they may have no event yet.
fn unpublished_checkpoints(
    job: &Job,
    progress: Option<&JobProgress>,
    is_imported: impl Fn(&Manifest) -> bool,
) -> Vec<(History, EventKind)> {
    let published = progress.map(|progress| &progress.manifest_hashes);
    let is_published = |manifest: &Manifest| {
        let key = (manifest.history.0, manifest.step.0);
        published.is_some_and(|published| published.get(&key) == Some(&manifest.hash()))
    };
    let imported = job.manifests.iter();
    let imported = imported.filter(|manifest| is_imported(manifest));
    let imported = imported.filter(|manifest| !is_published(manifest));
    imported
        .map(|manifest| (manifest.history, checkpoint_event(manifest)))
        .collect()
}

/// Returns the timestamp of the latest entry in seconds since the epoch.
fn time_s(state: &ClusterState) -> f64 {
    ms_to_seconds(state.wall_clock.to_wall_ms(state.stamp_ms))
}

/// Builds a job's last event. `arena_hash` is the hash of the parameters, and `trace` is the
/// hash of the samples that were read.
fn finished_event(
    job: &Job,
    progress: Option<&JobProgress>,
    outcome: &Outcome,
    ranks_ended_s: f64,
    now_s: f64,
    outputs_problem: Option<String>,
) -> EventKind {
    let mut progress = progress.cloned().unwrap_or_default();
    let state = outcome.kind.as_str();
    progress
        .goodput
        .finish(ranks_ended_s, state, outcome.step.0);
    let rank_time = progress.goodput.rank_time(LiveStatus {
        min_ranks: job.spec.workers.min,
        ..LiveStatus::default()
    });
    EventKind::Finished {
        state: state.to_owned(),
        step: outcome.step.0,
        steps_run: progress.steps_run,
        steps_skipped: progress.num_skipped(outcome.step.0),
        arena_hash: outcome.arena_hash.clone(),
        optimizer_hash: outcome.optimizer_hash.clone(),
        trace: outcome.trace.clone(),
        metrics: outcome.metrics.clone(),
        peak_memory_bytes: outcome.peak_memory_bytes.clone(),
        goodput: rank_time.goodput(),
        rank_time,
        wall_s: progress.wall_s(now_s),
        reason: outcome.reason.clone(),
        path: job
            .latest_manifest()
            .map(|manifest| manifest.folder.clone())
            .unwrap_or_default(),
        failed_rank: outcome.program_failure.map(|failure| failure.rank.0),
        exit_code: outcome.program_failure.map(|failure| failure.exit_code),
        failed_step: outcome
            .program_failure
            .and_then(|failure| Some(failure.step?.0)),
        outputs_problem,
    }
}

/// Returns a job's useful rank-seconds, and all of its rank-seconds outside the queue. Both are 0
/// for a torchrun-style script, which reports no steps.
pub(crate) fn goodput_s(job: &Job, time: RankTime) -> (f64, f64) {
    if job.spec.is_script() {
        return (0.0, 0.0);
    }
    (time.useful_s, time.total_s() - time.queued_s)
}

/// Describes the outputs that a record shows to be missing, or to be on only one machine.
fn outputs_problem(command: &Command, job: &Job) -> Option<String> {
    const MAX_NAMED_WORKERS: usize = 3;
    let entries = match command {
        Command::RecordOutputs { record, .. } => Vec::from_iter(&record.stored),
        Command::RecordWorkerOutputs { .. } => Vec::from_iter(job.last_outputs()),
        _ => return None,
    };
    let problems = entries.into_iter().filter_map(|stored| {
        let worker = &stored.worker;
        if !stored.problem.is_empty() {
            let problem = &stored.problem;
            return Some(format!("not all outputs on {worker} are stored: {problem}"));
        }
        let has_one_holder = (stored.files()).any(|it| it.holders == std::slice::from_ref(worker));
        has_one_holder.then(|| format!("the outputs of {worker} are stored only on that worker"))
    });
    let mut problems: Vec<String> = problems.collect();
    if problems.len() > MAX_NAMED_WORKERS {
        let num_more = problems.split_off(MAX_NAMED_WORKERS).len();
        problems.push(format!("and {num_more} more"));
    }
    (!problems.is_empty()).then(|| problems.join("; "))
}

/// Serializes an event as a line of its job's stream, including the newline.
fn to_json_line(event: &Event) -> String {
    let mut line = serde_json::to_string(event).expect("all map keys are strings");
    line.push('\n');
    line
}

fn checkpoint_event(manifest: &Manifest) -> EventKind {
    EventKind::Checkpoint {
        step: manifest.step.0,
        path: manifest.folder.clone(),
        bytes: manifest.bytes(),
        manifest_hash: manifest.hash(),
    }
}

fn affected_job(effect: &Effect) -> Option<&JobName> {
    match effect {
        Effect::Queued { job, .. }
        | Effect::Stopping { job, .. }
        | Effect::WorldStarted { job }
        | Effect::WorkerExcluded { job, .. }
        | Effect::ManifestCommitted { job, .. }
        | Effect::ManifestRejected { job, .. }
        | Effect::Suspended { job }
        | Effect::Finished { job } => Some(job),
        Effect::AlreadyFinished { .. }
        | Effect::AlreadyRunning { .. }
        | Effect::Registered
        | Effect::StandbyStarted
        | Effect::StandbyEnded
        | Effect::Scaled { .. }
        | Effect::StateAbandoned { .. }
        | Effect::Drained { .. } => None,
    }
}
