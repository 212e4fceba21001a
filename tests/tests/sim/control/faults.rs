//! Fault injection for coordinators. Half of the faults are triggered at a critical point, such as
//! an election. A majority of the members always recovers.
//!
//! A slot is a numbered machine that can run one coordinator, and a host is a worker's machine.

use super::super::clients::CLIENT_HOST;
use super::super::cluster::Sim;
use super::super::coordinator::{CoordinatorProcess, parse_slot};
use super::super::env::{Failpoint, GROUP_FAILPOINTS};
use super::super::net::{MS, Node, SECOND, Time, Timer, slot_host};
use super::super::rng::Rng;

/// A coordinator fault or an operator request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupFault {
    KillLeader,
    KillRandom,
    KillTwo,
    KillAll,
    CrashMachine,
    Pause,
    IsolateLeader,
    SplitNetwork,
    PartitionPair,
    PartitionOneWay,
    PartitionWorker,
    PartitionClients,
    SlowDisk,
    DestroyDisk,
    ReplaceMember,
    RelocateMember,
    TransferLeadership,
    Disconnect,
}

/// The fault types and their weights.
const FAULTS: [(GroupFault, u64); 18] = [
    (GroupFault::KillLeader, 10),
    (GroupFault::KillRandom, 8),
    (GroupFault::KillTwo, 4),
    (GroupFault::KillAll, 2),
    (GroupFault::CrashMachine, 6),
    (GroupFault::Pause, 8),
    (GroupFault::IsolateLeader, 8),
    (GroupFault::SplitNetwork, 6),
    (GroupFault::PartitionPair, 5),
    (GroupFault::PartitionOneWay, 5),
    (GroupFault::PartitionWorker, 5),
    (GroupFault::PartitionClients, 3),
    (GroupFault::SlowDisk, 5),
    (GroupFault::DestroyDisk, 5),
    (GroupFault::ReplaceMember, 6),
    (GroupFault::RelocateMember, 3),
    (GroupFault::TransferLeadership, 6),
    (GroupFault::Disconnect, 4),
];

/// A fault that fires when a coordinator reaches `point`, ignoring the first `skip` hits.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingFault {
    point: Failpoint,
    skip: u64,
    fault: GroupFault,
}

/// Picks the fault types for a seed. Each is repeated according to its weight.
pub(super) fn sample_fault_types(rng: &mut Rng) -> Vec<GroupFault> {
    let percent = rng.between(15, 80);
    let mut faults = Vec::new();
    for (fault, weight) in FAULTS {
        if rng.chance(percent) {
            faults.extend((0..weight).map(|_| fault));
        }
    }
    faults
}

impl Sim {
    /// Injects one fault, now or at a failpoint, and schedules the next.
    pub(in super::super) fn inject_next_group_fault(&mut self) {
        if self.faults_stopped_at.is_some() {
            return;
        }
        let control = &mut self.control;
        let delay = control.rng.between(MS, 2 * control.mean_fault_interval);
        self.env
            .net
            .set_timer(Node::Simulator, delay, Timer::InjectGroupFault);
        let Some(fault) = control.rng.pick(&control.faults) else {
            return;
        };
        if control.pending_faults.len() < 2 && control.rng.chance(50) {
            let point = control.rng.pick(&GROUP_FAILPOINTS);
            let skip = control.rng.below(4);
            let point = point.unwrap_or(Failpoint::Decided);
            control
                .pending_faults
                .push(PendingFault { point, skip, fault });
        } else {
            self.inject_group_fault(fault, None);
        }
    }

    /// Injects the pending faults that fire when a coordinator reaches this failpoint.
    pub(in super::super) fn on_group_failpoint(&mut self, point: Failpoint, node: Node) {
        let Node::Coordinator { id, .. } = node else {
            return;
        };
        let mut triggered = Vec::new();
        self.control.pending_faults.retain_mut(|pending| {
            if pending.point != point {
                return true;
            }
            let is_due = pending.skip == 0;
            if is_due {
                triggered.push(pending.fault);
            }
            pending.skip = pending.skip.saturating_sub(1);
            !is_due
        });
        for fault in triggered {
            self.env.log(format_args!("-- {node:?} reached {point:?}"));
            self.inject_group_fault(fault, Some(id));
        }
    }

    /// Picks a running coordinator. Prefers `target`, and otherwise picks the leader or a random
    /// member.
    pub(in super::super) fn pick_coordinator(&mut self, target: Option<Node>) -> Option<u64> {
        if let Some(Node::Coordinator { id, .. }) = target
            && self.control.is_up(id)
        {
            return Some(id);
        }
        let ids: Vec<u64> = self.control.processes().map(|process| process.id).collect();
        let leader = self.control.leader().map(|process| process.id);
        let prefers_leader = ids.len() < 2 || self.control.rng.chance(60);
        let random_id = self.control.rng.pick(&ids);
        leader.filter(|_| prefers_leader).or(random_id)
    }

    /// Injects a fault into the member `target` if possible.
    fn inject_group_fault(&mut self, fault: GroupFault, target: Option<u64>) {
        self.env.oracle.counts.faults += 1;
        self.env
            .log(format_args!("-- {fault:?} targeting {target:?}"));
        let downtime = if self.control.rng.chance(80) {
            self.control.rng.between(20 * MS, 2 * SECOND)
        } else {
            self.control.rng.between(2 * SECOND, 6 * SECOND)
        };
        let duration = self.control.rng.between(50 * MS, 4 * SECOND);
        let target = target.filter(|id| self.control.is_up(*id));
        let ids: Vec<u64> = self.control.processes().map(|process| process.id).collect();
        let victim = target.or_else(|| self.control.rng.pick(&ids));
        let leader = self.control.leader().map(|process| process.id).or(victim);
        let (Some(victim), Some(leader)) = (victim, leader) else {
            return;
        };
        match fault {
            GroupFault::KillLeader => self.kill_coordinator(leader, downtime),
            GroupFault::KillRandom => self.kill_coordinator(victim, downtime),
            GroupFault::KillTwo => {
                self.kill_coordinator(leader, downtime);
                let other = self.control.rng.pick(&ids).unwrap_or(victim);
                self.kill_coordinator(other, duration);
            }
            GroupFault::KillAll => {
                for id in ids {
                    let downtime = self.control.rng.between(20 * MS, 2 * SECOND);
                    self.kill_coordinator(id, downtime);
                }
            }
            GroupFault::CrashMachine => self.crash_coordinator(victim, downtime),
            GroupFault::Pause => {
                let node = self.control.process(victim).map(CoordinatorProcess::node);
                self.pause(node);
            }
            GroupFault::IsolateLeader => self.isolate(leader, duration),
            GroupFault::SplitNetwork => self.split_network(duration),
            GroupFault::PartitionPair | GroupFault::PartitionOneWay => {
                let other = self.control.rng.pick(&ids).unwrap_or(victim);
                let slots = [victim, other].map(|id| self.control.slot_of(id));
                if let [Some(from), Some(to)] = slots
                    && from != to
                {
                    let is_bidirectional = fault == GroupFault::PartitionPair;
                    self.partition_slots(from, to, is_bidirectional, duration);
                }
            }
            GroupFault::PartitionWorker => {
                let hosts: Vec<u32> = self.workers.keys().copied().collect();
                let host = self.control.rng.pick(&hosts);
                let slot = self.control.slot_of(leader);
                if let Some((host, slot)) = host.zip(slot) {
                    self.env
                        .net
                        .partition_link([host, slot_host(slot)], duration);
                }
            }
            GroupFault::PartitionClients => {
                if let Some(slot) = self.control.slot_of(leader) {
                    self.env
                        .net
                        .partition_link([CLIENT_HOST, slot_host(slot)], duration);
                }
            }
            GroupFault::SlowDisk => {
                let until = self.env.net.now + duration;
                if let Some(process) = self.control.process_mut(victim) {
                    process.slow_until = until;
                }
            }
            GroupFault::DestroyDisk => {
                // The group tolerates the permanent loss of one member only if all members are
                // healthy.
                if self.is_stable() && self.control.size > 1 {
                    self.destroy_disk(victim, downtime);
                }
            }
            GroupFault::ReplaceMember => {
                let slot = self.free_slot();
                if let Some(slot) = slot.filter(|_| self.is_stable()) {
                    self.env.log(format_args!("-- replacing member {victim}"));
                    self.replace(victim, slot, MS);
                }
            }
            GroupFault::RelocateMember => {
                if let Some(slot) = self.free_slot()
                    && self.is_stable()
                {
                    self.kill_coordinator(victim, downtime);
                    self.move_coordinator(victim, slot);
                }
            }
            GroupFault::TransferLeadership => self.transfer_leadership(),
            GroupFault::Disconnect => {
                if let Some(process) = self.control.process_mut(victim) {
                    process.disconnect();
                }
            }
        }
    }

    /// Whether all members are running and agree on the membership and addresses, and no
    /// replacement is in progress. The operator changes the group only in this state.
    fn is_stable(&self) -> bool {
        let mut ids = self.control.members.keys();
        let all_running = ids.all(|id| self.control.is_up(*id));
        let mut memberships = self
            .control
            .processes()
            .map(|process| process.state_machine.status().membership);
        let first = memberships.next();
        let all_agree = memberships.all(|membership| Some(membership) == first);
        self.control.replacement.is_none() && all_running && all_agree && self.are_addresses_known()
    }

    /// Whether every member knows the current address of every member.
    fn are_addresses_known(&self) -> bool {
        self.control.processes().all(|process| {
            let mut members = process.state_machine.members().iter();
            members.all(|(id, member)| {
                parse_slot(&member.address)
                    .is_some_and(|slot| self.control.slot_of(id.0) == Some(slot))
            })
        })
    }

    fn partition_slots(&mut self, from: u32, to: u32, is_bidirectional: bool, duration: Time) {
        self.env.oracle.counts.partitions += 1;
        self.env.log(format_args!(
            "-- partition slot {from} from {to} for {} ms{}",
            duration / MS,
            if is_bidirectional { "" } else { ", one way" }
        ));
        let link = [from, to].map(slot_host);
        if is_bidirectional {
            self.env.net.partition_link(link, duration);
        } else {
            self.env.net.partition_one_way(link, duration);
        }
    }

    /// Isolates a member from the other members, in one or both directions, and from some workers.
    fn isolate(&mut self, id: u64, duration: Time) {
        let Some(slot) = self.control.slot_of(id) else {
            return;
        };
        let direction = self.control.rng.below(4);
        for other in self
            .control
            .slots()
            .into_iter()
            .filter(|other| *other != slot)
        {
            match direction {
                0 => self.partition_slots(other, slot, false, duration),
                1 => self.partition_slots(slot, other, false, duration),
                _ => self.partition_slots(slot, other, true, duration),
            }
        }
        for host in self.workers.keys().copied().collect::<Vec<_>>() {
            if self.control.rng.chance(30) {
                self.env
                    .net
                    .partition_link([host, slot_host(slot)], duration);
            }
        }
    }

    /// Splits the members and workers into two network partitions.
    fn split_network(&mut self, duration: Time) {
        let mut left = Vec::new();
        let mut right = Vec::new();
        for slot in self.control.slots() {
            if self.control.rng.chance(50) {
                left.push(slot);
            } else {
                right.push(slot);
            }
        }
        for from in &left {
            for to in &right {
                self.partition_slots(*from, *to, true, duration);
            }
        }
        for host in self.workers.keys().copied().collect::<Vec<_>>() {
            let side = if self.control.rng.chance(50) {
                &left
            } else {
                &right
            };
            for slot in side.clone() {
                self.env
                    .net
                    .partition_link([host, slot_host(slot)], duration);
            }
        }
    }
}
