//! The replica state machine, which feeds inputs to raft-rs and emits the work that raft-rs
//! requests.
//!
//! Writes are asynchronous. Each batch is emitted as [`Output::Persist`]. Anything that depends on
//! it (votes, acknowledgements, the leader counting itself toward a quorum) waits in `pending`
//! until [`Input::Persisted`]. A leader's own messages are sent immediately (Raft thesis §10.2.1).

mod group;
mod proposals;
mod reads;
mod start;
mod status;

use std::collections::{BTreeMap, VecDeque};

use protobuf::Message as _;
use raft::eraftpb::{self, EntryType, Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};
use slog::{Discard, Logger, o};

use crate::check::{self, Rejection};
use crate::error::Error;
use crate::io::{Input, Output};
use crate::log::{self, Log};
use crate::types::{
    Entry, EntryKind, HardState, Membership, Options, Recovered, ReplicaId, SnapshotMeta,
};
use proposals::QueuedProposals;
use reads::PendingReads;
pub use status::{Peer, Role, Status};

/// Maximum total size of uncommitted proposals. Further proposals are dropped, so that a leader
/// without a quorum does not run out of memory.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;
/// Committed entries are applied in batches of about this many bytes.
const MAX_APPLY_BYTES: u64 = 4 << 20;
/// Maximum number of in-flight append messages per peer.
const MAX_INFLIGHT_MESSAGES: usize = 256;

/// One member of a Raft group.
pub struct Replica {
    node: RawNode<Log>,
    options: Options,
    /// Batches that are being written to disk, oldest first.
    pending: VecDeque<PendingBatch>,
    /// A hard state that has not been included in a batch yet. A change to the commit index alone
    /// waits for the next batch, because a lost commit index can be learned again. The exception is
    /// a commit index that covers a membership change.
    unsaved_hard_state: Option<HardState>,
    /// Proposals waiting to be appended to the log as one batch.
    queued_proposals: QueuedProposals,
    /// The term and request id of each outstanding local proposal, keyed by log index.
    proposals: BTreeMap<u64, (u64, u64)>,
    reads: PendingReads,
    /// The number of ticks since the last response of each peer, if that is within an election
    /// timeout. The `recent_active` flag of raft-rs is false for all peers after each quorum check.
    silent_ticks: BTreeMap<ReplicaId, u32>,
    /// The last applied entry and the membership at that point.
    applied: SnapshotMeta,
    last_announcement: LeaderAnnouncement,
    num_refused: u64,
    is_broken: bool,
}

/// The content of the last [`Output::Leader`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LeaderAnnouncement {
    term: u64,
    leader: Option<ReplicaId>,
    is_ready_leader: bool,
}

/// A batch that is not durable yet.
struct PendingBatch {
    batch: u64,
    /// The number of the last raft-rs `Ready` that becomes durable with this batch.
    last_ready: u64,
    /// Messages to send once the batch is durable.
    messages: Vec<Message>,
    /// The snapshot to restore once the batch is durable.
    snapshot_to_restore: Option<SnapshotMeta>,
}

impl Replica {
    /// Creates a replica from recovered state and replays the log from the end of its snapshot. If
    /// the replica is the group's only voter, it starts an election immediately.
    ///
    /// # Errors
    /// Returns an error if the options are inconsistent or the recovered log is invalid.
    pub fn new(
        options: Options,
        mut recovered: Recovered,
        outputs: &mut Vec<Output>,
    ) -> Result<Self, Error> {
        start::check_options(&options)?;
        start::check_recovered(&recovered)?;
        let start = recovered.start.clone();
        let config = Config {
            applied: start.index,
            id: options.id.0,
            election_tick: options.election_ticks as usize,
            heartbeat_tick: options.heartbeat_ticks as usize,
            max_size_per_msg: check::MAX_APPEND_BYTES,
            max_inflight_msgs: MAX_INFLIGHT_MESSAGES,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            max_committed_size_per_ready: MAX_APPLY_BYTES,
            check_quorum: true,
            pre_vote: true,
            ..Config::default()
        };
        // A snapshot contains only committed entries, even if the stored commit index is older.
        let commit = &mut recovered.hard_state.commit;
        *commit = (*commit).max(start.index);
        let log = Log::new(recovered);
        let node = RawNode::new(&config, log, &Logger::root(Discard, o!()))
            .map_err(|error| Error::Library(error.to_string()))?;
        let mut replica = Self {
            node,
            options,
            pending: VecDeque::new(),
            unsaved_hard_state: None,
            queued_proposals: QueuedProposals::default(),
            proposals: BTreeMap::new(),
            reads: PendingReads::default(),
            silent_ticks: BTreeMap::new(),
            applied: start,
            last_announcement: LeaderAnnouncement::default(),
            num_refused: 0,
            is_broken: false,
        };
        if replica.is_only_member() {
            replica
                .node
                .campaign()
                .map_err(|error| Error::Library(error.to_string()))?;
        }
        replica.drain_ready(outputs);
        Ok(replica)
    }

    /// Handles one input and appends the resulting actions to `outputs`.
    pub fn handle(&mut self, input: Input, outputs: &mut Vec<Output>) {
        if self.is_broken {
            return;
        }
        self.send_proposals(outputs);
        match input {
            // While restoring a snapshot, the replica cannot know whether it is eligible to lead,
            // so it ignores ticks.
            Input::Tick if self.is_restoring() => {}
            Input::Tick => {
                self.node.tick();
                self.silent_ticks.retain(|_, num_ticks| {
                    *num_ticks += 1;
                    *num_ticks < self.options.election_ticks
                });
            }
            Input::Propose { request, data } => {
                self.propose(request, data, outputs);
                self.send_proposals(outputs);
            }
            Input::Read { request } => self.read(request, outputs),
            Input::Change {
                request,
                change,
                data,
            } => self.propose_change(request, change, data, outputs),
            Input::Transfer { to } => {
                if self.applied.membership.voters.contains(&to) {
                    self.node.transfer_leader(to.0);
                }
            }
            Input::Snapshotted {
                snapshot_meta,
                num_kept,
            } => {
                self.on_snapshot_taken(snapshot_meta, num_kept, outputs);
            }
            Input::SnapshotSent { to, delivered } => {
                let status = if delivered {
                    SnapshotStatus::Finish
                } else {
                    SnapshotStatus::Failure
                };
                self.node.report_snapshot(to.0, status);
            }
            Input::Unreachable { peer } => self.node.report_unreachable(peer.0),
            Input::Message { from, bytes } => self.receive(from, &bytes, outputs),
            Input::Persisted { batch } => self.on_persisted(batch, outputs),
        }
        if !self.is_broken {
            self.drain_ready(outputs);
        }
    }

    /// Whether this replica is the leader and has applied all entries committed by earlier leaders,
    /// as reported in the last [`Output::Leader`].
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.last_announcement.is_ready_leader && !self.is_broken
    }

    /// Returns the latest term that this replica has seen.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Returns the number of inputs ignored because a correct peer or caller never produces them.
    #[must_use]
    pub fn num_refused(&self) -> u64 {
        self.num_refused
    }

    /// Returns the last applied entry and the membership at that point. A snapshot of the current
    /// state ends at this position.
    #[must_use]
    pub fn snapshot_meta(&self) -> &SnapshotMeta {
        &self.applied
    }

    /// Whether this replica is the only member of the group.
    fn is_only_member(&self) -> bool {
        self.applied.membership == Membership::from_voters([self.options.id])
    }

    /// Returns the reason for rejecting proposals and reads, or `None` if this replica is the
    /// leader.
    fn not_leader_reason(&self) -> Option<String> {
        if self.node.raft.state == StateRole::Leader {
            return None;
        }
        Some(match self.node.raft.leader_id {
            raft::INVALID_ID => "no leader is known; try again".to_owned(),
            leader => format!("replica {leader} is the leader; try again on that replica"),
        })
    }

    fn record_proposal(
        &mut self,
        request: u64,
        rejection: Option<String>,
        outputs: &mut Vec<Output>,
    ) {
        match rejection {
            Some(reason) => outputs.push(Output::Dropped { request, reason }),
            None => {
                let raft = &self.node.raft;
                self.proposals
                    .insert(raft.raft_log.last_index(), (raft.term, request));
            }
        }
    }

    fn receive(&mut self, from: ReplicaId, bytes: &[u8], outputs: &mut Vec<Output>) {
        match check::check(&self.node.raft, from, bytes) {
            Ok(message)
                if message.msg_type == MessageType::MsgTimeoutNow && self.is_restoring() => {}
            Ok(message) => {
                // A peer that only asks for votes does not receive this replica's messages.
                if let MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse =
                    message.msg_type
                {
                    self.silent_ticks.insert(from, 0);
                }
                // raft-rs returns an error when it ignores a message, which needs no handling.
                let _ = self.node.step(message);
            }
            Err(Rejection::Invalid(_)) => self.num_refused += 1,
            Err(Rejection::SafetyViolation(reason)) => {
                self.is_broken = true;
                outputs.push(Output::Broken { reason });
            }
        }
    }

    /// Whether a received snapshot has yet to be durably installed as the start of the log.
    #[must_use]
    pub fn is_restoring(&self) -> bool {
        self.pending
            .iter()
            .any(|pending| pending.snapshot_to_restore.is_some())
    }

    fn on_persisted(&mut self, batch: u64, outputs: &mut Vec<Output>) {
        if !self.pending.iter().any(|pending| pending.batch == batch) {
            self.num_refused += 1;
            return;
        }
        while let Some(pending) = self.pending.pop_front_if(|pending| pending.batch <= batch) {
            self.node.on_persist_ready(pending.last_ready);
            if let Some(snapshot_meta) = pending.snapshot_to_restore {
                self.restore(snapshot_meta, outputs);
            }
            self.send(pending.messages, outputs);
        }
    }
}

impl Replica {
    /// Emits all work that raft-rs has ready, then announces the leader if it has changed.
    fn drain_ready(&mut self, outputs: &mut Vec<Output>) {
        while self.node.has_ready() {
            self.process_ready(outputs);
        }
        self.complete_reads(outputs);
        // raft-rs picks a random timeout on every role change. To keep runs reproducible, replace
        // it before use with a timeout derived from the seed and the term.
        let ticks = election_timeout(&self.options, self.node.raft.term);
        self.node.raft.set_randomized_election_timeout(ticks);
        self.announce(outputs);
    }

    fn process_ready(&mut self, outputs: &mut Vec<Output>) {
        let mut ready = self.node.ready();
        let number = ready.number();
        let entries = ready.take_entries();
        let snapshot_to_restore = self.snapshot_metadata(ready.snapshot());
        if let Some(snapshot_meta) = &snapshot_to_restore {
            self.node.mut_store().restore(snapshot_meta.clone());
        }
        self.node.mut_store().append(&entries);
        for state in ready.take_read_states() {
            self.reads.confirm(&state.request_ctx, state.index);
        }
        if let Some(hard_state) = ready.hs() {
            self.unsaved_hard_state = Some(log::hard_state_from_raft(hard_state));
        }
        // A membership change takes effect when it is committed, so that commit must be durable.
        // Otherwise a restarted replica would request votes from the old members, and too few of
        // them may remain to form a quorum.
        let is_config_change = |entry: &eraftpb::Entry| entry.entry_type != EntryType::EntryNormal;
        let must_sync = ready.must_sync()
            || self.unsaved_hard_state.is_some()
                && ready.committed_entries().iter().any(is_config_change);
        if must_sync {
            let entries = entries.iter().map(log::from_raft).collect();
            outputs.push(Output::Persist {
                batch: number,
                entries,
                hard_state: self.unsaved_hard_state.take(),
                restore: snapshot_to_restore.clone(),
            });
        }
        self.send(ready.take_messages(), outputs);
        let committed = ready.take_committed_entries();
        let messages = ready.take_persisted_messages();
        self.node.advance_append_async(ready);
        self.apply(&committed, outputs);

        match self.pending.back_mut() {
            _ if must_sync => self.pending.push_back(PendingBatch {
                batch: number,
                last_ready: number,
                messages,
                snapshot_to_restore,
            }),
            // There is nothing to write, but raft-rs requires each `Ready` to complete in order.
            Some(last) => {
                last.last_ready = number;
                last.messages.extend(messages);
            }
            None => {
                self.node.on_persist_ready(number);
                self.send(messages, outputs);
            }
        }
    }

    fn apply(&mut self, committed: &[eraftpb::Entry], outputs: &mut Vec<Output>) {
        for entry in committed {
            let mut request = None;
            while let Some((index, (term, number))) = self.proposals.pop_first() {
                if index > entry.index {
                    self.proposals.insert(index, (term, number));
                    break;
                }
                if (index, term) == (entry.index, entry.term) {
                    request = Some(number);
                } else {
                    // The proposal is certain to be lost only once another entry is committed at
                    // its index. Until then, a replica that still has the proposal could become
                    // leader and commit it.
                    let reason = "a new leader overwrote the proposal; try again".to_owned();
                    outputs.push(Output::Dropped {
                        request: number,
                        reason,
                    });
                }
            }
            self.applied.index = entry.index;
            self.applied.term = entry.term;
            let Entry {
                index,
                term,
                kind,
                data,
            } = log::from_raft(entry);
            match kind {
                EntryKind::Config => self.apply_change(index, term, &data, request, outputs),
                // The empty entry that a new leader appends at the start of its term.
                EntryKind::Normal if data.is_empty() => {}
                EntryKind::Normal => outputs.push(Output::Apply {
                    index,
                    term,
                    data,
                    request,
                }),
            }
        }
        if let Some(last) = committed.last() {
            self.node.advance_apply_to(last.index);
        }
    }

    fn send(&self, messages: Vec<Message>, outputs: &mut Vec<Output>) {
        outputs.extend(messages.into_iter().map(|message| {
            let bytes = message
                .write_to_bytes()
                .expect("all fields of a raft-rs message are optional");
            let to = ReplicaId(message.to);
            if message.msg_type == MessageType::MsgSnapshot {
                let index = message.get_snapshot().get_metadata().index;
                return Output::SendSnapshot { to, index, bytes };
            }
            Output::Send { to, bytes }
        }));
    }

    fn announce(&mut self, outputs: &mut Vec<Output>) {
        let raft = &self.node.raft;
        let leader = (raft.leader_id != raft::INVALID_ID).then_some(ReplicaId(raft.leader_id));
        // The first entry of a leader's term follows all entries committed by earlier leaders (Raft
        // §8).
        let is_ready_leader = raft.state == StateRole::Leader && raft.apply_to_current_term();
        let current = LeaderAnnouncement {
            term: raft.term,
            leader,
            is_ready_leader,
        };
        if current != self.last_announcement {
            self.last_announcement = current;
            outputs.push(Output::Leader {
                term: current.term,
                leader,
                is_ready_leader,
            });
        }
    }
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let raft = &self.node.raft;
        f.debug_struct("Replica")
            .field("id", &self.options.id)
            .field("last_announcement", &self.last_announcement)
            .field("last_index", &raft.raft_log.last_index())
            .field("committed", &raft.raft_log.committed)
            .field("persisted", &raft.raft_log.persisted)
            .field("num_refused", &self.num_refused)
            .field("is_broken", &self.is_broken)
            .finish_non_exhaustive()
    }
}

/// Returns a timeout in `election_ticks..2 * election_ticks`, derived from the seed, the replica id
/// and the term.
fn election_timeout(options: &Options, term: u64) -> usize {
    let random = mix(mix(mix(options.seed) ^ options.id.0) ^ term);
    (options.election_ticks + (random % u64::from(options.election_ticks)) as u32) as usize
}

/// Advances a SplitMix64 counter by one step and applies its finalizer (Steele, Lea, Flood 2014).
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod rejection_tests;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
