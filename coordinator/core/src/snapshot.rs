//! Snapshots of the replicated state at a log entry, and their encoding. A snapshot is written to
//! disk and sent to replicas that lag too far to catch up from the log. In memory, a snapshot
//! shares unchanged data with the coordinator instead of copying it.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::access::Access;
use muster_cluster::command::ResolveJob;
use muster_cluster::ids::{FolderId, JobName};
use muster_cluster::job::queue::QueueSpec;
use muster_cluster::state::{ClusterState, Job, JobFiles};
use muster_consensus::{ReplicaId, SnapshotMeta};
use muster_proto::{convert, v1};

use crate::archive::{Archive, job_to_proto};
use crate::job_key::{JobKey, RemovedJobs, derived_job_id};
use crate::job_progress::JobProgress;
use crate::members::Members;
use crate::removed_failures::RemovedFailures;

const AUDIT_RECORDS_PER_PART: usize = 1_000;

/// The replicated state after a given log entry.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(crate) cluster_id: [u8; 16],
    pub(crate) members: Members,
    /// The cluster state, excluding ended jobs.
    pub(crate) state: ClusterState,
    pub(crate) archive: Archive,
    pub(crate) progress: BTreeMap<JobName, Arc<JobProgress>>,
    /// The size of the file that the snapshot was read from, or 0 if it was taken from a running
    /// coordinator.
    pub(crate) num_bytes: u64,
}

/// A snapshot and its position in the log.
#[derive(Clone, Debug)]
pub struct SnapshotWithMeta {
    /// The last entry that the snapshot covers.
    pub snapshot_meta: SnapshotMeta,
    /// The state after that entry.
    pub snapshot: Snapshot,
}

impl Snapshot {
    /// Encodes the snapshot as the contents of a file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.parts().flatten().collect()
    }

    /// Encodes the snapshot lazily in chunks, so that the whole file does not have to be in memory.
    pub fn parts(&self) -> impl Iterator<Item = Vec<u8>> {
        let header = std::iter::once_with(|| self.header());
        let open_jobs = self.state.jobs.iter().map(|(name, job)| v1::Snapshot {
            jobs: vec![job_to_proto(
                name,
                job,
                self.progress.get(name).unwrap_or(&Arc::default()),
            )],
            ..v1::Snapshot::default()
        });
        let ended_jobs = self.archive.to_proto().map(|job| v1::Snapshot {
            ended: vec![job],
            ..v1::Snapshot::default()
        });
        let mut records = self.state.audit.after(0);
        let audit = std::iter::from_fn(move || {
            let audit: Vec<_> = records
                .by_ref()
                .take(AUDIT_RECORDS_PER_PART)
                .map(Into::into)
                .collect();
            (!audit.is_empty()).then(|| v1::Snapshot {
                audit,
                ..v1::Snapshot::default()
            })
        });
        let parts = header.chain(open_jobs).chain(ended_jobs).chain(audit);
        parts.map(|part| convert::encode_snapshot(&part))
    }

    /// Returns the snapshot message without its jobs and its audit log.
    fn header(&self) -> v1::Snapshot {
        let nodes = self.state.nodes.iter();
        let responses = self.state.responses.iter();
        let draining = self.state.draining.iter();
        let uses_queue = self.state.policy.text.is_some()
            || self.archive.removal_round > 0
            || self.state.open_jobs().any(|(_, job)| {
                job.spec.queue != QueueSpec::default()
                    || job.queue.is_held
                    || job.queue.eviction.is_some()
            });
        let (cluster_id, cluster_id_with_queue) = if uses_queue {
            (Vec::new(), self.cluster_id.to_vec())
        } else {
            (self.cluster_id.to_vec(), Vec::new())
        };
        v1::Snapshot {
            cluster_id,
            cluster_id_with_queue,
            logged_cluster_id: self.state.cluster_id.map(Vec::from).unwrap_or_default(),
            stamp_ms: self.state.stamp_ms,
            clock_steps: convert::clock_steps_to_proto(&self.state.wall_clock.steps),
            has_regular_stamps: self.state.wall_clock.has_regular_stamps,
            members: self.members.to_proto(),
            newest_member: self.members.highest_id(),
            nodes: nodes
                .map(|(worker, node)| convert::register(worker, node))
                .collect(),
            draining: draining.map(ToString::to_string).collect(),
            drain_reasons: (self.state.drain_reasons.iter())
                .map(|(worker, reason)| (worker.to_string(), reason.clone()))
                .collect(),
            auto_drains: (self.state.auto_drains.iter())
                .map(|(worker, drain)| (worker.to_string(), drain.into()))
                .collect(),
            responses: responses
                .map(|(stamp_ms, request, response)| {
                    convert::response_to_proto(stamp_ms, request, response)
                })
                .collect(),
            jobs: Vec::new(),
            ended: Vec::new(),
            access: self.is_secure().then(|| self.state.access.as_ref().into()),
            audit: Vec::new(),
            removal_round: self.archive.removal_round,
            removed_failures: self.archive.removed_failures.to_proto(),
            deletions: (self
                .state
                .deletions
                .values()
                .map(|it| v1::JobFiles::from(&**it)))
            .collect(),
            policy: (self.state.policy.text.is_some()).then(|| self.state.policy.as_ref().into()),
            usage: convert::usage_to_proto(&self.state.usage),
            restored_ms: self.state.restored_ms,
        }
    }

    /// Decodes a snapshot file. The first release stored jobs as text, and `resolve_job` parses
    /// that text.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid snapshot.
    pub fn decode(bytes: &[u8], resolve_job: &ResolveJob) -> Result<Self, String> {
        let mut archive = Archive::default();
        let message = convert::decode_snapshot(bytes, |job| archive.insert_encoded(job));
        let snapshot = message.and_then(|message| Self::from_proto(message, archive, resolve_job));
        let snapshot = snapshot.map_err(|error| error.to_string())?;
        Ok(Self {
            num_bytes: bytes.len() as u64,
            ..snapshot
        })
    }

    fn from_proto(
        message: v1::Snapshot,
        mut archive: Archive,
        resolve_job: &ResolveJob,
    ) -> Result<Self, convert::BadMessage> {
        let mut state = ClusterState::default();
        let mut progress = BTreeMap::new();
        state.advance_clock(message.stamp_ms);
        state.wall_clock.steps = convert::clock_steps_from_proto(&message.clock_steps);
        state.wall_clock.has_regular_stamps = message.has_regular_stamps;
        archive.removal_round = message.removal_round;
        archive.removed_failures = RemovedFailures::from_proto(&message.removed_failures)?;
        state.cluster_id = message.logged_cluster_id.try_into().ok();
        state.restored_ms = message.restored_ms;
        for node in message.nodes {
            let worker = convert::worker_name(&node.worker)?;
            state.nodes.insert(worker, convert::node(node)?);
        }
        for worker in message.draining {
            state.draining.insert(convert::worker_name(&worker)?);
        }
        for (worker, reason) in message.drain_reasons {
            (state.drain_reasons).insert(convert::worker_name(&worker)?, reason);
        }
        for (worker, drain) in message.auto_drains {
            (state.auto_drains).insert(convert::worker_name(&worker)?, drain.into());
        }
        for files in message.deletions {
            let files = JobFiles::try_from(files)?;
            Arc::make_mut(&mut state.deletions).insert(files.key(), Arc::new(files));
        }
        for response in message.responses {
            let (stamp_ms, request, response) = convert::response_from_proto(response)?;
            state.responses.restore(stamp_ms, request, response);
        }
        state.access = Arc::new(message.access.unwrap_or_default().try_into()?);
        for record in message.audit {
            state.audit.push(record.try_into()?);
        }
        state.policy = Arc::new(message.policy.map(Into::into).unwrap_or_default());
        state.usage = convert::usage_from_proto(message.usage);
        for mut job in message.jobs {
            let job_progress = JobProgress::from_proto(job.progress.take().unwrap_or_default());
            let (name, job) =
                convert::job_from_snapshot(job, &|submission| resolve_job(submission, None))?;
            if job.has_ended() {
                // Builds that predate the archive listed all jobs here.
                archive.insert(name, &job, &job_progress);
                continue;
            }
            progress.insert(name.clone(), Arc::new(job_progress));
            state.restore_job(name, job);
        }
        let cluster_id = [message.cluster_id, message.cluster_id_with_queue]
            .concat()
            .try_into();
        Ok(Self {
            cluster_id: cluster_id.map_err(|_| convert::BadMessage::Missing("cluster id"))?,
            members: Members::from_proto(message.members, message.newest_member),
            state,
            archive,
            progress,
            num_bytes: 0,
        })
    }

    /// Returns this snapshot for a new Raft group with the given members. Jobs and workers are
    /// kept, and the members are recorded as not yet connected.
    #[must_use]
    pub fn for_new_group(
        mut self,
        cluster_id: [u8; 16],
        addresses: &BTreeMap<ReplicaId, String>,
        wall_ms: u64,
    ) -> Self {
        self.state.restored_ms = Some(wall_ms);
        self.state.access = Arc::new(self.state.access.for_new_group());
        self.state.mark_restored(self.cluster_id);
        Self {
            cluster_id,
            members: Members::from_addresses(addresses),
            ..self
        }
    }

    /// Returns the names of the jobs that have not ended.
    pub fn open_jobs(&self) -> impl Iterator<Item = &JobName> {
        self.state.open_jobs().map(|(name, _)| name)
    }

    /// Iterates over all jobs, each with the id of its current folder. Decoding the ended ones takes
    /// long, and skips those of incompatible versions.
    pub fn jobs(&self, resolve_job: &ResolveJob) -> impl Iterator<Item = (Arc<Job>, FolderId)> {
        let cluster_id = self.state.cluster_id.unwrap_or(self.cluster_id);
        self.event_bytes().filter_map(move |(key, _)| {
            let ended = || Some(self.archive.get(&key.name, resolve_job).ok()??.0);
            let job = self.state.jobs.get(&key.name).cloned().or_else(ended)?;
            let derived = || derived_job_id(&cluster_id, key.removal_round).into();
            let folder = job.ids.unwrap_or_else(derived).folder;
            Some((job, folder))
        })
    }

    /// Whether this is the state of a secure cluster.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        *self.state.access != Access::default()
    }

    /// Returns the size of each job's event file.
    pub fn event_bytes(&self) -> impl Iterator<Item = (JobKey, u64)> {
        let open_jobs = self.progress.iter().map(|(name, progress)| {
            let key = JobKey {
                name: name.clone(),
                removal_round: progress.removal_round,
            };
            (key, progress.num_bytes)
        });
        open_jobs.chain(self.archive.event_bytes())
    }

    /// Returns the jobs that retention had removed when this snapshot was taken.
    #[must_use]
    pub fn removed_jobs(&self) -> RemovedJobs {
        let removal_round = self.archive.removal_round;
        let keys = self.event_bytes().map(|(key, _)| key);
        let kept = keys.filter(|key| key.removal_round < removal_round);
        RemovedJobs {
            removal_round,
            kept: kept.collect(),
        }
    }

    /// Returns the group's members and their addresses as of this snapshot.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }
}
