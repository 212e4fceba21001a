//! Work that waits for the log: the leader's own proposals, replies owed to clients, and
//! observations that are not committed yet. All of it is discarded when the leader steps down.

use std::collections::{BTreeSet, VecDeque};

use muster_cluster::ids::JobName;
use muster_consensus::ReplicaId;
use muster_proto::v1;
use v1::observation::What as Seen;

use super::io::ReplyTo;
use crate::links::Session;

/// The most observations in one entry of the log.
const MAX_BATCH: usize = 1024;
/// The most bytes of observations in one entry, far below the limit of consensus on a proposal.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The purpose of a proposal that the leader makes by itself. For each purpose only one is on its
/// way through the log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Duty {
    /// A decision of the planner about this job.
    Plan(JobName),
    /// A checkpoint of this job has all its files.
    Commit(JobName),
    /// A checkpoint of this job is damaged.
    Reject(JobName),
    /// This job is over.
    End(JobName),
    /// The worker of this stream is not registered, or not as it is now.
    Register(Session),
    /// A member of the group has caught up, and is to vote.
    Promote,
    /// This member's address or disk is not as the log has it.
    Seen(ReplicaId),
}

/// A client that waits for a proposal or a read.
#[derive(Clone, Debug)]
pub(super) enum PendingReply {
    /// For a command to be applied.
    Command(ReplyTo),
    /// To read the present state.
    Read(ReplyTo),
    /// For a change of the group.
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

/// The observations that are not in the log yet.
#[derive(Debug, Default)]
pub(super) struct PendingObservations {
    pub(super) waiting: VecDeque<v1::Observation>,
    /// The number of the proposal that is not applied yet, and its observations.
    pub(super) proposed: Option<(u64, Vec<v1::Observation>)>,
}

impl PendingObservations {
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// A proposal will not be applied: its observations are to be proposed again.
    pub(super) fn dropped(&mut self, proposal: u64) {
        let is_it = |(known, _): &mut (u64, _)| *known == proposal;
        if let Some((_, batch)) = self.proposed.take_if(is_it) {
            for observation in batch.into_iter().rev() {
                self.waiting.push_front(observation);
            }
        }
    }

    pub(super) fn applied(&mut self, proposal: u64) {
        self.proposed.take_if(|(known, _)| *known == proposal);
    }

    /// The jobs with an observation that is not in the log yet. Records of steps and evaluations
    /// count only `with_steps`.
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

    /// Takes out as many observations as one entry holds.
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
        // None of our ranks sends such a long record, and the log could not take it.
        if observation.num_bytes() <= MAX_BATCH_BYTES {
            self.waiting.push_back(observation);
        }
    }
}

fn job_of(key: Option<&v1::RankKey>) -> Option<&str> {
    key.map(|key| key.job.as_str())
}
