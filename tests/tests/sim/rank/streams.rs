//! Event handling for a simulated rank: timers, messages from its worker and its peers, and streams
//! that close or go silent.

use muster_cluster::ids::{ProcessId, RankId};
use muster_collective::LossReason;

use super::super::env::{Env, PlantedBug};
use super::super::group::Incoming;
use super::super::net::{Message, Node, SILENCE_TIMEOUT, StreamId, Timer, WITHIN_HOST};
use super::links::Connections;
use super::{PendingConnection, Rank};

impl Rank {
    pub(super) fn timer(&mut self, timer: &Timer, env: &mut Env) {
        match timer {
            Timer::Boot => {
                let worker = Node::Worker {
                    host: self.host,
                    life: self.life,
                };
                for is_bulk in [false, true] {
                    let stream = env.net.open([self.node(), worker], None, WITHIN_HOST);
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
            Timer::Work(number) => {
                if let Some(mut port) = self.port()
                    && let Some(has_expired) = port.timers.get_mut(number)
                {
                    *has_expired = true;
                    port.has_changed = true;
                }
            }
            Timer::Dial { generation, rank } => self.dial(*generation, RankId(*rank), env),
            Timer::Call(process) => self.call(ProcessId(*process), env),
            Timer::Arrived => self.step_arrived(),
            Timer::Silence(stream) => self.check_silence(*stream, env),
            _ => {}
        }
    }

    pub(super) fn message(&mut self, stream: StreamId, message: Message, env: &mut Env) {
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
            Message::Welcome => self.welcomed(stream, env),
            Message::Refused => {
                env.net.close(self.node(), stream);
                self.dial_ended(stream, env);
            }
            Message::Frame(frame) => {
                let stream = self.mistaken_for(stream, env.bug).unwrap_or(stream);
                self.route(stream, |from| Incoming::Frame { from, frame });
            }
            message => self.handle_feed(stream, message, env),
        }
        if let Some(mut port) = self.port() {
            port.has_changed = true;
        }
    }

    /// Routes an event on a connection between ranks to the group that owns the connection.
    fn route(&self, stream: StreamId, incoming: impl FnOnce(RankId) -> Incoming) {
        let Some(mut port) = self.port() else { return };
        port.has_changed = true;
        if let Some(mesh) = &mut port.mesh {
            let mut streams = mesh.streams.iter();
            if let Some((from, _)) = streams.find(|(_, one)| **one == stream) {
                let incoming = incoming(*from);
                return mesh.early.push(incoming);
            }
        }
        for connections in &port.groups {
            let Connections { group, streams } = &mut *connections.borrow_mut();
            if let Some(from) = streams.get(&stream) {
                return group.receive(incoming(*from));
            }
        }
    }

    /// With [`PlantedBug::AnyGeneration`], maps a peer's old connection to its current one.
    fn mistaken_for(&self, stream: StreamId, bug: PlantedBug) -> Option<StreamId> {
        let peer = self.peers.get(&stream);
        let peer = peer.filter(|_| bug == PlantedBug::AnyGeneration)?;
        let port = self.port()?;
        let connections = port.groups.last()?.borrow();
        let mut streams = connections.streams.keys();
        let now = streams.find(|stream| self.peers.get(stream) == Some(peer));
        now.copied()
    }

    pub(super) fn ended(&mut self, stream: StreamId, env: &mut Env) {
        if Some(stream) == self.control || Some(stream) == self.bulk {
            // Unlike real ranks, simulated ranks do not outlive their worker daemon.
            return self.exit("its worker is gone", env);
        }
        env.net.close(self.node(), stream);
        self.pending
            .retain(|connection| connection.stream != stream);
        if self.dial_ended(stream, env) || self.feed_ended(stream, env) {
            return;
        }
        let reason = LossReason::Closed(std::io::ErrorKind::UnexpectedEof);
        self.route(stream, |rank| Incoming::Lost { rank, reason });
    }

    /// Marks a peer as lost if its connection has been silent for too long.
    fn check_silence(&mut self, stream: StreamId, env: &mut Env) {
        let node = self.node();
        if env.net.silence(stream, node) < SILENCE_TIMEOUT {
            return;
        }
        let groups = self.port().map(|port| port.groups.clone());
        for connections in groups.into_iter().flatten() {
            let Connections { group, streams } = &mut *connections.borrow_mut();
            if let Some(rank) = streams.remove(&stream) {
                let reason = LossReason::Silent;
                group.receive(Incoming::Lost { rank, reason });
                let goodbye = group.goodbye_to(rank);
                env.net.send(node, stream, Message::Frame(goodbye));
                env.net.close(node, stream);
            }
        }
        if let Some(mut port) = self.port() {
            port.has_changed = true;
        }
        if self.is_call(stream) {
            env.net.close(node, stream);
            self.feed_ended(stream, env);
        }
    }
}
