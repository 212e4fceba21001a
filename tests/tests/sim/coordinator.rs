//! A simulated coordinator process: the real state machine with a simulated disk, clock and
//! streams. It models `coordinator/src/{driver,event_files}.rs`. Communication with other members
//! is in `peers`, and with workers in `workers`.
//!
//! A slot is a numbered machine that can run one coordinator.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use muster_cluster::command::Command;
use muster_coordinator_core::consensus::{Change, ReplicaId, SnapshotMeta};
use muster_coordinator_core::coordinator::{Options, Thresholds};
use muster_coordinator_core::{
    Coordinator, Input, Now, Output, Reply, ReplyTo, Session, SnapshotWithMeta,
};

use super::env::{Env, Failpoint, PlantedBug};
use super::job;
use super::net::{Event, MS, Message, Node, StreamId, Time, Timer};
use super::oracle::replicas::WrittenLog;

mod disk;
mod peers;
mod planted_bugs;
mod workers;

pub(crate) use disk::{Disk, EventLine, Write};
use peers::Peers;

/// The wall-clock time at which a run starts.
pub(crate) const START_WALL_MS: u64 = 1_700_000_000_000;

/// The reason why a coordinator exits voluntarily.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ExitReason {
    /// The member was removed from the group.
    Removed,
    /// Another member permanently rejected this one, for the given reason.
    Refused(String),
}

/// Settings shared by all coordinators of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) thresholds: Thresholds,
    /// The maximum amount by which a coordinator's clock runs ahead of simulated time.
    pub(crate) max_skew_ms: u64,
    pub(crate) tick_interval: Time,
}

/// A snapshot that is being written to disk.
#[derive(Debug)]
struct UnwrittenSnapshot {
    snapshot_meta: SnapshotMeta,
    file: Vec<u8>,
    num_lines: usize,
}

/// A running coordinator process.
#[derive(Debug)]
pub(crate) struct CoordinatorProcess {
    pub(crate) id: u64,
    pub(crate) incarnation: u64,
    pub(crate) slot: u32,
    pub(crate) state_machine: Coordinator,
    pub(crate) has_started_from_snapshot: bool,
    started_at: Time,
    skew_ms: u64,
    tick_interval: Time,
    pub(crate) disk: Disk,
    /// Pending disk writes. The sync in progress covers the first `num_syncing` of them.
    writes: VecDeque<Write>,
    num_syncing: usize,
    /// The time until which the disk is slow.
    pub(crate) slow_until: Time,
    snapshots: VecDeque<UnwrittenSnapshot>,
    /// The sizes, by log index, of the snapshots up to which the log is about to be compacted.
    snapshot_sizes: BTreeMap<u64, u64>,
    sessions: BTreeMap<Session, StreamId>,
    num_sessions: u64,
    subscribers: BTreeSet<StreamId>,
    peers: Peers,
    /// The log as written, including entries that are not durable yet.
    written_log: WrittenLog,
    /// The index of the last applied entry.
    applied: u64,
    /// Client replies that the simulator has not collected yet.
    pub(crate) replies: Vec<(ReplyTo, Reply)>,
    /// Reads that are ready to be answered.
    pub(crate) ready_reads: Vec<ReplyTo>,
    pub(crate) exit_reason: Option<ExitReason>,
}

/// Returns the address of a slot.
pub(crate) fn slot_address(slot: u32) -> String {
    format!("10.0.0.{slot}:4600")
}

/// Returns the slot that has the given address.
pub(crate) fn parse_slot(address: &str) -> Option<u32> {
    let slot = address.strip_prefix("10.0.0.")?.strip_suffix(":4600")?;
    slot.parse().ok()
}

impl CoordinatorProcess {
    pub(crate) fn start(
        [id, incarnation]: [u64; 2],
        slot: u32,
        mut disk: Disk,
        relocated_slots: &BTreeMap<u64, u32>,
        settings: Settings,
        env: &mut Env,
    ) -> Self {
        let initial_members = disk.initial_members.iter();
        let initial_members = initial_members.map(|id| {
            (
                ReplicaId(*id),
                slot_address(u32::try_from(*id).unwrap_or(0)),
            )
        });
        let relocated_slots = relocated_slots.iter().filter(|(other, _)| **other != id);
        let relocated_slots =
            relocated_slots.map(|(other, slot)| (ReplicaId(*other), slot_address(*slot)));
        let options = Options {
            id: ReplicaId(id),
            address: slot_address(slot),
            store_id: disk.store_id,
            cluster_id: [7; 16],
            is_id_derived: false,
            initial_members: initial_members.collect(),
            moved: relocated_slots.collect(),
            checkpoints: "/checkpoints".to_owned(),
            resolve_job: job::resolver(),
        };
        let recovered = disk.recover();
        let snapshot = disk.snapshot().unwrap_or_else(|reason| {
            env.oracle
                .add_violation(format!("member {id} cannot start: {reason}"));
            None
        });
        let num_bytes = snapshot.as_ref().map_or(0, peers::num_event_bytes);
        if let Err(reason) = disk.install(recovered.start.index, num_bytes) {
            env.oracle
                .add_violation(format!("member {id} cannot start: {reason}"));
        }
        let written_log = WrittenLog::from_entries(&recovered.entries);
        let applied = recovered.start.index;
        let has_started_from_snapshot = snapshot.is_some();
        let mut outputs = Vec::new();
        let state_machine = Coordinator::new(options, recovered, snapshot, &mut outputs);
        let state_machine =
            state_machine.map(|state_machine| state_machine.with_thresholds(settings.thresholds));
        let skew_ms = match settings.max_skew_ms {
            0 => 0,
            max_skew => super::rng::mix(id ^ env.net.now) % max_skew,
        };
        let mut process = Self {
            id,
            incarnation,
            slot,
            state_machine: state_machine
                .unwrap_or_else(|reason| panic!("member {id} cannot start: {reason}")),
            has_started_from_snapshot,
            started_at: env.net.now,
            skew_ms,
            tick_interval: settings.tick_interval,
            disk,
            writes: VecDeque::new(),
            num_syncing: 0,
            slow_until: 0,
            snapshots: VecDeque::new(),
            snapshot_sizes: BTreeMap::new(),
            sessions: BTreeMap::new(),
            num_sessions: 0,
            subscribers: BTreeSet::new(),
            peers: Peers::default(),
            written_log,
            applied,
            replies: Vec::new(),
            ready_reads: Vec::new(),
            exit_reason: None,
        };
        env.log(format_args!(
            "coordinator {id}.{incarnation} starts after entry {applied}"
        ));
        env.net.set_timer(process.node(), 0, Timer::Tick);
        process.execute(outputs, env);
        process
    }

    pub(crate) fn node(&self) -> Node {
        let id = self.id;
        let incarnation = self.incarnation;
        Node::Coordinator { id, incarnation }
    }

    /// Kills the process and returns its disk. A random prefix of the pending writes survives.
    pub(crate) fn kill(mut self, env: &mut Env) -> Disk {
        let num_writes = env.net.rng.below(self.writes.len() as u64 + 1);
        let num_new = (self.disk.events.len() - self.disk.num_durable) as u64;
        // A single-member group skips this random draw, so that recorded seeds stay reproducible.
        let num_surviving = if num_new > 0 && self.disk.initial_members.len() != 1 {
            env.net.rng.below(num_new + 1)
        } else {
            0
        };
        let to_usize = |num: u64| usize::try_from(num).unwrap_or_default();
        let num_lines = self.disk.num_durable + to_usize(num_surviving);
        self.disk
            .crash(self.writes, to_usize(num_writes), num_lines);
        self.disk
    }

    fn now(&self, env: &Env) -> Now {
        Now {
            monotonic_ms: (env.net.now - self.started_at) / MS,
            wall_ms: START_WALL_MS + env.net.now / MS + self.skew_ms,
        }
    }

    /// Returns the job's events in order.
    pub(crate) fn events(&self) -> &[EventLine] {
        &self.disk.events
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> u64 {
        self.applied
    }

    pub(crate) fn handle(&mut self, event: Event, env: &mut Env) {
        match event {
            Event::Timer(Timer::Tick) => {
                env.net
                    .set_timer(self.node(), self.tick_interval, Timer::Tick);
                self.handle_input(Input::Tick, env);
            }
            Event::Timer(Timer::StoreSynced) => self.on_synced(env),
            Event::Timer(Timer::SnapshotWritten) => {
                if let Some(snapshot) = self.snapshots.pop_front() {
                    self.disk.num_durable = self.disk.num_durable.max(snapshot.num_lines);
                    let index = snapshot.snapshot_meta.index;
                    self.snapshot_sizes
                        .insert(index, snapshot.file.len() as u64);
                    self.disk.save_local_snapshot(index, snapshot.file);
                    self.writes
                        .push_back(Write::LogStart(snapshot.snapshot_meta));
                    self.sync(env);
                }
            }
            Event::Timer(timer) => self.handle_peer_timer(&timer, env),
            Event::Datagram(datagram) => self.handle_datagram(*datagram, env),
            Event::Message { stream, message } => self.handle_message(stream, message, env),
            Event::StreamClosed { stream } => {
                env.net.close(self.node(), stream);
                self.subscribers.remove(&stream);
                if let Some(session) = self.session_of(stream) {
                    self.sessions.remove(&session);
                    self.handle_input(Input::WorkerGone { session }, env);
                }
            }
        }
    }

    /// Completes a sync, making the writes that it covers durable.
    fn on_synced(&mut self, env: &mut Env) {
        let num_synced = std::mem::take(&mut self.num_syncing);
        for write in self.writes.drain(..num_synced).collect::<Vec<_>>() {
            self.disk.write(write.clone());
            match write {
                Write::Batch { .. } if env.bug == PlantedBug::ReplyBeforeSync => {}
                Write::Batch { batch, .. } => self.handle_input(Input::Persisted { batch }, env),
                Write::LogStart(snapshot_meta) => {
                    let num_bytes = self
                        .snapshot_sizes
                        .remove(&snapshot_meta.index)
                        .unwrap_or_default();
                    self.handle_input(
                        Input::Snapshotted {
                            snapshot_meta,
                            num_bytes,
                        },
                        env,
                    );
                }
                Write::Discard(_) => {}
            }
        }
        self.sync(env);
    }

    /// Handles a client request.
    pub(crate) fn handle_request(&mut self, number: u64, command: Command, env: &mut Env) {
        let input = Input::Request {
            actor: None,
            reply_to: ReplyTo(number),
            request: Some(u128::from(number).to_le_bytes()),
            command,
        };
        self.handle_input(input, env);
    }

    /// Starts a linearizable read.
    pub(crate) fn read(&mut self, number: u64, env: &mut Env) {
        let reply_to = ReplyTo(number);
        self.handle_input(Input::Read { reply_to }, env);
    }

    /// Handles an operator's membership change request.
    pub(crate) fn change_membership(&mut self, change: Change, slot: Option<u32>, env: &mut Env) {
        let change = Input::Change {
            reply_to: ReplyTo(0),
            change,
            address: slot.map(slot_address).unwrap_or_default(),
        };
        self.handle_input(change, env);
    }

    pub(crate) fn transfer_leadership(&mut self, env: &mut Env) {
        self.handle_input(Input::Transfer(None), env);
    }

    fn handle_input(&mut self, input: Input, env: &mut Env) {
        if self.exit_reason.is_some() {
            return;
        }
        let mut outputs = Vec::new();
        let now = self.now(env);
        self.state_machine.handle(input, now, &mut outputs);
        self.execute(outputs, env);
    }

    fn execute(&mut self, outputs: Vec<Output>, env: &mut Env) {
        for output in outputs {
            match output {
                Output::Persist {
                    batch,
                    entries,
                    hard_state,
                    restore,
                } => {
                    if !entries.is_empty() {
                        env.hit_failpoint(Failpoint::Decided, self.node());
                    }
                    if restore.is_some() {
                        self.written_log.clear();
                    }
                    self.written_log.append(&entries);
                    self.writes.push_back(Write::Batch {
                        batch,
                        entries,
                        hard_state,
                        restore,
                    });
                    if env.bug == PlantedBug::ReplyBeforeSync {
                        self.handle_input(Input::Persisted { batch }, env);
                    }
                }
                Output::Reply { reply_to, reply } => self.replies.push((reply_to, reply)),
                Output::Readable { reply_to } => self.ready_reads.push(reply_to),
                Output::ToWorker { session, message } => self.send_to_worker(session, message, env),
                Output::Event { event, line, .. } => {
                    let id = self.id;
                    let job = &event.job;
                    env.log(format_args!("{id} emits for {job}: {:?}", event.what));
                    env.oracle
                        .replicas
                        .check_event(self.id, self.disk.events.len(), &line);
                    self.disk.events.push((event, line));
                }
                Output::Ack(ack) => {
                    for stream in &self.subscribers {
                        env.net
                            .send(self.node(), *stream, Message::Ack(ack.clone()));
                    }
                }
                Output::Printed(_) => unreachable!("simulated ranks print nothing"),
                Output::OutputsDue => unreachable!("simulated jobs have no working directories"),
                Output::Send { to, bytes } => self.send(to, bytes, env),
                Output::SendSnapshot { to, index, bytes } => {
                    env.hit_failpoint(Failpoint::SendingSnapshot, self.node());
                    self.send_snapshot(to, index, bytes, env);
                }
                Output::Snapshot(snapshot) => self.write_snapshot(*snapshot, env),
                Output::Discard { through } => self.writes.push_back(Write::Discard(through)),
                Output::Restored { snapshot_meta, .. } => self.on_restored(&snapshot_meta, env),
                Output::LeadershipChanged(is_leader) => self.on_leadership_change(is_leader, env),
                Output::Members(members) => {
                    env.hit_failpoint(Failpoint::Changed, self.node());
                    self.peers.set_members(members);
                }
                Output::Removed => {
                    self.exit_reason = Some(ExitReason::Removed);
                    return;
                }
                Output::Broken { reason } => {
                    let id = self.id;
                    env.oracle
                        .add_violation(format!("coordinator {id} is broken: {reason}"));
                }
            }
        }
        self.sync(env);
        self.observe(env);
    }

    fn write_snapshot(
        &mut self,
        SnapshotWithMeta {
            snapshot_meta,
            snapshot,
        }: SnapshotWithMeta,
        env: &mut Env,
    ) {
        env.log(format_args!(
            "{} takes a snapshot at entry {}",
            self.id, snapshot_meta.index
        ));
        env.oracle.counts.snapshots += 1;
        env.hit_failpoint(Failpoint::Snapshotting, self.node());
        self.snapshots.push_back(UnwrittenSnapshot {
            snapshot_meta,
            file: snapshot.encode(),
            num_lines: self.disk.events.len(),
        });
        env.net
            .set_random_timer(self.node(), (MS, 60 * MS), Timer::SnapshotWritten);
    }

    fn on_restored(&mut self, snapshot_meta: &SnapshotMeta, env: &mut Env) {
        env.log(format_args!(
            "{} restored the snapshot at entry {}",
            self.id, snapshot_meta.index
        ));
        env.oracle.counts.restores += 1;
        env.hit_failpoint(Failpoint::Restored, self.node());
        let num_bytes = peers::num_event_bytes(&self.state_machine.replicated().snapshot());
        if let Err(reason) = self.disk.install(snapshot_meta.index, num_bytes) {
            let id = self.id;
            env.oracle.add_violation(format!(
                "member {id} cannot resume from entry {}: {reason}",
                snapshot_meta.index
            ));
        }
        let lines = self.disk.events.iter().map(|(_, line)| line.as_str());
        env.oracle.replicas.check_events(self.id, lines);
        self.applied = snapshot_meta.index;
        env.oracle
            .replicas
            .check_restored(&self.state_machine, snapshot_meta.index);
    }

    /// Reports to the oracle the entries applied since the last call.
    fn observe(&mut self, env: &mut Env) {
        let status = self.state_machine.status();
        let oracle = &mut env.oracle.replicas;
        oracle.check_leader(self.id, &status);
        if status.applied > self.applied {
            for index in self.applied + 1..=status.applied {
                oracle.check_applied(self.id, index, self.written_log.get(index));
            }
            self.applied = status.applied;
            oracle.check_state(&self.state_machine, status.applied);
        }
    }

    /// Starts syncing all pending writes. Writes that arrive meanwhile wait for the next sync.
    fn sync(&mut self, env: &mut Env) {
        let is_slow = env.net.rng.chance(2) || env.net.now < self.slow_until;
        let (low, high) = if is_slow {
            (5 * MS, 150 * MS)
        } else {
            (300, 5 * MS)
        };
        if self.num_syncing == 0 && !self.writes.is_empty() {
            self.num_syncing = self.writes.len();
            env.net
                .set_random_timer(self.node(), (low, high), Timer::StoreSynced);
        }
    }
}
