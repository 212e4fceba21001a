//! [`Replicated`]: everything that is derived from the Raft log.
//!
//! `commands`, `records` and `removals` apply log entries, and publish the `job_events`. The other
//! modules only read.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use muster_cluster::command::ResolveJob;
use muster_cluster::ids::{JobName, StorageIds};
use muster_cluster::pools;
use muster_cluster::state::{ClusterState, Job};
use muster_proto::v1;

use crate::archive::{Archive, JobAndProgress};
use crate::job_changes::JobChanges;
use crate::job_key::{JobKey, derived_job_id};
use crate::job_progress::JobProgress;
use crate::members::Members;
use crate::snapshot::Snapshot;
use crate::tokens::trace_id;

pub(crate) mod checkpoints;
pub(crate) mod commands;
pub(crate) mod job_events;
mod job_list;
mod names;
pub(crate) mod records;
mod removals;
pub(crate) mod submissions;

pub use job_list::{JobQuery, JobSelection};

/// The state that the applied log entries have produced. Nothing else changes it.
pub struct Replicated {
    /// The cluster state, excluding ended jobs.
    pub(crate) state: ClusterState,
    pub(crate) archive: Archive,
    pub(crate) progress: BTreeMap<JobName, Arc<JobProgress>>,
    pub(crate) members: Members,
    pub(crate) changes: JobChanges,
    /// The cluster's ID, unless the log has one.
    group_id: [u8; 16],
    /// The checkpoint folder for jobs that do not specify one.
    pub(crate) default_checkpoints: String,
    resolve_job: ResolveJob,
}

impl fmt::Debug for Replicated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The function does not implement `Debug`.
        self.snapshot().fmt(f)
    }
}

impl Replicated {
    pub(crate) fn new(
        snapshot: Snapshot,
        default_checkpoints: String,
        resolve_job: ResolveJob,
    ) -> Self {
        Self {
            state: snapshot.state,
            archive: snapshot.archive,
            progress: snapshot.progress,
            members: snapshot.members,
            changes: JobChanges::default(),
            group_id: snapshot.cluster_id,
            default_checkpoints,
            resolve_job,
        }
    }

    /// Replaces the state with a snapshot from another member.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        self.state = snapshot.state;
        self.archive = snapshot.archive;
        self.progress = snapshot.progress;
        self.members = snapshot.members;
        self.changes.record_all();
    }

    /// Returns a snapshot of the state applied so far.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            cluster_id: self.group_id,
            members: self.members.clone(),
            state: self.state.clone(),
            archive: self.archive.clone(),
            progress: self.progress.clone(),
            num_bytes: 0,
        }
    }

    /// Returns the job with this name, whether it is open or has ended.
    #[must_use]
    pub fn job(&self, name: &JobName) -> Option<Arc<Job>> {
        self.job_and_progress(name).map(|(job, _)| job)
    }

    pub(crate) fn job_and_progress(&self, name: &JobName) -> Option<JobAndProgress> {
        match self.state.jobs.get(name) {
            Some(job) => {
                let progress = self.progress.get(name).cloned();
                Some((Arc::clone(job), progress.unwrap_or_default()))
            }
            // An undecodable job is fatal only when a log entry refers to it.
            None => self.archive.get(name, &self.resolve_job).ok().flatten(),
        }
    }

    /// Returns the names of all jobs, sorted.
    #[must_use]
    pub fn job_names(&self) -> BTreeSet<&JobName> {
        self.state.jobs.keys().chain(self.archive.names()).collect()
    }

    /// Returns the progress of an open job.
    pub(crate) fn job_progress(&self, job: &JobName) -> Option<&JobProgress> {
        self.progress.get(job).map(Arc::as_ref)
    }

    /// Returns the key under which a job's files are stored, or `None` if no job has this name.
    #[must_use]
    pub fn job_key(&self, name: &JobName) -> Option<JobKey> {
        let open = self.job_progress(name).map(|open| open.removal_round);
        Some(JobKey {
            removal_round: open.or_else(|| self.archive.removal_round_of(name))?,
            name: name.clone(),
        })
    }

    /// Returns the number of lines that a job is known to have printed.
    #[must_use]
    pub fn num_output_lines(&self, key: &JobKey) -> u64 {
        let job = self.job_and_progress(&key.name);
        job.filter(|(_, progress)| progress.removal_round == key.removal_round)
            .map_or(0, |(_, progress)| progress.num_output_lines)
    }

    /// Returns the number of a job's events, and their size in bytes.
    #[must_use]
    pub fn events_end(&self, key: &JobKey) -> (u64, u64) {
        let job = self.job_and_progress(&key.name);
        job.filter(|(_, progress)| progress.removal_round == key.removal_round)
            .map_or_default(|(_, progress)| (progress.num_events, progress.num_bytes))
    }

    /// Returns the cluster's ID. It stays the same when a backup is restored.
    #[must_use]
    pub fn cluster_id(&self) -> [u8; 16] {
        self.state.cluster_id.unwrap_or(self.group_id)
    }

    /// Whether the cluster has no ID in its log, and has never had a worker or a job.
    pub(crate) fn is_unused(&self) -> bool {
        let mut job_names = self.state.jobs.keys().chain(self.archive.names());
        self.state.cluster_id.is_none()
            && self.state.nodes.is_empty()
            && self.archive.removal_round == 0
            && job_names.next().is_none()
    }

    /// Returns the part of the cluster's id that the names of its pools' machines have.
    #[must_use]
    pub fn cluster_tag(&self) -> String {
        pools::cluster_tag(&self.cluster_id())
    }

    /// Returns the registered workers that may vanish with their disks.
    #[must_use]
    pub fn temporary_workers(&self) -> BTreeSet<String> {
        let tag = self.cluster_tag();
        let nodes = self.state.nodes.iter();
        let nodes = nodes.filter(|(name, node)| pools::is_temporary(name.as_str(), node, &tag));
        nodes.map(|(name, _)| name.to_string()).collect()
    }

    /// Returns the IDs under which a job's work is stored.
    #[must_use]
    pub fn storage_ids(&self, job: &Job) -> StorageIds {
        let round = (self.job_key(&job.spec.name)).map_or(0, |key| key.removal_round);
        storage_ids(job, &self.cluster_id(), round)
    }

    /// Returns the trace ID of a job's latest submission, which is also sent to its ranks.
    #[must_use]
    pub fn job_trace_id(&self, job: &v1::JobView) -> Vec<u8> {
        // The view has the wall-clock time of the submission, not its timestamp.
        let stored = JobName::new(&job.job).ok().and_then(|name| self.job(&name));
        let submitted_ms = stored.map_or(job.submitted_ms, |job| job.submitted_ms);
        trace_id(&self.cluster_id(), &job.job, submitted_ms)
    }
}

/// Returns the IDs of a job that was created in the given removal round.
pub(crate) fn storage_ids(job: &Job, cluster_id: &[u8; 16], removal_round: u64) -> StorageIds {
    (job.ids).unwrap_or_else(|| derived_job_id(cluster_id, removal_round).into())
}
