//! Proposes commands to the Raft log. The commands of clients that arrive together, such as the jobs
//! of an array, share one entry.

use muster_cluster::access::Actor;
use muster_cluster::command::{Command, RequestId, StampedCommand};
use muster_proto::convert::LogEntry;

use super::{Coordinator, Output, PendingReply, ReplyTo};

/// The maximum size of the commands that share an entry, well below the consensus proposal limit.
const MAX_BATCH_BYTES: usize = 1 << 20;

impl Coordinator {
    pub(super) fn handle_request(
        &mut self,
        reply_to: ReplyTo,
        request: Option<RequestId>,
        actor: Option<Actor>,
        mut command: Command,
        outputs: &mut Vec<Output>,
    ) {
        let cached_response = request.and_then(|request| self.state.response_to(request));
        let response =
            cached_response.or_else(|| self.precheck(actor.as_ref(), &mut command).map(Err));
        if let Some(response) = response {
            self.send_response(reply_to, response, outputs);
            return;
        }
        let proposal = self.next_proposal();
        self.leader
            .pending_replies
            .insert(proposal, PendingReply::Command(reply_to));
        self.track_submission(proposal, &command);
        if matches!(command, Command::Drain { .. } | Command::DrainIfIdle { .. }) {
            self.leader.last_drain = Some(proposal);
        }
        let stamped = StampedCommand {
            stamp_ms: self.stamp_ms(self.now),
            request,
            actor,
            command,
        };
        self.leader.batches.queued.push((proposal, stamped));
    }

    /// Passes the clients' queued commands to the replica. Call this before it gets anything else.
    pub(super) fn propose_queued_commands(&mut self, outputs: &mut Vec<Output>) {
        if self.leader.batches.queued.is_empty() {
            return;
        }
        let (proposals, commands): (Vec<_>, Vec<_>) = self.leader.batches.queued.drain(..).unzip();
        let mut start = 0;
        while start < commands.len() {
            let (count, data) = LogEntry::encode_commands(&commands[start..], MAX_BATCH_BYTES);
            let ids = &proposals[start..start + count];
            if count > 1 {
                self.leader.batches.proposed.insert(ids[0], ids.to_vec());
            }
            self.propose_bytes(ids[0], data, outputs);
            start += count;
        }
    }

    pub(super) fn next_proposal(&mut self) -> u64 {
        self.next_proposal += 1;
        self.next_proposal
    }

    pub(super) fn propose_entry(
        &mut self,
        proposal: u64,
        entry: LogEntry,
        outputs: &mut Vec<Output>,
    ) {
        self.propose_queued_commands(outputs);
        self.propose_bytes(proposal, entry.encode(), outputs);
    }

    fn propose_bytes(&mut self, proposal: u64, data: Vec<u8>, outputs: &mut Vec<Output>) {
        let mut replica_outputs = Vec::new();
        self.replica.propose(proposal, data, &mut replica_outputs);
        self.handle_replica_outputs(replica_outputs, outputs);
    }

    /// Sends all buffered proposals as one batch.
    pub(super) fn flush_proposals(&mut self, outputs: &mut Vec<Output>) {
        self.propose_queued_commands(outputs);
        let mut replica_outputs = Vec::new();
        self.replica.flush(&mut replica_outputs);
        self.handle_replica_outputs(replica_outputs, outputs);
    }
}
