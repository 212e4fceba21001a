//! The commands that follow from the reports of workers and ranks, without the planner.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::command::{Command, Outcome, OutcomeKind, RecoveryCommand, StopReason};
use muster_cluster::ids::Step;
use muster_cluster::job::source;
use muster_cluster::state::{
    ClusterState, FoundCheckpoints, Job, Manifest, Phase, ProgramFailure, World,
};
use muster_proto::v1;

use super::pending::{Proposal, ProposalKind};
use super::{LeaderState, settings_requests};
use crate::links::Links;
use crate::ranks::WorldTracker;
use crate::replicated::Replicated;

/// Returns the commands that register new workers, or update a registration.
pub(crate) fn registrations(links: &Links, state: &ClusterState) -> Vec<Proposal> {
    let changed = links
        .iter()
        .filter(|(_, link)| state.nodes.get(&link.worker) != Some(&link.node));
    let proposals = changed.map(|(session, link)| {
        let command = Command::RegisterWorker {
            worker: link.worker.clone(),
            node: link.node.clone(),
        };
        (ProposalKind::Register(session), command)
    });
    proposals.collect()
}

/// Returns the commands implied by rank reports: committing or rejecting a checkpoint, or
/// ending a job.
pub(crate) fn from_reports(leader: &mut LeaderState, replicated: &Replicated) -> Vec<Proposal> {
    let state = &replicated.state;
    let connected = leader.observed.connected.keys();
    let nodes = connected.filter_map(|worker| state.nodes.get(worker));
    let hosts: BTreeSet<&str> = nodes.map(|node| node.host.as_str()).collect();
    let mut proposals = Vec::new();
    for (name, job) in state.open_jobs() {
        let Some(world) = job.world.as_ref() else {
            continue;
        };
        let Some(tracker) = leader
            .worlds
            .get_mut(name)
            .filter(|tracker| tracker.observed.generation == job.generation)
        else {
            continue;
        };
        if let Some(command) = recovery_command(job, tracker) {
            proposals.push((ProposalKind::Recover(name.clone()), command));
            continue;
        }
        if let Some(correction) = settings_requests::correct_kind(job, tracker) {
            proposals.push(correction);
            continue;
        }
        let progress = replicated.job_progress(name);
        proposals.extend(settings_requests::answer(job, tracker, world, progress));
        let committed = job.latest_manifest().map(|manifest| manifest.step);
        if let Some(manifest) = tracker.manifest(job, committed) {
            let is_ending = matches!(job.phase, Phase::Stopping(_))
                || tracker.is_checkpoint_before_exit(manifest.step);
            let command = Command::CommitManifest {
                job: name.clone(),
                keeps_previous: is_ending && job.previous_checkpoints.is_some(),
                manifest,
            };
            proposals.push((ProposalKind::Commit(name.clone()), command));
        }
        if let Some((history, step, reason)) = &tracker.damaged_checkpoint {
            let is_match =
                |manifest: &Manifest| (manifest.history, manifest.step) == (*history, *step);
            if !job.manifests.iter().any(is_match) {
                tracker.observed.unrecoverable_reason =
                    Some(format!("the checkpoint at step {step} is damaged"));
            } else if job.manifests.len() == 1 {
                let message = only_checkpoint_damaged_reason(*step, reason);
                tracker.failure_reason.get_or_insert(message);
            } else {
                let command = Command::RejectManifest {
                    job: name.clone(),
                    history: *history,
                    step: *step,
                    reason: reason.clone(),
                };
                proposals.push((ProposalKind::Reject(name.clone()), command));
            }
        }
        if !tracker.observed.unusable_hosts.is_empty()
            && !tracker.may_have_state(world)
            && let Some(reason) =
                cluster_wide_failure_reason(&tracker.observed.unusable_hosts, &hosts)
        {
            tracker.failure_reason.get_or_insert(reason);
        }
        if let Some(outcome) = job_outcome(job, tracker, world) {
            let command = Command::Finish {
                job: name.clone(),
                generation: job.generation,
                outcome,
            };
            proposals.push((ProposalKind::Finish(name.clone()), command));
        }
    }
    // Events observed before a job or its world ends must precede that end in the event stream.
    let num_proposals = proposals.len();
    proposals.retain(|(kind, _)| match kind {
        ProposalKind::Finish(job) | ProposalKind::Plan(job) => {
            !leader.has_pending_observations(job)
        }
        _ => true,
    });
    leader.is_deferred = proposals.len() < num_proposals;
    proposals
}

/// Returns the command that a world needs before any other, because it is based on lost records.
fn recovery_command(job: &Job, tracker: &WorldTracker) -> Option<Command> {
    let is_missing = |found: &&FoundCheckpoints| {
        (found.manifests.last()).is_some_and(|newest| newest.step > job.committed_step())
            // After a rewind, the newer checkpoints may be of earlier steps.
            || job.is_behind(found)
    };
    let command = match tracker.lost_checkpoints.as_deref().filter(is_missing) {
        Some(found) => job.adoption_of(found.clone()),
        None if tracker.is_outdated => RecoveryCommand::Restart {
            job: job.spec.name.clone(),
            generation: job.generation,
        },
        None => return None,
    };
    Some(Command::Recovery(command))
}

/// Returns the failure reason for a job whose only checkpoint is damaged. Rejecting that checkpoint
/// would restart the job from scratch.
fn only_checkpoint_damaged_reason(step: Step, reason: &str) -> String {
    format!(
        "the job's only checkpoint (step {step}) is damaged: {reason}; restore the original \
         file and run the job again, or start over with --fresh"
    )
}

/// If no connected machine can run the job, returns the reason that one of the machines reported.
fn cluster_wide_failure_reason(
    host_failures: &BTreeMap<String, String>,
    hosts: &BTreeSet<&str>,
) -> Option<String> {
    let all_hosts_failed =
        !hosts.is_empty() && hosts.iter().all(|host| host_failures.contains_key(*host));
    host_failures
        .values()
        .next()
        .filter(|_| all_hosts_failed)
        .cloned()
}

/// Returns the job's outcome according to its ranks' reports, or `None` while it is still running.
fn job_outcome(job: &Job, tracker: &WorldTracker, world: &World) -> Option<Outcome> {
    let reason = match (
        &tracker.failure_reason,
        tracker.final_report(world.ranks.len()),
    ) {
        (Some(message), _) => message.clone(),
        (None, Some(Err(disagreement))) => disagreement,
        (None, Some(Ok(mut done))) => {
            // Scripts exit independently. The job is complete only if none of them was stopped.
            done.stopped |=
                job.spec.is_script() && tracker.final_reports.values().any(|done| done.stopped);
            let outcome = done_outcome(job, done, tracker.peak_memory_bytes(world));
            return Some(outcome);
        }
        (None, None) => {
            // A stopping job normally ends at a step boundary, but a world that has not started
            // never reaches one.
            let Phase::Stopping(stop_reason) = job.phase else {
                return None;
            };
            return tracker.cannot_have_started(world).then(|| {
                let reason = "the job was stopped before all of its ranks were ready";
                job.outcome_at_checkpoint(stop_reason.into(), reason.to_owned())
            });
        }
    };
    Some(failed_outcome(job, reason, tracker.program_failure))
}

/// Returns the outcome of a failure. A finished job stays completed if only the code after its loop
/// was to run, because its weights are as good as before.
fn failed_outcome(job: &Job, reason: String, failure: Option<ProgramFailure>) -> Outcome {
    let is_rerun = job.spec.table().source_value(source::RERUN).is_some();
    let is_outside_loop = failure.is_some_and(|failure| failure.step.is_none());
    if !is_rerun || !is_outside_loop || job.has_trained() || job.manifests.is_empty() {
        return job.failed(reason, failure);
    }
    let reason = format!("the trained weights are intact, but {reason}");
    Outcome {
        kind: OutcomeKind::Completed,
        ..job.failed(reason, failure)
    }
}

fn done_outcome(job: &Job, done: v1::Done, peak_memory_bytes: Vec<u64>) -> Outcome {
    let kind = match (done.stopped, &job.phase) {
        (false, _) => OutcomeKind::Completed,
        (true, Phase::Stopping(StopReason::Cancelled)) => OutcomeKind::Cancelled,
        (true, _) => OutcomeKind::Interrupted,
    };
    Outcome {
        kind,
        cause: muster_proto::convert::end_cause(done.cause(), &done.early_end),
        reason: done.early_end,
        step: Step(done.step),
        arena_hash: done.arena_hash,
        optimizer_hash: done.optimizer_hash,
        trace: done.trace,
        metrics: done.metrics.into_iter().collect(),
        peak_memory_bytes,
        program_failure: None,
    }
}
