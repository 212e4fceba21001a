//! Work that waits for the log: the leader's own proposals, replies owed to clients, and
//! observations that are not committed yet. All of it is discarded when the leader steps down.

use std::collections::{BTreeSet, VecDeque};

use muster_cluster::ids::JobName;
use muster_consensus::ReplicaId;
use muster_proto::v1;
use v1::observation::What as Seen;

use super::io::ReplyTo;
use crate::links::Session;

/// The maximum number of observations in one log entry.
const MAX_BATCH: usize = 1024;
/// The maximum size of the observations in one entry, well below the consensus proposal limit.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The purpose of a proposal that the leader initiates. At most one proposal per purpose is in
/// flight.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Duty {
    /// Apply a planner decision for this job.
    Plan(JobName),
    /// Commit a checkpoint of this job whose files are all durable.
    Commit(JobName),
    /// Reject a damaged checkpoint of this job.
    Reject(JobName),
    /// End this job.
    End(JobName),
    /// Register the worker on this stream, or update its registration.
    Register(Session),
    /// Promote a member that has caught up to a voter.
    Promote,
    /// Record this member's address or disk, which differs from the one in the log.
    Seen(ReplicaId),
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
    pub(super) waiting: VecDeque<v1::Observation>,
    /// The ID and the observations of the proposal in flight.
    pub(super) proposed: Option<(u64, Vec<v1::Observation>)>,
}

impl PendingObservations {
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Requeues the observations of a dropped proposal.
    pub(super) fn dropped(&mut self, proposal: u64) {
        let is_match = |(known, _): &mut (u64, _)| *known == proposal;
        if let Some((_, batch)) = self.proposed.take_if(is_match) {
            for observation in batch.into_iter().rev() {
                self.waiting.push_front(observation);
            }
        }
    }

    pub(super) fn applied(&mut self, proposal: u64) {
        self.proposed.take_if(|(known, _)| *known == proposal);
    }

    /// Returns the jobs that have pending observations. Step and evaluation records count only if
    /// `with_steps` is set.
    pub(super) fn jobs(&self, with_steps: bool) -> BTreeSet<&str> {
        let proposed = self.proposed.iter().flat_map(|(_, batch)| batch);
        let all = self.waiting.iter().chain(proposed);
        all.filter_map(|observation| match observation.what.as_ref()? {
            Seen::Record(record) if with_steps => job_of(record.key.as_ref()),
            Seen::Record(_) => None,
            Seen::Runs(runs) => job_of(runs.key.as_ref()),
            Seen::Lost(lost) => job_of(lost.key.as_ref()),
            Seen::Arranged(arranged) => job_of(arranged.key.as_ref()),
            Seen::Unwritten(unwritten) => job_of(unwritten.key.as_ref()),
        })
        .collect()
    }

    /// Dequeues as many observations as fit in one entry.
    pub(super) fn batch(&mut self) -> Vec<v1::Observation> {
        let mut num_bytes = 0;
        let sizes = self.waiting.iter().map(v1::Observation::num_bytes);
        let fits = sizes.take(MAX_BATCH).take_while(|size| {
            num_bytes += size;
            num_bytes <= MAX_BATCH_BYTES
        });
        let num = fits.count();
        self.waiting.drain(..num).collect()
    }

    pub(super) fn push(&mut self, what: Seen) {
        let observation = v1::Observation { what: Some(what) };
        // The log cannot accept a record this large, and a well-behaved rank never sends one.
        if observation.num_bytes() <= MAX_BATCH_BYTES {
            self.waiting.push_back(observation);
        }
    }
}

fn job_of(key: Option<&v1::RankKey>) -> Option<&str> {
    key.map(|key| key.job.as_str())
}
