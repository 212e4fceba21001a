//! Work that is waiting for the Raft log: the leader's own proposals, pending replies to clients,
//! and uncommitted observations. An observation is a fact that the leader learned about a rank,
//! such as a completed step or a failure. All pending work is discarded when the leader steps down.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use muster_cluster::command::StampedCommand;
use muster_cluster::ids::JobName;
use muster_consensus::ReplicaId;
use muster_proto::v1;
use v1::observation::Kind as ObservationKind;

use super::io::ReplyTo;
use crate::links::Session;

/// The maximum number of observations in one log entry.
const MAX_BATCH_LEN: usize = 1024;
/// The maximum size of the observations in one entry, well below the consensus proposal limit.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The purpose of a proposal that the leader initiates. At most one proposal per purpose is in
/// flight.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProposalKind {
    /// Apply a planner decision for this job.
    Plan(JobName),
    /// Commit a checkpoint of this job whose files are all durable.
    Commit(JobName),
    /// Reject a damaged checkpoint of this job.
    Reject(JobName),
    /// Bring this job's record up to date with its stored work.
    Recover(JobName),
    /// Give the cluster its ID.
    Identify,
    /// Stop or restart the clock of this job's time limit.
    SetIdle(JobName),
    /// End this job.
    Finish(JobName),
    /// Register the worker on this stream, or update its registration.
    Register(Session),
    /// Drain a worker on which jobs keep failing, or lift such a drain.
    AutoDrain,
    /// Record a jump of the wall clock.
    SetClock,
    /// Write a timestamp to an idle log.
    Stamp,
    /// Promote a caught-up learner to voter.
    Promote,
    /// Update the address or disk ID that the log records for this member.
    RecordMember(ReplicaId),
}

/// A client waiting for a proposal or a read.
#[derive(Clone, Debug)]
pub(super) enum PendingReply {
    /// Waiting for a command to be applied.
    Command(ReplyTo),
    /// Waiting to read the current state.
    Read(ReplyTo),
    /// Waiting for a membership change.
    Change(ReplyTo),
}

impl PendingReply {
    pub(super) fn reply_to(&self) -> ReplyTo {
        match self {
            PendingReply::Command(reply_to)
            | PendingReply::Read(reply_to)
            | PendingReply::Change(reply_to) => *reply_to,
        }
    }
}

/// Observations that are not in the log yet.
#[derive(Debug, Default)]
pub(super) struct PendingObservations {
    pub(super) queue: VecDeque<v1::Observation>,
    /// The ID and the observations of the proposal in flight.
    pub(super) proposed: Option<(u64, Vec<v1::Observation>)>,
}

impl PendingObservations {
    /// Requeues the observations of a dropped proposal.
    pub(super) fn requeue(&mut self, proposal: u64) {
        let has_id = |(id, _): &mut (u64, _)| *id == proposal;
        if let Some((_, batch)) = self.proposed.take_if(has_id) {
            for observation in batch.into_iter().rev() {
                self.queue.push_front(observation);
            }
        }
    }

    pub(super) fn mark_applied(&mut self, proposal: u64) {
        self.proposed.take_if(|(id, _)| *id == proposal);
    }

    /// Returns the jobs that have pending observations. Step and evaluation records count only if
    /// `with_steps` is set.
    pub(super) fn jobs(&self, with_steps: bool) -> BTreeSet<&str> {
        let proposed = self.proposed.iter().flat_map(|(_, batch)| batch);
        let observations = self.queue.iter().chain(proposed);
        observations
            .filter_map(|observation| match observation.kind.as_ref()? {
                ObservationKind::Record(record) if with_steps => job_name(record.key.as_ref()),
                ObservationKind::Record(_) | ObservationKind::Output(_) => None,
                ObservationKind::Running(running) => job_name(running.key.as_ref()),
                ObservationKind::Lost(lost) => job_name(lost.key.as_ref()),
                ObservationKind::Arrangement(arrangement) => job_name(arrangement.key.as_ref()),
                ObservationKind::Stalled(stalled) => job_name(stalled.key.as_ref()),
                ObservationKind::WriteFailure(write_failure) => {
                    job_name(write_failure.key.as_ref())
                }
            })
            .collect()
    }

    /// Dequeues as many observations as fit in one entry.
    pub(super) fn take_batch(&mut self) -> Vec<v1::Observation> {
        let mut num_bytes = 0;
        let sizes = self.queue.iter().map(v1::Observation::num_bytes);
        let fitting_sizes = sizes.take(MAX_BATCH_LEN).take_while(|size| {
            num_bytes += size;
            num_bytes <= MAX_BATCH_BYTES
        });
        let count = fitting_sizes.count();
        self.queue.drain(..count).collect()
    }

    pub(super) fn push(&mut self, payload: ObservationKind) {
        let observation = v1::Observation {
            kind: Some(payload),
        };
        // The log cannot accept a record this large, and a well-behaved rank never sends one.
        if observation.num_bytes() <= MAX_BATCH_BYTES {
            self.queue.push_back(observation);
        }
    }
}

fn job_name(key: Option<&v1::RankKey>) -> Option<&str> {
    key.map(|key| key.job.as_str())
}

/// The commands of clients on their way to the log. Each has a proposal ID, and an entry is proposed
/// under that of its first command.
#[derive(Debug, Default)]
pub(super) struct CommandBatches {
    pub(super) queued: Vec<(u64, StampedCommand)>,
    /// The IDs of all commands of each entry in flight that has more than one.
    pub(super) proposed: BTreeMap<u64, Vec<u64>>,
}

impl CommandBatches {
    /// Returns the IDs of the commands of an entry that was applied or dropped.
    pub(super) fn complete(&mut self, proposal: u64) -> Vec<u64> {
        self.proposed
            .remove(&proposal)
            .unwrap_or_else(|| vec![proposal])
    }
}
