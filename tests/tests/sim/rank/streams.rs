//! Event handling for a simulated rank: timers, messages from its worker and its peers, and streams
//! that close or time out.

use muster_cluster::ids::{ProcessId, RankId};
use muster_collective::LossReason;
use muster_rank_engine::Process as _;

use super::super::env::{Env, PlantedBug};
use super::super::group::Incoming;
use super::super::net::{LOCAL_LATENCY, Message, Node, SILENCE_TIMEOUT, StreamId, Timer};
use super::links::Connections;
use super::{PendingConnection, Rank};

impl Rank {
    pub(super) fn handle_timer(&mut self, timer: &Timer, env: &mut Env) {
        match timer {
            Timer::Boot => {
                let worker = Node::Worker {
                    host: self.host,
                    incarnation: self.worker_incarnation,
                };
                for is_bulk in [false, true] {
                    let stream = env.net.open([self.node(), worker], None, LOCAL_LATENCY);
                    let key = self.key.clone();
                    let side = if is_bulk {
                        &mut self.bulk
                    } else {
                        &mut self.control
                    };
                    *side = Some(stream);
                    env.net
                        .send(self.node(), stream, Message::RankHello { key, is_bulk });
                }
            }
            Timer::TaskWakeup(number) => {
                if let Some(mut shared) = self.shared()
                    && let Some(has_expired) = shared.timers.get_mut(number)
                {
                    *has_expired = true;
                    shared.has_changed = true;
                }
            }
            Timer::Program => {
                if let Some(mut shared) = self.shared() {
                    shared.has_changed = true;
                }
            }
            Timer::Leave => match self.process.clone() {
                Some(process) => {
                    let now = process.now();
                    process.update(|control| control.leave(now));
                }
                None => self.exit("signal 15", env),
            },
            Timer::Dial { generation, rank } => self.dial(*generation, RankId(*rank), env),
            Timer::ReconnectFeed(process) => self.connect_feed(ProcessId(*process), env),
            Timer::StepReceived => self.on_step_received(),
            Timer::Silence(stream) => self.check_silence(*stream, env),
            _ => {}
        }
    }

    pub(super) fn handle_message(&mut self, stream: StreamId, message: Message, env: &mut Env) {
        match message {
            Message::ToRank(message) => self.handle_worker(message, env),
            Message::Dial {
                history,
                generation,
                from,
            } => self.pending.push(PendingConnection {
                stream,
                history,
                generation,
                from,
            }),
            Message::Welcome => self.on_welcome(stream, env),
            Message::Refused => {
                env.net.close(self.node(), stream);
                self.on_dial_closed(stream, env);
            }
            Message::Frame(frame) => {
                let stream = self.misrouted_stream(stream, env.bug).unwrap_or(stream);
                self.route(stream, |from| Incoming::Frame { from, frame });
            }
            message => self.handle_feed(stream, message, env),
        }
        if let Some(mut shared) = self.shared() {
            shared.has_changed = true;
        }
    }

    /// Routes an event on a connection between ranks to the group that owns the connection.
    fn route(&self, stream: StreamId, incoming: impl FnOnce(RankId) -> Incoming) {
        let Some(mut shared) = self.shared() else {
            return;
        };
        shared.has_changed = true;
        if let Some(mesh) = &mut shared.mesh {
            let mut streams = mesh.streams.iter();
            if let Some((from, _)) = streams.find(|(_, id)| **id == stream) {
                let incoming = incoming(*from);
                return mesh.early_events.push(incoming);
            }
        }
        for connections in &shared.groups {
            let Connections { group, streams } = &mut *connections.borrow_mut();
            if let Some(from) = streams.get(&stream) {
                return group.receive(incoming(*from));
            }
        }
    }

    /// With [`PlantedBug::IgnoreGeneration`], maps a peer's old connection to its current one.
    fn misrouted_stream(&self, stream: StreamId, bug: PlantedBug) -> Option<StreamId> {
        let peer = self.peers.get(&stream);
        let peer = peer.filter(|_| bug == PlantedBug::IgnoreGeneration)?;
        let shared = self.shared()?;
        let connections = shared.groups.last()?.borrow();
        let mut streams = connections.streams.keys();
        let current = streams.find(|stream| self.peers.get(stream) == Some(peer));
        current.copied()
    }

    pub(super) fn on_stream_closed(&mut self, stream: StreamId, env: &mut Env) {
        if Some(stream) == self.control || Some(stream) == self.bulk {
            // Unlike real ranks, simulated ranks do not outlive their worker daemon.
            return self.exit("its worker is gone", env);
        }
        env.net.close(self.node(), stream);
        self.pending
            .retain(|connection| connection.stream != stream);
        if self.on_dial_closed(stream, env) || self.on_feed_closed(stream, env) {
            return;
        }
        let reason = LossReason::Closed(std::io::ErrorKind::UnexpectedEof);
        self.route(stream, |rank| Incoming::Lost { rank, reason });
    }

    /// Marks a peer as lost if its connection has timed out.
    fn check_silence(&mut self, stream: StreamId, env: &mut Env) {
        let node = self.node();
        if env.net.silence_duration(stream, node) < SILENCE_TIMEOUT {
            return;
        }
        let groups = self.shared().map(|shared| shared.groups.clone());
        for connections in groups.into_iter().flatten() {
            let Connections { group, streams } = &mut *connections.borrow_mut();
            if let Some(rank) = streams.remove(&stream) {
                let reason = LossReason::Silent;
                group.receive(Incoming::Lost { rank, reason });
                let goodbye = group.goodbye_frame_for(rank);
                env.net.send(node, stream, Message::Frame(goodbye));
                env.net.close(node, stream);
            }
        }
        if let Some(mut shared) = self.shared() {
            shared.has_changed = true;
        }
        if self.is_followed_stream(stream) {
            env.net.close(node, stream);
            self.on_feed_closed(stream, env);
        }
    }
}
