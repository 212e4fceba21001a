//! Simulated operations other than proposals: snapshots, membership changes and reads.

use super::{NUM_REPLICAS, Simulation, payload_for};
use crate::{Change, Input, Membership, ReplicaId};

impl Simulation {
    /// Takes a snapshot of the entries that a machine has applied.
    pub(super) fn snapshot(&mut self, id: ReplicaId) {
        let num_kept = self.random(8);
        let machine = self.machines.get_mut(&id).unwrap();
        let snapshot_meta = machine.replica.as_ref().unwrap().snapshot_meta().clone();
        // A received snapshot that is still being restored takes priority.
        let is_restoring = machine.unsynced.iter().any(|batch| batch.3.is_some());
        if snapshot_meta.index > machine.disk.start.index && !is_restoring {
            machine
                .snapshots
                .insert(snapshot_meta.index, machine.applied.clone());
            machine.disk.start = snapshot_meta.clone();
            self.handle(
                id,
                Input::Snapshotted {
                    snapshot_meta,
                    num_kept,
                },
            );
        }
    }

    /// Submits a random membership change to the leader.
    pub(super) fn change(&mut self) {
        let Some(leader) = self.leader() else { return };
        let membership = self.membership_at(leader);
        let learner = membership.learners.first().copied();
        let change = match (self.random(4), learner) {
            (0, None) if self.num_joined < NUM_REPLICAS => {
                self.num_joined += 1;
                Change::AddLearner(ReplicaId(self.num_joined))
            }
            (1 | 2, Some(learner)) => Change::Promote(learner),
            (3, _) if membership.voters.len() > 3 => {
                let position = self.random(membership.voters.len() as u64) as usize;
                Change::Remove(*membership.voters.iter().nth(position).unwrap())
            }
            _ => return,
        };
        self.counts.changes += 1;
        self.num_proposed += 1;
        let request = self.num_proposed;
        let data = b"data".to_vec();
        self.handle(
            leader,
            Input::Change {
                request,
                change,
                data,
            },
        );
        if let Change::AddLearner(_) = change
            && self.dropped.contains(&payload_for(request))
        {
            self.num_joined -= 1;
        }
    }

    pub(super) fn membership_at(&self, id: ReplicaId) -> Membership {
        let replica = self.machines[&id].replica.as_ref().unwrap();
        replica.snapshot_meta().membership.clone()
    }

    pub(super) fn read(&mut self, id: ReplicaId) {
        self.num_proposed += 1;
        let request = self.num_proposed;
        self.reads.insert(request, self.acknowledged_index);
        self.handle(id, Input::Read { request });
    }
}
