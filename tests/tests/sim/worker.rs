//! A simulated worker daemon around the real agent. It models the IO layer of `muster-worker`: rank
//! processes, their connections, the streams to the coordinator, and unacknowledged records.
//!
//! A slot is a numbered machine that can run one coordinator.

use std::collections::BTreeMap;

use muster_proto::v1;
use muster_worker_core::agent::records::Unacked;
use muster_worker_core::agent::{Agent, Input, Output, ProcessKey, process_key};
use v1::from_worker::Message as ToCoordinator;

use super::env::{Env, Spawn};
use super::net::{
    COORDINATOR_LATENCY, Event, MS, Message, Node, SECOND, StreamId, Time, Timer, slot_host,
};
use super::rank::format_key;

const HEARTBEAT_INTERVAL: Time = 250 * MS;

/// The initial and maximum backoff between attempts to connect to a coordinator.
const MIN_BACKOFF: Time = 100 * MS;
const MAX_BACKOFF: Time = 2_000 * MS;

/// Timeouts for detecting an unresponsive coordinator, while connecting and once connected. The
/// real timeouts are longer, which would only lengthen the simulation.
const CONNECT_TIMEOUT: Time = SECOND;
const PING_TIMEOUT: Time = 3 * SECOND;

#[derive(Debug)]
struct Process {
    pid: Option<u32>,
    /// Whether to kill the process as soon as it starts.
    is_killed: bool,
    control: Option<StreamId>,
    bulk: Option<StreamId>,
    key: v1::RankKey,
}

#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) host: u32,
    pub(crate) incarnation: u64,
    agent: Agent,
    processes: BTreeMap<ProcessKey, Process>,
    unacked: Unacked,
    /// The control and bulk streams to the coordinator.
    link: Option<(StreamId, StreamId)>,
    backoff: Time,
    /// The coordinator slots. `next_slot` indexes the one to try next.
    slots: Vec<u32>,
    next_slot: usize,
    /// The leader's slot, if a coordinator has reported it.
    leader: Option<u32>,
}

pub(crate) fn worker_name(host: u32) -> String {
    format!("w{host}")
}

impl Worker {
    pub(crate) fn new(
        host: u32,
        incarnation: u64,
        num_devices: u32,
        slots: Vec<u32>,
        env: &mut Env,
    ) -> Self {
        let worker = v1::RegisterWorker {
            worker: worker_name(host),
            incarnation,
            num_devices,
            capacity: None,
            class: Some(v1::NumericsClass::default()),
            host: "127.0.0.1".to_owned(),
            gpus: Vec::new(),
            only_owner: None,
            labels: Default::default(),
        };
        let node = Node::Worker { host, incarnation };
        env.net
            .set_random_timer(node, (MS, 50 * MS), Timer::Connect);
        env.net
            .set_timer(node, HEARTBEAT_INTERVAL, Timer::Heartbeat);
        Self {
            host,
            incarnation,
            agent: Agent::new(worker),
            processes: BTreeMap::new(),
            unacked: Unacked::default(),
            link: None,
            backoff: MIN_BACKOFF,
            slots,
            next_slot: 0,
            leader: None,
        }
    }

    pub(crate) fn node(&self) -> Node {
        Node::Worker {
            host: self.host,
            incarnation: self.incarnation,
        }
    }

    pub(crate) fn streams(&self) -> Option<(StreamId, StreamId)> {
        self.link
    }

    pub(crate) fn handle(&mut self, event: Event, env: &mut Env) {
        match event {
            Event::Datagram(_) => {}
            Event::Timer(timer) => self.handle_timer(timer, env),
            Event::Message { stream, message } => self.handle_message(stream, message, env),
            Event::StreamClosed { stream } => self.on_stream_closed(stream, env),
        }
    }

    fn handle_timer(&mut self, timer: Timer, env: &mut Env) {
        match timer {
            Timer::Heartbeat => {
                env.net
                    .set_timer(self.node(), HEARTBEAT_INTERVAL, Timer::Heartbeat);
                self.send_to_coordinator(ToCoordinator::Heartbeat(v1::Heartbeat::default()), env);
                if let Some((control, _)) = self.link
                    && env.net.silence_duration(control, self.node()) > PING_TIMEOUT
                {
                    self.on_stream_closed(control, env);
                }
            }
            Timer::Connect => self.dial(env),
            Timer::Spawned(key) => self.on_spawned(key, env),
            Timer::ProcessExited { key, reason } => {
                self.processes.remove(&process_key(&key));
                let log_tail = String::new();
                let key = Some(key);
                let exited = v1::RankExited {
                    key,
                    reason,
                    log_tail,
                    ..v1::RankExited::default()
                };
                self.handle_input(Input::Exited(exited), env);
            }
            _ => {}
        }
    }

    /// Connects to the reported leader, or else tries the next slot.
    fn dial(&mut self, env: &mut Env) {
        let next = self.slots.get(self.next_slot % self.slots.len()).copied();
        self.next_slot += 1;
        let Some(slot) = self.leader.take().or(next) else {
            return;
        };
        let hosts = [self.host, slot_host(slot)];
        let is_unreachable = env.is_powered_off(slot) || env.net.is_partitioned(hosts);
        match env.coordinator_at(slot) {
            Some(coordinator) if !is_unreachable => self.connect(coordinator, hosts, env),
            _ => {
                let timeout = if is_unreachable { CONNECT_TIMEOUT } else { 0 };
                env.net
                    .set_timer(self.node(), self.backoff + timeout, Timer::Connect);
                self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
            }
        }
    }

    fn connect(&mut self, coordinator: Node, hosts: [u32; 2], env: &mut Env) {
        let ends = [self.node(), coordinator];
        let control = env.net.open(ends, Some(hosts), COORDINATOR_LATENCY);
        let bulk = env.net.open(ends, Some(hosts), COORDINATOR_LATENCY);
        self.link = Some((control, bulk));
        env.net.send(self.node(), bulk, Message::Subscribe);
        for record in self.unacked.iter() {
            env.net
                .send(self.node(), bulk, Message::Record(record.clone()));
        }
        self.handle_input(Input::Connected, env);
    }

    fn on_stream_closed(&mut self, stream: StreamId, env: &mut Env) {
        env.net.close(self.node(), stream);
        let Some((control, bulk)) = self.link else {
            return;
        };
        if stream == control || stream == bulk {
            self.link = None;
            env.net.break_stream(control);
            env.net.break_stream(bulk);
            self.handle_input(Input::Disconnected, env);
            env.net.set_timer(self.node(), self.backoff, Timer::Connect);
            self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        }
    }

    fn handle_message(&mut self, stream: StreamId, message: Message, env: &mut Env) {
        match message {
            Message::NotLeader(leader) => self.leader = leader,
            // Ignore messages from a stream that has been replaced.
            Message::ToWorker(message) if self.link.is_some_and(|link| link.0 == stream) => {
                self.backoff = MIN_BACKOFF;
                self.handle_input(Input::FromCoordinator(message), env);
            }
            Message::Ack(ack) => self.on_ack(&ack, env),
            Message::RankHello { key, is_bulk } => {
                let Some(process) = self.processes.get_mut(&process_key(&key)) else {
                    env.net.close(self.node(), stream);
                    return;
                };
                if is_bulk {
                    process.bulk = Some(stream);
                } else {
                    process.control = Some(stream);
                    self.handle_input(Input::RankConnected(key), env);
                }
            }
            Message::FromRank(report) => self.handle_input(Input::FromRank(report), env),
            Message::Record(record) => {
                if self.unacked.insert(&record)
                    && let Some((_, bulk)) = self.link
                {
                    env.net.send(self.node(), bulk, Message::Record(record));
                }
            }
            _ => {}
        }
    }

    /// Forwards an acknowledgement to every process in the same history (rollback id), because any
    /// of them may become the sender of records.
    fn on_ack(&mut self, ack: &v1::RecordAck, env: &mut Env) {
        self.unacked.acknowledge(ack);
        for process in self.processes.values() {
            let is_same_history = process.key.job == ack.job && process.key.history == ack.history;
            if let Some(bulk) = process.bulk.filter(|_| is_same_history) {
                let ack = v1::to_rank::Message::Ack(ack.clone());
                env.net.send(self.node(), bulk, Message::ToRank(ack));
            }
        }
    }

    fn send_to_coordinator(&self, message: ToCoordinator, env: &mut Env) {
        if let Some((control, _)) = self.link {
            env.net
                .send(self.node(), control, Message::FromWorker(message));
        }
    }

    fn handle_input(&mut self, input: Input, env: &mut Env) {
        let mut outputs = Vec::new();
        self.agent.handle(input, &mut outputs);
        for output in outputs {
            match output {
                Output::Start(key, _) => {
                    let process = Process {
                        pid: None,
                        is_killed: false,
                        control: None,
                        bulk: None,
                        key: key.clone(),
                    };
                    self.processes.insert(process_key(&key), process);
                    let timer = Timer::Spawned(key);
                    env.net.set_random_timer(self.node(), (MS, 30 * MS), timer);
                }
                Output::Kill(key) => {
                    if let Some(process) = self.processes.get_mut(&process_key(&key)) {
                        process.is_killed = true;
                        self.kill(&process_key(&key), env);
                    }
                }
                Output::ToRank(key, message) => {
                    let process = self.processes.get_mut(&process_key(&key));
                    if let Some(process) = process
                        && let Some(control) = process.control
                    {
                        process.key = key;
                        env.net.send(self.node(), control, Message::ToRank(message));
                    }
                }
                Output::ToCoordinator(message) => self.send_to_coordinator(message, env),
                Output::Reconnect => {
                    let violation = format!("a process id was reused on w{}", self.host);
                    env.oracle.add_violation(violation);
                }
                Output::Refused(reason) => {
                    let violation = format!("worker w{} was refused: {reason}", self.host);
                    env.oracle.add_violation(violation);
                }
            }
        }
    }

    fn kill(&self, process_key: &ProcessKey, env: &mut Env) {
        if let Some(pid) = self
            .processes
            .get(process_key)
            .and_then(|process| process.pid)
        {
            let timer = Timer::Kill(Node::Rank { pid });
            env.net.set_random_timer(Node::Simulator, (1, MS), timer);
        }
    }

    fn on_spawned(&mut self, key: v1::RankKey, env: &mut Env) {
        let Some(process) = self.processes.get_mut(&process_key(&key)) else {
            return;
        };
        let pid = env.new_pid();
        process.pid = Some(pid);
        let is_killed = process.is_killed;
        env.log(format_args!(
            "p{pid} is {} on w{}.{}",
            format_key(&key),
            self.host,
            self.incarnation
        ));
        env.spawns.push(Spawn {
            pid,
            host: self.host,
            worker_incarnation: self.incarnation,
            key: key.clone(),
        });
        if is_killed {
            self.kill(&process_key(&key), env);
        }
        self.handle_input(Input::Started { key, pid }, env);
    }

    pub(crate) fn describe(&self) -> String {
        let running: Vec<String> = self.agent.running().map(format_key).collect();
        format!("w{}.{} runs {running:?}", self.host, self.incarnation)
    }
}
