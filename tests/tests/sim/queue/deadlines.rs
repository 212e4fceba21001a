//! The conditions that the queue must resolve within a deadline, once the faults have stopped.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::JobName;
use muster_cluster::state::Phase;

use super::audit::{Audit, Check};
use super::coverage::Coverage;
use crate::net::{MS, SECOND, Time};

/// The longest minimum run time (2 s), the wait for more ranks (2 s), and time to start a job, to
/// finish a slow step and to write a checkpoint.
const DEADLINE: Time = 7 * SECOND;

/// The time for which the process of a device's previous job may still be exiting.
const EXIT_DEADLINE: Time = 1_500 * MS;

/// A condition that must not last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Overdue {
    /// The first waiting job of a team fits in the team's unused quota.
    WaitsWithinQuota(JobName),
    /// The team with this index holds more devices than its cap.
    AboveCap(usize),
    RunsWhileHeld(JobName),
    RunsAfterTimeLimit(JobName),
    WaitsForFailedDependency(JobName),
    /// This host runs more processes than it has devices.
    Oversubscribed(u32),
}

/// The current conditions, each with the time at which it began.
#[derive(Debug, Default)]
pub(super) struct Deadlines(BTreeMap<Overdue, Time>);

impl Deadlines {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Replaces the current conditions, and checks how long each has lasted.
    pub(super) fn update(
        &mut self,
        current: BTreeSet<Overdue>,
        now: Time,
        coverage: &mut Coverage,
    ) -> Check {
        self.0.retain(|condition, _| current.contains(condition));
        for condition in current {
            let duration = now - *self.0.entry(condition.clone()).or_insert(now);
            if let Overdue::WaitsWithinQuota(_) = condition {
                coverage.longest_guaranteed_wait = coverage.longest_guaranteed_wait.max(duration);
            }
            let deadline = match condition {
                Overdue::Oversubscribed(_) => EXIT_DEADLINE,
                _ => DEADLINE,
            };
            if duration > deadline {
                return Err(format!("{condition:?} has lasted {} ms", duration / MS));
            }
        }
        Ok(())
    }
}

/// Returns the conditions of the jobs and teams at the wall-clock time `now_ms`.
pub(super) fn conditions(audit: &Audit, now_ms: u64) -> BTreeSet<Overdue> {
    let guaranteed = audit.guaranteed_jobs().into_iter();
    let mut conditions: BTreeSet<Overdue> = guaranteed.map(Overdue::WaitsWithinQuota).collect();
    for (index, team) in audit.policy().teams.iter().enumerate() {
        if audit.num_held_by(index) > team.cap {
            conditions.insert(Overdue::AboveCap(index));
        }
    }
    for (name, job) in &audit.state.jobs {
        let limit_ms = audit.scenario.job(name).time_limit_ms.unwrap_or(u64::MAX);
        if job.has_world() && job.queue.is_held {
            conditions.insert(Overdue::RunsWhileHeld(name.clone()));
        }
        if job.has_world() && audit.jobs[name].run_ms(now_ms) > limit_ms {
            conditions.insert(Overdue::RunsAfterTimeLimit(name.clone()));
        }
        if job.phase == Phase::Queued && audit.is_dependency_met(name) == Some(false) {
            conditions.insert(Overdue::WaitsForFailedDependency(name.clone()));
        }
    }
    conditions
}
