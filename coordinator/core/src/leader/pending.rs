//! Work that is waiting for the Raft log: the leader's own proposals, the commands of clients, and
//! the replies to them. All of it is discarded when the leader steps down.

use std::collections::BTreeMap;

use muster_cluster::command::{Command, StampedCommand};
use muster_cluster::ids::JobName;
use muster_consensus::ReplicaId;

use crate::io::ReplyTo;
use crate::links::Session;

/// The purpose of a proposal that the leader initiates. At most one proposal per purpose is in
/// flight.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProposalKind {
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

/// A command that the leader initiates, and its purpose.
pub(crate) type Proposal = (ProposalKind, Command);

/// A client waiting for a proposal or a read.
#[derive(Clone, Debug)]
pub(crate) enum PendingReply {
    /// Waiting for a command to be applied.
    Command(ReplyTo),
    /// Waiting to read the current state.
    Read(ReplyTo),
    /// Waiting for a membership change.
    Change(ReplyTo),
}

impl PendingReply {
    pub(crate) fn reply_to(&self) -> ReplyTo {
        match self {
            PendingReply::Command(reply_to)
            | PendingReply::Read(reply_to)
            | PendingReply::Change(reply_to) => *reply_to,
        }
    }
}

/// The commands of clients on their way to the log. Each has a proposal ID, and an entry is proposed
/// under that of its first command.
#[derive(Debug, Default)]
pub(crate) struct CommandBatches {
    pub(crate) queued: Vec<(u64, StampedCommand)>,
    /// The IDs of all commands of each entry in flight that has more than one.
    pub(crate) proposed: BTreeMap<u64, Vec<u64>>,
}

impl CommandBatches {
    /// Returns the IDs of the commands of an entry that was applied or dropped.
    pub(crate) fn complete(&mut self, proposal: u64) -> Vec<u64> {
        self.proposed
            .remove(&proposal)
            .unwrap_or_else(|| vec![proposal])
    }
}
