//! The leader's decisions: which job gets which world, and why a job waits. A pure function of the
//! replicated state, of the leader's observations, and of the time.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::Command;
use crate::ids::{JobName, ProcessId, Step};
use crate::state::{ClusterState, Job, Outcome, Phase};

mod balance;
mod devices;
mod distrust;
mod finish;
mod heal;
mod next_world;
mod observed;
mod observed_world;
mod pace;
mod place;
mod poison;
mod rank_status;
mod reservations;
mod segments;
mod standby;
mod timeouts;
mod verdict;

pub use observed::Observed;
pub use observed_world::{Closed, Failures, ObservedWorld, Standby, Suspect};
pub use pace::{Activity, Pace, Slow, Speed, slow};
pub use poison::MAX_POISONED_WORLDS;
pub use timeouts::Timeouts;
pub use verdict::{Closing, Wait};

pub(crate) use segments::initial as initial_holders;

use next_world::last_failure;
use place::{WorldRequest, place};
use rank_status::RunningJob;
use reservations::Reservations;
use verdict::Verdict;

/// Worlds in a row that may end without having applied a step.
pub const MAX_FRUITLESS_WORLDS: u32 = 5;

/// The leader's decisions for all jobs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The commands to propose.
    pub commands: Vec<Command>,
    /// Why each job that waits does so.
    pub waits: BTreeMap<JobName, Wait>,
    /// Worlds to be closed, and how soon.
    pub closing: BTreeMap<JobName, Closing>,
    /// Processes that do not answer and that a job cannot go on without: their workers are to end
    /// them, so that others can take their places.
    pub stuck: BTreeMap<JobName, BTreeSet<ProcessId>>,
    /// The jobs whose shards should be divided otherwise, if that stays so.
    pub uneven: BTreeSet<JobName>,
}

/// Decides for every job.
#[must_use]
pub fn plan(state: &ClusterState, observed: &Observed, timeouts: Timeouts, now_ms: u64) -> Plan {
    let mut plan = Plan::default();
    let mut reservations = Reservations::new(state, observed, (timeouts, now_ms));
    // Jobs are served in the order of their submission; the name settles ties.
    let open = state.open_jobs().map(|(name, job)| (name, job.as_ref()));
    let mut order: Vec<(&JobName, &Job)> = open.collect();
    order.sort_by_key(|(name, job)| (job.submitted_ms, *name));
    for (name, job) in order {
        let observed_world = observed
            .worlds
            .get(name)
            .filter(|seen| seen.generation == job.generation);
        let (why, since, poison) = match &job.phase {
            Phase::Ended(_) => continue,
            Phase::Queued if !reservations.unreserved().serve(job.spec.workers.device) => {
                // Nothing is free that the job could have: no need to look for a place.
                let (kind, why) = devices::kind(state, observed, job, None, (timeouts, now_ms));
                let is_kept = reservations.free().serve(job.spec.workers.device);
                let (why, position) = (why.as_deref(), reservations.position(job, kind));
                let wait = place::nothing_is_free(state, job, kind, why, position, is_kept);
                plan.waits.insert(name.clone(), wait);
                continue;
            }
            Phase::Queued => {
                let why = match job.committed_step() {
                    Step(0) => "first world".to_owned(),
                    step => format!("resumes from step {step}"),
                };
                // The job has no world yet whose generation could be compared.
                let observed_world = observed.worlds.get(name);
                let since = observed_world.and_then(|seen| seen.wanting_since_ms);
                (why, since, None)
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
                if let Some(command) = distrust::next(&running) {
                    // The job's world is judged once the state holds the distrust.
                    plan.commands.push(command);
                    continue;
                }
                let verdict = heal::judge(&running);
                let Verdict::FallBack(why, poison) = verdict else {
                    plan.keep_running(&running, verdict, &mut reservations);
                    continue;
                };
                let end = end_of(job, observed_world, &why);
                if let Some(outcome) =
                    end.or_else(|| poison::end(job, observed_world, poison.as_ref(), &why))
                {
                    plan.commands.push(Command::Finish {
                        job: name.clone(),
                        generation: job.generation,
                        outcome,
                    });
                    continue;
                }
                // A step behind the checkpoint is not run again.
                let poison = poison.filter(|poison| poison.step >= job.committed_step());
                let since = observed_world.and_then(|seen| seen.wanting_since_ms);
                (why, since, poison)
            }
        };
        // A lost world holds its devices until the state has the next one: jobs further down the
        // line must not get them.
        let is_new = matches!(job.phase, Phase::Queued);
        let mut offered = if is_new {
            reservations.unreserved()
        } else {
            reservations.free()
        }
        .clone();
        offered.give_back(state, job);
        let last_class = place::class_of_checkpoint(job);
        let (kind, chosen) = devices::kind(state, observed, job, last_class, (timeouts, now_ms));
        let request = WorldRequest {
            name,
            job,
            why,
            since,
            observed_world,
            poison,
            kind,
            chosen,
            position: reservations.position(job, kind),
        };
        match place(&mut offered, state, request, (timeouts, now_ms)) {
            Ok(command) => {
                if is_new {
                    reservations.start_world(&command);
                } else {
                    reservations.replace_world(&command, offered);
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
    /// Notes in the observations of a job's world since when each decision for the job holds.
    pub fn note_in(&self, observed_world: &mut ObservedWorld, job: &JobName, now_ms: u64) {
        if let Some(Closing::Now(_)) = self.closing.get(job) {
            observed_world.closing_since_ms.get_or_insert(now_ms);
        }
        let keep = |holds: bool, since: &mut Option<u64>| {
            *since = holds.then(|| since.unwrap_or(now_ms));
        };
        let gathers = self.waits.get(job).is_some_and(|wait| wait.gathers);
        keep(gathers, &mut observed_world.wanting_since_ms);
        keep(
            self.uneven.contains(job),
            &mut observed_world.speed.uneven_since_ms,
        );
    }

    /// Adds the decisions for a job whose ranks go on, or may.
    fn keep_running(
        &mut self,
        running: &RunningJob<'_>,
        verdict: Verdict,
        reservations: &mut Reservations<'_>,
    ) {
        let is_quiet = matches!(
            verdict,
            Verdict::Lives | Verdict::Close(Closing::BehindStep(_), None)
        );
        if is_quiet && balance::uneven(running).is_some() {
            self.uneven.insert(running.name.clone());
        }
        match verdict {
            Verdict::Heal(command) => {
                // Processes beside the new world are decided on when it is there.
                self.commands.push(command);
                return;
            }
            Verdict::Close(closing, why) => {
                self.closing.insert(running.name.clone(), closing);
                if let Some(why) = why {
                    let gathers = false;
                    self.waits
                        .insert(running.name.clone(), Wait { gathers, why });
                }
            }
            Verdict::Wait {
                closing,
                why,
                stuck,
            } => {
                let (name, gathers) = (running.name, false);
                self.closing.insert(name.clone(), closing);
                self.waits.insert(name.clone(), Wait { gathers, why });
                if !stuck.is_empty() {
                    self.stuck.insert(name.clone(), stuck);
                }
            }
            Verdict::Lives | Verdict::FallBack(..) => {}
        }
        let is_short = || standby::is_short(running);
        let next = reservations.choose_standby(is_short, |free| standby::next(running, free));
        self.commands.extend(next);
    }
}

/// The outcome of a job whose world is lost, or `None` where the job is to get another one.
fn end_of(job: &Job, observed_world: Option<&ObservedWorld>, why: &str) -> Option<Outcome> {
    if let Phase::Stopping(stop) = job.phase {
        let reason = format!("its world broke before it could write another checkpoint: {why}");
        return Some(job.rest(stop.into(), reason));
    }
    let progressed = observed_world.is_some_and(|seen| seen.progressed);
    let num_fruitless = job.num_fruitless_worlds.saturating_add(1);
    let most = job
        .spec
        .restarts
        .map_or(MAX_FRUITLESS_WORLDS, |most| most.saturating_add(1));
    let is_fruitless = !progressed && num_fruitless >= most;
    is_fruitless.then(|| {
        let reason = match job.spec.restarts {
            Some(_) => last_failure(why, num_fruitless),
            None => format!("{num_fruitless} worlds in a row applied no step; the last: {why}"),
        };
        job.failed(reason, observed_world.and_then(|seen| seen.program_failure))
    })
}

#[cfg(test)]
mod tests;
