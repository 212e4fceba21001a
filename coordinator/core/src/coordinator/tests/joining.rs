//! Tests in which a second coordinator joins a single-member Raft group. The new member starts with
//! an empty log, so it needs the leader's address and a snapshot.

use std::collections::{BTreeMap, VecDeque};

use muster_consensus::{Change, Recovered, ReplicaId};

use super::super::*;
use super::harness;
use crate::{Members, SnapshotWithMeta};

const LEADER: ReplicaId = ReplicaId(1);
const JOINER: ReplicaId = ReplicaId(2);

fn address(id: ReplicaId) -> String {
    format!("10.0.0.{}:4600", id.0)
}

fn options(id: ReplicaId, initial_members: impl IntoIterator<Item = ReplicaId>) -> Options {
    let initial_members = initial_members.into_iter();
    Options {
        id,
        address: address(id),
        store_id: [u8::try_from(id.0).unwrap(); 16],
        initial_members: initial_members.map(|id| (id, address(id))).collect(),
        ..harness::options()
    }
}

/// Two coordinators with instant disks and a lossless network.
struct Pair {
    coordinators: BTreeMap<ReplicaId, Coordinator>,
    /// The members whose addresses each coordinator knows.
    known_members: BTreeMap<ReplicaId, Members>,
    snapshots: BTreeMap<u64, Snapshot>,
    replies: Vec<Reply>,
    now: Now,
}

impl Pair {
    fn new() -> Self {
        let mut pair = Self {
            coordinators: BTreeMap::new(),
            known_members: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            replies: Vec::new(),
            now: Now::default(),
        };
        pair.start(options(LEADER, [LEADER]), Recovered::genesis([LEADER]));
        pair.start(options(JOINER, []), Recovered::default());
        pair
    }

    fn start(&mut self, options: Options, recovered: Recovered) {
        let id = options.id;
        let mut outputs = Vec::new();
        let coordinator = Coordinator::new(options, recovered, None, &mut outputs).unwrap();
        self.coordinators.insert(id, coordinator);
        self.execute(id, outputs);
    }

    fn input(&mut self, id: ReplicaId, input: Input) {
        let mut outputs = Vec::new();
        let coordinator = self.coordinators.get_mut(&id).unwrap();
        coordinator.handle(input, self.now, &mut outputs);
        self.execute(id, outputs);
    }

    fn execute(&mut self, id: ReplicaId, outputs: Vec<Output>) {
        let mut inputs = VecDeque::new();
        for output in outputs {
            match output {
                Output::Persist { batch, .. } => {
                    inputs.push_back((id, Input::Persisted { batch }));
                }
                Output::Members(members) => {
                    self.known_members.insert(id, members);
                }
                Output::Send { to, bytes } => inputs.extend(self.route(id, to, bytes, None)),
                Output::SendSnapshot { to, index, bytes } => {
                    let snapshot = Some(Box::new(self.snapshots[&index].clone()));
                    inputs.extend(self.route(id, to, bytes, snapshot));
                    let delivered = true;
                    inputs.push_back((id, Input::SnapshotSent { to, delivered }));
                }
                Output::Snapshot(snapshot_with_meta) => {
                    let SnapshotWithMeta {
                        snapshot_meta,
                        snapshot,
                    } = *snapshot_with_meta;
                    self.snapshots.insert(snapshot_meta.index, snapshot);
                    let num_bytes = 1;
                    inputs.push_back((
                        id,
                        Input::Snapshotted {
                            snapshot_meta,
                            num_bytes,
                        },
                    ));
                }
                Output::Reply { reply, .. } => self.replies.push(reply),
                Output::Broken { reason } => panic!("{reason}"),
                _ => {}
            }
        }
        for (id, input) in inputs {
            self.input(id, input);
        }
    }

    /// Converts a message into inputs for its receiver. Returns no inputs if the sender does not
    /// know the receiver's address.
    fn route(
        &self,
        from: ReplicaId,
        to: ReplicaId,
        bytes: Vec<u8>,
        snapshot: Option<Box<Snapshot>>,
    ) -> Vec<(ReplicaId, Input)> {
        if self.known_members[&from].get(to).is_none() || !self.coordinators.contains_key(&to) {
            return Vec::new();
        }
        let hello = self.coordinators[&from].hello_to(to);
        let member = self.coordinators[&to].admit(hello).unwrap();
        let peer = Input::Peer {
            from,
            bytes,
            snapshot,
        };
        vec![(to, Input::PeerHello(member)), (to, peer)]
    }

    fn tick(&mut self) {
        self.now.monotonic_ms += TICK_MS;
        self.now.wall_ms += TICK_MS;
        for id in [LEADER, JOINER] {
            self.input(id, Input::Tick);
        }
    }
}

#[test]
fn new_member_receives_the_state_from_the_leader_of_a_new_group() {
    let mut pair = Pair::new();
    let change = Input::Change {
        reply_to: ReplyTo(1),
        change: Change::AddLearner(JOINER),
        address: address(JOINER),
    };
    pair.input(LEADER, change);
    for _ in 0..20 {
        pair.tick();
    }
    let status = pair.coordinators[&LEADER].status();
    assert!(status.membership.voters.contains(&JOINER), "{status:?}");
    assert_eq!(status.applied, pair.coordinators[&JOINER].status().applied);
    let [leader_state, joiner_state] =
        [LEADER, JOINER].map(|id| pair.coordinators[&id].replicated().snapshot().encode());
    assert!(
        leader_state == joiner_state,
        "both members have the same state"
    );
}

#[test]
fn member_is_added_once_and_only_with_a_valid_id_and_address() {
    let mut pair = Pair::new();
    let mut add = |id, address: &str| {
        let change = Input::Change {
            reply_to: ReplyTo(1),
            change: Change::AddLearner(ReplicaId(id)),
            address: address.to_owned(),
        };
        pair.replies.clear();
        pair.input(LEADER, change);
        pair.replies.pop().expect("the request is answered")
    };
    for (id, address, expected) in [
        (1, "10.0.0.9:4600", "not used twice; the next free ID is 2"),
        (u64::MAX, "10.0.0.9:4600", "far above"),
        (2, "0.0.0.0:4600", "is a wildcard listen address"),
        (2, "[::]:4600", "is a wildcard listen address"),
    ] {
        match add(id, address) {
            Reply::Refused(reason) => assert!(reason.contains(expected), "{reason}"),
            other => panic!("{address}: {other:?}"),
        }
    }
    // Repeat the request, as a client would after a lost reply.
    let [first, second] = [(); 2].map(|()| add(0, &address(JOINER)));
    let Reply::Changed(membership) = &first else {
        panic!("{first:?}");
    };
    assert!(membership.learners.contains(&JOINER), "{membership:?}");
    assert_eq!(second, first, "the same address gets the same ID");
    assert_eq!(add(2, &address(JOINER)), first);
}

#[test]
fn member_with_different_rules_is_refused() {
    let pair = Pair::new();
    let mut hello = pair.coordinators[&JOINER].hello_to(LEADER);
    assert!(pair.coordinators[&LEADER].admit(hello.clone()).is_ok());
    // The first release does not send the `rules` field, which decodes as 0.
    hello.rules = 0;
    let refusal = pair.coordinators[&LEADER].admit(hello).unwrap_err();
    assert!(
        refusal.to_string().contains("runs a different build"),
        "{refusal}"
    );
}
