//! Connections between ranks and the standbys that follow their steps. Models
//! `worker/rank/src/{feed,call}.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use muster_cluster::ids::ProcessId;
use muster_rank_engine::control::{Event, ReceivedPart};
use muster_rank_engine::feed::{Ask, Item};

use super::super::env::Env;
use super::super::net::{BETWEEN_RANKS, MS, Message, Node, StreamId, Time, Timer};
use super::{Rank, parse};

/// The delay before reconnecting to a process.
const PAUSE: Time = 100 * MS;

/// A process's connections to its followers and to the processes that it follows.
#[derive(Debug, Default)]
pub(super) struct Calls {
    followers: BTreeSet<StreamId>,
    /// The followed processes, each with its address and its connection, if open.
    followed: BTreeMap<ProcessId, ((u32, u32), Option<StreamId>)>,
    /// Events that are not delivered yet. The first may be a step whose vector is still in transit.
    arriving: VecDeque<Event>,
    /// Whether the first event in `arriving` has been fully received.
    is_received: bool,
}

impl Calls {
    fn caller(&self, stream: StreamId) -> Option<ProcessId> {
        let mut calls = self.followed.iter();
        let found = calls.find(|(_, (_, call))| *call == Some(stream));
        found.map(|(process, _)| *process)
    }
}

impl Rank {
    /// Handles a message on a connection between a rank and a follower.
    pub(super) fn handle_feed(&mut self, stream: StreamId, message: Message, env: &mut Env) {
        let node = self.node();
        match message {
            Message::FeedHello => {
                let Some(mut port) = self.port().filter(|_| self.is_ready) else {
                    // A process does not listen until it is ready.
                    return env.net.close(node, stream);
                };
                port.feed.connected(stream.0);
                drop(port);
                self.calls.followers.insert(stream);
                env.net.send(node, stream, Message::FeedWelcome);
            }
            Message::FeedAsk(ask) => {
                if let Some(mut port) = self.port() {
                    port.feed.asked(stream.0, ask);
                }
            }
            message => {
                if let Some(from) = self.calls.caller(stream) {
                    self.handle_followed(from, message, env);
                }
            }
        }
    }

    /// Handles a message from a followed process.
    fn handle_followed(&mut self, from: ProcessId, message: Message, env: &mut Env) {
        match message {
            Message::FeedWelcome => self.enqueue(Event::Reached(from), env),
            Message::FeedPart(part) => {
                let bytes = (part.values.len() * size_of::<f32>()) as u64;
                let (attempt, head) = (part.attempt, part.head);
                let begins = Event::Part {
                    from,
                    attempt,
                    head,
                    bytes,
                };
                self.enqueue(begins, env);
                let part = ReceivedPart {
                    values: part.values,
                    records: part.records,
                    acked: part.acked,
                };
                let whole = Event::Whole {
                    from,
                    attempt,
                    part,
                };
                self.enqueue(whole, env);
            }
            Message::FeedStep(last) => self.enqueue(Event::Step { from, last }, env),
            Message::FeedLevel { step } => self.enqueue(Event::Level { from, step }, env),
            Message::FeedRefused(ask) => self.enqueue(Event::Refused { from, ask }, env),
            _ => {}
        }
    }

    /// Queues an event. A step is delivered only after a delay that models the transfer of its
    /// vector.
    fn enqueue(&mut self, event: Event, env: &mut Env) {
        self.calls.arriving.push_back(event);
        if self.calls.arriving.len() == 1 {
            self.begin_arrival(env);
        }
    }

    fn begin_arrival(&mut self, env: &mut Env) {
        let is_step = match self.calls.arriving.front() {
            Some(Event::Step { last, .. }) => {
                if let Some(mut port) = self.port() {
                    port.control.step_begins(last.step);
                }
                true
            }
            _ => false,
        };
        self.calls.is_received = !is_step;
        if is_step {
            let node = self.node();
            env.net.timer_between(node, (0, 10 * MS), Timer::Arrived);
        }
    }

    /// Marks the vector of the pending step as received.
    pub(super) fn step_arrived(&mut self) {
        self.calls.is_received = true;
    }

    /// Delivers received events to the engine until its mailbox is full.
    pub(super) fn deliver(&mut self, env: &mut Env) {
        while self.calls.is_received
            && let Some(event) = self.calls.arriving.pop_front()
        {
            let mut event = Some(event);
            let offered = self.port().map(|mut port| {
                let offered = port.control.offer(&mut event);
                port.has_changed |= offered.is_some();
                offered
            });
            if let Some(event) = event.filter(|_| offered == Some(None)) {
                self.calls.arriving.push_front(event);
                return;
            }
            self.begin_arrival(env);
        }
    }

    /// Handles a closed or silent connection between a rank and a follower. Returns `false` if the
    /// stream is not such a connection.
    pub(super) fn feed_ended(&mut self, stream: StreamId, env: &mut Env) -> bool {
        if self.calls.followers.remove(&stream) {
            if let Some(mut port) = self.port() {
                port.feed.gone(stream.0);
            }
            return true;
        }
        let Some(process) = self.calls.caller(stream) else {
            return false;
        };
        if let Some((_, call)) = self.calls.followed.get_mut(&process) {
            *call = None;
        }
        let node = self.node();
        env.net.timer(node, PAUSE, Timer::Call(process.0));
        let lost = Event::Lost(process, "no reply from peer".to_owned());
        self.enqueue(lost, env);
        true
    }

    /// Whether the stream is a connection to a followed process.
    pub(super) fn is_call(&self, stream: StreamId) -> bool {
        self.calls.caller(stream).is_some()
    }

    /// Starts following a process.
    pub(super) fn begin_call(&mut self, process: ProcessId, address: &str, env: &mut Env) {
        if let Some(at) = parse(address) {
            self.calls.followed.insert(process, (at, None));
            self.call(process, env);
        }
    }

    pub(super) fn call(&mut self, process: ProcessId, env: &mut Env) {
        let (node, host) = (self.node(), self.host);
        let Some(((pid, at), call @ None)) = self.calls.followed.get_mut(&process) else {
            return;
        };
        let ends = [node, Node::Rank { pid: *pid }];
        let stream = env.net.open(ends, Some([host, *at]), BETWEEN_RANKS);
        *call = Some(stream);
        env.net.send(node, stream, Message::FeedHello);
        env.net.watch_for_silence(stream);
    }

    pub(super) fn ask(&self, process: ProcessId, ask: Ask, env: &mut Env) {
        if let Some((_, Some(stream))) = self.calls.followed.get(&process) {
            env.net.send(self.node(), *stream, Message::FeedAsk(ask));
        }
    }

    pub(super) fn hang_up(&mut self, process: ProcessId, env: &mut Env) {
        if let Some((_, Some(stream))) = self.calls.followed.remove(&process) {
            env.net.close(self.node(), stream);
        }
    }

    /// Sends pending states and steps to followers.
    pub(super) fn feed(&mut self, env: &mut Env) {
        let node = self.node();
        for stream in self.calls.followers.clone() {
            let Some(mut port) = self.port() else { return };
            while let Some(item) = port.feed.next(stream.0) {
                let message = match item {
                    Item::Part(part) => Message::FeedPart(part),
                    Item::Step(last) => Message::FeedStep((*last).clone()),
                    Item::Level { step } => Message::FeedLevel { step },
                    Item::Refused(ask) => Message::FeedRefused(ask),
                };
                env.net.send(node, stream, message);
            }
            let is_over = !port.feed.has(stream.0);
            drop(port);
            if is_over {
                self.calls.followers.remove(&stream);
                env.net.close(node, stream);
            }
        }
    }
}
