//! The coordinator's role in its Raft group: handling replica outputs, leader changes and
//! membership changes.
//!
//! The decisions are those of `admission`, `membership` and `compaction`.

use muster_consensus::{Change, Membership, ReplicaId, Status};
use muster_proto::convert::{self, LogEntry};
use muster_proto::v1;

use super::Coordinator;
use super::admission::AdmissionError;
use super::membership::{caught_up_learner, reply_to_add_member, successors, with_member_id};
use super::options::Options;
use crate::io::{Output, Reply, ReplyTo};
use crate::leader::LeaderState;
use crate::leader::pending::{PendingReply, ProposalKind};
use crate::members::Members;
use crate::snapshot::Snapshot;

impl Coordinator {
    /// Returns the status of the consensus replica.
    #[must_use]
    pub fn status(&self) -> Status {
        self.replica.status()
    }

    /// Returns the options that this coordinator was started with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the group's members as of the last applied entry.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.replicated.members
    }

    /// Returns the latest term that this coordinator has seen.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.replica.term()
    }

    /// Returns the current leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<ReplicaId> {
        self.leader_id
    }

    /// Returns the first message to send on a connection to another member.
    #[must_use]
    pub fn hello_to(&self, to: ReplicaId) -> v1::PeerHello {
        self.options.hello_to(&self.replicated.members, to)
    }

    /// Validates a peer's first message and returns the member ID, address and disk ID that the
    /// peer announced. Pass the result to [`Input::PeerHello`](super::Input::PeerHello).
    ///
    /// # Errors
    /// Returns an error if the peer must be refused.
    pub fn admit(&self, hello: v1::PeerHello) -> Result<v1::Member, AdmissionError> {
        self.options.admit(&self.replicated.members, hello)
    }

    /// Sends the member list to the IO layer.
    pub(super) fn output_members(&mut self, outputs: &mut Vec<Output>) {
        let members = self.replicated.members.clone();
        let members = self.announcements.apply_to(members, self.options.id);
        outputs.push(Output::Members(members));
    }

    pub(super) fn handle_read(&mut self, reply_to: ReplyTo, outputs: &mut Vec<Output>) {
        let request = self.await_reply(PendingReply::Read(reply_to));
        self.step_replica(muster_consensus::Input::Read { request }, outputs);
    }

    pub(super) fn handle_change(
        &mut self,
        reply_to: ReplyTo,
        change: Change,
        address: String,
        outputs: &mut Vec<Output>,
    ) {
        let members = &self.replicated.members;
        let membership = &self.replica.snapshot_meta().membership;
        let change = with_member_id(change, members, &address);
        if let Change::AddLearner(id) = change
            && let Some(reply) = reply_to_add_member(members, membership, id, &address)
        {
            outputs.push(Output::Reply { reply_to, reply });
            return;
        }
        let request = self.await_reply(PendingReply::Change(reply_to));
        self.propose_change(request, change, address, outputs);
    }

    fn propose_change(
        &mut self,
        request: u64,
        change: Change,
        address: String,
        outputs: &mut Vec<Output>,
    ) {
        let (Change::AddLearner(id) | Change::Promote(id) | Change::Remove(id)) = change;
        let data = convert::encode_member(&v1::Member {
            id: id.0,
            address,
            store_id: Vec::new(),
        });
        let change = muster_consensus::Input::Change {
            request,
            change,
            data,
        };
        self.step_replica(change, outputs);
    }

    /// Proposes membership updates. A member's address and disk ID are recorded if the log is out
    /// of date, and a caught-up learner is promoted to voter.
    pub(super) fn maintain_group(&mut self, outputs: &mut Vec<Output>) {
        for announcement in self.announcements.unrecorded(&self.replicated.members) {
            let kind = ProposalKind::RecordMember(ReplicaId(announcement.id));
            self.propose_entry_once(kind, LogEntry::MemberAnnounced(announcement), outputs);
        }
        if self.replica.snapshot_meta().membership.learners.is_empty()
            || self.leader.in_flight.contains_key(&ProposalKind::Promote)
        {
            return;
        }
        if let Some(peer) = caught_up_learner(&self.replica.status()) {
            let request = self.next_proposal();
            self.leader.in_flight.insert(ProposalKind::Promote, request);
            self.propose_change(request, Change::Promote(peer), String::new(), outputs);
        }
    }

    /// Transfers leadership if more workers reach another member than this one.
    pub(super) fn yield_to_reachable_member(&mut self, outputs: &mut Vec<Output>) {
        let connected = &self.leader.observed.connected;
        let now_ms = self.now.monotonic_ms;
        (self.leader.stranded).expire(|worker| connected.contains_key(worker), now_ms);
        let can_lead = |member| successors(&self.replica.status()).any(|peer| peer.id == member);
        if let Some(to) = (self.leader.stranded).choose_leader(connected.len(), can_lead, now_ms) {
            self.transfer_leadership(Some(to), outputs);
        }
    }

    pub(super) fn transfer_leadership(&mut self, to: Option<ReplicaId>, outputs: &mut Vec<Output>) {
        let status = self.replica.status();
        let most_up_to_date = successors(&status)
            .max_by_key(|peer| peer.matched)
            .map(|peer| peer.id);
        if let Some(to) = to.or(most_up_to_date) {
            self.step_replica(muster_consensus::Input::Transfer { to }, outputs);
        }
    }

    pub(super) fn receive_from_peer(
        &mut self,
        from: ReplicaId,
        bytes: Vec<u8>,
        snapshot: Option<Box<Snapshot>>,
        outputs: &mut Vec<Output>,
    ) {
        if let Some(snapshot) = snapshot {
            // A second snapshot would overwrite the one that is being restored.
            if self.replica.is_restoring() {
                return;
            }
            self.snapshots.set_received(snapshot);
        }
        self.step_replica(muster_consensus::Input::Message { from, bytes }, outputs);
        if !self.replica.is_restoring() {
            self.snapshots.discard_received();
        }
    }

    pub(super) fn step_replica(
        &mut self,
        input: muster_consensus::Input,
        outputs: &mut Vec<Output>,
    ) {
        self.propose_queued_commands(outputs);
        let mut replica_outputs = Vec::new();
        self.replica.handle(input, &mut replica_outputs);
        self.handle_replica_outputs(replica_outputs, outputs);
    }

    pub(super) fn handle_replica_outputs(
        &mut self,
        replica_outputs: Vec<muster_consensus::Output>,
        outputs: &mut Vec<Output>,
    ) {
        use muster_consensus::Output as ReplicaOutput;
        for output in replica_outputs {
            match output {
                ReplicaOutput::Persist {
                    batch,
                    entries,
                    hard_state,
                    restore,
                } => outputs.push(Output::Persist {
                    batch,
                    entries,
                    hard_state,
                    restore,
                }),
                ReplicaOutput::Send { to, bytes } => outputs.push(Output::Send { to, bytes }),
                ReplicaOutput::SendSnapshot { to, index, bytes } => {
                    self.send_snapshot(to, index, bytes, outputs);
                }
                ReplicaOutput::Discard { through } => outputs.push(Output::Discard { through }),
                ReplicaOutput::Restore { snapshot_meta } => self.restore(snapshot_meta, outputs),
                ReplicaOutput::Apply {
                    index,
                    data,
                    request,
                    ..
                } => self.apply(index, &data, request, outputs),
                ReplicaOutput::Changed {
                    membership,
                    change,
                    data,
                    request,
                    ..
                } => self.on_membership_changed(change, membership, &data, request, outputs),
                ReplicaOutput::Readable { request } => {
                    if let Some(pending) = self.leader.pending_replies.remove(&request) {
                        let reply_to = pending.reply_to();
                        outputs.push(Output::Readable { reply_to });
                    }
                }
                ReplicaOutput::Dropped { request, reason } => {
                    for proposal in self.leader.batches.complete(request) {
                        self.leader
                            .on_proposal_dropped(proposal, reason.clone(), outputs);
                    }
                }
                ReplicaOutput::Leader {
                    leader,
                    is_ready_leader,
                    ..
                } => {
                    self.on_leader_changed(leader, is_ready_leader, outputs);
                }
                ReplicaOutput::Broken { reason } => outputs.push(Output::Broken { reason }),
            }
        }
    }

    fn on_membership_changed(
        &mut self,
        change: Change,
        membership: Membership,
        data: &[u8],
        request: Option<u64>,
        outputs: &mut Vec<Output>,
    ) {
        self.snapshots.record_applied(data.len());
        let member = convert::decode_member(data).unwrap_or_default();
        if let Change::AddLearner(id) = change
            && membership.has(id)
            && self.replicated.members.get(id).is_none()
        {
            self.replicated.members.add(id, member.address);
        }
        self.replicated.members.retain(&membership);
        self.pacing.note_change();
        self.output_members(outputs);
        if !membership.has(self.options.id) {
            outputs.push(Output::Removed);
        }
        self.leader.end_flight(request);
        if let Some(pending) = request.and_then(|it| self.leader.pending_replies.remove(&it)) {
            let reply_to = pending.reply_to();
            let reply = Reply::Changed(membership);
            outputs.push(Output::Reply { reply_to, reply });
        }
    }

    /// Handles a leader change. A leader that steps down discards its leader-only state, and the
    /// workers report that state again to the next leader.
    fn on_leader_changed(
        &mut self,
        leader: Option<ReplicaId>,
        is_ready_leader: bool,
        outputs: &mut Vec<Output>,
    ) {
        self.leader_id = leader;
        if self.is_leader == is_ready_leader {
            return;
        }
        self.is_leader = is_ready_leader;
        self.needs_decision = true;
        let next = if is_ready_leader {
            LeaderState::take_over(&self.replicated.state)
        } else {
            LeaderState::default()
        };
        let previous = std::mem::replace(&mut self.leader, next);
        for pending in previous.pending_replies.into_values() {
            let reply_to = pending.reply_to();
            let reply = Reply::NotLeader(leader);
            outputs.push(Output::Reply { reply_to, reply });
        }
        outputs.push(Output::LeadershipChanged(is_ready_leader));
    }
}
