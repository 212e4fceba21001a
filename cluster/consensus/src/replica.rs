//! The state machine of a replica: it tells raft-rs what happened, and hands out what raft-rs wants
//! done.
//!
//! Writes are asynchronous. A batch goes out as [`Output::Persist`]; what depends on it (votes,
//! acknowledgements, the leader counting itself) waits in `pending` for [`Input::Persisted`], while
//! a leader's own messages go at once (Raft thesis §10.2.1).

mod group;
mod proposing;
mod reads;
mod start;
mod status;

use std::collections::{BTreeMap, VecDeque};

use protobuf::Message as _;
use raft::eraftpb::{self, EntryType, Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};
use slog::{Discard, Logger, o};

use crate::check::{self, Refusal};
use crate::error::Error;
use crate::io::{Input, Output};
use crate::log::{self, Log};
use crate::types::{Entry, EntryKind, HardState, Mark, Membership, Options, Recovered, ReplicaId};
use proposing::QueuedProposals;
use reads::PendingReads;
pub use status::{Peer, Role, Status};

/// At most this many bytes of proposals may wait to be committed; more are dropped, so that a
/// leader without its quorum does not fill the memory.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;
/// Committed entries are handed over in portions of about this many bytes.
const MAX_APPLY_BYTES: u64 = 4 << 20;
/// Messages of entries that may be on their way to one peer.
const MAX_INFLIGHT_MESSAGES: usize = 256;

/// One member of the group that agrees on a log.
pub struct Replica {
    node: RawNode<Log>,
    options: Options,
    /// Batches that are on their way to the disk, oldest first.
    pending: VecDeque<PendingBatch>,
    /// A hard state that no batch has carried yet. A commit index alone is not worth a sync, since
    /// it is learned again: it goes with the next batch. The commit index of a change of the group
    /// is worth one.
    unsaved: Option<HardState>,
    /// Proposals that go into the log together.
    queued: QueuedProposals,
    /// Proposals of this replica by the index that they were written at: their term and request.
    proposals: BTreeMap<u64, (u64, u64)>,
    reads: PendingReads,
    /// The last entry that was applied, and the members of the group there.
    applied: Mark,
    announced: Announced,
    num_refused: u64,
    is_broken: bool,
}

/// The content of the last [`Output::Leader`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Announced {
    term: u64,
    leader: Option<ReplicaId>,
    is_me: bool,
}

/// A batch that is not durable yet.
struct PendingBatch {
    batch: u64,
    /// The last of raft-rs's readies that is durable with this batch.
    through: u64,
    /// Messages that may leave when the batch is durable.
    messages: Vec<Message>,
    /// The snapshot that is the state when the batch is durable.
    restored: Option<Mark>,
}

impl Replica {
    /// A replica with what its store gave back: the log is applied again from where its snapshot ends.
    /// The only voter of a group campaigns at once.
    ///
    /// # Errors
    /// When the options contradict each other, or what was recovered is not a log.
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
        // A snapshot is of what was committed, whether or not that was noted.
        let commit = &mut recovered.hard_state.commit;
        *commit = (*commit).max(start.index);
        let log = Log::new(recovered);
        let node = RawNode::new(&config, log, &Logger::root(Discard, o!()))
            .map_err(|error| Error::Library(error.to_string()))?;
        let mut replica = Self {
            node,
            options,
            pending: VecDeque::new(),
            unsaved: None,
            queued: QueuedProposals::default(),
            proposals: BTreeMap::new(),
            reads: PendingReads::default(),
            applied: start,
            announced: Announced::default(),
            num_refused: 0,
            is_broken: false,
        };
        if replica.is_alone() {
            replica
                .node
                .campaign()
                .map_err(|error| Error::Library(error.to_string()))?;
        }
        replica.settle(outputs);
        Ok(replica)
    }

    /// Takes one input.
    pub fn handle(&mut self, input: Input, outputs: &mut Vec<Output>) {
        if self.is_broken {
            return;
        }
        self.send_proposals(outputs);
        match input {
            // While a snapshot is being restored, the replica cannot know whether it may lead: time
            // stands still for it.
            Input::Tick if self.is_restoring() => {}
            Input::Tick => {
                self.node.tick();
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
            Input::Snapshotted { mark, num_kept } => self.snapshotted(mark, num_kept, outputs),
            Input::SnapshotSent { to, is_there } => {
                let status = if is_there {
                    SnapshotStatus::Finish
                } else {
                    SnapshotStatus::Failure
                };
                self.node.report_snapshot(to.0, status);
            }
            Input::Unreachable { peer } => self.node.report_unreachable(peer.0),
            Input::Message { from, bytes } => self.receive(from, &bytes, outputs),
            Input::Persisted { batch } => self.persisted(batch, outputs),
        }
        if !self.is_broken {
            self.settle(outputs);
        }
    }

    /// Whether this replica leads and has applied all that earlier leaders committed, as the last
    /// [`Output::Leader`] said.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.announced.is_me && !self.is_broken
    }

    /// The newest term this replica has seen.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// How many inputs were ignored, since no correct peer or caller gives them.
    #[must_use]
    pub fn num_refused(&self) -> u64 {
        self.num_refused
    }

    /// The last entry that was applied, and the members of the group there: the mark for a snapshot
    /// that is taken now.
    #[must_use]
    pub fn mark(&self) -> &Mark {
        &self.applied
    }

    /// Whether this replica is the whole group.
    fn is_alone(&self) -> bool {
        self.applied.membership == Membership::of([self.options.id])
    }

    /// Why nothing can be proposed or read here; `None` where this replica leads.
    fn not_leading(&self) -> Option<String> {
        if self.node.raft.state == StateRole::Leader {
            return None;
        }
        Some(match self.node.raft.leader_id {
            raft::INVALID_ID => "no leader is known; try again".to_owned(),
            leader => format!("replica {leader} leads; ask it"),
        })
    }

    fn proposed(&mut self, request: u64, refusal: Option<String>, outputs: &mut Vec<Output>) {
        match refusal {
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
            // raft-rs answers with an error where it ignores a message; there is nothing to do.
            Ok(message) => drop(self.node.step(message)),
            Err(Refusal::Garbage(_)) => self.num_refused += 1,
            Err(Refusal::Impossible(reason)) => {
                self.is_broken = true;
                outputs.push(Output::Broken { reason });
            }
        }
    }

    /// Whether a snapshot was received and is not durable as the beginning of the log.
    #[must_use]
    pub fn is_restoring(&self) -> bool {
        self.pending
            .iter()
            .any(|pending| pending.restored.is_some())
    }

    fn persisted(&mut self, batch: u64, outputs: &mut Vec<Output>) {
        if !self.pending.iter().any(|pending| pending.batch == batch) {
            self.num_refused += 1;
            return;
        }
        while let Some(pending) = self.pending.pop_front_if(|pending| pending.batch <= batch) {
            self.node.on_persist_ready(pending.through);
            if let Some(mark) = pending.restored {
                self.restore(mark, outputs);
            }
            self.send(pending.messages, outputs);
        }
    }
}

impl Replica {
    /// Hands out all that raft-rs wants done, then announces the leader if that has changed.
    fn settle(&mut self, outputs: &mut Vec<Output>) {
        while self.node.has_ready() {
            self.take_ready(outputs);
        }
        self.settle_reads(outputs);
        // raft-rs draws a timeout by chance on every change of role; ours follows from the seed and
        // the term, so that a run can be repeated. It is put in place before anything reads it.
        let ticks = election_timeout(&self.options, self.node.raft.term);
        self.node.raft.set_randomized_election_timeout(ticks);
        self.announce(outputs);
    }

    fn take_ready(&mut self, outputs: &mut Vec<Output>) {
        let mut ready = self.node.ready();
        let number = ready.number();
        let entries = ready.take_entries();
        let restored = self.restored(ready.snapshot());
        if let Some(mark) = &restored {
            self.node.mut_store().restore(mark.clone());
        }
        self.node.mut_store().append(&entries);
        for state in ready.take_read_states() {
            self.reads.may_be_read(&state.request_ctx, state.index);
        }
        if let Some(hard_state) = ready.hs() {
            self.unsaved = Some(log::hard_state_from_raft(hard_state));
        }
        // The membership changes once the change is committed. A replica that forgot that would ask
        // the old members for their votes, of which too few may be left.
        let changes = |entry: &eraftpb::Entry| entry.entry_type != EntryType::EntryNormal;
        let must_sync = ready.must_sync()
            || self.unsaved.is_some() && ready.committed_entries().iter().any(changes);
        if must_sync {
            let entries = entries.iter().map(log::from_raft).collect();
            outputs.push(Output::Persist {
                batch: number,
                entries,
                hard_state: self.unsaved.take(),
                restore: restored.clone(),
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
                through: number,
                messages,
                restored,
            }),
            // Nothing to write, but raft-rs counts its readies in order.
            Some(last) => {
                last.through = number;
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
                    // Only now is it certain: until another entry is committed at its place, a
                    // replica that holds the proposal might still lead and commit it.
                    let reason =
                        "a new leader put another entry in its place; try again".to_owned();
                    outputs.push(Output::Dropped {
                        request: number,
                        reason,
                    });
                }
            }
            (self.applied.index, self.applied.term) = (entry.index, entry.term);
            let Entry {
                index,
                term,
                kind,
                data,
            } = log::from_raft(entry);
            match kind {
                EntryKind::Config => self.changed(index, term, &data, request, outputs),
                // The empty entry with which a new leader opens its term.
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
                .expect("every field of raft-rs's messages is optional");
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
        // The entry that opens its term is behind all that earlier leaders committed (Raft §8).
        let is_me = raft.state == StateRole::Leader && raft.apply_to_current_term();
        let now = Announced {
            term: raft.term,
            leader,
            is_me,
        };
        if now != self.announced {
            self.announced = now;
            outputs.push(Output::Leader {
                term: now.term,
                leader,
                is_me,
            });
        }
    }
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let raft = &self.node.raft;
        f.debug_struct("Replica")
            .field("id", &self.options.id)
            .field("announced", &self.announced)
            .field("last_index", &raft.raft_log.last_index())
            .field("committed", &raft.raft_log.committed)
            .field("persisted", &raft.raft_log.persisted)
            .field("num_refused", &self.num_refused)
            .field("is_broken", &self.is_broken)
            .finish_non_exhaustive()
    }
}

/// In ticks: from `election_ticks` to below twice that, by the seed, the replica and the term.
fn election_timeout(options: &Options, term: u64) -> usize {
    let drawn = mix(mix(mix(options.seed) ^ options.id.0) ^ term);
    (options.election_ticks + (drawn % u64::from(options.election_ticks)) as u32) as usize
}

/// The finalizer of SplitMix64 (Steele, Lea, Flood 2014) after one step of its counter.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod refusals;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
