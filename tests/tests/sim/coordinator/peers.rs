//! Communication between simulated coordinators. Models `coordinator/src/peers`. A slot is a
//! numbered machine that can run one coordinator.

use std::collections::{BTreeMap, BTreeSet};

use muster_coordinator_core::consensus::ReplicaId;
use muster_coordinator_core::coordinator::AdmissionError;
use muster_coordinator_core::{Input, Members, Snapshot};

use muster_proto::v1::PeerHello;

use super::disk::{EventLine, num_lines};
use super::{CoordinatorProcess, ExitReason, parse_slot};
use crate::env::{Env, PlantedBug};
use crate::job::resolver;
use crate::net::{Datagram, MS, Node, Payload, SECOND, Time, Timer};

/// How long the sender of a snapshot waits for confirmation that the snapshot was stored.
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
    events: Vec<EventLine>,
    /// The number of event lines that this coordinator had when the snapshot arrived.
    num_lines: usize,
    bytes: Vec<u8>,
}

/// This coordinator's view of the other members, and its snapshot transfers with them.
#[derive(Debug, Default)]
pub(super) struct Peers {
    members: Members,
    /// The processes whose handshake (hello message) was accepted.
    admitted: BTreeSet<Node>,
    /// For each receiver, the index of the snapshot in flight to it.
    sending: BTreeMap<ReplicaId, u64>,
    received: Option<ReceivedSnapshot>,
}

impl Peers {
    pub(super) fn set_members(&mut self, members: Members) {
        self.members = members;
    }

    /// Returns the slot of a member.
    pub(super) fn slot_of(&self, id: ReplicaId) -> Option<u32> {
        parse_slot(&self.members.get(id)?.address)
    }
}

impl CoordinatorProcess {
    /// Drops all connections from other members, forcing each to repeat its handshake.
    pub(crate) fn disconnect(&mut self) {
        self.peers.admitted.clear();
    }

    pub(super) fn send(&mut self, to: ReplicaId, bytes: Vec<u8>, env: &mut Env) {
        self.send_payload(to, Payload::Message(bytes), env);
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
            self.handle_input(
                Input::SnapshotSent {
                    to,
                    delivered: is_stored,
                },
                env,
            );
            return;
        };
        env.oracle.counts.snapshots_sent += 1;
        let num_events = num_lines(&self.disk.events, num_event_bytes(&snapshot));
        let num_events = num_events.unwrap_or_else(|reason| {
            env.oracle
                .add_violation(format!("cannot send snapshot {index}: {reason}"));
            0
        });
        let payload = Payload::Snapshot {
            index,
            file,
            events: self.disk.events[..num_events].to_vec(),
            bytes,
        };
        self.peers.sending.insert(to, index);
        env.net
            .set_timer(self.node(), SNAPSHOT_TIMEOUT, Timer::SnapshotTimeout(to.0));
        self.send_payload(to, payload, env);
    }

    /// Sends a datagram to a member, if its address is known.
    fn send_payload(&mut self, to: ReplicaId, payload: Payload, env: &mut Env) {
        let slot = self.peers.slot_of(to);
        let Some(slot) = slot.filter(|slot| *slot != self.slot) else {
            return;
        };
        let datagram = Datagram {
            from: self.node(),
            hello: self.state_machine.hello_to(to),
            payload,
        };
        match env.coordinator_at(slot) {
            Some(node) => env.net.send_datagram([self.slot, slot], node, &datagram),
            None if env.is_powered_off(slot) => {}
            None => {
                let unreachable = Datagram {
                    payload: Payload::Unreachable,
                    ..datagram
                };
                env.net
                    .send_datagram([slot, self.slot], self.node(), &unreachable);
            }
        }
    }

    /// Replies to the sender of a datagram.
    fn reply(&self, to: Node, hello: &PeerHello, payload: Payload, env: &mut Env) {
        let from = hello
            .from
            .as_ref()
            .and_then(|from| parse_slot(&from.address));
        let Some(slot) = from else { return };
        let datagram = Datagram {
            from: self.node(),
            hello: hello.clone(),
            payload,
        };
        env.net.send_datagram([self.slot, slot], to, &datagram);
    }

    pub(super) fn handle_datagram(&mut self, datagram: Datagram, env: &mut Env) {
        let Datagram {
            from,
            hello,
            payload,
        } = datagram;
        let to = ReplicaId(hello.to);
        match payload {
            Payload::Unreachable => {
                self.handle_input(Input::Unreachable(to), env);
                self.finish_snapshot_send(to, None, false, env);
            }
            Payload::Refused { reason, is_final } => {
                env.log(format_args!(
                    "{} was refused by {from:?}: {reason}",
                    self.id
                ));
                self.finish_snapshot_send(to, None, false, env);
                if is_final {
                    self.exit_reason = Some(ExitReason::Refused(reason));
                }
            }
            Payload::SnapshotStored { index, is_stored } => {
                self.finish_snapshot_send(to, Some(index), is_stored, env);
            }
            Payload::Message(bytes) => {
                if let Some(from) = self.accept_hello(from, &hello, env) {
                    let snapshot = None;
                    let input = Input::Peer {
                        from,
                        bytes,
                        snapshot,
                    };
                    self.handle_input(input, env);
                }
            }
            Payload::Snapshot {
                index,
                file,
                events,
                bytes,
            } => {
                if self.accept_hello(from, &hello, env).is_none() {
                    return;
                }
                if self.peers.received.is_some() {
                    let is_stored = false;
                    self.reply(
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
                let max_delay = if env.net.rng.chance(20) {
                    SECOND
                } else {
                    80 * MS
                };
                env.net
                    .set_random_timer(self.node(), (MS, max_delay), Timer::SnapshotStored);
            }
        }
    }

    pub(super) fn handle_peer_timer(&mut self, timer: &Timer, env: &mut Env) {
        match timer {
            Timer::SnapshotStored => self.on_snapshot_stored(env),
            Timer::SnapshotTimeout(to) => {
                self.finish_snapshot_send(ReplicaId(*to), None, false, env);
            }
            _ => {}
        }
    }

    /// Handles a received snapshot once it is durable.
    fn on_snapshot_stored(&mut self, env: &mut Env) {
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
        self.disk.save_received_snapshot(index, file);
        let Node::Coordinator { id, .. } = from else {
            return;
        };
        let input = Input::Peer {
            from: ReplicaId(id),
            bytes,
            snapshot: Some(Box::new(snapshot)),
        };
        self.handle_input(input, env);
        let is_stored = true;
        self.reply(
            from,
            &hello,
            Payload::SnapshotStored { index, is_stored },
            env,
        );
    }

    /// Reports to the consensus layer whether a member received the snapshot sent to it.
    fn finish_snapshot_send(
        &mut self,
        to: ReplicaId,
        index: Option<u64>,
        is_stored: bool,
        env: &mut Env,
    ) {
        let in_flight = self.peers.sending.get(&to).copied();
        if in_flight.is_some() && index.is_none_or(|index| in_flight == Some(index)) {
            self.peers.sending.remove(&to);
            self.handle_input(
                Input::SnapshotSent {
                    to,
                    delivered: is_stored,
                },
                env,
            );
        }
    }

    /// Returns the sender's id if its handshake is accepted. The handshake is checked once per
    /// connection.
    fn accept_hello(&mut self, from: Node, hello: &PeerHello, env: &mut Env) -> Option<ReplicaId> {
        let id = hello.from.as_ref().map_or(0, |from| from.id);
        if self.peers.admitted.contains(&from) || env.bug == PlantedBug::RejoinWithEmptyDisk {
            return Some(ReplicaId(id));
        }
        match self.state_machine.admit(hello.clone()) {
            Ok(member) => {
                self.peers.admitted.insert(from);
                self.handle_input(Input::PeerHello(member), env);
                Some(ReplicaId(id))
            }
            Err(error) => {
                let is_final = match &error {
                    AdmissionError::DiskMismatch { id: rejected_id }
                    | AdmissionError::NotAMember(rejected_id) => *rejected_id == id,
                    AdmissionError::ClusterMismatch { .. }
                    | AdmissionError::WrongRecipient { .. }
                    | AdmissionError::RulesMismatch { .. } => false,
                };
                let reason = error.to_string();
                self.reply(from, hello, Payload::Refused { reason, is_final }, env);
                None
            }
        }
    }
}
