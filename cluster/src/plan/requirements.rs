//! The properties of a job that decide which devices it can use. Jobs with equal requirements share
//! one search, so that a long queue does not cost one pass over the workers per job.

use std::collections::{BTreeMap, BTreeSet};

use super::devices::Kind;
use crate::device::{DeviceSpec, NumericsClass};
use crate::ids::WorkerName;
use crate::job::queue::Labels;
use crate::state::{ClusterState, Job};

/// Everything that decides whether a job can use a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Requirements<'a> {
    kind: Kind<'a>,
    /// The job's owner, if some worker accepts only that user.
    owner: Option<&'a str>,
    labels: &'a Labels,
    excluded_workers: &'a BTreeMap<WorkerName, String>,
}

/// Everything that decides whether a queued job can be placed, and on which kind of device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Demand<'a> {
    num_ranks: (u32, u32),
    accepts_any_kind: bool,
    requirements: Requirements<'a>,
    last_class: Option<&'a NumericsClass>,
}

/// Computes the requirements of jobs in one cluster.
#[derive(Debug)]
pub(super) struct Classifier<'a> {
    /// The users who have a worker that accepts only their jobs.
    only_owners: BTreeSet<&'a str>,
}

impl<'a> Classifier<'a> {
    pub(super) fn new(state: &'a ClusterState) -> Self {
        let nodes = state.nodes.values();
        let only_owners = nodes.filter_map(|node| node.only_owner.as_deref());
        Self {
            only_owners: only_owners.collect(),
        }
    }

    pub(super) fn requirements(&self, job: &'a Job, kind: Kind<'a>) -> Requirements<'a> {
        Requirements {
            kind,
            owner: self.only_owners.get(job.spec.owner.as_str()).copied(),
            labels: &job.spec.queue.labels,
            excluded_workers: &job.excluded_workers,
        }
    }

    pub(super) fn demand(&self, job: &'a Job) -> Demand<'a> {
        let workers = job.spec.workers;
        let kind = match workers.device {
            DeviceSpec::Cpu => Kind::Slots,
            DeviceSpec::Cuda(_) | DeviceSpec::Auto => Kind::gpus_for(&job.spec),
        };
        Demand {
            num_ranks: (workers.min, workers.max),
            accepts_any_kind: workers.device == DeviceSpec::Auto,
            requirements: self.requirements(job, kind),
            last_class: job.class_of_checkpoint(),
        }
    }
}
