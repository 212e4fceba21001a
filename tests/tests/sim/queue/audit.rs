//! Replays the committed log of a queue simulation, and checks each decision against the scenario.
//! The audit counts devices, running times and usage itself. It takes only each job's phase,
//! processes and current settings from the replayed state, which never passes through a snapshot.
//!
//! A leader may propose a decision before it applies a change of the policy or a hold that precedes
//! the decision in the log. The checks therefore allow what the earlier setting allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_cluster::apply::Refusal;
use muster_cluster::command::{Command, QueueCommand, StampedCommand};
use muster_cluster::ids::{JobName, ProcessId};
use muster_cluster::job::queue::Condition;
use muster_cluster::policy::Policy;
use muster_cluster::state::{Account, ClusterState, Job, OutcomeKind, Phase};

use super::coverage::{Coverage, Notable};
use super::scenario::{DrawnPolicy, Scenario, team_name, user_name};

/// The time after its last sign of failure for which a rank may still be replaced. It covers the
/// skew of the coordinators' clocks.
const FAILURE_MEMORY_MS: u64 = 2_500;

/// A job that is suspended this often without completing a step, and without a request of a user or
/// the end of another job in between, is in a livelock.
const MAX_FRUITLESS_SUSPENSIONS: u32 = 3;

/// A check's result. The error describes the violation.
pub(super) type Check = Result<(), String>;

#[derive(Debug, Default)]
pub(super) struct JobAudit {
    /// The time at which the job left the queue, while it is running.
    started_ms: Option<u64>,
    earlier_run_ms: u64,
    /// The lowest minimum run time since the job left the queue; 0 once it was held.
    min_run_ms: u64,
    is_cancelled: bool,
    is_over_time: bool,
    /// The checkpoint step of the last suspension, and the number of suspensions at that step.
    suspensions: (u64, u32),
    /// Whether another team has given up devices while this job waited within its quota.
    is_reclaiming: bool,
    /// The last time at which each rank was seen failed, unreachable or on a draining worker.
    pub(super) failed_at_ms: BTreeMap<ProcessId, u64>,
}

#[derive(Debug)]
pub(super) struct Audit {
    pub(super) scenario: Scenario,
    pub(super) state: ClusterState,
    pub(super) jobs: BTreeMap<JobName, JobAudit>,
    /// The index of the current policy, once one is set.
    pub(super) policy_index: Option<usize>,
    pub(super) policy_set_ms: u64,
    /// For each team, its highest cap since it was last seen to be within the current one.
    pub(super) allowances: Vec<u64>,
    /// The latest timestamp in the log.
    clock_ms: u64,
    /// The device time by user and team.
    usage_ms: BTreeMap<(String, String), u64>,
    pub(super) coverage: Coverage,
}

/// Returns the number of a job's ranks and standbys.
pub(super) fn num_processes(job: &Job) -> u64 {
    let num_ranks = job.world.as_ref().map_or(0, |world| world.ranks.len());
    (num_ranks + job.standbys.len()) as u64
}

impl JobAudit {
    pub(super) fn run_ms(&self, now_ms: u64) -> u64 {
        self.earlier_run_ms + now_ms.saturating_sub(self.started_ms.unwrap_or(now_ms))
    }

    fn has_failed(&self, process: ProcessId, stamp_ms: u64) -> bool {
        let failed_at_ms = self.failed_at_ms.get(&process);
        failed_at_ms.is_some_and(|time_ms| time_ms + FAILURE_MEMORY_MS >= stamp_ms)
    }
}

impl Audit {
    pub(super) fn new(scenario: Scenario) -> Self {
        let jobs = scenario.jobs.iter().map(|job| job.name.clone());
        Self {
            jobs: jobs.map(|name| (name, JobAudit::default())).collect(),
            allowances: vec![0; scenario.policies[0].teams.len()],
            scenario,
            state: ClusterState::default(),
            policy_index: None,
            policy_set_ms: 0,
            clock_ms: 0,
            usage_ms: BTreeMap::new(),
            coverage: Coverage::default(),
        }
    }

    pub(super) fn policy(&self) -> &DrawnPolicy {
        &self.scenario.policies[self.policy_index.unwrap_or(0)]
    }

    pub(super) fn team_of(&self, job: &JobName) -> usize {
        self.policy().user_teams[self.scenario.job(job).user]
    }

    fn jobs_of(&self, team: usize) -> impl Iterator<Item = (&JobName, &Arc<Job>)> {
        let jobs = self.state.jobs.iter();
        jobs.filter(move |(name, _)| self.team_of(name) == team)
    }

    pub(super) fn num_held_by(&self, team: usize) -> u64 {
        self.jobs_of(team).map(|(_, job)| num_processes(job)).sum()
    }

    /// Returns whether a job's dependency is met, or `None` while that is undecided.
    pub(super) fn is_dependency_met(&self, name: &JobName) -> Option<bool> {
        let Some((dependency, condition)) = &self.scenario.job(name).after else {
            return Some(true);
        };
        let Phase::Ended(outcome) = &self.state.jobs.get(dependency)?.phase else {
            return None;
        };
        Some(match condition {
            Condition::Success => outcome.kind == OutcomeKind::Completed,
            Condition::Failure => outcome.kind != OutcomeKind::Completed,
            Condition::Any => true,
        })
    }

    /// Returns each team's first waiting job, if the job fits in the team's unused quota.
    pub(super) fn guaranteed_jobs(&self) -> BTreeSet<JobName> {
        let teams = self.policy().teams.iter().enumerate();
        let first_jobs = teams.filter_map(|(index, team)| {
            let waiting = self.jobs_of(index).filter(|(name, job)| {
                job.phase == Phase::Queued
                    && !job.queue.is_held
                    && self.is_dependency_met(name) == Some(true)
                    && self.scenario.job(name).min <= team.cap
            });
            let (name, _) = waiting
                .min_by_key(|(name, job)| (-job.spec.queue.priority, job.submitted_ms, *name))?;
            let fits = self.num_held_by(index) + self.scenario.job(name).min <= team.quota;
            fits.then(|| name.clone())
        });
        first_jobs.collect()
    }

    /// Charges every job for its devices up to the timestamp of a log entry.
    pub(super) fn advance_clock(&mut self, stamp_ms: u64) {
        let elapsed_ms = stamp_ms.saturating_sub(self.clock_ms);
        self.clock_ms += elapsed_ms;
        self.state.advance_clock(stamp_ms);
        for (name, job) in self.state.jobs.iter().filter(|(_, job)| job.has_world()) {
            let user = self.scenario.job(name).user;
            let account = (user_name(user), team_name(self.team_of(name)));
            *self.usage_ms.entry(account).or_default() += elapsed_ms * num_processes(job);
        }
    }

    /// Applies and checks a committed command.
    pub(super) fn apply(&mut self, stamped: StampedCommand) -> Check {
        let command = stamped.command.clone();
        let stamp_ms = stamped.stamp_ms;
        self.advance_clock(stamp_ms);
        let is_request = stamped.request.is_some();
        if (stamped.request).is_some_and(|id| self.state.response_to(id).is_some()) {
            return Ok(());
        }
        let name = command.job();
        let old = name
            .as_ref()
            .and_then(|name| self.state.jobs.get(name).cloned());
        let guaranteed = self.guaranteed_jobs();
        if let Err(refusal) = self.state.apply(stamped) {
            return self.check_refusal(&command, &refusal);
        }
        let new = name.as_ref().map(|name| Arc::clone(&self.state.jobs[name]));
        if is_request || new.as_ref().is_some_and(|job| job.has_ended()) {
            self.jobs.values_mut().for_each(|job| job.suspensions.1 = 0);
        }
        match &command {
            Command::Queue(QueueCommand::SetPolicy(policy)) => self.set_policy(policy),
            Command::Queue(QueueCommand::Evict { job, eviction, .. }) => {
                self.check_eviction(job, eviction.requeues)?;
            }
            Command::Stop { job, .. } => self.jobs.get_mut(job).unwrap().is_cancelled = true,
            _ => {}
        }
        match old.zip(new) {
            Some((old, new)) => self.check_change(&old, &new, &guaranteed, stamp_ms),
            None => Ok(()),
        }
    }

    /// Checks that a submission is refused only because of its cap or its dependency.
    fn check_refusal(&self, command: &Command, refusal: &Refusal) -> Check {
        let (Command::Submit { .. }, Some(name)) = (command, command.job()) else {
            return Ok(());
        };
        let job = self.scenario.job(&name);
        let is_missing = |(name, _): &(JobName, _)| !self.state.jobs.contains_key(name);
        let is_justified = job.min > self.policy().teams[self.team_of(&name)].cap
            || job.after.as_ref().is_some_and(is_missing)
            || self.is_dependency_met(&name) == Some(false);
        if is_justified {
            Ok(())
        } else {
            Err(format!("the submission of {name} was refused: {refusal}"))
        }
    }

    fn set_policy(&mut self, policy: &Policy) {
        let old_user_teams = self.policy().user_teams;
        self.policy_index = DrawnPolicy::index_of(policy);
        self.policy_set_ms = self.clock_ms;
        let policy = self.policy().clone();
        for (index, team) in policy.teams.iter().enumerate() {
            // A team that gains a user also gains that user's running jobs.
            let mut users = old_user_teams.into_iter().zip(policy.user_teams);
            let gains_user = users.any(|(old, new)| old != index && new == index);
            let cap = if gains_user { u64::MAX } else { team.cap };
            self.allowances[index] = self.allowances[index].max(cap);
            if self.num_held_by(index) > team.cap {
                self.coverage.record(Notable::LoweredCap);
            }
        }
        for job in self.jobs.values_mut() {
            job.min_run_ms = job.min_run_ms.min(policy.min_run_ms);
        }
    }

    fn check_eviction(&mut self, name: &JobName, requeues: bool) -> Check {
        let audit = self.jobs.get_mut(name).unwrap();
        if requeues {
            let run_ms = self.clock_ms - audit.started_ms.unwrap();
            let min_ms = audit.min_run_ms;
            if run_ms < min_ms {
                return Err(format!(
                    "{name} is suspended after {run_ms} ms, before its minimum run time of \
                     {min_ms} ms"
                ));
            }
            return Ok(());
        }
        let run_ms = audit.run_ms(self.clock_ms);
        let limit_ms = self.scenario.job(name).time_limit_ms;
        if limit_ms.is_none_or(|limit_ms| run_ms < limit_ms) {
            return Err(format!(
                "{name} is stopped after {run_ms} ms, but its time limit is {limit_ms:?} ms"
            ));
        }
        audit.is_over_time = true;
        Ok(())
    }

    /// Checks the effect of a command on its job. `guaranteed` are the jobs that were waiting
    /// within their teams' quotas.
    fn check_change(
        &mut self,
        old: &Job,
        new: &Job,
        guaranteed: &BTreeSet<JobName>,
        stamp_ms: u64,
    ) -> Check {
        let name = &new.spec.name;
        let min_run_ms = self.policy().min_run_ms;
        let starts = new.has_world() && !old.has_world();
        if starts && self.is_dependency_met(name) != Some(true) {
            return Err(format!("{name} started before its dependency was met"));
        }
        let audit = self.jobs.get_mut(name).unwrap();
        if starts {
            audit.started_ms = Some(self.clock_ms);
            audit.min_run_ms = min_run_ms;
            if std::mem::take(&mut audit.is_reclaiming) {
                self.coverage.record(Notable::Reclaim);
            }
        }
        if new.queue.is_held {
            audit.min_run_ms = 0;
        }
        let is_suspended = old.has_world() && new.phase == Phase::Queued;
        if is_suspended {
            audit.earlier_run_ms = audit.run_ms(self.clock_ms);
            audit.started_ms = None;
            let step = new.committed_step().0;
            let (last_step, count) = audit.suspensions;
            audit.suspensions = (step, if step == last_step { count + 1 } else { 0 });
            if audit.suspensions.1 >= MAX_FRUITLESS_SUSPENSIONS {
                return Err(format!(
                    "{name} is suspended again and again at step {step}"
                ));
            }
        }
        let worlds = old.world.as_ref().zip(new.world.as_ref());
        let shrinks = worlds.is_some_and(|(old, new)| {
            let mut processes = old.ranks.iter().map(|rank| rank.process);
            new.ranks.len() < old.ranks.len()
                && new.recovery.is_some()
                && !processes.any(|process| audit.has_failed(process, stamp_ms))
        });
        match (shrinks, is_suspended) {
            (_, true) if new.queue.is_held => self.coverage.record(Notable::Hold),
            (_, true) => self.record_preemption(Notable::Suspension, new, guaranteed),
            (true, _) => self.record_preemption(Notable::Shrink, new, guaranteed),
            _ => {}
        }
        if num_processes(new) > num_processes(old) {
            self.check_cap(self.team_of(name), stamp_ms)?;
        }
        self.check_outcome(new)
    }

    fn record_preemption(&mut self, event: Notable, victim: &Job, guaranteed: &BTreeSet<JobName>) {
        self.coverage.record(event);
        for name in guaranteed {
            // A job with a higher priority needs no quota to preempt another.
            let priority = self.state.jobs[name].spec.queue.priority;
            if priority <= victim.spec.queue.priority
                && self.team_of(name) != self.team_of(&victim.spec.name)
            {
                self.jobs.get_mut(name).unwrap().is_reclaiming = true;
            }
        }
    }

    /// Checks a team that has just taken devices. A rank that is being replaced does not count.
    fn check_cap(&self, team: usize, stamp_ms: u64) -> Check {
        let failed = self.jobs_of(team).flat_map(|(name, job)| {
            let ranks = job.world.iter().flat_map(|world| &world.ranks);
            ranks.filter(move |rank| self.jobs[name].has_failed(rank.process, stamp_ms))
        });
        let num_held = self.num_held_by(team);
        let num_failed = failed.count() as u64;
        let cap = self.allowances[team];
        if num_held - num_failed > cap {
            return Err(format!(
                "team{team} exceeds its cap of {cap}: it holds {num_held} devices, of which \
                 {num_failed} have failed ranks"
            ));
        }
        Ok(())
    }

    /// Checks that a job that ends without completing has a reason to. The oracle checks the hashes
    /// of a completed job, and the reason for a failure.
    fn check_outcome(&mut self, job: &Job) -> Check {
        let Phase::Ended(outcome) = &job.phase else {
            return Ok(());
        };
        let name = &job.spec.name;
        let audit = &self.jobs[name];
        match outcome.kind {
            OutcomeKind::Completed | OutcomeKind::Failed => {}
            OutcomeKind::Interrupted if audit.is_over_time => {
                self.coverage.record(Notable::TimeLimit);
            }
            OutcomeKind::Cancelled if audit.is_cancelled => {}
            OutcomeKind::Cancelled if self.is_dependency_met(name) == Some(false) => {
                self.coverage.record(Notable::FailedDependency);
            }
            _ => return Err(format!("{name} ended without a cause: {outcome:?}")),
        }
        Ok(())
    }

    /// Checks the policy and the usage of a replica that has applied the same entries as the audit.
    pub(super) fn check_replica(&self, state: &ClusterState) -> Check {
        if state.policy != self.state.policy {
            let actual = &state.policy;
            let expected = &self.state.policy;
            return Err(format!("the policy is {actual:?}, expected {expected:?}"));
        }
        let accounts = &state.usage.accounts;
        let device_ms = |account: &Account| account.at(self.clock_ms, 1).device_ms;
        for key in accounts.keys().chain(self.usage_ms.keys()) {
            let actual = accounts.get(key).map_or(0, device_ms);
            let expected = self.usage_ms.get(key).copied().unwrap_or(0);
            if actual != expected {
                return Err(format!(
                    "{key:?} is charged {actual} ms, expected {expected} ms"
                ));
            }
            // Goodput is added by the coordinator, so the replayed state has none.
            let [actual, expected] = [state, &self.state].map(|state| {
                let account = state.usage.accounts.get(key)?;
                Some((
                    account.recent_device_ms,
                    account.num_devices,
                    account.num_jobs,
                ))
            });
            if actual != expected {
                return Err(format!(
                    "{key:?} has the usage {actual:?}, expected {expected:?}"
                ));
            }
        }
        Ok(())
    }
}
