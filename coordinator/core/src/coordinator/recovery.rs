//! The ids of the cluster and its jobs, and the leader's response to signs that its log is older
//! than the work that was done: after a backup was restored, or a disk rolled back. See ADR 42.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_cluster::command::{Command, FoundCheckpoints, RecoveryCommand};
use muster_cluster::ids::{JobName, RankId, StorageIds};
use muster_cluster::state::Job;
use muster_proto::v1;

use super::{Coordinator, Output, ProposalKind};
use crate::job_key::derived_job_id;
use crate::ranks::WorldTracker;

impl Coordinator {
    /// Returns the cluster's ID. It stays the same when a backup is restored.
    #[must_use]
    pub fn cluster_id(&self) -> [u8; 16] {
        self.state.cluster_id.unwrap_or(self.options.cluster_id)
    }

    /// Returns the IDs under which a job's work is stored.
    #[must_use]
    pub fn storage_ids(&self, job: &Job) -> StorageIds {
        let round = (self.job_key(&job.spec.name)).map_or(0, |key| key.removal_round);
        storage_ids(job, &self.cluster_id(), round)
    }

    /// Stores the derived IDs of an earlier build's job, before a command that compares them.
    pub(super) fn pin_ids(&mut self, name: &JobName) {
        let job = self.state.jobs.get(name).filter(|job| job.ids.is_none());
        if let Some(ids) = job.map(|job| self.storage_ids(job))
            && let Some(job) = self.state.jobs.get_mut(name)
        {
            Arc::make_mut(job).ids = Some(ids);
        }
    }

    /// Gives a new cluster a random ID: that of this member's disk. An existing cluster keeps its
    /// derived ID, which its jobs' folders are named after.
    pub(super) fn identify_cluster(&mut self, outputs: &mut Vec<Output>) {
        if self.needs_random_id() {
            let command = RecoveryCommand::IdentifyCluster(self.options.store_id);
            self.propose_once(ProposalKind::Identify, Command::Recovery(command), outputs);
        }
    }

    /// Whether [`Self::cluster_id`] is about to change.
    #[must_use]
    pub fn is_id_pending(&self) -> bool {
        self.needs_random_id() || self.leader.in_flight.contains_key(&ProposalKind::Identify)
    }

    fn needs_random_id(&self) -> bool {
        let mut job_names = self.state.jobs.keys().chain(self.archive.names());
        self.options.is_id_derived
            && self.state.cluster_id.is_none()
            && self.state.nodes.is_empty()
            && self.archive.removal_round == 0
            && job_names.next().is_none()
    }

    /// Whether `found` has newer checkpoints of this job, whose commits the log has lost.
    #[must_use]
    pub fn has_lost(&self, job: &Job, found: &FoundCheckpoints) -> bool {
        let job = Job {
            ids: Some(self.storage_ids(job)),
            ..job.clone()
        };
        job.is_behind(found) && !self.has_committed(&job.spec.name, found)
    }

    /// Whether a job has committed or adopted the newest of these checkpoints, even if it has
    /// rejected it since.
    pub(super) fn has_committed(&self, name: &JobName, found: &FoundCheckpoints) -> bool {
        found.manifests.last().is_some_and(|newest| {
            let commits = self.commits(name, &BTreeSet::from([newest.step]));
            commits.has_seen(newest.step, &newest.hash())
        })
    }

    /// Handles the checkpoints that a starting rank has found in its job's folder.
    pub(super) fn on_newer_checkpoints(&mut self, name: &JobName, found: FoundCheckpoints) {
        if self.has_lost(&self.state.jobs[name], &found) {
            let tracker = self.tracker_mut(name);
            tracker.lost_checkpoints = Some(Box::new(found));
            tracker.is_outdated = true;
        }
    }

    /// Checks a running process of the job's world for signs of orders that the log has lost: it is
    /// in a later world, or it has been started for the second time.
    pub(super) fn check_for_lost_orders(
        &mut self,
        name: &JobName,
        rank: RankId,
        key: &v1::RankKey,
        pid: u32,
    ) {
        let job = &self.state.jobs[name];
        let has_new_processes = job.world.as_ref().is_some_and(|it| it.recovery.is_none());
        let is_started_again = has_new_processes
            && pid != 0
            && (self.job_progress(name)).is_some_and(|it| it.has_other_process(rank.0, pid));
        if key.generation > job.generation.0 || is_started_again {
            self.tracker_mut(name).is_outdated = true;
        }
    }
}

/// Returns the IDs of a job that was created in the given removal round.
pub(super) fn storage_ids(job: &Job, cluster_id: &[u8; 16], removal_round: u64) -> StorageIds {
    (job.ids).unwrap_or_else(|| derived_job_id(cluster_id, removal_round).into())
}

/// Returns the command that a world needs before any other, because it is based on lost records.
pub(super) fn recovery_command(job: &Job, tracker: &WorldTracker) -> Option<Command> {
    let name = job.spec.name.clone();
    let is_missing = |found: &&FoundCheckpoints| {
        (found.manifests.last()).is_some_and(|newest| newest.step > job.committed_step())
            // After a rewind, the newer checkpoints may be of earlier steps.
            || job.is_behind(found)
    };
    let command = match tracker.lost_checkpoints.as_deref().filter(is_missing) {
        Some(found) => {
            let mut found = Box::new(found.clone());
            found.settings.restore_arguments(job.spec.table());
            RecoveryCommand::AdoptCheckpoints { job: name, found }
        }
        None if tracker.is_outdated => RecoveryCommand::Restart {
            job: name,
            generation: job.generation,
        },
        None => return None,
    };
    Some(Command::Recovery(command))
}
