//! Validation of peer messages before they reach raft-rs.
//!
//! raft-rs trusts its peers. It panics on well-formed messages that a correct replica never sends,
//! such as a commit index past the end of the log. This module checks every precondition that
//! raft-rs assumes. The checks are read-only: only raft-rs acts on a message.

use protobuf::Message as _;
use raft::eraftpb::{EntryType, Message, MessageType};
use raft::{Raft, StateRole};

use crate::change;
use crate::log::{self, Log};
use crate::types::ReplicaId;

/// Maximum size of a message, in bytes. A message exceeds [`MAX_APPEND_BYTES`] by at most one
/// proposal, and a proposal is at most [`MAX_PROPOSAL_BYTES`].
pub(crate) const MAX_MESSAGE_BYTES: usize = 8 << 20;
/// Maximum size of a proposal, in bytes.
pub(crate) const MAX_PROPOSAL_BYTES: usize = 4 << 20;
/// Entries are batched into one message up to this many bytes.
pub(crate) const MAX_APPEND_BYTES: u64 = 1 << 20;
/// Larger terms and indexes are treated as corrupt, so that incrementing them never overflows.
pub(crate) const MAX_NUMBER: u64 = u64::MAX / 4;

/// The reason why a message is not passed to raft-rs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// A correct replica never sends this message. It is ignored.
    Invalid(&'static str),
    /// The sender's log contradicts the local log, so some replica has lost durable state.
    SafetyViolation(String),
}

use Rejection::Invalid;

/// Decodes a message and checks every precondition that raft-rs assumes.
pub(crate) fn check(raft: &Raft<Log>, from: ReplicaId, bytes: &[u8]) -> Result<Message, Rejection> {
    if bytes.len() > MAX_MESSAGE_BYTES {
        return Err(Invalid("message is too large"));
    }
    let mut message = Message::default();
    message
        .merge_from_bytes(bytes)
        .map_err(|_| Invalid("message cannot be decoded"))?;
    if message.from != from.0 || message.to != raft.id || from.0 == raft.id {
        return Err(Invalid("wrong sender or recipient"));
    }
    // Term 0 marks a local message, which bypasses all checks in raft-rs. Replicas never set a
    // priority.
    if message.term == 0 || message.priority != 0 || message.deprecated_priority != 0 {
        return Err(Invalid("term is 0 or a priority is set"));
    }
    check_context(&message)?;
    let is_response = matches!(
        message.msg_type,
        MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
    );
    // Check the sender's membership only for responses. The sender of a request may have joined the
    // group through an entry that has not arrived here yet.
    if is_response && raft.prs().get(from.0).is_none() {
        return Err(Invalid(
            "response from a replica that is not a member of the group",
        ));
    }
    if message.has_snapshot() != (message.msg_type == MessageType::MsgSnapshot) {
        return Err(Invalid("unexpected or missing snapshot"));
    }
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    if numbers.iter().any(|number| *number > MAX_NUMBER) {
        return Err(Invalid("term or index is out of range"));
    }
    match message.msg_type {
        MessageType::MsgAppend => check_append(raft, &message)?,
        MessageType::MsgHeartbeat => check_heartbeat(raft, &message)?,
        MessageType::MsgSnapshot => check_snapshot(raft, &message)?,
        MessageType::MsgTimeoutNow => {
            let leader = raft.leader_id;
            let is_other_leader = leader != raft::INVALID_ID && leader != message.from;
            if message.term > raft.term || message.term == raft.term && is_other_leader {
                return Err(Invalid(
                    "leadership transfer from a replica that is not the leader",
                ));
            }
        }
        MessageType::MsgAppendResponse => check_append_response(raft, &message)?,
        MessageType::MsgHeartbeatResponse => check_follower_commit(raft, &message)?,
        MessageType::MsgRequestVoteResponse => {
            // A candidate requests votes only once its whole log is durable. raft-rs asserts this
            // when the candidate wins.
            if raft.state == StateRole::Candidate
                && raft.raft_log.persisted != raft.raft_log.last_index()
            {
                return Err(Invalid("vote was not requested"));
            }
        }
        MessageType::MsgRequestVote
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse => {}
        _ => return Err(Invalid("unexpected message type")),
    }
    Ok(message)
}

/// Checks the context field, which may only force a vote (leadership transfer) or identify a read.
fn check_context(message: &Message) -> Result<(), Rejection> {
    let is_valid = match message.msg_type {
        MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse => {
            message.context.is_empty() || message.context.len() == size_of::<u64>()
        }
        MessageType::MsgRequestVote => {
            message.context.is_empty() || &message.context[..] == raft::CAMPAIGN_TRANSFER
        }
        _ => message.context.is_empty(),
    };
    if is_valid {
        Ok(())
    } else {
        Err(Invalid("invalid context"))
    }
}

fn check_snapshot(raft: &Raft<Log>, message: &Message) -> Result<(), Rejection> {
    let metadata = message.get_snapshot().get_metadata();
    let index = metadata.index;
    let term = metadata.term;
    if index == 0 || index > MAX_NUMBER || term == 0 || term > message.term {
        return Err(Invalid("snapshot has an invalid index or term"));
    }
    let membership = log::membership_from_raft(metadata.get_conf_state());
    let is_valid_membership = membership.is_some_and(|membership| {
        let overlap = membership.voters.intersection(&membership.learners);
        !membership.voters.is_empty() && overlap.count() == 0 && !membership.has(ReplicaId(0))
    });
    if !is_valid_membership {
        return Err(Invalid("snapshot has an invalid membership"));
    }
    if is_from_current_leader(raft, message)?
        && index <= raft.raft_log.committed
        && index >= raft.raft_log.first_index()
        && !raft.raft_log.match_term(index, term)
    {
        return Err(Rejection::SafetyViolation(format!(
            "replica {} has a snapshot through entry {index} of term {term}, but a \
             different entry is committed at that index; a replica has lost durable state",
            message.from
        )));
    }
    Ok(())
}

/// Returns whether raft-rs will act on this message from a leader. For a message from an older
/// term, raft-rs reads only the term.
fn is_from_current_leader(raft: &Raft<Log>, message: &Message) -> Result<bool, Rejection> {
    if message.term == raft.term {
        if raft.state == StateRole::Leader {
            return Err(Invalid(
                "message from a second leader in the term that this replica leads",
            ));
        }
        if raft.leader_id != raft::INVALID_ID && raft.leader_id != message.from {
            return Err(Invalid("message from a second leader in the same term"));
        }
    }
    Ok(message.term >= raft.term)
}

fn check_append(raft: &Raft<Log>, message: &Message) -> Result<(), Rejection> {
    // raft-rs reports term 0 for an index past the end of the log, so a `log_term` of 0 would match
    // there.
    if (message.log_term == 0) != (message.index == 0) {
        return Err(Invalid("previous index and term are inconsistent"));
    }
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in &message.entries {
        index += 1;
        if entry.index != index || entry.term < term.max(1) || entry.term > message.term {
            return Err(Invalid("entries are out of order"));
        }
        let is_valid = match entry.entry_type {
            EntryType::EntryNormal => true,
            EntryType::EntryConfChange => change::decode(&entry.data).is_some(),
            EntryType::EntryConfChangeV2 => false,
        };
        if !is_valid {
            return Err(Invalid("invalid membership change"));
        }
        term = entry.term;
    }
    if !is_from_current_leader(raft, message)? {
        return Ok(());
    }
    // A leader has every committed entry (Raft §5.4.3), so its entries must match the locally
    // committed ones.
    let leader_entries = message
        .entries
        .iter()
        .map(|entry| (entry.index, entry.term));
    for (index, term) in std::iter::once((message.index, message.log_term)).chain(leader_entries) {
        // Entries that were compacted into a snapshot cannot be compared.
        let is_in_log = index + 1 >= raft.raft_log.first_index();
        if is_in_log && index <= raft.raft_log.committed && !raft.raft_log.match_term(index, term) {
            return Err(Rejection::SafetyViolation(format!(
                "replica {}, the leader of term {}, has entry {index} with term {term}, but \
                 a different entry is committed at that index; a replica has lost durable \
                 state",
                message.from, message.term
            )));
        }
    }
    Ok(())
}

fn check_heartbeat(raft: &Raft<Log>, message: &Message) -> Result<(), Rejection> {
    let last_index = raft.raft_log.last_index();
    if is_from_current_leader(raft, message)? && message.commit > last_index {
        return Err(Rejection::SafetyViolation(format!(
            "replica {} reports that entry {} is committed and stored on this replica, but \
             the local log ends at {last_index}; the tail of the local log was lost",
            message.from, message.commit
        )));
    }
    Ok(())
}

fn check_append_response(raft: &Raft<Log>, message: &Message) -> Result<(), Rejection> {
    let last_index = raft.raft_log.last_index();
    if message.request_snapshot != raft::INVALID_INDEX {
        return Err(Invalid("unexpected snapshot request"));
    }
    if is_response_to_leader(raft, message)
        && (message.index > last_index || message.reject_hint > last_index)
    {
        return Err(Invalid("acknowledgement of entries that were never sent"));
    }
    check_follower_commit(raft, message)
}

fn check_follower_commit(raft: &Raft<Log>, message: &Message) -> Result<(), Rejection> {
    let last_index = raft.raft_log.last_index();
    if is_response_to_leader(raft, message) && message.commit > last_index {
        return Err(Rejection::SafetyViolation(format!(
            "replica {} reports that entry {} is committed, but this leader's log ends at \
             {last_index}; replicas have lost durable state",
            message.from, message.commit
        )));
    }
    Ok(())
}

/// Whether this replica is the leader of the response's term.
fn is_response_to_leader(raft: &Raft<Log>, message: &Message) -> bool {
    raft.state == StateRole::Leader && message.term == raft.term
}
