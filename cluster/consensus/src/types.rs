//! The plain data types of this crate's API, which exposes no raft-rs types.

use std::collections::BTreeSet;

/// The id of a control plane replica. Never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub u64);

/// A replica's id and timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The id of this replica.
    pub id: ReplicaId,
    /// The seed from which election timeouts are derived.
    pub seed: u64,
    /// The minimum election timeout, in ticks. The upper bound is twice this value.
    pub election_ticks: u32,
    /// The leader's heartbeat interval, in ticks.
    pub heartbeat_ticks: u32,
}

/// The state that a replica must persist across restarts (Raft §5.2 and §5.4).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term seen.
    pub term: u64,
    /// The replica voted for in that term, or 0 if no vote was cast.
    pub vote: u64,
    /// The last index known to be committed.
    pub commit: u64,
}

/// The kind of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A command from the caller, or the empty entry that starts a new leader's term.
    Normal,
    /// A membership change.
    Config,
}

/// One entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The log index. Indexes are consecutive and start at 1.
    pub index: u64,
    /// The term of the leader that wrote the entry.
    pub term: u64,
    /// Determines how `data` is interpreted.
    pub kind: EntryKind,
    /// The encoded command or membership change.
    pub data: Vec<u8>,
}

/// The members of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The replicas that elect leaders. An entry is committed once a majority of them has stored
    /// it.
    pub voters: BTreeSet<ReplicaId>,
    /// The replicas that only receive the log.
    pub learners: BTreeSet<ReplicaId>,
}

impl Membership {
    /// Creates a membership with the given voters and no learners.
    #[must_use]
    pub fn from_voters(voters: impl IntoIterator<Item = ReplicaId>) -> Self {
        Self {
            voters: voters.into_iter().collect(),
            learners: BTreeSet::new(),
        }
    }

    /// Whether the replica is a voter or a learner in this group.
    #[must_use]
    pub fn has(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }
}

/// A membership change, which affects one replica at a time (Raft thesis §4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a replica that receives the log but does not vote yet.
    AddLearner(ReplicaId),
    /// Promotes a caught-up learner to voter.
    Promote(ReplicaId),
    /// Removes a replica from the group.
    Remove(ReplicaId),
}

/// The end of a snapshot: a log position and the membership at that position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The index of the last entry in the snapshot, or 0 if the replica has no log yet.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The membership after that entry.
    pub membership: Membership,
}

impl SnapshotMeta {
    /// Returns the start of a new group's log. Entry 1 is a placeholder that is never sent. A
    /// replica that joins later must therefore start from a snapshot, which lists the group's
    /// members.
    #[must_use]
    pub fn genesis(voters: impl IntoIterator<Item = ReplicaId>) -> Self {
        Self {
            index: 1,
            term: 1,
            membership: Membership::from_voters(voters),
        }
    }
}

/// The log and hard state recovered from storage after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The last persisted hard state.
    pub hard_state: HardState,
    /// The position after which entries are applied: the end of the latest snapshot, or the group's
    /// genesis. A replica that is about to join a group uses the default value.
    pub start: SnapshotMeta,
    /// Consecutive log entries, starting directly after `start` or earlier.
    pub entries: Vec<Entry>,
}

impl Recovered {
    /// Returns the initial state for a replica of a new group.
    #[must_use]
    pub fn genesis(voters: impl IntoIterator<Item = ReplicaId>) -> Self {
        let start = SnapshotMeta::genesis(voters);
        Self {
            hard_state: HardState {
                term: start.term,
                vote: 0,
                commit: start.index,
            },
            start,
            entries: Vec::new(),
        }
    }
}
