//! Simulated feeds. Models `worker/rank/src/{feed,feed_client}.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use muster_cluster::ids::ProcessId;
use muster_rank_engine::control::{Event, ReceivedPart};
use muster_rank_engine::feed::{FeedRequest, Item};

use super::super::env::Env;
use super::super::net::{MS, Message, Node, RANK_LATENCY, StreamId, Time, Timer};
use super::{Rank, parse_address};

/// The delay before reconnecting to a process.
const RECONNECT_DELAY: Time = 100 * MS;

/// A process's connections to its followers and to the processes that it follows.
#[derive(Debug, Default)]
pub(super) struct FeedConnections {
    followers: BTreeSet<StreamId>,
    /// The followed processes, each with its address and its connection, if open.
    followed: BTreeMap<ProcessId, ((u32, u32), Option<StreamId>)>,
    /// Undelivered events. The first may be a step whose gradient is still in transit.
    arriving: VecDeque<Event>,
    /// Whether the first event in `arriving` has been fully received.
    is_received: bool,
}

impl FeedConnections {
    fn followed_process(&self, stream: StreamId) -> Option<ProcessId> {
        let mut feeds = self.followed.iter();
        let found = feeds.find(|(_, (_, connection))| *connection == Some(stream));
        found.map(|(process, _)| *process)
    }
}

impl Rank {
    /// Handles a message on a connection between a rank and a follower.
    pub(super) fn handle_feed(&mut self, stream: StreamId, message: Message, env: &mut Env) {
        let node = self.node();
        match message {
            Message::FeedHello => {
                let Some(mut shared) = self.shared().filter(|_| self.is_ready) else {
                    // A process does not listen until it is ready.
                    return env.net.close(node, stream);
                };
                shared.feed.add_follower(stream.0);
                drop(shared);
                self.feeds.followers.insert(stream);
                env.net.send(node, stream, Message::FeedWelcome);
            }
            Message::FeedRequested(request) => {
                if let Some(mut shared) = self.shared() {
                    shared.feed.on_request(stream.0, request);
                }
            }
            message => {
                if let Some(from) = self.feeds.followed_process(stream) {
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
                let values: Vec<_> = part.values.iter().map(|slice| slice.to_vec()).collect();
                let bytes = values
                    .iter()
                    .map(|slice| size_of_val(&slice[..]) as u64)
                    .sum();
                let attempt = part.attempt;
                let progress = part.progress;
                let start_event = Event::Part {
                    from,
                    attempt,
                    progress,
                    bytes,
                };
                self.enqueue(start_event, env);
                let part = ReceivedPart {
                    values,
                    records: part.records,
                    acked: part.acked,
                };
                let complete_event = Event::PartComplete {
                    from,
                    attempt,
                    part,
                };
                self.enqueue(complete_event, env);
            }
            Message::FeedStep(applied_step) => {
                self.enqueue(Event::Step { from, applied_step }, env);
            }
            Message::FeedCaughtUp { step } => self.enqueue(Event::CaughtUp { from, step }, env),
            Message::FeedRefused(request) => self.enqueue(Event::Refused { from, request }, env),
            _ => {}
        }
    }

    /// Queues an event. A step is delivered only after a delay that models the transfer of its
    /// gradient.
    fn enqueue(&mut self, event: Event, env: &mut Env) {
        self.feeds.arriving.push_back(event);
        if self.feeds.arriving.len() == 1 {
            self.begin_arrival(env);
        }
    }

    fn begin_arrival(&mut self, env: &mut Env) {
        let is_step = match self.feeds.arriving.front() {
            Some(Event::Step { applied_step, .. }) => {
                if let Some(mut shared) = self.shared() {
                    shared.control.on_step_arriving(applied_step.step);
                }
                true
            }
            _ => false,
        };
        self.feeds.is_received = !is_step;
        if is_step {
            let node = self.node();
            env.net
                .set_random_timer(node, (0, 10 * MS), Timer::StepReceived);
        }
    }

    /// Marks the gradient of the pending step as received.
    pub(super) fn on_step_received(&mut self) {
        self.feeds.is_received = true;
    }

    /// Delivers received events to the engine until its mailbox is full.
    pub(super) fn deliver(&mut self, env: &mut Env) {
        while self.feeds.is_received
            && let Some(event) = self.feeds.arriving.pop_front()
        {
            let mut event = Some(event);
            let offered = self.shared().map(|mut shared| {
                let offered = shared.control.offer(&mut event);
                shared.has_changed |= offered.is_some();
                offered
            });
            if let Some(event) = event.filter(|_| offered == Some(None)) {
                self.feeds.arriving.push_front(event);
                return;
            }
            self.begin_arrival(env);
        }
    }

    /// Handles a closed or timed-out connection between a rank and a follower. Returns `false` if
    /// the stream is not such a connection.
    pub(super) fn on_feed_closed(&mut self, stream: StreamId, env: &mut Env) -> bool {
        if self.feeds.followers.remove(&stream) {
            if let Some(mut shared) = self.shared() {
                shared.feed.remove_follower(stream.0);
            }
            return true;
        }
        let Some(process) = self.feeds.followed_process(stream) else {
            return false;
        };
        if let Some((_, connection)) = self.feeds.followed.get_mut(&process) {
            *connection = None;
        }
        let node = self.node();
        env.net
            .set_timer(node, RECONNECT_DELAY, Timer::ReconnectFeed(process.0));
        let lost = Event::Lost(process, "no reply from peer".to_owned());
        self.enqueue(lost, env);
        true
    }

    /// Whether the stream is a connection to a followed process.
    pub(super) fn is_followed_stream(&self, stream: StreamId) -> bool {
        self.feeds.followed_process(stream).is_some()
    }

    /// Starts following a process.
    pub(super) fn follow(&mut self, process: ProcessId, address: &str, env: &mut Env) {
        if let Some(peer) = parse_address(address) {
            self.feeds.followed.insert(process, (peer, None));
            self.connect_feed(process, env);
        }
    }

    pub(super) fn connect_feed(&mut self, process: ProcessId, env: &mut Env) {
        let node = self.node();
        let host = self.host;
        let Some(((pid, peer_host), connection @ None)) = self.feeds.followed.get_mut(&process)
        else {
            return;
        };
        let ends = [node, Node::Rank { pid: *pid }];
        let stream = env.net.open(ends, Some([host, *peer_host]), RANK_LATENCY);
        *connection = Some(stream);
        env.net.send(node, stream, Message::FeedHello);
        env.net.watch_for_silence(stream);
    }

    pub(super) fn send_feed_request(
        &self,
        process: ProcessId,
        request: FeedRequest,
        env: &mut Env,
    ) {
        if let Some((_, Some(stream))) = self.feeds.followed.get(&process) {
            env.net
                .send(self.node(), *stream, Message::FeedRequested(request));
        }
    }

    pub(super) fn unfollow(&mut self, process: ProcessId, env: &mut Env) {
        if let Some((_, Some(stream))) = self.feeds.followed.remove(&process) {
            env.net.close(self.node(), stream);
        }
    }

    /// Sends pending states and steps to followers.
    pub(super) fn send_to_followers(&mut self, env: &mut Env) {
        let node = self.node();
        for stream in self.feeds.followers.clone() {
            let Some(mut shared) = self.shared() else {
                return;
            };
            while let Some(item) = shared.feed.next(stream.0) {
                let message = match item {
                    Item::Part(part) => Message::FeedPart(part),
                    Item::Step(applied_step) => Message::FeedStep((*applied_step).clone()),
                    Item::CaughtUp { step } => Message::FeedCaughtUp { step },
                    Item::Refused(request) => Message::FeedRefused(request),
                };
                env.net.send(node, stream, message);
            }
            let is_dropped = !shared.feed.has(stream.0);
            drop(shared);
            if is_dropped {
                self.feeds.followers.remove(&stream);
                env.net.close(node, stream);
            }
        }
    }
}
