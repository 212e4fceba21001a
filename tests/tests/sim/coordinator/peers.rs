//! Communication between simulated coordinators. Models `coordinator/src/peers`.

use std::collections::{BTreeMap, BTreeSet};

use muster_coordinator_core::consensus::ReplicaId;
use muster_coordinator_core::coordinator::AdmissionError;
use muster_coordinator_core::{Input, Members, Snapshot};

use muster_proto::v1::PeerHello;

use super::disk::{Line, num_lines};
use super::{End, Host, seat_of};
use crate::env::{Env, PlantedBug};
use crate::job::resolver;
use crate::net::{Datagram, MS, Node, Payload, SECOND, Time, Timer};

/// Time for which the sender of a snapshot waits for confirmation that it was stored.
const SNAPSHOT_TIMEOUT: Time = 3 * SECOND;

/// Returns the total size of the events that a snapshot covers.
pub(super) fn num_event_bytes(snapshot: &Snapshot) -> u64 {
    snapshot.event_bytes().map(|(_, bytes)| bytes).sum()
}

/// A received snapshot that is being written to disk.
#[derive(Debug)]
struct ReceivedSnapshot {
    from: Node,
    hello: PeerHello,
    index: u64,
    file: Vec<u8>,
    events: Vec<Line>,
    /// The number of event lines that this coordinator had when the snapshot arrived.
    num_lines: usize,
    bytes: Vec<u8>,
}

/// This coordinator's view of the other members, and its snapshot transfers with them.
#[derive(Debug, Default)]
pub(super) struct Peers {
    members: Members,
    /// The processes whose hello was accepted.
    admitted: BTreeSet<Node>,
    /// For each receiver, the index of the snapshot in flight to it.
    sending: BTreeMap<ReplicaId, u64>,
    received: Option<ReceivedSnapshot>,
}

impl Peers {
    pub(super) fn set_members(&mut self, members: Members) {
        self.members = members;
    }

    /// Returns the seat of a member.
    pub(super) fn seat_of(&self, id: ReplicaId) -> Option<u32> {
        seat_of(&self.members.get(id)?.address)
    }
}

impl Host {
    /// Drops all connections from other members, forcing each to repeat its handshake.
    pub(crate) fn disconnect(&mut self) {
        self.peers.admitted.clear();
    }

    pub(super) fn send(&mut self, to: ReplicaId, bytes: Vec<u8>, env: &mut Env) {
        self.post(to, Payload::Message(bytes), env);
    }

    pub(super) fn send_snapshot(
        &mut self,
        to: ReplicaId,
        index: u64,
        bytes: Vec<u8>,
        env: &mut Env,
    ) {
        env.log(format_args!("{} sends snapshot {index} to {to:?}", self.id));
        let file = self.disk.file(index).cloned();
        let snapshot = file.as_deref();
        let snapshot = snapshot.map(|file| Snapshot::decode(file, &resolver()));
        let (Some(file), Some(Ok(snapshot))) = (file, snapshot) else {
            // The file has already been deleted. The consensus layer retries with a newer snapshot.
            let is_stored = false;
            self.input(
                Input::SnapshotSent {
                    to,
                    delivered: is_stored,
                },
                env,
            );
            return;
        };
        env.oracle.counts.snapshots_sent += 1;
        let num = num_lines(&self.disk.events, num_event_bytes(&snapshot));
        let num = num.unwrap_or_else(|reason| {
            env.oracle
                .add_violation(format!("cannot send snapshot {index}: {reason}"));
            0
        });
        let payload = Payload::Snapshot {
            index,
            file,
            events: self.disk.events[..num].to_vec(),
            bytes,
        };
        self.peers.sending.insert(to, index);
        env.net
            .timer(self.node(), SNAPSHOT_TIMEOUT, Timer::SnapshotLate(to.0));
        self.post(to, payload, env);
    }

    /// Sends a datagram to a member, if its address is known.
    fn post(&mut self, to: ReplicaId, payload: Payload, env: &mut Env) {
        let seat = self.peers.seat_of(to);
        let Some(seat) = seat.filter(|seat| *seat != self.seat) else {
            return;
        };
        let datagram = Datagram {
            from: self.node(),
            hello: self.machine.hello_to(to),
            payload,
        };
        match env.at(seat) {
            Some(node) => env.net.send_datagram([self.seat, seat], node, &datagram),
            None if env.is_powered_off(seat) => {}
            None => {
                let refused = Datagram {
                    payload: Payload::Unreachable,
                    ..datagram
                };
                env.net
                    .send_datagram([seat, self.seat], self.node(), &refused);
            }
        }
    }

    /// Replies to the sender of a datagram.
    fn answer(&self, to: Node, hello: &PeerHello, payload: Payload, env: &mut Env) {
        let from = hello.from.as_ref().and_then(|from| seat_of(&from.address));
        let Some(seat) = from else { return };
        let datagram = Datagram {
            from: self.node(),
            hello: hello.clone(),
            payload,
        };
        env.net.send_datagram([self.seat, seat], to, &datagram);
    }

    pub(super) fn datagram(&mut self, datagram: Datagram, env: &mut Env) {
        let Datagram {
            from,
            hello,
            payload,
        } = datagram;
        let to = ReplicaId(hello.to);
        match payload {
            Payload::Unreachable => {
                self.input(Input::Unreachable(to), env);
                self.sent(to, None, false, env);
            }
            Payload::Refused { reason, is_final } => {
                env.log(format_args!(
                    "{} was refused by {from:?}: {reason}",
                    self.id
                ));
                self.sent(to, None, false, env);
                if is_final {
                    self.end = Some(End::Refused(reason));
                }
            }
            Payload::SnapshotStored { index, is_stored } => {
                self.sent(to, Some(index), is_stored, env);
            }
            Payload::Message(bytes) => {
                if let Some(from) = self.admit(from, &hello, env) {
                    let snapshot = None;
                    let input = Input::Peer {
                        from,
                        bytes,
                        snapshot,
                    };
                    self.input(input, env);
                }
            }
            Payload::Snapshot {
                index,
                file,
                events,
                bytes,
            } => {
                if self.admit(from, &hello, env).is_none() {
                    return;
                }
                if self.peers.received.is_some() {
                    let is_stored = false;
                    self.answer(
                        from,
                        &hello,
                        Payload::SnapshotStored { index, is_stored },
                        env,
                    );
                    return;
                }
                self.peers.received = Some(ReceivedSnapshot {
                    from,
                    hello,
                    index,
                    file,
                    events,
                    num_lines: self.disk.events.len(),
                    bytes,
                });
                let most = if env.net.rng.chance(20) {
                    SECOND
                } else {
                    80 * MS
                };
                env.net
                    .timer_between(self.node(), (MS, most), Timer::SnapshotStored);
            }
        }
    }

    pub(super) fn peer_timer(&mut self, timer: &Timer, env: &mut Env) {
        match timer {
            Timer::SnapshotStored => self.snapshot_stored(env),
            Timer::SnapshotLate(to) => self.sent(ReplicaId(*to), None, false, env),
            _ => {}
        }
    }

    /// Handles a received snapshot once it is durable.
    fn snapshot_stored(&mut self, env: &mut Env) {
        let Some(received) = self.peers.received.take() else {
            return;
        };
        let ReceivedSnapshot {
            from,
            hello,
            index,
            file,
            mut events,
            num_lines,
            bytes,
        } = received;
        let snapshot = Snapshot::decode(&file, &resolver());
        let snapshot = snapshot.unwrap_or_else(|reason| panic!("corrupt snapshot: {reason}"));
        let lines = events.split_off(num_lines.min(events.len()));
        if !lines.is_empty() {
            self.disk.stage(index, (num_lines, lines));
        }
        // Syncing the snapshot file also makes all earlier event lines durable.
        self.disk.num_durable = self.disk.events.len();
        self.disk.keep_received(index, file);
        let Node::Coordinator { id, .. } = from else {
            return;
        };
        let input = Input::Peer {
            from: ReplicaId(id),
            bytes,
            snapshot: Some(Box::new(snapshot)),
        };
        self.input(input, env);
        let is_stored = true;
        self.answer(
            from,
            &hello,
            Payload::SnapshotStored { index, is_stored },
            env,
        );
    }

    /// Reports to the consensus layer whether a member received the snapshot sent to it.
    fn sent(&mut self, to: ReplicaId, index: Option<u64>, is_stored: bool, env: &mut Env) {
        let known = self.peers.sending.get(&to).copied();
        if known.is_some() && index.is_none_or(|index| known == Some(index)) {
            self.peers.sending.remove(&to);
            self.input(
                Input::SnapshotSent {
                    to,
                    delivered: is_stored,
                },
                env,
            );
        }
    }

    /// Returns the sender's id if its hello is accepted. The hello is checked once per connection.
    fn admit(&mut self, from: Node, hello: &PeerHello, env: &mut Env) -> Option<ReplicaId> {
        let id = hello.from.as_ref().map_or(0, |from| from.id);
        if self.peers.admitted.contains(&from) || env.bug == PlantedBug::ComeBackEmpty {
            return Some(ReplicaId(id));
        }
        match self.machine.admit(hello.clone()) {
            Ok(member) => {
                self.peers.admitted.insert(from);
                self.input(Input::PeerHello(member), env);
                Some(ReplicaId(id))
            }
            Err(error) => {
                let is_final = match &error {
                    AdmissionError::OtherDisk { id: who } | AdmissionError::NotAMember(who) => {
                        *who == id
                    }
                    AdmissionError::OtherCluster { .. }
                    | AdmissionError::WrongRecipient { .. }
                    | AdmissionError::OtherRules { .. } => false,
                };
                let reason = error.to_string();
                self.answer(from, hello, Payload::Refused { reason, is_final }, env);
                None
            }
        }
    }
}
