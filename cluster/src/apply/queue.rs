//! Applies the queue's commands, and keeps usage and dependencies up to date as jobs change.

use std::sync::Arc;

use super::{CommandResult, Effect, Refusal};
use crate::access::Actor;
use crate::command::{JobUpdate, QueueCommand};
use crate::ids::{Generation, JobName};
use crate::policy::Policy;
use crate::state::{Charge, ClusterState, Eviction, Job, OutcomeKind, Phase, StopReason};

impl ClusterState {
    pub(super) fn apply_queue_command(
        &mut self,
        actor: Option<&Actor>,
        command: QueueCommand,
    ) -> CommandResult {
        match command {
            QueueCommand::Update { job, update } => {
                self.check_update(actor, &job, update)?;
                self.job_mut(&job)?.update(update);
                Ok(Effect::Registered)
            }
            QueueCommand::SetPolicy(policy) => {
                self.set_policy(policy);
                Ok(Effect::Registered)
            }
            QueueCommand::Evict {
                job,
                generation,
                eviction,
            } => self.evict(job, generation, eviction),
            QueueCommand::SuspendAndHold {
                job,
                generation,
                reason,
            } => {
                let eviction = Eviction {
                    requeues: true,
                    reason,
                };
                let effect = self.evict(job.clone(), generation, eviction)?;
                self.job_mut(&job)?.queue.is_held = true;
                Ok(effect)
            }
            QueueCommand::SetIdle { job, is_idle } => {
                let stamp_ms = self.stamp_ms;
                let job = self.job_mut(&job)?;
                if job.has_world() {
                    job.queue.set_idle(is_idle, stamp_ms);
                }
                Ok(Effect::Registered)
            }
            QueueCommand::CancelDependent { job: name, reason } => {
                let job = self.job_mut(&name)?;
                if job.phase != Phase::Queued || job.queue.failed_dependency.is_none() {
                    return Err(stale(name, "a cancellation", job.generation, job));
                }
                job.end(job.outcome_at_checkpoint(OutcomeKind::Cancelled, reason));
                self.open.remove(&name);
                Ok(Effect::Stopping {
                    job: name,
                    is_stopped: true,
                })
            }
            QueueCommand::Remove(command) => self.apply_removal(actor, command),
            // The caller stores the ended jobs, and removes them.
            QueueCommand::Forget { .. } => Ok(Effect::Registered),
        }
    }

    fn evict(
        &mut self,
        name: JobName,
        generation: Generation,
        eviction: Eviction,
    ) -> CommandResult {
        let stamp_ms = self.stamp_ms;
        let job = self.job_mut(&name)?;
        if job.phase != Phase::Running || job.generation != generation {
            return Err(stale(name, "a preemption", generation, job));
        }
        job.phase = Phase::Stopping(StopReason::Interrupted);
        job.queue.stopping_since_ms = Some(stamp_ms);
        job.queue.eviction = Some(eviction);
        Ok(Effect::Stopping {
            job: name,
            is_stopped: false,
        })
    }

    /// Replaces the policy. Past usage stays with the teams that it was charged to.
    fn set_policy(&mut self, policy: Arc<Policy>) {
        for account in self.usage.accounts.values_mut() {
            *account = account.at(self.stamp_ms, self.policy.half_life_ms);
            account.num_devices = 0;
            account.num_jobs = 0;
        }
        self.usage
            .accounts
            .retain(|_, account| account.device_ms > 0);
        self.policy = policy;
        let charges = self.open_jobs().filter_map(|(_, job)| self.charge(job));
        for charge in charges.collect::<Vec<_>>() {
            self.usage.add(charge, self.stamp_ms);
        }
    }

    /// Returns the key of the usage account of a job: its owner and its team.
    #[must_use]
    pub fn account_of(&self, job: &Job) -> (String, String) {
        let team = self.policy.team_of(&job.spec);
        (job.spec.owner.clone(), team.to_owned())
    }

    /// Returns the charge of a job, unless it has ended.
    pub(super) fn charge(&self, job: &Job) -> Option<Charge> {
        (!job.has_ended()).then(|| Charge {
            account: self.account_of(job),
            num_devices: job.occupied_devices().count() as u64,
        })
    }

    /// Updates the usage and the dependent jobs after a command that referred to a job.
    pub(super) fn record_change(&mut self, name: &JobName, old: Option<Charge>) {
        let new = self.jobs.get(name).and_then(|job| self.charge(job));
        let stamp_ms = self.stamp_ms;
        if old == new {
            return;
        }
        let has_ended = new.is_none();
        (self.usage).replace((old, new), stamp_ms, self.policy.half_life_ms);
        let Some(job) = self.jobs.get_mut(name).filter(|_| has_ended) else {
            return;
        };
        Arc::make_mut(job).queue.ended_ms = Some(stamp_ms);
        let has_succeeded = job.has_succeeded();
        self.dependents.retain(|dependent| {
            let dependent = self.jobs.get_mut(dependent);
            let Some(dependent) = dependent.filter(|dependent| !dependent.has_ended()) else {
                return false;
            };
            if let Some(condition) = dependent.queue.pending.get(name).copied() {
                let queue = &mut Arc::make_mut(dependent).queue;
                if condition.is_met(has_succeeded) {
                    queue.pending.remove(name);
                } else {
                    queue.failed_dependency.get_or_insert_with(|| name.clone());
                }
            }
            !dependent.queue.pending.is_empty()
        });
    }
}

impl Job {
    pub(super) fn update(&mut self, update: JobUpdate) {
        let spec = &mut self.spec.queue;
        spec.priority = update.priority.unwrap_or(spec.priority);
        spec.time_limit_ms = update.time_limit_ms.or(spec.time_limit_ms);
        self.queue.is_held = update.is_held.unwrap_or(self.queue.is_held);
    }

    /// Returns a suspended job to the queue. It keeps its submission time and its secrets.
    pub(super) fn requeue(&mut self, stamp_ms: u64) {
        // A new history invalidates any steps applied after the last checkpoint.
        self.history = self.history.next();
        self.phase = Phase::Queued;
        self.release_devices(stamp_ms);
    }

    /// Drops the job's processes, and stops the clock of its time limit.
    pub(super) fn release_devices(&mut self, stamp_ms: u64) {
        self.world = None;
        self.standbys.clear();
        self.queue.earlier_run_ms = self.queue.run_ms(stamp_ms);
        self.queue.running_since_ms = None;
        self.queue.idle_since_ms = None;
        self.queue.stopping_since_ms = None;
    }
}

fn stale(name: JobName, command: &'static str, actual: Generation, job: &Job) -> Refusal {
    Refusal::Stale {
        job: name,
        command,
        actual,
        current: job.generation,
    }
}
