//! The one task that owns the coordinator's state machine: it passes on what comes in, keeps the
//! clock, and executes the outputs. Decides nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use muster_coordinator_core::consensus::ReplicaId;
use muster_coordinator_core::coordinator::{Stranger, TICK_MS};
use muster_coordinator_core::{Coordinator, Input, Now, Output, ReplyTo, Session};
use muster_proto::event::Event;
use muster_proto::v1;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::background_report::{BackgroundReport, PeerRefusal};
use crate::driver_handle::{Answer, Call, Handle, Leadership, OrderSender, PeerCall, StateRead};
use crate::event_files::{EventFiles, EventFilesError};
use crate::leader_change::LeaderChange;
use crate::peers::Peers;
use crate::snapshots::{SnapshotError, Snapshotter};
use crate::store::StoreError;
use crate::store::thread::{StoreReport, StoreThread};
use crate::system::{millis, wall_ms};

mod execute;

/// Calls that are taken together: the state machine handles them in one go.
const MAX_TAKEN: usize = 512;

/// How long a leader that is told to end waits for another one to lead.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a leader that is told to end waits for its workers to say that they end, too: a service
/// manager tells all of them at the same moment.
const LEAVING_GRACE: Duration = Duration::from_millis(500);

/// How long such a leader then waits, at most, until the ranks of these workers have left behind a
/// checkpoint, which counts only when it is in the log.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(600);

/// Acknowledgements that a slow worker's stream may be behind. A stream that is further behind is
/// ended, and the worker sends its records again.
const MAX_ACKS_BEHIND: usize = 4096;

/// Why a driver ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// The log cannot be written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The events cannot be written.
    #[error(transparent)]
    EventFiles(#[from] EventFilesError),
    /// A snapshot cannot be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The state machine refuses to go on.
    #[error("the replicated log contradicts itself: {0}")]
    Broken(String),
    /// The other members refuse this one; the text says why.
    #[error("{0}")]
    Refused(String),
    /// An operator removed this member, which has this number.
    #[error("member {0} was removed from the group; its data folder can go")]
    Removed(u64),
}

/// Sends the answer to a waiting service.
type AnswerSender = tokio::sync::oneshot::Sender<Answer>;

/// All that a driver owns: the state machine, and the threads and connections that it uses.
pub(crate) struct Parts {
    pub(crate) coordinator: Coordinator,
    pub(crate) store: StoreThread,
    pub(crate) event_files: EventFiles,
    pub(crate) snapshotter: Snapshotter,
    pub(crate) peers: Peers,
    pub(crate) reports: mpsc::UnboundedReceiver<BackgroundReport>,
}

/// The state of the task.
pub(crate) struct Driver {
    parts: Parts,
    /// The ends of jobs go here, while this coordinator leads.
    ends: mpsc::UnboundedSender<Event>,
    calls: mpsc::Receiver<Call>,
    peer_calls: mpsc::Receiver<PeerCall>,
    leadership: watch::Sender<Leadership>,
    acks: broadcast::Sender<v1::RecordAck>,
    start: Instant,
    sessions: BTreeMap<Session, OrderSender>,
    answers: BTreeMap<ReplyTo, AnswerSender>,
    next_answer: u64,
    /// Reads of what is true now that wait until the leader's next confirmation is asked for.
    waiting_reads: Vec<StateRead>,
    /// The reads that the confirmation under way is for.
    reads_under_way: Option<(ReplyTo, Vec<StateRead>)>,
    /// The snapshots that are written and that the log does not rest on yet: the index where each
    /// ends, and the size of its file in bytes.
    snapshots: BTreeMap<u64, u64>,
    /// The index where the newest snapshot ends that was received.
    restored: u64,
    /// How often this coordinator began or ceased to lead.
    epoch: u64,
    last_leader_change: LeaderChange,
    /// The members that do not listen to this one, while nobody leads.
    refused_by: BTreeSet<ReplicaId>,
    /// The members whose build would derive another state from the same log, and which are sent
    /// nothing.
    with_other_rules: BTreeSet<ReplicaId>,
    /// Inputs that the state machine has not handled yet.
    inputs: Vec<Input>,
}

impl Driver {
    /// A driver, and the services' handle to it.
    pub(crate) fn new(parts: Parts, ends: mpsc::UnboundedSender<Event>) -> (Self, Handle) {
        let (handle, calls, peer_calls, leadership) = Handle::new(MAX_ACKS_BEHIND);
        let driver = Self {
            parts,
            ends,
            calls,
            peer_calls,
            leadership,
            acks: handle.acks.clone(),
            start: Instant::now(),
            sessions: BTreeMap::new(),
            answers: BTreeMap::new(),
            next_answer: 1,
            waiting_reads: Vec::new(),
            reads_under_way: None,
            snapshots: BTreeMap::new(),
            restored: 0,
            epoch: 0,
            last_leader_change: LeaderChange::default(),
            refused_by: BTreeSet::new(),
            with_other_rules: BTreeSet::new(),
            inputs: Vec::new(),
        };
        (driver, handle)
    }

    /// Runs until it is told to end, or cannot go on. `first` has the outputs of the state machine's
    /// start.
    pub(crate) async fn run(
        mut self,
        first: Vec<Output>,
        handle: Handle,
        shutdown: CancellationToken,
    ) -> Result<(), DriverError> {
        self.parts.peers.start(handle);
        self.execute(first)?;
        self.publish_leadership();
        let mut ticks = tokio::time::interval(Duration::from_millis(TICK_MS));
        // After a delay the state machine must see the gap, not a burst of ticks that hides it.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut told_at, mut ends_at) = (None::<Instant>, None::<Instant>);
        let (mut reports, mut peers, mut calls) = (Vec::new(), Vec::new(), Vec::new());
        loop {
            if ends_at.is_none() && told_at.is_some_and(|at| !self.is_needed(at.elapsed())) {
                ends_at = Some(Instant::now() + TRANSFER_TIMEOUT);
                if self.has_to_hand_over() {
                    self.inputs.push(Input::Transfer(None));
                }
            }
            if let Some(at) = ends_at
                && (!self.has_to_hand_over() || Instant::now() >= at)
            {
                break;
            }
            tokio::select! {
                biased;
                () = shutdown.cancelled(), if told_at.is_none() => told_at = Some(Instant::now()),
                1.. = self.parts.reports.recv_many(&mut reports, MAX_TAKEN) => {
                    for report in reports.drain(..) {
                        self.handle_report(report)?;
                    }
                }
                1.. = self.peer_calls.recv_many(&mut peers, MAX_TAKEN) => {
                    for call in peers.drain(..) {
                        self.handle_peer_call(call);
                    }
                }
                _ = ticks.tick() => self.inputs.push(Input::Tick),
                1.. = self.calls.recv_many(&mut calls, MAX_TAKEN) => {
                    for call in calls.drain(..) {
                        self.handle_call(call);
                    }
                }
            }
            self.step()?;
        }
        self.parts.store.shutdown();
        Ok(())
    }

    /// Whether a leader that was told to end this long ago must go on, to hear from workers that end
    /// as well.
    fn is_needed(&self, since: Duration) -> bool {
        let may_be_told = !self.sessions.is_empty() && since < LEAVING_GRACE;
        let is_left = self.parts.coordinator.is_left() && since < LEAVING_TIMEOUT;
        self.parts.coordinator.is_leader() && (may_be_told || is_left)
    }

    /// Whether the other members would be without a leader if this one ended now.
    fn has_to_hand_over(&self) -> bool {
        self.parts.coordinator.is_leader()
            && self.parts.coordinator.status().membership.voters.len() > 1
    }

    fn handle_report(&mut self, report: BackgroundReport) -> Result<(), DriverError> {
        let input = match report {
            BackgroundReport::Store(StoreReport::Durable { batch }) => Input::Persisted { batch },
            BackgroundReport::Store(StoreReport::SnapshotSet { mark }) => {
                self.parts.snapshotter.remove_below(mark.index);
                let num_bytes = self.snapshots.remove(&mark.index).unwrap_or_default();
                Input::Snapshotted { mark, num_bytes }
            }
            BackgroundReport::Store(StoreReport::Failed(error)) => return Err(error.into()),
            BackgroundReport::EventFilesFailed(error) => return Err(error.into()),
            BackgroundReport::SnapshotWritten(written) => {
                let (mark, num_bytes) = written?;
                if mark.index <= self.restored {
                    // The log rests on a newer one by now, which was received.
                    self.inputs.push(Input::Snapshotted { mark, num_bytes });
                    return Ok(());
                }
                self.snapshots.insert(mark.index, num_bytes);
                // When the thread has ended, its last report says why.
                let _ = self.parts.store.set_snapshot(mark);
                return Ok(());
            }
            BackgroundReport::Unreachable(peer) => Input::Unreachable(peer),
            BackgroundReport::SnapshotSent { to, is_there } => Input::SnapshotSent { to, is_there },
            BackgroundReport::Refused(peer, refusal) => return self.handle_refusal(peer, &refusal),
        };
        self.inputs.push(input);
        Ok(())
    }

    /// Another member does not listen to this one. Where this coordinator is at fault, it ends; else
    /// it waits until the other one is mended.
    fn handle_refusal(
        &mut self,
        peer: ReplicaId,
        refusal: &PeerRefusal,
    ) -> Result<(), DriverError> {
        let PeerRefusal { reason, is_final } = refusal;
        let coordinator = &self.parts.coordinator;
        if coordinator.leader().is_some() {
            self.refused_by.clear();
        }
        self.refused_by.insert(peer);
        let num_members = coordinator.members().iter().count();
        let num_left = num_members.saturating_sub(self.refused_by.len());
        // Without the members that refuse it, this one would never belong to a majority. A member that
        // is to join knows of nobody yet.
        if *is_final || num_members > 0 && num_left <= num_members / 2 {
            let peer = peer.0;
            let reason = format!("member {peer} refuses this one: {reason}");
            return Err(DriverError::Refused(reason));
        }
        tracing::warn!("member {} refuses this one: {reason}", peer.0);
        Ok(())
    }

    fn handle_peer_call(&mut self, call: PeerCall) {
        match call {
            PeerCall::Hello { hello, answer } => {
                let admitted = self.parts.coordinator.admit(hello);
                match &admitted {
                    Ok(member) => {
                        self.with_other_rules.remove(&ReplicaId(member.id));
                        self.inputs.push(Input::PeerHello(member.clone()));
                    }
                    Err(Stranger::OtherRules { from }) => {
                        self.with_other_rules.insert(ReplicaId(*from));
                    }
                    Err(_) => {}
                }
                // The connection may have ended meanwhile.
                let _ = answer.send(admitted);
            }
            PeerCall::Messages { from, messages } => {
                let inputs = messages.into_iter().map(|bytes| Input::Peer {
                    from,
                    bytes,
                    snapshot: None,
                });
                self.inputs.extend(inputs);
            }
            PeerCall::Snapshot {
                from,
                bytes,
                snapshot,
            } => self.inputs.push(Input::Peer {
                from,
                bytes,
                snapshot: Some(snapshot),
            }),
        }
    }

    fn handle_call(&mut self, call: Call) {
        match call {
            Call::Input(input) => {
                if let Input::WorkerGone { session } = input {
                    self.sessions.remove(&session);
                }
                self.inputs.push(input);
            }
            Call::Record { epoch, record } => {
                // A record that came while another member led is sent again, over a new stream.
                if epoch == self.leadership.borrow().epoch {
                    self.inputs.push(Input::Record(record));
                }
            }
            Call::Hello {
                session,
                hello,
                orders,
                answer,
            } => {
                let leadership = self.leadership.borrow().clone();
                let may_begin = leadership.require_leader();
                // The stream may have ended meanwhile.
                if answer.send(may_begin).is_ok() && leadership.is_leader {
                    self.sessions.insert(session, orders);
                    self.inputs.push(Input::Hello { session, hello });
                }
            }
            Call::Request {
                request,
                command,
                answer,
            } => {
                let reply_to = self.reply_to(answer);
                self.inputs.push(Input::Request {
                    reply_to,
                    request,
                    command,
                });
            }
            Call::Change {
                change,
                address,
                answer,
            } => {
                let reply_to = self.reply_to(answer);
                self.inputs.push(Input::Change {
                    reply_to,
                    change,
                    address,
                });
            }
            Call::Transfer(to) => self.inputs.push(Input::Transfer(to)),
            Call::Read { read, is_stale } => {
                if is_stale {
                    read(Ok((&self.parts.coordinator, self.now())));
                } else {
                    self.waiting_reads.push(read);
                }
            }
            Call::TellStacks { job, answer } => {
                let reach = self.parts.coordinator.reach(&job);
                let reply = reach.map(|(sessions, reply)| {
                    for session in sessions {
                        let order = v1::TellStacks { job: job.clone() };
                        self.send_order(session, v1::to_worker::Message::Stacks(order));
                    }
                    reply
                });
                // The caller may have gone meanwhile.
                let _ = answer.send(reply);
            }
            Call::LastLeaderChange(answer) => {
                let _ = answer.send(self.last_leader_change.clone());
            }
        }
    }

    fn reply_to(&mut self, answer: AnswerSender) -> ReplyTo {
        let reply_to = ReplyTo(self.next_answer);
        self.next_answer += 1;
        self.answers.insert(reply_to, answer);
        reply_to
    }

    fn now(&self) -> Now {
        Now {
            monotonic_ms: millis(self.start.elapsed()),
            wall_ms: wall_ms(),
        }
    }

    /// Has the state machine handle the inputs, and executes its outputs, until nothing is left.
    fn step(&mut self) -> Result<(), DriverError> {
        loop {
            self.begin_reads();
            if self.inputs.is_empty() {
                return Ok(());
            }
            let inputs = std::mem::take(&mut self.inputs);
            let mut outputs = Vec::new();
            let now = self.now();
            self.parts.coordinator.handle_all(inputs, now, &mut outputs);
            self.execute(outputs)?;
            self.publish_leadership();
        }
    }

    /// Has the leader confirm once, for all reads that wait, that it still leads. Reads that come
    /// meanwhile wait for the next confirmation.
    fn begin_reads(&mut self) {
        if self.reads_under_way.is_none() && !self.waiting_reads.is_empty() {
            let reply_to = ReplyTo(self.next_answer);
            self.next_answer += 1;
            self.reads_under_way = Some((reply_to, std::mem::take(&mut self.waiting_reads)));
            self.inputs.push(Input::Read { reply_to });
        }
    }

    /// Tells the services who leads, where that has changed.
    fn publish_leadership(&mut self) {
        let coordinator = &self.parts.coordinator;
        let is_leader = coordinator.is_leader();
        let other = coordinator.leader();
        let other = other.filter(|leader| *leader != coordinator.options().id);
        let leader_address = other.and_then(|leader| self.parts.peers.address_of(leader));
        let epoch = self.epoch;
        self.leadership.send_if_modified(|known| {
            let now = Leadership {
                is_leader,
                epoch,
                leader_address,
            };
            let has_changed = *known != now;
            *known = now;
            has_changed
        });
        let leader = self.parts.coordinator.leader();
        let term = self.parts.coordinator.term();
        if self.last_leader_change.update(leader, term, wall_ms()) {
            tracing::info!("{}", self.last_leader_change.reason);
        }
    }
}
