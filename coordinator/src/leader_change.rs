//! Tracks the most recent leader change, for display to operators.

use muster_coordinator_core::consensus::ReplicaId;

/// The time and reason of the last leader change, as observed by this coordinator.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderChange {
    /// Milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
    pub(crate) reason: String,
    leader: Option<ReplicaId>,
    term: u64,
}

impl LeaderChange {
    /// Records the current leader, and returns whether it differs from the previous one.
    pub(crate) fn update(&mut self, leader: Option<ReplicaId>, term: u64, at_ms: u64) -> bool {
        let Some(new_leader) = leader else {
            return false;
        };
        if leader == self.leader {
            return false;
        }
        let id = new_leader.0;
        let last_term = self.term;
        let reason = match self.leader {
            None => format!("member {id} is the first leader seen by this member, in term {term}"),
            Some(previous) => format!(
                "member {id} won term {term}: member {previous}, the leader of term \
                 {last_term}, stopped responding or transferred leadership",
                previous = previous.0
            ),
        };
        *self = Self {
            at_ms,
            reason,
            leader,
            term,
        };
        true
    }
}
