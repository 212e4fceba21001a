//! Proposes commands to the Raft log. The commands of clients that arrive together, such as the jobs
//! of an array, share one entry.

use muster_cluster::access::{Actor, Role};
use muster_cluster::apply::Refusal;
use muster_cluster::command::{Command, RequestId, StampedCommand};
use muster_proto::convert::LogEntry;
use muster_proto::v1;

use super::Coordinator;
use crate::io::{Output, ReplyTo};
use crate::leader::pending::{PendingReply, Proposal, ProposalKind};
use crate::replicated::submissions::resolve_proposal;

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
        let cached_response = request.and_then(|id| self.replicated.state.response_to(id));
        let response =
            cached_response.or_else(|| self.precheck(actor.as_ref(), &mut command).map(Err));
        if let Some(response) = response {
            self.send_response(reply_to, response, outputs);
            return;
        }
        let proposal = self.await_reply(PendingReply::Command(reply_to));
        let state = &self.replicated.state;
        self.leader.track_submission(state, proposal, &command);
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

    /// Checks a client's command before it is proposed, and returns the reason to refuse it, if
    /// any.
    ///
    /// - `Submit` is refused if the job is invalid, or if its user has too many jobs. Otherwise the
    ///   validated spec is stored in the command, so that all replicas and ranks use the same spec.
    /// - `AbandonState` is refused if it would not change the plan. Only the leader has the
    ///   observations needed to check this.
    ///
    /// A command for another user's job is not checked, because a refusal could reveal the job's
    /// settings. It is refused and audited when it is applied.
    fn precheck(&mut self, actor: Option<&Actor>, command: &mut Command) -> Option<Refusal> {
        if let Some(actor) = actor.filter(|actor| actor.role == Role::Submitter)
            && let Some(job) = command.job().and_then(|name| self.replicated.job(&name))
            && !actor.can_access_job_of(&job.spec.owner)
        {
            return None;
        }
        match command {
            Command::AbandonState { job } => self.check_abandon(job),
            Command::Submit { submission, spec } => {
                let spec = match resolve_proposal(&self.replicated, submission, spec.take()) {
                    Ok(resolved) => spec.insert(resolved),
                    Err(error) => return Some(Refusal::BadJob(error.to_string())),
                };
                let num_proposed = self.leader.num_proposed_jobs(spec);
                let state = &self.replicated.state;
                state.check_job_limit(actor, spec, num_proposed).err()
            }
            _ => None,
        }
    }

    /// Proposes the leader's own commands, except those whose purpose is in flight already.
    pub(super) fn propose_once(
        &mut self,
        proposals: impl IntoIterator<Item = Proposal>,
        outputs: &mut Vec<Output>,
    ) {
        for (kind, command) in proposals {
            let stamped = StampedCommand {
                stamp_ms: self.stamp_ms(self.now),
                request: None,
                actor: None,
                command,
            };
            self.propose_entry_once(kind, LogEntry::Command(stamped), outputs);
        }
    }

    /// Proposes an entry, unless one with the same purpose is in flight.
    pub(super) fn propose_entry_once(
        &mut self,
        kind: ProposalKind,
        entry: LogEntry,
        outputs: &mut Vec<Output>,
    ) {
        if !self.leader.in_flight.contains_key(&kind) {
            let proposal = self.next_proposal();
            self.leader.in_flight.insert(kind, proposal);
            self.propose_entry(proposal, entry, outputs);
        }
    }

    /// Returns the ID of a new proposal or read, for which a client waits.
    pub(super) fn await_reply(&mut self, pending: PendingReply) -> u64 {
        let proposal = self.next_proposal();
        self.leader.pending_replies.insert(proposal, pending);
        proposal
    }

    /// Proposes the next batch of observations, unless a batch is still in flight.
    pub(super) fn propose_observations(&mut self, outputs: &mut Vec<Output>) {
        if self.leader.observations.proposed.is_none() && self.has_queued_observations() {
            let batch = self.leader.observations.take_batch();
            let proposal = self.next_proposal();
            self.leader.observations.proposed = Some((proposal, batch.clone()));
            let records = v1::Records {
                stamp_ms: self.stamp_ms(self.now),
                observed: batch,
            };
            self.propose_entry(proposal, LogEntry::Records(records), outputs);
        }
    }

    /// Whether observations are waiting for the batch in flight to be committed.
    #[must_use]
    pub fn has_queued_observations(&self) -> bool {
        !self.leader.observations.queue.is_empty()
    }

    /// Whether any observation has yet to be committed.
    #[must_use]
    pub fn has_uncommitted_observations(&self) -> bool {
        self.has_queued_observations() || self.leader.observations.proposed.is_some()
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

    fn propose_entry(&mut self, proposal: u64, entry: LogEntry, outputs: &mut Vec<Output>) {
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
