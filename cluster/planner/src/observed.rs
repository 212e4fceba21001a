//! The leader's observations of workers and worlds (the process groups of jobs). They are the part
//! of the planner's input that is not replicated.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::{Incarnation, JobName, RankId, WorkerName};

use super::observed_world::ObservedWorld;

/// The leader's observations. Raft does not replicate them, so every new leader rebuilds them.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The workers that have an open stream to the leader, each with its incarnation (a number that
    /// increases each time the daemon restarts).
    pub connected: BTreeMap<WorkerName, Incarnation>,
    /// The workers without an open stream, with the time at which the leader lost contact.
    pub silent_since_ms: BTreeMap<WorkerName, u64>,
    /// The workers that get no new processes, because they are waiting for their ranks to leave,
    /// are registering again, are suspected of failing every job, or are over their pool's budget.
    pub leaving: BTreeSet<WorkerName>,
    /// The workers that have announced their shutdown, as after a spot notice.
    pub shutting_down: BTreeSet<WorkerName>,
    /// The ranks of each job's world that have left because their workers were shut down.
    pub stopped_ranks: BTreeMap<JobName, BTreeSet<RankId>>,
    /// The workers of the pools that have used their daily budget.
    pub over_budget: BTreeSet<WorkerName>,
    /// The workers whose health check has failed. They get no new processes.
    pub unhealthy: BTreeSet<WorkerName>,
    /// The workers that wait for the result of a health check. They get no new processes either,
    /// but still count as capacity.
    pub checking: BTreeSet<WorkerName>,
    /// The workers on which the last job has failed, each with the log timestamp of that failure.
    pub last_failure_ms: BTreeMap<WorkerName, u64>,
    /// The observations of each job's newest world.
    pub worlds: BTreeMap<JobName, ObservedWorld>,
    /// The current log timestamp, for time limits and usage.
    pub wall_ms: u64,
}
