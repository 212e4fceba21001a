//! Proposal batching. Proposals that arrive together share one message per peer and one disk write.

use raft::eraftpb::{Entry, Message, MessageType};

use super::Replica;
use crate::check;
use crate::io::Output;

/// Queued proposals. Their total size exceeds [`check::MAX_APPEND_BYTES`] by at most one proposal.
#[derive(Debug, Default)]
pub(super) struct QueuedProposals {
    requests: Vec<u64>,
    message: Message,
    num_bytes: u64,
}

impl Replica {
    /// Accepts a proposal like [`Input::Propose`](crate::Input::Propose), but queues it for
    /// batching until [`Replica::flush`] or the next input.
    pub fn propose(&mut self, request: u64, data: Vec<u8>, outputs: &mut Vec<Output>) {
        if self.is_broken {
            return;
        }
        if data.is_empty() || data.len() > check::MAX_PROPOSAL_BYTES {
            let len = data.len();
            let max = check::MAX_PROPOSAL_BYTES;
            let reason = format!("a proposal must be 1 to {max} bytes, got {len}");
            outputs.push(Output::Dropped { request, reason });
            return;
        }
        self.queued_proposals.num_bytes += data.len() as u64;
        self.queued_proposals.requests.push(request);
        let mut entry = Entry::default();
        entry.set_data(data.into());
        self.queued_proposals.message.mut_entries().push(entry);
        if self.queued_proposals.num_bytes >= check::MAX_APPEND_BYTES {
            self.flush(outputs);
        }
    }

    /// Appends the queued proposals to the log.
    pub fn flush(&mut self, outputs: &mut Vec<Output>) {
        if !self.is_broken && !self.queued_proposals.requests.is_empty() {
            self.send_proposals(outputs);
            self.drain_ready(outputs);
        }
    }

    /// Returns the reason why raft-rs rejected a proposal even though this replica is the leader.
    pub(super) fn drop_reason(&self) -> &'static str {
        match self.node.raft.lead_transferee {
            Some(_) => "leadership is being transferred to another replica; try again",
            None => "too many proposals are waiting for a quorum of replicas; try again later",
        }
    }

    /// Passes the queued proposals to raft-rs. Either all become log entries or all are dropped.
    pub(super) fn send_proposals(&mut self, outputs: &mut Vec<Output>) {
        if self.queued_proposals.requests.is_empty() {
            return;
        }
        let QueuedProposals {
            requests,
            mut message,
            ..
        } = std::mem::take(&mut self.queued_proposals);
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.options.id.0;
        let rejection = self.not_leader_reason().or_else(|| {
            let is_dropped = self.node.raft.step(message).is_err();
            is_dropped.then(|| self.drop_reason().to_owned())
        });
        match rejection {
            Some(reason) => {
                outputs.extend(requests.into_iter().map(|request| Output::Dropped {
                    request,
                    reason: reason.clone(),
                }));
            }
            None => {
                let raft = &self.node.raft;
                let first_index = raft.raft_log.last_index() + 1 - requests.len() as u64;
                let term = raft.term;
                let indexed_requests = (first_index..).zip(requests);
                self.proposals
                    .extend(indexed_requests.map(|(index, request)| (index, (term, request))));
            }
        }
    }
}
