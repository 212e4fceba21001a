//! A simulated coordinator process: the real state machine with a simulated disk, clock and
//! streams. It models `coordinator/src/{driver,event_files,workers}.rs`. Communication with other
//! members is in `peers`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use muster_cluster::command::Command;
use muster_coordinator_core::consensus::{Change, Mark, ReplicaId};
use muster_coordinator_core::coordinator::{Options, TICK_MS, Thresholds};
use muster_coordinator_core::{Coordinator, Input, Now, Output, Reply, ReplyTo, Session, Taken};
use muster_proto::v1;
use v1::from_worker::Message as From;

use super::env::{Env, PlantedBug, Point};
use super::job;
use super::net::{Event, MS, Message, Node, StreamId, Time, Timer};
use super::oracle::replicas::Written;

mod disk;
mod peers;
mod planted_bugs;

pub(crate) use disk::{Disk, Line, Write};
use peers::Peers;

/// The reason for which a coordinator exits voluntarily.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum End {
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
}

/// A snapshot that is being written to disk.
#[derive(Debug)]
struct UnwrittenSnapshot {
    mark: Mark,
    file: Vec<u8>,
    num_lines: usize,
}

#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) id: u64,
    pub(crate) life: u64,
    pub(crate) seat: u32,
    pub(crate) machine: Coordinator,
    began: Time,
    skew_ms: u64,
    pub(crate) disk: Disk,
    /// Pending disk writes. The sync in progress covers the first `num_syncing` of them.
    writes: VecDeque<Write>,
    num_syncing: usize,
    /// The time until which the disk is slow.
    pub(crate) slow_until: Time,
    snapshots: VecDeque<UnwrittenSnapshot>,
    /// The sizes, by log index, of the snapshots that are about to become the start of the log.
    sizes: BTreeMap<u64, u64>,
    sessions: BTreeMap<Session, StreamId>,
    num_sessions: u64,
    subscribers: BTreeSet<StreamId>,
    peers: Peers,
    /// The log as written, including entries that are not durable yet.
    written: Written,
    /// The index of the last applied entry.
    applied: u64,
    /// Client replies that the simulator has not collected yet.
    pub(crate) replies: Vec<(ReplyTo, Reply)>,
    /// Reads that are ready to be answered.
    pub(crate) readable: Vec<ReplyTo>,
    pub(crate) end: Option<End>,
}

/// Returns the address of a seat.
pub(crate) fn address(seat: u32) -> String {
    format!("10.0.0.{seat}:4600")
}

/// Returns the seat that has the given address.
pub(crate) fn seat_of(address: &str) -> Option<u32> {
    let seat = address.strip_prefix("10.0.0.")?.strip_suffix(":4600")?;
    seat.parse().ok()
}

impl Host {
    pub(crate) fn start(
        [id, life]: [u64; 2],
        seat: u32,
        disk: Disk,
        moved: &BTreeMap<u64, u32>,
        settings: Settings,
        env: &mut Env,
    ) -> Self {
        let founders = disk.founders.iter();
        let founders =
            founders.map(|id| (ReplicaId(*id), address(u32::try_from(*id).unwrap_or(0))));
        let moved = moved.iter().filter(|(other, _)| **other != id);
        let moved = moved.map(|(other, seat)| (ReplicaId(*other), address(*seat)));
        let options = Options {
            id: ReplicaId(id),
            address: address(seat),
            store_id: disk.store_id,
            cluster_id: [7; 16],
            founders: founders.collect(),
            moved: moved.collect(),
            checkpoints: "/checkpoints".to_owned(),
            resolve_job: job::resolver(),
        };
        let mut disk = disk;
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
        let (written, applied) = (Written::of(&recovered.entries), recovered.start.index);
        let mut outputs = Vec::new();
        let machine = Coordinator::new(options, recovered, snapshot, &mut outputs);
        let machine = machine.map(|machine| machine.with_thresholds(settings.thresholds));
        let skew_ms = match settings.max_skew_ms {
            0 => 0,
            most => super::rng::mix(id ^ env.net.now) % most,
        };
        let mut host = Self {
            id,
            life,
            seat,
            machine: machine.unwrap_or_else(|reason| panic!("member {id} cannot start: {reason}")),
            began: env.net.now,
            skew_ms,
            disk,
            writes: VecDeque::new(),
            num_syncing: 0,
            slow_until: 0,
            snapshots: VecDeque::new(),
            sizes: BTreeMap::new(),
            sessions: BTreeMap::new(),
            num_sessions: 0,
            subscribers: BTreeSet::new(),
            peers: Peers::default(),
            written,
            applied,
            replies: Vec::new(),
            readable: Vec::new(),
            end: None,
        };
        env.log(format_args!(
            "coordinator {id}.{life} starts after entry {applied}"
        ));
        env.net.timer(host.node(), 0, Timer::Tick);
        host.execute(outputs, env);
        host
    }

    pub(crate) fn node(&self) -> Node {
        let (id, life) = (self.id, self.life);
        Node::Coordinator { id, life }
    }

    /// Kills the process and returns its disk. A random prefix of the pending writes survives.
    pub(crate) fn die(mut self, env: &mut Env) -> Disk {
        let num_writes = env.net.rng.below(self.writes.len() as u64 + 1);
        let num_new = (self.disk.events.len() - self.disk.num_durable) as u64;
        // A single-member group skips this random draw, so that recorded seeds stay reproducible.
        let num_kept = if num_new > 0 && self.disk.founders.len() != 1 {
            env.net.rng.below(num_new + 1)
        } else {
            0
        };
        let size = |num: u64| usize::try_from(num).unwrap_or_default();
        let num_lines = self.disk.num_durable + size(num_kept);
        self.disk.crash(self.writes, size(num_writes), num_lines);
        self.disk
    }

    fn now(&self, env: &Env) -> Now {
        Now {
            monotonic_ms: (env.net.now - self.began) / MS,
            wall_ms: 1_700_000_000_000 + env.net.now / MS + self.skew_ms,
        }
    }

    /// Returns the job's events in order.
    pub(crate) fn events(&self) -> &[Line] {
        &self.disk.events
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> u64 {
        self.applied
    }

    pub(crate) fn handle(&mut self, event: Event, env: &mut Env) {
        match event {
            Event::Timer(Timer::Tick) => {
                env.net.timer(self.node(), TICK_MS * MS, Timer::Tick);
                self.input(Input::Tick, env);
            }
            Event::Timer(Timer::StoreSynced) => self.synced(env),
            Event::Timer(Timer::SnapshotWritten) => {
                if let Some(snapshot) = self.snapshots.pop_front() {
                    self.disk.num_durable = self.disk.num_durable.max(snapshot.num_lines);
                    let index = snapshot.mark.index;
                    self.sizes.insert(index, snapshot.file.len() as u64);
                    self.disk.keep_taken(index, snapshot.file);
                    self.writes.push_back(Write::LogStart(snapshot.mark));
                    self.sync(env);
                }
            }
            Event::Timer(timer) => self.peer_timer(&timer, env),
            Event::Datagram(datagram) => self.datagram(*datagram, env),
            Event::Message { stream, message } => self.message(stream, message, env),
            Event::End { stream } => {
                env.net.close(self.node(), stream);
                self.subscribers.remove(&stream);
                if let Some(session) = self.session_of(stream) {
                    self.sessions.remove(&session);
                    self.input(Input::WorkerGone { session }, env);
                }
            }
        }
    }

    fn session_of(&self, stream: StreamId) -> Option<Session> {
        let mut sessions = self.sessions.iter();
        sessions.find(|(_, one)| **one == stream).map(|one| *one.0)
    }

    /// Completes a sync, making the writes that it covers durable.
    fn synced(&mut self, env: &mut Env) {
        let num_synced = std::mem::take(&mut self.num_syncing);
        for write in self.writes.drain(..num_synced).collect::<Vec<_>>() {
            self.disk.write(write.clone());
            match write {
                Write::Batch { .. } if env.bug == PlantedBug::AnswerBeforeSync => {}
                Write::Batch { batch, .. } => self.input(Input::Persisted { batch }, env),
                Write::LogStart(mark) => {
                    let num_bytes = self.sizes.remove(&mark.index).unwrap_or_default();
                    self.input(Input::Snapshotted { mark, num_bytes }, env);
                }
                Write::Discard(_) => {}
            }
        }
        self.sync(env);
    }

    fn message(&mut self, stream: StreamId, message: Message, env: &mut Env) {
        match message {
            // The IO layer refuses worker streams unless this coordinator is the leader.
            Message::FromWorker(From::Hello(_)) | Message::Subscribe
                if !self.machine.is_leader() =>
            {
                self.refuse(stream, env);
            }
            Message::FromWorker(From::Hello(hello)) => {
                self.num_sessions += 1;
                let session = Session(self.num_sessions);
                self.sessions.insert(session, stream);
                self.input(Input::Hello { session, hello }, env);
            }
            Message::FromWorker(message) => {
                if let Some(session) = self.session_of(stream) {
                    for message in planted_bugs::delay(message, stream, env) {
                        self.input(Input::FromWorker { session, message }, env);
                    }
                }
            }
            Message::Subscribe => {
                self.subscribers.insert(stream);
            }
            Message::Record(record) if self.subscribers.contains(&stream) => {
                self.input(Input::Record(record), env);
            }
            _ => {}
        }
    }

    /// Refuses a worker's stream because this coordinator is not the leader, and names the leader.
    fn refuse(&mut self, stream: StreamId, env: &mut Env) {
        let leader = self.machine.leader().and_then(|id| self.peers.seat_of(id));
        let leader = leader.filter(|seat| *seat != self.seat);
        let message = Message::NotLeading(leader);
        env.net.send(self.node(), stream, message);
        env.net.close(self.node(), stream);
    }

    /// Handles a client request.
    pub(crate) fn ask(&mut self, number: u64, command: Command, env: &mut Env) {
        let input = Input::Request {
            reply_to: ReplyTo(number),
            request: Some(u128::from(number).to_le_bytes()),
            command,
        };
        self.input(input, env);
    }

    /// Starts a linearizable read.
    pub(crate) fn read(&mut self, number: u64, env: &mut Env) {
        let reply_to = ReplyTo(number);
        self.input(Input::Read { reply_to }, env);
    }

    /// Handles an operator's membership change request.
    pub(crate) fn change(&mut self, change: Change, seat: Option<u32>, env: &mut Env) {
        let change = Input::Change {
            reply_to: ReplyTo(0),
            change,
            address: seat.map(address).unwrap_or_default(),
        };
        self.input(change, env);
    }

    pub(crate) fn transfer(&mut self, env: &mut Env) {
        self.input(Input::Transfer(None), env);
    }

    fn input(&mut self, input: Input, env: &mut Env) {
        if self.end.is_some() {
            return;
        }
        let mut outputs = Vec::new();
        let now = self.now(env);
        self.machine.handle(input, now, &mut outputs);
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
                        env.point(Point::Decided, self.node());
                    }
                    if restore.is_some() {
                        self.written.clear();
                    }
                    self.written.append(&entries);
                    self.writes.push_back(Write::Batch {
                        batch,
                        entries,
                        hard_state,
                        restore,
                    });
                    if env.bug == PlantedBug::AnswerBeforeSync {
                        self.input(Input::Persisted { batch }, env);
                    }
                }
                Output::Reply { reply_to, reply } => self.replies.push((reply_to, reply)),
                Output::Readable { reply_to } => self.readable.push(reply_to),
                Output::ToWorker { session, message } => self.order(session, message, env),
                Output::Event { event, line } => {
                    env.log(format_args!("{} emits {:?}", self.id, event.what));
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
                Output::Send { to, bytes } => self.send(to, bytes, env),
                Output::SendSnapshot { to, index, bytes } => {
                    env.point(Point::SendingSnapshot, self.node());
                    self.send_snapshot(to, index, bytes, env);
                }
                Output::Snapshot(taken) => self.write_snapshot(*taken, env),
                Output::Discard { through } => self.writes.push_back(Write::Discard(through)),
                Output::Restored { mark } => self.restored(&mark, env),
                Output::Leads(leads) => self.leads(leads, env),
                Output::Members(members) => {
                    env.point(Point::Changed, self.node());
                    self.peers.set_members(members);
                }
                Output::Removed => {
                    self.end = Some(End::Removed);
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

    fn order(&mut self, session: Session, message: v1::to_worker::Message, env: &mut Env) {
        let Some(stream) = self.sessions.get(&session).copied() else {
            return;
        };
        env.log(format_args!("to {stream:?}: {}", brief(&message)));
        let is_last = matches!(message, v1::to_worker::Message::Refused(_));
        env.net
            .send(self.node(), stream, Message::ToWorker(message));
        if is_last {
            env.net.close(self.node(), stream);
            self.sessions.remove(&session);
        }
    }

    /// Handles a leadership change. A coordinator that loses leadership closes its worker streams.
    fn leads(&mut self, leads: bool, env: &mut Env) {
        env.log(format_args!("{:?} is leader: {leads}", self.node()));
        if leads {
            env.point(Point::Elected, self.node());
            return;
        }
        let sessions = std::mem::take(&mut self.sessions).into_values();
        let subscribers = std::mem::take(&mut self.subscribers);
        for stream in sessions.chain(subscribers) {
            self.refuse(stream, env);
        }
    }

    fn write_snapshot(&mut self, Taken { mark, snapshot }: Taken, env: &mut Env) {
        env.log(format_args!(
            "{} takes a snapshot at entry {}",
            self.id, mark.index
        ));
        env.oracle.counts.snapshots += 1;
        env.point(Point::Snapshotting, self.node());
        self.snapshots.push_back(UnwrittenSnapshot {
            mark,
            file: snapshot.encode(),
            num_lines: self.disk.events.len(),
        });
        env.net
            .timer_between(self.node(), (MS, 60 * MS), Timer::SnapshotWritten);
    }

    fn restored(&mut self, mark: &Mark, env: &mut Env) {
        env.log(format_args!(
            "{} restored the snapshot at entry {}",
            self.id, mark.index
        ));
        env.oracle.counts.restores += 1;
        env.point(Point::Restored, self.node());
        let num_bytes = peers::num_event_bytes(&self.machine.snapshot());
        if let Err(reason) = self.disk.install(mark.index, num_bytes) {
            let id = self.id;
            env.oracle.add_violation(format!(
                "member {id} cannot resume from entry {}: {reason}",
                mark.index
            ));
        }
        let lines = self.disk.events.iter().map(|(_, line)| line.as_str());
        env.oracle.replicas.check_events(self.id, lines);
        self.applied = mark.index;
        env.oracle.replicas.restored(&self.machine, mark.index);
    }

    /// Reports to the oracle the entries applied since the last call.
    fn observe(&mut self, env: &mut Env) {
        let status = self.machine.status();
        let oracle = &mut env.oracle.replicas;
        oracle.check_leader(self.id, &status);
        if status.applied > self.applied {
            for index in self.applied + 1..=status.applied {
                oracle.applied(self.id, index, self.written.at(index));
            }
            self.applied = status.applied;
            oracle.check_state(&self.machine, status.applied);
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
                .timer_between(self.node(), (low, high), Timer::StoreSynced);
        }
    }
}

/// Formats a message for the log, omitting the fields that all assignments share.
fn brief(message: &v1::to_worker::Message) -> String {
    use v1::to_worker::Message as To;
    match message {
        To::Assignment(one) => format!(
            "assignment of process {} rank {} of h{} g{} from {}, finish {:?}",
            one.process, one.rank, one.history, one.generation, one.first_step, one.finish
        ),
        other => format!("{other:?}"),
    }
}
