//! The input of a pass: the providers' machines, and the cluster's workers and jobs.

use std::collections::BTreeMap;

use crate::shape::{Needs, Shape};

/// The state of the providers and the cluster.
///
/// The lists must be read first. If a name is reused in between, a decision about the new worker
/// then destroys the old id, which is harmless. The opposite order would destroy the new machine.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The list of each pool's provider, by pool name. A pool whose `list` failed is absent.
    pub machines: BTreeMap<String, Vec<Machine>>,
    /// All registered workers, by name.
    pub workers: BTreeMap<String, Worker>,
    /// The open jobs, in queue order.
    pub demands: Vec<Demand>,
    /// The time since the leader has last read its log from a disk, which may have been rolled back
    /// or restored. `None` stands for never.
    pub restarted_ms_ago: Option<u64>,
}

/// A machine that a provider lists. Its worker has the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    pub name: String,
    /// The provider's id, which no later machine reuses.
    pub id: String,
    pub age_ms: u64,
}

/// A registered worker.
#[derive(Clone, Debug, Default)]
pub struct Worker {
    /// The time for which the current leader has missed the worker; `None` if it is online.
    pub offline_ms: Option<u64>,
    /// Whether a job has a process there.
    pub is_busy: bool,
    pub service: Service,
    pub free: Shape,
    pub files: Files,
}

/// Whether a worker takes new ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Service {
    #[default]
    Available,
    /// Its health check fails.
    Unhealthy,
    /// An operator or the leader has drained it.
    Drained,
    /// An autoscaler has drained it.
    Released,
}

/// The fate of the checkpoints and outputs on a worker, if its machine were destroyed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Files {
    /// The leader was not asked.
    #[default]
    Unknown,
    /// Nothing would be lost.
    Safe,
    /// Some would be lost, but a drain moves them.
    Movable,
    /// The described files would be lost, and cannot be moved.
    Stuck(String),
}

/// The ranks that a job has, and those that it would use.
#[derive(Clone, Debug)]
pub struct Demand {
    pub job: String,
    pub needs: Needs,
    pub min_ranks: u32,
    /// The total on unlimited machines; 0 if the job waits for something else.
    pub wanted_ranks: u32,
    pub placed_ranks: u32,
    /// The job grows in steps of this size, which is at least 1.
    pub group_size: u32,
}
