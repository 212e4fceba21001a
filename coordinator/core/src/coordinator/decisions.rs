//! Commands that the leader proposes to the Raft log: starting a world (a job's process group,
//! numbered by its generation), committing checkpoints, ending jobs and registering workers.
//!
//! Each command is derived from the replicated state and the leader's observations. A command is
//! not proposed again while its previous proposal is in flight. The planner
//! (`muster_cluster::plan`) decides where a job's ranks run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_cluster::access::{Actor, Role};
use muster_cluster::apply::Refusal;
use muster_cluster::command::{Command, Outcome, OutcomeKind, StampedCommand, StopReason};
use muster_cluster::ids::{Incarnation, RankId, Step, WorkerName};
use muster_cluster::job::source;
use muster_cluster::state::{Job, Manifest, Phase, ProgramFailure, World};
use muster_proto::convert::LogEntry;
use muster_proto::v1;

use super::recovery::recovery_command;
use super::{Coordinator, Now, Output, ProposalKind, settings_requests};
use crate::links::{Link, Session};
use crate::ranks::WorldTracker;

impl Coordinator {
    /// Proposes the commands that the current state requires. The planner does not run until its
    /// previous commands have been applied, because two plans could otherwise claim the same
    /// devices.
    pub(super) fn decide(&mut self, now: Now, outputs: &mut Vec<Output>) {
        self.identify_cluster(outputs);
        self.maintain_group(outputs);
        self.observe(now);
        self.yield_to_reachable_member(outputs);
        self.avoid_failing_workers(outputs);
        self.enforce_budgets();
        self.register_workers(outputs);
        let awaiting_health_checks = self.review_rank_failures();
        self.propose_from_reports(outputs);
        // The two steps above add to the observations of a world.
        self.observe_worlds();
        let is_plan_in_flight = self.leader.in_flight.keys().any(|kind| {
            matches!(
                kind,
                ProposalKind::Plan(_) | ProposalKind::Finish(_) | ProposalKind::Recover(_)
            )
        });
        if is_plan_in_flight || self.leader.is_drain_in_flight() || !self.may_plan() {
            return self.pacing.note_change();
        }
        let plan = muster_planner::plan(
            &self.state,
            &self.leader.observed,
            self.timeouts,
            now.monotonic_ms,
        );
        // A job's event stream must list an observation before any decision that followed it. If a
        // job has pending events, its decisions are deferred and recomputed once those events are
        // in the log.
        for command in &plan.commands {
            if let Command::StartWorld { job, world, .. } = command {
                self.queue_missing_rank_events(job, world);
            }
        }
        let mut deferred = self.leader.jobs_with_pending_events();
        deferred.extend(awaiting_health_checks);
        for command in &plan.commands {
            if let Command::Finish { job, .. } | Command::StartWorld { job, .. } = command
                && !matches!(command, Command::StartWorld { world, .. } if world.recovery.is_some())
                && self.leader.has_pending_observations(job)
            {
                deferred.insert(job.clone());
                self.is_deferred = true;
            }
        }
        let names = self.state.open_jobs().map(|(name, _)| name);
        for name in names.filter(|name| !deferred.contains(*name)) {
            // A job without a world is tracked only while it waits for more workers to join.
            let is_waiting_for_workers = plan
                .waits
                .get(name)
                .is_some_and(|wait| wait.waits_for_more_ranks);
            if is_waiting_for_workers || self.leader.worlds.contains_key(name) {
                let world = self.leader.worlds.entry(name.clone()).or_default();
                plan.record_in(&mut world.observed, name, now.monotonic_ms);
            }
        }
        self.update_idle_jobs(&plan.idle, outputs);
        self.leader.waits = plan.waits;
        self.leader.queue = plan.queue;
        self.leader.unresponsive = plan.unresponsive;
        self.leader.closing.clear();
        for (name, closing) in plan.closing {
            if let Some(world) = self.leader.worlds.get(&name) {
                self.leader
                    .closing
                    .insert(name, (world.observed.generation, closing));
            }
        }
        for command in plan.commands {
            if let Some(job) = command.job().filter(|job| !deferred.contains(job)) {
                self.propose_once(ProposalKind::Plan(job), command, outputs);
            }
        }
        self.record_plan(plan.deadline);
    }

    /// Checks a client's command before it is proposed, and returns the reason to refuse it, if
    /// any.
    ///
    /// - `Submit` is refused if the job is invalid, or if its user has too many jobs. Otherwise the
    ///   validated spec is stored in the command, so that all replicas and ranks use the same spec.
    /// - `AbandonState` is refused if it would not change the plan. Only the leader has the
    ///   observations needed to check this.
    ///
    /// A command for another user's job is not checked, because a refusal could reveal the job's
    /// settings. It is refused and audited when it is applied.
    pub(super) fn precheck(
        &mut self,
        actor: Option<&Actor>,
        command: &mut Command,
    ) -> Option<Refusal> {
        if let Some(actor) = actor.filter(|actor| actor.role == Role::Submitter)
            && let Some(job) = command.job().and_then(|name| self.job(&name))
            && !actor.can_access_job_of(&job.spec.owner)
        {
            return None;
        }
        let now = self.now;
        let job = match command {
            Command::AbandonState { job } => job,
            Command::Submit { submission, spec } => {
                return match self.resolve_proposal(submission, spec.take()) {
                    Ok(resolved) => {
                        // A job must not adopt a checkpoint that it has rejected.
                        let job = self.job(&resolved.name);
                        if job.is_some_and(|job| !job.manifests.is_empty()) {
                            (submission.found).take_if(|it| self.has_committed(&resolved.name, it));
                        }
                        let spec = spec.insert(resolved);
                        let num_proposed = self.leader.num_proposed_jobs(spec);
                        self.state.check_job_limit(actor, spec, num_proposed).err()
                    }
                    Err(error) => Some(Refusal::BadJob(error.to_string())),
                };
            }
            _ => return None,
        };
        let mut new_state = self.state.clone();
        let target_job = new_state.jobs.get_mut(job).map(Arc::make_mut)?;
        target_job.abandoned = Some(target_job.generation);
        self.observe(now);
        let plan = |state| {
            muster_planner::plan(
                state,
                &self.leader.observed,
                self.timeouts,
                now.monotonic_ms,
            )
        };
        let is_plan_unchanged = plan(&self.state) == plan(&new_state);
        is_plan_unchanged.then(|| Refusal::NothingToAbandon(job.clone()))
    }

    /// Restarts all timeouts if this tick is late. A late tick means that this process was stalled,
    /// so missed heartbeats do not mean that other processes have failed.
    pub(super) fn reset_timeouts_after_stall(&mut self, now: Now) {
        let last = self.last_tick_ms.replace(now.monotonic_ms);
        let elapsed_ms = last.map_or(0, |last| now.monotonic_ms.saturating_sub(last));
        if elapsed_ms <= self.timeouts.detect_ms / 2 {
            return;
        }
        for (_, link) in self.leader.links.iter_mut() {
            link.last_seen_ms = now.monotonic_ms;
        }
        for since in self.leader.observed.silent_since_ms.values_mut() {
            *since = now.monotonic_ms;
        }
        for world in self.leader.worlds.values_mut() {
            if let Some(since) = &mut world.observed.closing_since_ms {
                *since = now.monotonic_ms;
            }
        }
    }

    /// Updates `observed`, the planner's input, with the connected workers and the observations of
    /// each world.
    fn observe(&mut self, now: Now) {
        let is_responsive = |last_seen_ms: u64| {
            now.monotonic_ms.saturating_sub(last_seen_ms) <= self.timeouts.detect_ms
        };
        let links = self.leader.links.iter().map(|(_, link)| link);
        let responsive = links.filter(|link| {
            is_responsive(link.last_seen_ms)
                && !self.state.access.is_worker_revoked(link.worker.as_str())
        });
        let connected: BTreeMap<WorkerName, Incarnation> = responsive
            .map(|link| (link.worker.clone(), link.node.incarnation))
            .collect();
        for worker in self.state.nodes.keys() {
            if connected.contains_key(worker) {
                self.leader.observed.silent_since_ms.remove(worker);
            } else {
                let link = self
                    .leader
                    .links
                    .get_by_worker(worker)
                    .map(|(_, link)| link);
                let since = link.map_or(now.monotonic_ms, |link| link.last_seen_ms);
                self.leader
                    .observed
                    .silent_since_ms
                    .entry(worker.clone())
                    .or_insert(since);
            }
        }
        self.leader.observed.connected = connected;
        self.leader.observe_health();
        self.leader.observed.wall_ms = self.clock.stamp_ms(now);
        // A worker whose new registration has not been applied yet may offer fewer devices than the
        // state shows.
        let is_registered = |link: &Link| self.state.nodes.get(&link.worker) == Some(&link.node);
        let links = self.leader.links.iter().map(|(_, link)| link);
        let is_unavailable = |link: &&Link| link.is_leaving || !is_registered(link);
        let leaving = links.filter(is_unavailable);
        self.leader.observed.leaving = leaving.map(|link| link.worker.clone()).collect();
        let shutting_down = self.leader.links.iter().filter(|(_, link)| link.is_leaving);
        let shutting_down = shutting_down.map(|(_, link)| link.worker.clone());
        self.leader.observed.shutting_down = shutting_down.collect();
        self.observe_worlds();
    }

    fn observe_worlds(&mut self) {
        self.demands.take();
        let is_open = |name| {
            self.state
                .jobs
                .get(name)
                .is_some_and(|job| !job.has_ended())
        };
        let tracked = self.leader.worlds.iter().filter(|(name, _)| is_open(*name));
        let tracked = tracked.map(|(job, world)| (job.clone(), world.observed.clone()));
        self.leader.observed.worlds = tracked.collect();
        let stopped = self.progress.iter().filter(|it| !it.1.stopped.is_empty());
        let stopped = stopped.map(|(job, progress)| {
            let ranks = progress.stopped.iter().copied().map(RankId);
            (job.clone(), ranks.collect())
        });
        self.leader.observed.stopped_ranks = stopped.collect();
    }

    fn register_workers(&mut self, outputs: &mut Vec<Output>) {
        let registrations: Vec<(Session, Command)> = self
            .leader
            .links
            .iter()
            .filter(|(_, link)| self.state.nodes.get(&link.worker) != Some(&link.node))
            .map(|(session, link)| {
                (
                    session,
                    Command::RegisterWorker {
                        worker: link.worker.clone(),
                        node: link.node.clone(),
                    },
                )
            })
            .collect();
        for (session, command) in registrations {
            self.propose_once(ProposalKind::Register(session), command, outputs);
        }
    }

    /// Proposes the commands implied by rank reports: committing or rejecting a checkpoint, or
    /// ending a job.
    fn propose_from_reports(&mut self, outputs: &mut Vec<Output>) {
        let connected = self.leader.observed.connected.keys();
        let nodes = connected.filter_map(|worker| self.state.nodes.get(worker));
        let hosts: BTreeSet<&str> = nodes.map(|node| node.host.as_str()).collect();
        let mut proposals = Vec::new();
        for (name, job) in self.state.open_jobs() {
            let Some(world) = job.world.as_ref() else {
                continue;
            };
            let Some(tracker) = self
                .leader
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
            let progress = self.progress.get(name).map(AsRef::as_ref);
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
                !self.leader.has_pending_observations(job)
            }
            _ => true,
        });
        self.is_deferred = proposals.len() < num_proposals;
        for (kind, command) in proposals {
            self.propose_once(kind, command, outputs);
        }
    }

    pub(super) fn propose_once(
        &mut self,
        kind: ProposalKind,
        command: Command,
        outputs: &mut Vec<Output>,
    ) {
        if self.leader.in_flight.contains_key(&kind) {
            return;
        }
        let proposal = self.next_proposal();
        self.leader.in_flight.insert(kind, proposal);
        let stamped = StampedCommand {
            stamp_ms: self.stamp_ms(self.now),
            request: None,
            actor: None,
            command,
        };
        self.propose_entry(proposal, LogEntry::Command(stamped), outputs);
    }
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
