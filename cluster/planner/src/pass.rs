//! One planning pass: carries out the queue's decision for each job in turn, by starting,
//! recovering or resizing its world.

mod standbys;

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::Timeouts;
use muster_cluster::command::{Command, QueueCommand};
use muster_cluster::ids::{JobName, ProcessId, Step};
use muster_cluster::quantity::format_duration_ms;
use muster_cluster::state::{ClusterState, Job, Outcome, Phase, SuspectShards};

use super::deadline::{self, Deadline};
use super::next_world::last_failure;
use super::observed::Observed;
use super::observed_world::ObservedWorld;
use super::placement::{self, WorldRequest, place_world};
use super::queue::{self, Action, Allotment, Decision, QueueStatus, Schedule};
use super::rank_status::{Limit, RunningJob};
use super::relocation::{self, OtherClasses};
use super::reservations::Reservations;
use super::verdict::{CloseDirective, Verdict, Wait};
use super::workers::Workers;
use super::{balance, devices, exclusion, recovery, script_files, standby, suspect_shards};

/// A job fails after this many consecutive worlds have ended without applying a step.
pub const MAX_WORLDS_WITHOUT_PROGRESS: u32 = 5;

/// The number of workers that one pass examines at most for new processes, so that a long queue on
/// a large cluster does not delay heartbeats. The next pass follows as soon as they are committed.
const MAX_WORKERS_SEARCHED: usize = 50_000;

/// The leader's decisions for all jobs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub commands: Vec<Command>,
    /// The reason why each waiting job waits.
    pub waits: BTreeMap<JobName, Wait>,
    /// The worlds to close.
    pub closing: BTreeMap<JobName, CloseDirective>,
    /// Unresponsive processes that block a job. Their workers must kill them, so that replacements
    /// can use their devices.
    pub unresponsive: BTreeMap<JobName, BTreeSet<ProcessId>>,
    /// The jobs whose logical shards should be rebalanced if the imbalance persists.
    pub imbalanced: BTreeSet<JobName>,
    /// The jobs that end a standby while the queue shrinks them.
    pub preempted_standbys: BTreeSet<JobName>,
    /// The running jobs that have lost all of their processes, and cannot get new ones yet.
    pub idle: BTreeSet<JobName>,
    /// The place in the queue of each job that waits or is limited.
    pub queue: BTreeMap<JobName, QueueStatus>,
    /// The time for which this plan stays valid if nothing happens.
    pub deadline: Deadline,
}

/// Computes the decisions for every job.
#[must_use]
pub fn plan(state: &ClusterState, observed: &Observed, timeouts: Timeouts, now_ms: u64) -> Plan {
    let clock = (timeouts, now_ms);
    let workers = Workers::new(state, observed, clock);
    let (schedule, free) = queue::schedule_on(state, observed, &workers, clock);
    let mut pass = Pass {
        plan: Plan::default(),
        waits: Vec::new(),
        class_change: None,
        cluster: (state, observed, &workers),
        clock,
        schedule: &schedule,
        reservations: Reservations::new(free),
        num_searches_left: (MAX_WORKERS_SEARCHED / state.nodes.len().max(1)).max(1),
    };
    // Like the queue, read the jobs by name. Only the jobs that have a task are sorted.
    let tasks = schedule.decisions.iter();
    let tasks = tasks.filter_map(|decision| Some((decision, pass.assess(decision)?)));
    let mut tasks: Vec<_> = tasks.collect();
    tasks.sort_by_cached_key(|(decision, _)| decision.turn);
    for (decision, task) in tasks {
        pass.carry_out(decision, task);
    }
    let Pass {
        mut plan,
        mut waits,
        class_change,
        ..
    } = pass;
    plan.deadline = deadline::next(&plan, &schedule, observed, clock);
    let mut queue = Vec::new();
    for Decision {
        name,
        action,
        status,
        ..
    } in schedule.decisions
    {
        if let Action::Wait(reason) = action {
            waits.push((name.clone(), Wait::new(reason)));
        }
        if status != QueueStatus::default() {
            queue.push((name.clone(), status));
        }
    }
    // Building a map in bulk is faster than inserting the jobs of a long queue one by one.
    plan.waits.append(&mut BTreeMap::from_iter(waits));
    plan.queue = BTreeMap::from_iter(queue);
    let class_change = class_change.filter(|_| is_settled(state, &plan));
    // A suspension makes it pointless to pause a healthy world for other ranks.
    if let Some(Command::Queue(QueueCommand::Evict { job, .. })) = &class_change
        && matches!(plan.closing.get(job), Some(CloseDirective::AfterStep(_)))
        && !plan.waits.contains_key(job)
    {
        plan.closing.remove(job);
    }
    plan.commands.extend(class_change);
    plan
}

/// Whether no job is about to take free devices. Otherwise, a job that is suspended in order to
/// move could find them taken.
fn is_settled(state: &ClusterState, plan: &Plan) -> bool {
    let is_being_evicted = |job: &Job| job.has_world() && job.queue.eviction.is_some();
    plan.commands.is_empty()
        && !plan.waits.values().any(|wait| wait.waits_for_more_ranks)
        && !state.open_jobs().any(|(_, job)| is_being_evicted(job))
}

/// A job's remaining work, which is carried out in queue order.
enum Task {
    /// Propose this command.
    Propose(Box<Command>),
    /// Start a queued job.
    Start,
    /// Start or stop a standby, if necessary.
    AdjustStandbys,
    /// Find ranks for a job whose remaining ones have its state, but cannot train.
    FindRanks,
    /// Replace a lost world with new processes, for this reason.
    Replace(String, Option<SuspectShards>),
}

impl From<Command> for Task {
    fn from(command: Command) -> Self {
        Self::Propose(Box::new(command))
    }
}

/// The state of one planning pass.
struct Pass<'a> {
    plan: Plan,
    /// The queued jobs that cannot be placed.
    waits: Vec<(JobName, Wait)>,
    /// The suspension of the first job that can continue only in another numerics class.
    class_change: Option<Command>,
    cluster: (&'a ClusterState, &'a Observed, &'a Workers<'a>),
    clock: (Timeouts, u64),
    schedule: &'a Schedule<'a>,
    reservations: Reservations<'a>,
    /// The number of new worlds and standbys that the pass may still place.
    num_searches_left: usize,
}

impl<'a> Pass<'a> {
    /// Records the part of a decision that does not depend on other jobs, and returns the rest.
    fn assess(&mut self, decision: &'a Decision<'a>) -> Option<Task> {
        let Decision { name, job, .. } = *decision;
        let command = match (&decision.action, &job.phase) {
            (Action::Wait(_), _) | (_, Phase::Storing(_) | Phase::Ended(_)) => return None,
            (Action::Evict(eviction), _) => QueueCommand::Evict {
                job: name.clone(),
                generation: job.generation,
                eviction: eviction.clone(),
            },
            (Action::Cancel(reason), _) => QueueCommand::CancelDependent {
                job: name.clone(),
                reason: reason.clone(),
            },
            (_, Phase::Queued) => return Some(Task::Start),
            (_, Phase::Running | Phase::Stopping(_)) => {
                return self.supervise(&self.running(decision), decision.allotment());
            }
        };
        Some(Command::Queue(command).into())
    }

    fn carry_out(&mut self, decision: &'a Decision<'a>, task: Task) {
        let running = self.running(decision);
        let allotment = decision.allotment();
        match task {
            Task::Propose(command) => self.plan.commands.push(*command),
            Task::Start => self.start(&running, allotment),
            Task::AdjustStandbys => {
                self.plan_standby(&running, allotment);
                if let Some(others) = self.other_classes(&running) {
                    self.class_change = self.class_change.take().or(others.move_draining());
                }
            }
            Task::FindRanks => {
                let num_commands = self.plan.commands.len();
                self.plan_standby(&running, allotment);
                if self.plan.commands.len() == num_commands && standby::is_short_of_ranks(&running)
                {
                    let suspension = relocation::suspend_past_budget(&running);
                    self.plan.commands.extend(suspension);
                }
                if let Some(others) = self.other_classes(&running) {
                    self.class_change = self.class_change.take().or(others.move_stalled());
                    if let Some(wait) = self.plan.waits.get_mut(running.name) {
                        wait.reason += &others.describe();
                    }
                }
            }
            Task::Replace(reason, shards) => self.place(&running, allotment, reason, shards),
        }
    }

    /// Returns the devices of other numerics classes, if a job is short of ranks.
    fn other_classes<'r>(&self, running: &'r RunningJob<'r>) -> Option<OtherClasses<'r>> {
        let find = || OtherClasses::find(running, self.reservations.free());
        standby::is_short_of_ranks(running).then(find)?
    }

    fn running(&self, decision: &'a Decision<'a>) -> RunningJob<'a> {
        RunningJob {
            limit: decision.allotment().map(|allotment| Limit {
                num_processes: allotment.limit,
                leaving: &allotment.leaving,
                cause: &allotment.cause,
            }),
            ..RunningJob::new(decision.name, decision.job, self.cluster, self.clock)
        }
    }

    /// Starts a queued job, or records why it waits.
    fn start(&mut self, queued: &RunningJob<'a>, allotment: Option<&Allotment>) {
        let name = queued.name;
        let job = queued.job;
        let reservations = &mut self.reservations;
        let is_gathering = waiting_for_ranks_since_ms(queued).is_some();
        let is_ordinary = allotment.is_none() && !is_gathering;
        let wait = if let Some(wait) = reservations.known_wait(job).filter(|_| is_ordinary) {
            wait
        } else if !reservations.unreserved().can_serve(job.spec.workers.device) {
            // No suitable device is free, so skip the search for a placement.
            let (kind, reason) = devices::choose_kind(self.cluster, job, None, self.clock);
            let is_reserved = reservations.free().can_serve(job.spec.workers.device);
            let reason = reason.as_deref();
            let position = reservations.position(job, kind);
            let wait =
                placement::no_free_devices(queued.state, job, kind, reason, position, is_reserved);
            reservations.record_wait(job, &wait);
            wait
        } else if self.num_searches_left == 0 {
            Wait {
                waits_for_more_ranks: is_gathering,
                reason: "waiting for the jobs ahead of it to start".to_owned(),
            }
        } else {
            let reason = match job.committed_step() {
                Step(0) => "job started".to_owned(),
                step => format!("resuming from the checkpoint at step {step}"),
            };
            return self.place(queued, allotment, reason, None);
        };
        self.waits.push((name.clone(), wait));
    }

    /// Decides whether a job's world continues, is recovered, or is replaced from a checkpoint.
    fn supervise(
        &mut self,
        running: &RunningJob<'a>,
        allotment: Option<&Allotment>,
    ) -> Option<Task> {
        let job = running.job;
        let observed_world = running.observed_world;
        let finish = |outcome| {
            Some(Task::from(Command::Finish {
                job: running.name.clone(),
                generation: job.generation,
                outcome,
            }))
        };
        if let Some(command) = exclusion::next(running) {
            // Decide on the job's world only after the exclusion is committed.
            return Some(command.into());
        }
        if let Some(outcome) = overdue_outcome(running) {
            return finish(outcome);
        }
        if let Some(command) = relocation::move_only_rank(running) {
            return Some(command.into());
        }
        let (reason, suspect_shards) = match recovery::decide(running) {
            // A rank that has not started says nothing about its shards.
            Verdict::FallBack(reason, _)
                if observed_world.is_some_and(ObservedWorld::has_found_disk_full) =>
            {
                (reason, job.suspect_shards.clone())
            }
            Verdict::FallBack(reason, suspect_shards) => (reason, suspect_shards),
            // Standbys (processes that wait to join) are planned once the new world exists.
            Verdict::Recover(command) => return Some(command.into()),
            verdict => {
                let task = match verdict {
                    Verdict::Wait { .. } => Task::FindRanks,
                    _ => Task::AdjustStandbys,
                };
                self.plan.keep_running(running, verdict);
                let is_full = allotment.is_some_and(|allotment| allotment.is_full);
                return (!is_full || !job.standbys.is_empty()).then_some(task);
            }
        };
        let outcome = final_outcome(running, &reason).or_else(|| {
            suspect_shards::failure_outcome(job, observed_world, suspect_shards.as_ref(), &reason)
        });
        if let Some(outcome) = outcome {
            return finish(outcome);
        }
        // A step before the checkpoint will not run again, so its shards need no tracking.
        let suspect_shards = suspect_shards.filter(|shards| shards.step >= job.committed_step());
        Some(Task::Replace(reason, suspect_shards))
    }

    /// Starts a world of new processes, or records why the job waits.
    fn place(
        &mut self,
        running: &RunningJob<'a>,
        allotment: Option<&Allotment>,
        reason: String,
        suspect_shards: Option<SuspectShards>,
    ) {
        let name = running.name;
        let job = running.job;
        let state = running.state;
        // A failed world keeps its devices until the next world is committed. Later jobs in the
        // queue must not get them.
        let is_new = job.phase == Phase::Queued;
        let mut available = match (is_new, allotment) {
            (true, Some(allotment)) => self.allotted_devices(allotment),
            (true, None) => self.reservations.unreserved().clone(),
            (false, _) => self.reservations.free().clone(),
        };
        available.release(job);
        let last_class = job.class_of_checkpoint();
        let (kind, kind_reason) = devices::choose_kind(self.cluster, job, last_class, self.clock);
        let request = WorldRequest {
            name,
            job,
            reason,
            since: waiting_for_ranks_since_ms(running),
            observed_world: running.observed_world,
            has_lost_machine: running.has_script_lost_machine(),
            last_failure_ms: &running.observed.last_failure_ms,
            suspect_shards,
            kind,
            max: (job.spec)
                .usable_ranks(running.limited(job.spec.workers.max))
                .max(job.spec.workers.min),
            kind_reason,
            position: self.reservations.position(job, kind),
        };
        let since = request.since;
        let placed = place_world(&mut available, state, request, self.clock);
        let awaited_files = match &placed {
            Ok(Command::StartWorld { world, .. }) => script_files::wait(running, world, since),
            _ => None,
        };
        // Such a wait is the job's own, and other jobs may use the free devices during a long one.
        let awaits_files = awaited_files.is_some();
        let awaits_worker = (awaited_files.as_ref()).is_some_and(|it| it.waits_for_more_ranks);
        match awaited_files.map_or(placed, Err) {
            Ok(command) => {
                if is_new {
                    self.num_searches_left -= 1;
                    self.reservations.take(job, &command);
                } else {
                    self.reservations.replace_world(job, &command, &available);
                }
                self.plan.commands.push(command);
            }
            Err(wait) => {
                if is_new && allotment.is_none() && !awaits_files {
                    self.reservations.record_wait(job, &wait);
                }
                if !is_new {
                    self.plan.idle.insert(name.clone());
                    let suspension = relocation::suspend_past_budget(running);
                    self.plan.commands.extend(suspension);
                }
                if !self.schedule.is_allotted && !awaits_worker {
                    self.reservations.reserve(name, job, kind);
                }
                self.plan.waits.insert(name.clone(), wait);
            }
        }
    }

    fn allotted_devices(&self, allotment: &Allotment) -> devices::Devices<'a> {
        self.schedule.permitted(allotment, self.reservations.free())
    }
}

/// Returns the time since which a job has had enough workers, and has been waiting for more.
fn waiting_for_ranks_since_ms(running: &RunningJob<'_>) -> Option<u64> {
    let observed_world = match running.job.phase {
        // A queued job has no world, so there is no generation to compare.
        Phase::Queued => running.observed.worlds.get(running.name),
        _ => running.observed_world,
    };
    observed_world?.waiting_for_ranks_since_ms
}

impl Plan {
    /// Records in `observed_world` when each of the job's current decisions was first made.
    pub fn record_in(&self, observed_world: &mut ObservedWorld, job: &JobName, now_ms: u64) {
        if let Some(CloseDirective::Now(_)) = self.closing.get(job) {
            observed_world.closing_since_ms.get_or_insert(now_ms);
        }
        if self.preempted_standbys.contains(job) {
            observed_world.standby_preempted_ms = Some(now_ms);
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
    fn keep_running(&mut self, running: &RunningJob<'_>, verdict: Verdict) {
        let is_stable = matches!(
            verdict,
            Verdict::Healthy | Verdict::Close(CloseDirective::AfterStep(_), None)
        );
        if is_stable && balance::find_imbalance(running).is_some() {
            self.imbalanced.insert(running.name.clone());
        }
        let name = running.name;
        let (closing, message) = match verdict {
            Verdict::Close(closing, message) => (closing, message),
            Verdict::Wait {
                closing,
                message,
                unresponsive,
            } => {
                if !unresponsive.is_empty() {
                    self.unresponsive.insert(name.clone(), unresponsive);
                }
                (closing, Some(message))
            }
            Verdict::Healthy | Verdict::Recover(_) | Verdict::FallBack(..) => return,
        };
        self.closing.insert(name.clone(), closing);
        if let Some(message) = message {
            self.waits.insert(name.clone(), Wait::new(message));
        }
    }
}

/// Returns the outcome of a job that has used up its grace period for stopping. Without teams, only
/// the queue's own stops have a deadline.
fn overdue_outcome(running: &RunningJob<'_>) -> Option<Outcome> {
    let job = running.job;
    let policy = &running.state.policy;
    let Phase::Stopping(stop) = job.phase else {
        return None;
    };
    let elapsed_ms = (running.observed.wall_ms).saturating_sub(job.queue.stopping_since_ms?);
    let has_deadline = job.queue.eviction.is_some() || !policy.teams.is_empty();
    (has_deadline && elapsed_ms >= policy.grace_ms).then(|| {
        let grace = format_duration_ms(policy.grace_ms);
        let reason = format!("it was killed because it did not stop within {grace} (grace_period)");
        job.outcome_at_checkpoint(stop.into(), reason)
    })
}

/// Returns the outcome of a job whose world is lost, or `None` if the job gets another world.
fn final_outcome(running: &RunningJob<'_>, reason: &str) -> Option<Outcome> {
    let job = running.job;
    let observed_world = running.observed_world;
    if let Phase::Stopping(stop) = job.phase {
        let reason =
            format!("the job lost its ranks before it could write another checkpoint: {reason}");
        return Some(job.outcome_at_checkpoint(stop.into(), reason));
    }
    let is_failed_attempt = observed_world.is_none_or(ObservedWorld::is_failed_attempt)
        && !running.has_script_lost_machine();
    let num_without_progress = job.num_worlds_without_progress.saturating_add(1);
    let max = job
        .spec
        .restarts
        .map_or(MAX_WORLDS_WITHOUT_PROGRESS, |max| max.saturating_add(1));
    let is_exhausted = is_failed_attempt && num_without_progress >= max;
    is_exhausted.then(|| {
        let reason = if job.spec.is_script() {
            last_failure(reason, num_without_progress)
        } else {
            format!(
                "{num_without_progress} consecutive attempts completed no step; last failure: {reason}"
            )
        };
        job.failed(reason, observed_world.and_then(|observations| observations.program_failure))
    })
}
