//! Errors that prevent a replica from starting.

use crate::types::ReplicaId;

/// An error in the options or in the log recovered from storage.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A replica id is 0, which Raft reserves for "no replica".
    #[error("replica id 0 is reserved; ids start at 1")]
    ZeroId,
    /// A replica is listed as both a voter and a learner.
    #[error("replica {} is listed as both a voter and a learner; it must be one or the other", .0.0)]
    VoterAndLearner(ReplicaId),
    /// A log exists, but the group's initial membership is missing.
    #[error("a log exists, but the group's initial membership is missing; the store is corrupt")]
    NoGenesis,
    /// The timeouts do not allow a heartbeat to arrive before an election starts.
    #[error(
        "election_ticks {election_ticks} must be greater than heartbeat_ticks {heartbeat_ticks}, which must be at least 1"
    )]
    Ticks {
        /// The configured minimum election timeout.
        election_ticks: u32,
        /// The configured heartbeat interval.
        heartbeat_ticks: u32,
    },
    /// The recovered log has a gap or starts too late.
    #[error("recovered log: expected entry {expected}, found entry {found}")]
    Gap {
        expected: u64,
        /// The actual index.
        found: u64,
    },
    /// The terms in the recovered log decrease.
    #[error(
        "recovered log: entry {index} has term {term}, but follows an entry with term {previous_term}"
    )]
    TermDecreases {
        /// The index of the entry.
        index: u64,
        /// The term of the entry.
        term: u64,
        /// The term of the previous entry.
        previous_term: u64,
    },
    /// The log contains an entry whose term is newer than the hard state's term.
    #[error(
        "recovered log ends in term {last}, but the hard state is only at term {hard_state_term}; a \
         write was lost"
    )]
    TermAheadOfHardState {
        /// The term of the last entry.
        last: u64,
        hard_state_term: u64,
    },
    /// The log ends before the commit index.
    #[error(
        "recovered log ends at entry {last}, but entry {commit} is committed; its tail was lost"
    )]
    LostTail {
        /// The commit index of the hard state.
        commit: u64,
        /// The last index of the log.
        last: u64,
    },
    /// A term or index is larger than any real cluster reaches, and incrementing it could overflow.
    #[error("recovered {name} {value} is implausibly large; the store is corrupt")]
    TooLarge {
        /// The name of the value, as shown in the message.
        name: &'static str,
        /// The recovered value.
        value: u64,
    },
    /// A membership change cannot be decoded.
    #[error("recovered log: entry {index} contains an unrecognized membership change")]
    Membership {
        /// The index of the entry.
        index: u64,
    },
    /// raft-rs returned an error during startup.
    #[error("the consensus library failed to start: {0}")]
    Library(String),
}
