//! The queue's decision about one job.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::{JobName, ProcessId};
use muster_cluster::state::{Eviction, Job};

/// The queue's decision about one job.
#[derive(Debug)]
pub struct Decision<'a> {
    pub name: &'a JobName,
    /// The job's state.
    pub job: &'a Job,
    pub(crate) turn: Turn,
    pub(super) has_world: bool,
    pub action: Action,
    /// The job's place in the queue, for users.
    pub status: QueueStatus,
}

impl Decision<'_> {
    pub(crate) fn allotment(&self) -> Option<&Allotment> {
        match &self.action {
            Action::Allot(allotment) => Some(allotment),
            _ => None,
        }
    }
}

/// The order in which jobs get devices, from the smallest. Fields are compared in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn {
    /// For a queued job, its [`QueueStatus::position`], if the queue has allotted the devices.
    pub(super) position: Option<Option<u32>>,
    /// The job's index when all are ordered by priority, submission time and name.
    pub(super) precedence: u32,
}

/// An action of the queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The queue sets no limit. The job may still have to wait for suitable devices.
    Unrestricted,
    /// The job starts or continues with a number of devices.
    Allot(Box<Allotment>),
    /// The job stays in the queue, for this reason.
    Wait(String),
    /// The job stops after a checkpoint.
    Evict(Eviction),
    /// The job can never start, for this reason.
    Cancel(String),
}

/// The devices that a job may use now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allotment {
    /// The maximum number of processes, including hot spares.
    pub limit: u32,
    /// The processes whose devices the job must release.
    pub leaving: BTreeSet<ProcessId>,
    /// The reason for releasing them, as a clause such as "for job x, which has a higher priority".
    /// Empty if there are none.
    pub cause: String,
    /// Whether the job's remaining ranks use up the limit, so that it starts no process.
    pub(crate) is_full: bool,
    /// The groups of the free devices that the job may add, in ascending order.
    pub(crate) groups: Vec<usize>,
    /// The number of devices that it may add from those groups whose worker other jobs need too.
    pub(crate) group_limits: BTreeMap<usize, u32>,
}

/// A job's place in the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueStatus {
    /// The position among the jobs that wait only for devices, starting at 1.
    pub position: Option<u32>,
    /// The expected start as a log timestamp, if it can be predicted.
    pub estimated_start_ms: Option<u64>,
    /// The job's number of ranks and the reason for it, if the queue holds it below `workers.max`.
    pub limit: Option<(u32, String)>,
}
