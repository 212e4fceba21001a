//! The coordinator's role in its Raft group: handling replica outputs, leader changes and
//! membership changes.
//!
//! The `admission` module decides which peers are accepted, and the `snapshots` module handles
//! snapshots.

use muster_consensus::{Change, Membership, ReplicaId, Status};
use muster_proto::convert::LogEntry;
use muster_proto::{convert, v1};

use super::{
    Coordinator, LeaderState, Options, Output, PendingReply, ProposalKind, Reply, ReplyTo,
};
use crate::members::{Members, is_wildcard_address};
use crate::snapshot::Snapshot;

/// The maximum gap between the highest member ID so far and a new one. IDs only increase, so a
/// mistyped large ID could exhaust the IDs available to later members.
const MAX_MEMBER_ID_GAP: u64 = 1000;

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
        &self.members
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

    /// Records the address and disk ID that a member announces when it connects. Replies go to the
    /// announced address, because the log entry that adds the member may not have arrived yet.
    pub(super) fn on_peer_hello(&mut self, announcement: v1::Member, outputs: &mut Vec<Output>) {
        let id = ReplicaId(announcement.id);
        let previous = self
            .announcements
            .get(&id)
            .map(|previous| &previous.address);
        let is_new = previous != Some(&announcement.address);
        self.announcements.insert(id, announcement);
        if is_new {
            self.output_members(outputs);
        }
    }

    /// Sends the member list to the IO layer. An address that a member announced overrides the
    /// address in the log.
    pub(super) fn output_members(&mut self, outputs: &mut Vec<Output>) {
        let mut members = self.members.clone();
        // A removed member stays removed, even if it announces itself again.
        let local_id = self.options.id;
        self.announcements.retain(|id, _| {
            *id == local_id || members.get(*id).is_some() || id.0 > members.highest_id()
        });
        for (id, announcement) in &self.announcements {
            members.set_address(*id, announcement.address.clone());
        }
        outputs.push(Output::Members(members));
    }

    pub(super) fn handle_read(&mut self, reply_to: ReplyTo, outputs: &mut Vec<Output>) {
        let request = self.next_proposal();
        self.leader
            .pending_replies
            .insert(request, PendingReply::Read(reply_to));
        self.step_replica(muster_consensus::Input::Read { request }, outputs);
    }

    pub(super) fn handle_change(
        &mut self,
        reply_to: ReplyTo,
        change: Change,
        address: String,
        outputs: &mut Vec<Output>,
    ) {
        let change = match change {
            // A repeated request, for example after a lost reply, gets the same ID.
            Change::AddLearner(ReplicaId(0)) => {
                let mut members = self.members.iter();
                let existing = members.find(|(_, member)| member.address == address);
                let next = || ReplicaId(self.members.highest_id().saturating_add(1));
                Change::AddLearner(existing.map_or_else(next, |(id, _)| id))
            }
            change => change,
        };
        if let Change::AddLearner(id) = change
            && let Some(reply) = self.reply_to_add_member(id, &address)
        {
            outputs.push(Output::Reply { reply_to, reply });
            return;
        }
        let request = self.next_proposal();
        self.leader
            .pending_replies
            .insert(request, PendingReply::Change(reply_to));
        self.propose_change(request, change, address, outputs);
    }

    /// Returns the reply to a request to add a member, or `None` if a membership change must be
    /// proposed first.
    fn reply_to_add_member(&self, id: ReplicaId, address: &str) -> Option<Reply> {
        let highest_id = self.members.highest_id();
        if let Some(member) = self.members.get(id)
            && member.address == address
        {
            // The member was already added, but the reply was lost.
            return Some(Reply::Changed(
                self.replica.snapshot_meta().membership.clone(),
            ));
        }
        if id.0 <= highest_id || id.0 > highest_id.saturating_add(MAX_MEMBER_ID_GAP) {
            let id = id.0;
            let problem = if id > highest_id {
                format!("ID {id} is far above the existing member IDs")
            } else {
                format!("ID {id} was already assigned to a member, and IDs are not used twice")
            };
            return Some(Reply::Refused(format!(
                "{problem}; the next free ID is {}",
                highest_id.saturating_add(1)
            )));
        }
        if is_wildcard_address(address) {
            return Some(Reply::Refused(format!(
                "{address} is a wildcard listen address that other members cannot connect \
                 to; specify the address of the member's host"
            )));
        }
        let unreachable_member = self
            .members
            .iter()
            .find(|(_, member)| is_wildcard_address(&member.address));
        unreachable_member.map(|(ReplicaId(other), member)| {
            let address = &member.address;
            Reply::Refused(format!(
                "member {other} is registered as {address}, which other members cannot \
                 connect to; first restart it with --id {other} --peers {other}=HOST:PORT \
                 --moved"
            ))
        })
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
        let is_new = |announcement: &&v1::Member| {
            let member = self.members.get(ReplicaId(announcement.id));
            member.is_some_and(|member| {
                let is_unknown = member.store_id.is_none() && announcement.store_id.len() == 16;
                is_unknown || member.address != announcement.address
            })
        };
        let updates: Vec<v1::Member> = self
            .announcements
            .values()
            .filter(is_new)
            .cloned()
            .collect();
        for announcement in updates {
            let kind = ProposalKind::RecordMember(ReplicaId(announcement.id));
            if !self.leader.in_flight.contains_key(&kind) {
                let proposal = self.next_proposal();
                self.leader.in_flight.insert(kind, proposal);
                self.propose_entry(proposal, LogEntry::MemberAnnounced(announcement), outputs);
            }
        }
        if self.replica.snapshot_meta().membership.learners.is_empty()
            || self.leader.in_flight.contains_key(&ProposalKind::Promote)
        {
            return;
        }
        let status = self.replica.status();
        let caught_up = status.peers.iter().find(|peer| {
            status.membership.learners.contains(&peer.id)
                && peer.is_active
                && peer.matched >= status.committed
        });
        if let Some(peer) = caught_up.map(|peer| peer.id) {
            let request = self.next_proposal();
            self.leader.in_flight.insert(ProposalKind::Promote, request);
            self.propose_change(request, Change::Promote(peer), String::new(), outputs);
        }
    }

    pub(super) fn transfer_leadership(&mut self, to: Option<ReplicaId>, outputs: &mut Vec<Output>) {
        let status = self.replica.status();
        let candidates = status
            .peers
            .iter()
            .filter(|peer| peer.is_active && status.membership.voters.contains(&peer.id));
        let most_up_to_date = candidates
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
            && self.members.get(id).is_none()
        {
            self.members.add(id, member.address);
        }
        self.members.retain(&membership);
        self.pacing.note_change();
        self.output_members(outputs);
        if !membership.has(self.options.id) {
            outputs.push(Output::Removed);
        }
        if let Some(request) = request {
            self.leader
                .in_flight
                .retain(|_, proposal| *proposal != request);
            if let Some(pending) = self.leader.pending_replies.remove(&request) {
                let reply_to = pending.reply_to();
                let reply = Reply::Changed(membership);
                outputs.push(Output::Reply { reply_to, reply });
            }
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
            LeaderState::take_over(&self.state)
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
