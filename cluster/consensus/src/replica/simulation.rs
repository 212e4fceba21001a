//! Seeded simulation of a Raft group with network and disk faults, and the invariants that must
//! still hold. It covers membership changes, snapshot transfers, leadership transfers and
//! linearizable reads.
//!
//! In a crash, a disk loses any number of its newest unsynced batches. The network loses, delays,
//! duplicates and reorders messages. Single-replica unit tests are in `replica::tests`.

mod machine;
mod operations;
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use raft::StateRole;

use super::{Options, Replica, mix};
use crate::{Input, Output, Recovered, ReplicaId, Role};
use machine::{Applied, Machine, Packet};

/// The number of initial voters. More replicas may join later.
const NUM_INITIAL_VOTERS: u64 = 3;
const NUM_REPLICAS: u64 = 6;

struct Simulation {
    seed: u64,
    num_random_values: u64,
    now: u64,
    machines: BTreeMap<ReplicaId, Machine>,
    /// In-flight packets with their sender and receiver, keyed by arrival time and a tie breaker.
    network: BTreeMap<(u64, u64), (ReplicaId, ReplicaId, Packet)>,
    has_faults: bool,
    /// Whether replicas join and leave the group.
    has_membership_changes: bool,
    num_joined: u64,
    leader_of_term: BTreeMap<u64, ReplicaId>,
    /// The longest sequence of entries that any replica has applied.
    reference_log: Vec<Applied>,
    num_proposed: u64,
    acknowledged: BTreeSet<Vec<u8>>,
    /// The index of the latest acknowledged proposal.
    acknowledged_index: u64,
    /// The minimum index that each read must observe, keyed by request id.
    reads: BTreeMap<u64, u64>,
    dropped: BTreeSet<Vec<u8>>,
    counts: Counts,
    /// A running hash of all outputs, enabled when two runs are compared.
    output_hash: Option<u64>,
}

/// Event counts, which let a test verify that each case was exercised.
#[derive(Default, Debug)]
struct Counts {
    crashes: u64,
    reads: u64,
    snapshots_sent: u64,
    restores: u64,
    changes: u64,
    transfers: u64,
}

fn payload_for(request: u64) -> Vec<u8> {
    request.to_le_bytes().to_vec()
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut simulation = Self {
            seed,
            num_random_values: 0,
            now: 0,
            machines: BTreeMap::new(),
            network: BTreeMap::new(),
            has_faults: true,
            has_membership_changes: seed.is_multiple_of(2),
            num_joined: NUM_INITIAL_VOTERS,
            leader_of_term: BTreeMap::new(),
            reference_log: Vec::new(),
            num_proposed: 0,
            acknowledged: BTreeSet::new(),
            acknowledged_index: 0,
            reads: BTreeMap::new(),
            dropped: BTreeSet::new(),
            counts: Counts::default(),
            output_hash: None,
        };
        for id in simulation.ids() {
            let initial_voters = (1..=NUM_INITIAL_VOTERS).map(ReplicaId);
            let mut machine = Machine::default();
            if id.0 <= NUM_INITIAL_VOTERS {
                machine.disk = Recovered::genesis(initial_voters);
                machine.snapshots.insert(1, Vec::new());
            }
            simulation.machines.insert(id, machine);
            simulation.start(id);
        }
        simulation
    }

    fn ids(&self) -> Vec<ReplicaId> {
        (1..=NUM_REPLICAS).map(ReplicaId).collect()
    }

    /// Returns a pseudorandom number below `bound`.
    fn random(&mut self, bound: u64) -> u64 {
        self.num_random_values += 1;
        mix(mix(self.seed) ^ self.num_random_values) % bound
    }

    fn inject_fault(&mut self, one_in: u64) -> bool {
        self.has_faults && self.random(one_in) == 0
    }

    fn start(&mut self, id: ReplicaId) {
        let options = Options {
            id,
            seed: self.seed,
            election_ticks: 10,
            heartbeat_ticks: 2,
        };
        let mut outputs = Vec::new();
        let machine = self.machines.get_mut(&id).unwrap();
        let recovered = machine.disk.clone();
        let start = machine.disk.start.index;
        machine.applied = machine.snapshots.get(&start).cloned().unwrap_or_default();
        machine.replica = Some(Replica::new(options, recovered, &mut outputs).unwrap());
        self.execute(id, outputs);
    }

    fn handle(&mut self, id: ReplicaId, input: Input) {
        let mut outputs = Vec::new();
        if let Some(replica) = &mut self.machines.get_mut(&id).unwrap().replica {
            replica.handle(input, &mut outputs);
            self.execute(id, outputs);
        }
    }

    fn execute(&mut self, id: ReplicaId, outputs: Vec<Output>) {
        for output in outputs {
            if let Some(output_hash) = &mut self.output_hash {
                for byte in format!("{}{id:?}{output:?}", self.now).bytes() {
                    *output_hash = mix(*output_hash ^ u64::from(byte));
                }
            }
            match output {
                Output::Persist {
                    batch,
                    entries,
                    hard_state,
                    restore,
                } => {
                    let machine = self.machines.get_mut(&id).unwrap();
                    machine
                        .unsynced
                        .push_back((batch, entries, hard_state, restore));
                }
                Output::Discard { through } => {
                    let machine = self.machines.get_mut(&id).unwrap();
                    machine.disk.entries.retain(|entry| entry.index > through);
                }
                Output::Send { to, bytes } => self.send(id, to, &Packet::Message(bytes)),
                Output::SendSnapshot { to, index, bytes } => {
                    self.counts.snapshots_sent += 1;
                    let content = self.machines[&id].snapshots[&index].clone();
                    let packet = Packet::Snapshot {
                        index,
                        content,
                        bytes,
                    };
                    self.send(id, to, &packet);
                }
                Output::Restore { snapshot_meta } => {
                    self.counts.restores += 1;
                    let machine = self.machines.get_mut(&id).unwrap();
                    machine.applied = machine.snapshots[&snapshot_meta.index].clone();
                }
                Output::Changed {
                    index,
                    term,
                    change,
                    membership,
                    data,
                    ..
                } => {
                    assert_eq!(data, b"data", "seed {}", self.seed);
                    let description = format!("{change:?} {membership:?}").into_bytes();
                    self.record_applied(id, (index, term, description), None, false);
                }
                Output::Readable { request } => {
                    self.counts.reads += 1;
                    let Some(min_index) = self.reads.remove(&request) else {
                        continue;
                    };
                    let read_index = self.machines[&id]
                        .replica
                        .as_ref()
                        .unwrap()
                        .snapshot_meta()
                        .index;
                    assert!(
                        read_index >= min_index,
                        "seed {}: {id:?} served a read at index {read_index}, but index {min_index} \
                         was already acknowledged",
                        self.seed
                    );
                }
                Output::Apply {
                    index,
                    term,
                    data,
                    request,
                } => self.record_applied(id, (index, term, data), request, true),
                Output::Dropped { request, .. } => {
                    if self.reads.remove(&request).is_none() {
                        self.dropped.insert(payload_for(request));
                    }
                }
                Output::Leader { .. } => {}
                Output::Broken { reason } => panic!("seed {}: {reason}", self.seed),
            }
        }
        let raft = &self.machines[&id].replica.as_ref().unwrap().node.raft;
        if raft.state == StateRole::Leader {
            let first_leader = *self.leader_of_term.entry(raft.term).or_insert(id);
            assert_eq!(
                first_leader, id,
                "seed {}: two leaders in term {}",
                self.seed, raft.term
            );
        }
    }

    fn send(&mut self, from: ReplicaId, to: ReplicaId, packet: &Packet) {
        for _ in 0..if self.inject_fault(20) { 2 } else { 1 } {
            if !self.inject_fault(10) {
                let max_delay = if self.inject_fault(15) { 60 } else { 4 };
                let arrival = (
                    self.now + 1 + self.random(max_delay),
                    self.num_random_values,
                );
                self.network.insert(arrival, (from, to, packet.clone()));
            } else if let Packet::Snapshot { .. } = packet {
                let failed = Input::SnapshotSent {
                    to,
                    delivered: false,
                };
                self.handle(from, failed);
            }
        }
    }

    fn deliver(&mut self, from: ReplicaId, to: ReplicaId, packet: Packet) {
        match packet {
            Packet::Message(bytes) => self.handle(to, Input::Message { from, bytes }),
            Packet::Snapshot {
                index,
                content,
                bytes,
            } => {
                let delivered = self.machines[&to].replica.is_some();
                if delivered {
                    let machine = self.machines.get_mut(&to).unwrap();
                    machine.snapshots.insert(index, content);
                    self.handle(to, Input::Message { from, bytes });
                }
                self.handle(from, Input::SnapshotSent { to, delivered });
            }
        }
    }

    fn record_applied(
        &mut self,
        id: ReplicaId,
        applied: Applied,
        request: Option<u64>,
        is_data: bool,
    ) {
        let seed = self.seed;
        let machine = self.machines.get_mut(&id).unwrap();
        assert!(
            !is_data || machine.has_on_disk(&applied),
            "seed {seed}: {id:?} applied an entry that is not durable"
        );
        let position = machine.applied.len();
        machine.applied.push(applied.clone());
        match self.reference_log.get(position) {
            Some(expected) => assert_eq!(
                expected, &applied,
                "seed {seed}: {id:?} applied a different sequence"
            ),
            None => self.reference_log.push(applied.clone()),
        }
        if let Some(request) = request {
            assert_eq!(
                payload_for(request),
                applied.2,
                "seed {seed}: the request id belongs to a different proposal"
            );
            self.acknowledged.insert(applied.2);
            self.acknowledged_index = self.acknowledged_index.max(applied.0);
        }
    }

    fn propose(&mut self, id: ReplicaId) {
        self.num_proposed += 1;
        let request = self.num_proposed;
        self.handle(
            id,
            Input::Propose {
                request,
                data: payload_for(request),
            },
        );
    }

    fn crash(&mut self, id: ReplicaId) {
        self.counts.crashes += 1;
        let num_outcomes = self.machines[&id].unsynced.len() as u64 + 1;
        // Any prefix of the unsynced batches may have reached the disk before the power failure.
        let num_written = self.random(num_outcomes) as usize;
        let machine = self.machines.get_mut(&id).unwrap();
        machine.sync(num_written);
        machine.unsynced.clear();
        machine.replica = None;
    }

    fn step(&mut self) {
        self.now += 1;
        while let Some(entry) = self
            .network
            .first_entry()
            .filter(|entry| entry.key().0 <= self.now)
        {
            let (from, to, packet) = entry.remove();
            self.deliver(from, to, packet);
        }
        for id in self.ids() {
            if self.machines[&id].replica.is_none() {
                if !self.has_faults || self.random(20) == 0 {
                    self.start(id);
                }
                continue;
            }
            if self.random(3) == 0 {
                self.handle(id, Input::Tick);
            }
            if self.random(4) == 0 {
                self.propose(id);
            }
            if self.random(10) == 0 {
                self.read(id);
            }
            if self.random(60) == 0 {
                self.snapshot(id);
            }
            let num_waiting = self.machines[&id].unsynced.len();
            if num_waiting > 0 && self.random(3) == 0 {
                let num_batches = 1 + self.random(num_waiting as u64) as usize;
                let last = self.machines.get_mut(&id).unwrap().sync(num_batches);
                self.handle(
                    id,
                    Input::Persisted {
                        batch: last.unwrap(),
                    },
                );
            }
            if self.inject_fault(150) {
                self.crash(id);
            }
        }
        if self.has_membership_changes && self.inject_fault(20) {
            self.change();
        }
        if self.inject_fault(100)
            && let Some(leader) = self.leader()
        {
            self.counts.transfers += 1;
            let to = ReplicaId(1 + self.random(NUM_REPLICAS));
            self.handle(leader, Input::Transfer { to });
        }
    }

    fn leader(&self) -> Option<ReplicaId> {
        let is_leader =
            |machine: &Machine| machine.replica.as_ref().is_some_and(Replica::is_leader);
        self.machines
            .iter()
            .find(|(_, machine)| is_leader(machine))
            .map(|(id, _)| *id)
    }
}

/// Runs one seed: a phase with faults, then a fault-free phase in which all replicas must converge.
fn run(mut simulation: Simulation) -> Simulation {
    let seed = simulation.seed;
    for _ in 0..1500 {
        simulation.step();
    }
    simulation.has_faults = false;
    let num_before = simulation.reference_log.len();
    for _ in 0..1500 {
        simulation.step();
    }
    assert!(
        simulation.reference_log.len() > num_before,
        "seed {seed}: no progress without faults"
    );
    // Make a final proposal, then only advance time until every replica has applied it.
    let leader = simulation
        .leader()
        .unwrap_or_else(|| panic!("seed {seed}: no leader without faults"));
    simulation.propose(leader);
    let last = payload_for(simulation.num_proposed);
    simulation.reads.clear();
    simulation.read(leader);
    for _ in 0..200 {
        simulation.now += 100;
        for (_, (from, to, packet)) in std::mem::take(&mut simulation.network) {
            simulation.deliver(from, to, packet);
        }
        for id in simulation.ids() {
            simulation.handle(id, Input::Tick);
            let machine = simulation.machines.get_mut(&id).unwrap();
            let num_waiting = machine.unsynced.len();
            if let Some(batch) = machine.sync(num_waiting) {
                simulation.handle(id, Input::Persisted { batch });
            }
        }
    }
    assert!(
        simulation.acknowledged.contains(&last),
        "seed {seed}: the last proposal was not acknowledged"
    );
    assert_eq!(
        simulation.reads.len(),
        0,
        "seed {seed}: a read was not answered"
    );

    let reference_log = &simulation.reference_log;
    let applied: BTreeSet<&Vec<u8>> = reference_log.iter().map(|(_, _, data)| data).collect();
    assert_eq!(
        applied.len(),
        reference_log.len(),
        "seed {seed}: a proposal was applied twice"
    );
    assert!(
        reference_log
            .windows(2)
            .all(|pair| pair[0].0 < pair[1].0 && pair[0].1 <= pair[1].1)
    );
    let membership = simulation.membership_at(leader);
    for (id, machine) in &simulation.machines {
        let replica = machine.replica.as_ref().unwrap();
        if membership.has(*id) {
            assert_eq!(
                &machine.applied, reference_log,
                "seed {seed}: {id:?} did not converge"
            );
            assert_eq!(
                replica.snapshot_meta().membership,
                membership,
                "seed {seed}: {id:?}"
            );
            let is_learner = membership.learners.contains(id);
            assert_eq!(replica.status().role == Role::Learner, is_learner);
        }
        // A removed replica may still send responses, and those are rejected.
        if !simulation.has_membership_changes {
            assert_eq!(
                replica.num_refused(),
                0,
                "seed {seed}: {id:?} rejected a message from a peer"
            );
        }
    }
    for data in &simulation.acknowledged {
        assert!(
            applied.contains(data),
            "seed {seed}: {data:?} was acknowledged but lost"
        );
        assert!(
            !simulation.dropped.contains(data),
            "seed {seed}: {data:?} was both acknowledged and dropped"
        );
    }
    for data in &simulation.dropped {
        assert!(
            !applied.contains(data),
            "seed {seed}: {data:?} was both dropped and applied"
        );
    }
    simulation
}
