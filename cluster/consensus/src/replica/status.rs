//! The status of a replica and its peers, for display to operators.

use std::collections::BTreeSet;

use raft::{ProgressState, StateRole};

use super::Replica;
use crate::types::{Membership, ReplicaId};

/// The role of a replica in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The replica is the leader.
    Leader,
    /// The replica is requesting votes or pre-votes.
    Candidate,
    /// The replica follows a leader or is waiting for one.
    Follower,
    /// The replica receives the log but does not vote.
    Learner,
}

impl Role {
    /// Returns the role's name as shown to users and scripts.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Candidate => "candidate",
            Role::Follower => "follower",
            Role::Learner => "learner",
        }
    }
}

/// The replication progress of a peer, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    pub id: ReplicaId,
    /// The index through which the peer has acknowledged all entries.
    pub matched: u64,
    /// Whether the peer has responded to the leader within the last election timeout.
    pub is_active: bool,
    /// Whether the peer lags too far to catch up from the log and needs a snapshot.
    pub needs_snapshot: bool,
}

/// The status of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The replica's role in the group.
    pub role: Role,
    /// The latest term seen.
    pub term: u64,
    /// The leader of that term, if known to this replica.
    pub leader: Option<ReplicaId>,
    /// The index of the last entry known to be committed.
    pub committed: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The first and last index of the log.
    pub log: (u64, u64),
    /// The index of the last entry in the latest snapshot.
    pub snapshot: u64,
    /// The membership as of the last applied entry.
    pub membership: Membership,
    /// The other replicas. Empty unless this replica is the leader.
    pub peers: Vec<Peer>,
}

impl Replica {
    /// Returns the replica's current status.
    #[must_use]
    pub fn status(&self) -> Status {
        let raft = &self.node.raft;
        let leader = (raft.leader_id != raft::INVALID_ID).then_some(ReplicaId(raft.leader_id));
        let membership = self.applied.membership.clone();
        let role = match raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower if membership.learners.contains(&self.options.id) => Role::Learner,
            StateRole::Follower => Role::Follower,
        };
        let is_leader = raft.state == StateRole::Leader;
        let others = raft
            .prs()
            .iter()
            .filter(|(id, _)| is_leader && **id != raft.id);
        let mut peers: Vec<Peer> = others
            .map(|(id, progress)| Peer {
                id: ReplicaId(*id),
                matched: progress.matched,
                is_active: self.silent_ticks.contains_key(&ReplicaId(*id)),
                needs_snapshot: progress.state == ProgressState::Snapshot,
            })
            .collect();
        peers.sort_by_key(|peer| peer.id);
        let log = &raft.raft_log;
        Status {
            role,
            term: raft.term,
            leader,
            committed: log.committed,
            applied: self.applied.index,
            log: (log.first_index(), log.last_index()),
            snapshot: self.node.store().snapshot_metadata().index,
            membership,
            peers,
        }
    }

    /// Returns the number of ticks after which a leader sends its next heartbeat.
    #[must_use]
    pub fn ticks_until_heartbeat(&self) -> u32 {
        let elapsed = self.node.raft.heartbeat_elapsed() as u32;
        self.options.heartbeat_ticks.saturating_sub(elapsed).max(1)
    }

    /// Returns the learners that are missing committed entries or have not responded recently.
    pub(super) fn lagging_learners(&self) -> BTreeSet<ReplicaId> {
        let raft = &self.node.raft;
        let committed = raft.raft_log.committed;
        let learners = self.applied.membership.learners.iter();
        let lagging = learners.filter(|id| {
            let progress = raft.prs().get(id.0);
            progress.is_none_or(|progress| progress.matched < committed)
                || !self.silent_ticks.contains_key(id)
        });
        lagging.copied().collect()
    }
}
