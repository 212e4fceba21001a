//! The properties of a job that decide which devices it can use. Jobs with equal requirements share
//! one search, so that a long queue does not cost one pass over the workers per job.

use std::collections::BTreeMap;

use muster_cluster::device::{DeviceSpec, NumericsClass};
use muster_cluster::ids::WorkerName;
use muster_cluster::job::Resources;
use muster_cluster::job::queue::Labels;
use muster_cluster::state::Job;

use super::devices::Kind;
use super::workers::Workers;

/// Everything that decides whether a job can use a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Requirements<'a> {
    kind: Kind<'a>,
    /// The job's owner, if some worker accepts only that user.
    owner: Option<&'a str>,
    // These are `None` if empty, which is faster to compare.
    labels: Option<&'a Labels>,
    resources: Option<&'a Resources>,
    excluded_workers: Option<&'a BTreeMap<WorkerName, String>>,
}

/// Everything that decides whether a queued job can be placed, and on which kind of device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Demand<'a> {
    num_ranks: (u32, u32),
    accepts_any_kind: bool,
    requirements: Requirements<'a>,
    last_class: Option<&'a NumericsClass>,
}

impl<'a> Requirements<'a> {
    pub(super) fn new(job: &'a Job, kind: Kind<'a>, workers: &Workers<'a>) -> Self {
        Self {
            kind,
            owner: workers.only_owners.get(job.spec.owner.as_str()).copied(),
            labels: Some(&job.spec.queue.labels).filter(|labels| !labels.is_empty()),
            resources: Some(job.spec.resources()).filter(|resources| !resources.is_empty()),
            excluded_workers: Some(&job.excluded_workers).filter(|workers| !workers.is_empty()),
        }
    }
}

impl<'a> Demand<'a> {
    pub(super) fn new(job: &'a Job, workers: &Workers<'a>) -> Self {
        let spec = job.spec.workers;
        let kind = match spec.device {
            DeviceSpec::Cpu => Kind::Slots,
            DeviceSpec::Cuda(_) | DeviceSpec::Auto => Kind::gpus_for(&job.spec),
        };
        Self {
            num_ranks: (spec.min, spec.max),
            accepts_any_kind: spec.device == DeviceSpec::Auto,
            requirements: Requirements::new(job, kind, workers),
            last_class: job.class_of_checkpoint(),
        }
    }
}
