//! Encoding and validation of membership changes, which are replicated as log entries.

use std::collections::BTreeSet;

use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType};

use crate::types::{Change, Membership, ReplicaId};

/// Converts a change and its caller-supplied data to a raft-rs configuration change.
pub(crate) fn to_raft(change: Change, data: Vec<u8>) -> ConfChange {
    let (kind, id) = match change {
        Change::AddLearner(id) => (ConfChangeType::AddLearnerNode, id),
        Change::Promote(id) => (ConfChangeType::AddNode, id),
        Change::Remove(id) => (ConfChangeType::RemoveNode, id),
    };
    ConfChange {
        change_type: kind,
        node_id: id.0,
        context: data.into(),
        ..ConfChange::default()
    }
}

/// Decodes the change in an entry's data. Returns `None` if the bytes are not a valid change.
pub(crate) fn decode(bytes: &[u8]) -> Option<(ConfChange, Change)> {
    let mut message = ConfChange::default();
    message.merge_from_bytes(bytes).ok()?;
    let id = ReplicaId(message.node_id);
    if id.0 == 0 {
        return None;
    }
    let change = match message.change_type {
        ConfChangeType::AddLearnerNode => Change::AddLearner(id),
        ConfChangeType::AddNode => Change::Promote(id),
        ConfChangeType::RemoveNode => Change::Remove(id),
    };
    Some((message, change))
}

/// Returns the reason why `change` is invalid in the group led by `leader`, or `None` if it is
/// valid. `lagging` lists the learners that have not caught up with the log.
pub(crate) fn rejection_reason(
    change: Change,
    membership: &Membership,
    leader: ReplicaId,
    lagging: &BTreeSet<ReplicaId>,
) -> Option<String> {
    let reason = match change {
        Change::AddLearner(ReplicaId(0)) => "replica id 0 is reserved; ids start at 1".to_owned(),
        Change::AddLearner(id) if membership.has(id) => {
            format!("replica {} is already a member of the group", id.0)
        }
        Change::Promote(id) if membership.voters.contains(&id) => {
            format!("replica {} is already a voter", id.0)
        }
        Change::Promote(id) | Change::Remove(id) if !membership.has(id) => {
            format!("replica {} is not a member of the group", id.0)
        }
        Change::Promote(id) if lagging.contains(&id) => {
            format!(
                "replica {} has not caught up with the log yet; try again later",
                id.0
            )
        }
        Change::Remove(id) if id == leader => {
            format!(
                "replica {} is the leader; transfer leadership to another replica first",
                id.0
            )
        }
        _ => return None,
    };
    Some(reason)
}
