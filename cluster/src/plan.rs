//! The leader's planner: decides which world (process group) each job gets, and why a job waits. It
//! is a pure function of the replicated state, the leader's observations and the time.
//!
//! To replace a world, the leader first closes it: its ranks stop training and report their state.
//! The next world gets the next generation number.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::Command;
use crate::ids::{JobName, ProcessId, Step};
use crate::state::{ClusterState, Job, Outcome, Phase};

mod balance;
mod connectivity;
mod devices;
mod exclusion;
mod interrupted_step;
mod next_world;
mod observed;
mod observed_world;
mod placement;
mod rank_order;
mod rank_status;
mod recovery;
mod reservations;
mod segments;
mod standby;
mod straggler;
mod suspect_shards;
mod timeouts;
mod verdict;
mod world_reason;

pub use observed::Observed;
pub use observed_world::{CloseReport, Failures, ObservedWorld, Standby, SuspectSamples};
pub use straggler::{Activity, ProcessTimings, Straggler, WorldTimings, find_stragglers};
pub use suspect_shards::MAX_SUSPECT_WORLDS;
pub use timeouts::Timeouts;
pub use verdict::{CloseDirective, Wait};

pub(crate) use segments::initial as initial_holders;

use next_world::last_failure;
use placement::{WorldRequest, place_world};
use rank_status::RunningJob;
use reservations::Reservations;
use verdict::Verdict;

/// A job fails after this many consecutive worlds have ended without applying a step.
pub const MAX_WORLDS_WITHOUT_PROGRESS: u32 = 5;

/// The leader's decisions for all jobs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The commands to propose.
    pub commands: Vec<Command>,
    /// The reason why each waiting job waits.
    pub waits: BTreeMap<JobName, Wait>,
    /// The worlds to close.
    pub closing: BTreeMap<JobName, CloseDirective>,
    /// Unresponsive processes that block a job. Their workers must kill them, so that replacements
    /// can use their devices.
    pub unresponsive: BTreeMap<JobName, BTreeSet<ProcessId>>,
    /// The jobs whose logical shards (fixed slices of the global batch) should be rebalanced if the
    /// imbalance persists.
    pub imbalanced: BTreeSet<JobName>,
}

/// Computes the decisions for every job.
#[must_use]
pub fn plan(state: &ClusterState, observed: &Observed, timeouts: Timeouts, now_ms: u64) -> Plan {
    let mut plan = Plan::default();
    let mut reservations = Reservations::new(state, observed, (timeouts, now_ms));
    // Jobs are served in submission order, with ties broken by name.
    let open = state.open_jobs().map(|(name, job)| (name, job.as_ref()));
    let mut order: Vec<(&JobName, &Job)> = open.collect();
    order.sort_by_key(|(name, job)| (job.submitted_ms, *name));
    for (name, job) in order {
        let observed_world = observed
            .worlds
            .get(name)
            .filter(|observations| observations.generation == job.generation);
        let (reason, since, suspect_shards) = match &job.phase {
            Phase::Ended(_) => continue,
            Phase::Queued if !reservations.unreserved().can_serve(job.spec.workers.device) => {
                // No suitable device is free, so skip the search for a placement.
                let (kind, reason) =
                    devices::choose_kind(state, observed, job, None, (timeouts, now_ms));
                let is_reserved = reservations.free().can_serve(job.spec.workers.device);
                let (reason, position) = (reason.as_deref(), reservations.position(job, kind));
                let wait =
                    placement::no_free_devices(state, job, kind, reason, position, is_reserved);
                plan.waits.insert(name.clone(), wait);
                continue;
            }
            Phase::Queued => {
                let reason = match job.committed_step() {
                    Step(0) => "job started".to_owned(),
                    step => format!("resuming from the checkpoint at step {step}"),
                };
                // A queued job has no world, so there is no generation to compare.
                let observed_world = observed.worlds.get(name);
                let since =
                    observed_world.and_then(|observations| observations.waiting_for_ranks_since_ms);
                (reason, since, None)
            }
            Phase::Running | Phase::Stopping(_) => {
                let running = RunningJob {
                    name,
                    job,
                    observed_world,
                    state,
                    observed,
                    timeouts,
                    now_ms,
                };
                if let Some(command) = exclusion::next(&running) {
                    // Decide on the job's world only after the exclusion is committed.
                    plan.commands.push(command);
                    continue;
                }
                let verdict = recovery::decide(&running);
                let Verdict::FallBack(reason, suspect_shards) = verdict else {
                    plan.keep_running(&running, verdict, &mut reservations);
                    continue;
                };
                let outcome = final_outcome(job, observed_world, &reason);
                if let Some(outcome) = outcome.or_else(|| {
                    suspect_shards::failure_outcome(
                        job,
                        observed_world,
                        suspect_shards.as_ref(),
                        &reason,
                    )
                }) {
                    plan.commands.push(Command::Finish {
                        job: name.clone(),
                        generation: job.generation,
                        outcome,
                    });
                    continue;
                }
                // A step before the checkpoint will not run again, so its shards need no tracking.
                let suspect_shards = suspect_shards
                    .filter(|suspect_shards| suspect_shards.step >= job.committed_step());
                let since =
                    observed_world.and_then(|observations| observations.waiting_for_ranks_since_ms);
                (reason, since, suspect_shards)
            }
        };
        // A failed world keeps its devices until the next world is committed. Later jobs in the
        // queue must not get them.
        let is_new = matches!(job.phase, Phase::Queued);
        let mut available = if is_new {
            reservations.unreserved()
        } else {
            reservations.free()
        }
        .clone();
        available.release(state, job);
        let last_class = placement::class_of_checkpoint(job);
        let (kind, kind_reason) =
            devices::choose_kind(state, observed, job, last_class, (timeouts, now_ms));
        let request = WorldRequest {
            name,
            job,
            reason,
            since,
            observed_world,
            suspect_shards,
            kind,
            kind_reason,
            position: reservations.position(job, kind),
        };
        match place_world(&mut available, state, request, (timeouts, now_ms)) {
            Ok(command) => {
                if is_new {
                    reservations.start_world(&command);
                } else {
                    reservations.replace_world(&command, available);
                }
                plan.commands.push(command);
            }
            Err(wait) => {
                reservations.reserve(name, job, kind);
                plan.waits.insert(name.clone(), wait);
            }
        }
    }
    plan
}

impl Plan {
    /// Records in `observed_world` when each of the job's current decisions was first made.
    pub fn record_in(&self, observed_world: &mut ObservedWorld, job: &JobName, now_ms: u64) {
        if let Some(CloseDirective::Now(_)) = self.closing.get(job) {
            observed_world.closing_since_ms.get_or_insert(now_ms);
        }
        let update_since = |is_active: bool, since: &mut Option<u64>| {
            *since = is_active.then(|| since.unwrap_or(now_ms));
        };
        let waits_for_more_ranks = self
            .waits
            .get(job)
            .is_some_and(|wait| wait.waits_for_more_ranks);
        update_since(
            waits_for_more_ranks,
            &mut observed_world.waiting_for_ranks_since_ms,
        );
        update_since(
            self.imbalanced.contains(job),
            &mut observed_world.speed.imbalanced_since_ms,
        );
    }

    /// Adds the decisions for a job whose ranks continue or may continue.
    fn keep_running(
        &mut self,
        running: &RunningJob<'_>,
        verdict: Verdict,
        reservations: &mut Reservations<'_>,
    ) {
        let is_stable = matches!(
            verdict,
            Verdict::Healthy | Verdict::Close(CloseDirective::AfterStep(_), None)
        );
        if is_stable && balance::find_imbalance(running).is_some() {
            self.imbalanced.insert(running.name.clone());
        }
        match verdict {
            Verdict::Recover(command) => {
                // Standbys (processes that wait to join) are planned once the new world exists.
                self.commands.push(command);
                return;
            }
            Verdict::Close(closing, message) => {
                self.closing.insert(running.name.clone(), closing);
                if let Some(message) = message {
                    let waits_for_more_ranks = false;
                    self.waits.insert(
                        running.name.clone(),
                        Wait {
                            waits_for_more_ranks,
                            reason: message,
                        },
                    );
                }
            }
            Verdict::Wait {
                closing,
                message,
                unresponsive,
            } => {
                let (name, waits_for_more_ranks) = (running.name, false);
                self.closing.insert(name.clone(), closing);
                self.waits.insert(
                    name.clone(),
                    Wait {
                        waits_for_more_ranks,
                        reason: message,
                    },
                );
                if !unresponsive.is_empty() {
                    self.unresponsive.insert(name.clone(), unresponsive);
                }
            }
            Verdict::Healthy | Verdict::FallBack(..) => {}
        }
        let is_short_of_ranks = || standby::is_short_of_ranks(running);
        let next =
            reservations.choose_standby(is_short_of_ranks, |free| standby::next(running, free));
        self.commands.extend(next);
    }
}

/// Returns the outcome of a job whose world is lost, or `None` if the job gets another world.
fn final_outcome(
    job: &Job,
    observed_world: Option<&ObservedWorld>,
    reason: &str,
) -> Option<Outcome> {
    if let Phase::Stopping(stop) = job.phase {
        let reason =
            format!("the job lost its ranks before it could write another checkpoint: {reason}");
        return Some(job.outcome_at_checkpoint(stop.into(), reason));
    }
    let progressed = observed_world.is_some_and(|observations| observations.progressed);
    let num_without_progress = job.num_worlds_without_progress.saturating_add(1);
    let max = job
        .spec
        .restarts
        .map_or(MAX_WORLDS_WITHOUT_PROGRESS, |max| max.saturating_add(1));
    let is_exhausted = !progressed && num_without_progress >= max;
    is_exhausted.then(|| {
        let reason = match job.spec.restarts {
            Some(_) => last_failure(reason, num_without_progress),
            None => format!(
                "{num_without_progress} consecutive attempts completed no step; last failure: {reason}"
            ),
        };
        job.failed(reason, observed_world.and_then(|observations| observations.program_failure))
    })
}

#[cfg(test)]
mod tests;
