//! The simulated control plane: its members, its leader, and starting and stopping coordinators.
//! Member replacement is in `operator`, and coordinator faults are in `faults`.
//!
//! A slot is a numbered machine with a fixed address. At most one coordinator runs in each slot.

use std::collections::BTreeMap;

use muster_coordinator_core::consensus::ReplicaId;
use muster_coordinator_core::coordinator::{TICK_MS, Thresholds};

use super::cluster::Sim;
use super::coordinator::{CoordinatorProcess, Disk, ExitReason, Settings, parse_slot};
use super::env::PlantedBug;
use super::net::{DatagramFaults, MS, Node, SECOND, Time, Timer};
use super::rng::Rng;
use faults::{GroupFault, PendingFault};
use operator::Replacement;

mod faults;
mod operator;

/// The range of the interval between linearizable reads.
const READ_INTERVAL: (Time, Time) = (50 * MS, 600 * MS);

/// Read ids are above this value, and client request ids are below it.
const READ_ID_BASE: u64 = 1 << 32;

/// A member of the coordinators' Raft group, which is running, down with its disk intact, or down
/// without a disk.
#[derive(Debug)]
struct Member {
    slot: u32,
    process: Option<CoordinatorProcess>,
    disk: Option<Disk>,
    /// The slots of all members when this member last changed slots. Passed to the member on every
    /// restart.
    relocated_slots: BTreeMap<u64, u32>,
}

/// The control plane of a run.
#[derive(Debug)]
pub(super) struct ControlPlane {
    pub(super) rng: Rng,
    size: u64,
    slots: Vec<u32>,
    settings: Settings,
    faults: Vec<GroupFault>,
    mean_fault_interval: Time,
    first_fault_at: Time,
    datagram_faults: DatagramFaults,
    pending_faults: Vec<PendingFault>,
    members: BTreeMap<u64, Member>,
    num_incarnations: u64,
    num_disks: u64,
    replacement: Option<Replacement>,
    /// The id of the most recent read.
    last_read_id: u64,
    /// The id of the first read after the last fault.
    first_read_after_faults: Option<u64>,
    /// Whether that read or a later one has been answered.
    read_completed_after_faults: bool,
}

impl ControlPlane {
    /// Derives the group size and the fault types from a seed.
    pub(super) fn from_seed(seed: u64, size: Option<u64>) -> Self {
        let mut rng = Rng::new(seed ^ 0x6e0_f001);
        let random_size = match rng.below(100) {
            0..25 => 1,
            25..85 => 3,
            _ => 5,
        };
        let is_random_size = size.is_none();
        let size = size.unwrap_or(random_size);
        let has_spare = is_random_size && (size > 1 || rng.chance(30));
        let num_slots = u32::try_from(size).unwrap_or(1) + u32::from(has_spare);
        let zero_or_random = |rng: &mut Rng, limit: u64| {
            if rng.chance(50) { rng.below(limit) } else { 0 }
        };
        let thresholds = if rng.chance(70) {
            Thresholds {
                min_log_bytes: 1 << rng.between(9, 14),
                max_log_entries: rng.between(3, 80),
                num_kept: rng.below(10),
            }
        } else {
            Thresholds::default()
        };
        Self {
            size,
            slots: (1..=num_slots).collect(),
            settings: Settings {
                thresholds,
                max_skew_ms: zero_or_random(&mut rng, 2_000),
                tick_interval: TICK_MS * MS,
            },
            faults: if has_spare || size > 1 {
                faults::sample_fault_types(&mut rng)
            } else {
                Vec::new()
            },
            mean_fault_interval: rng.between(50 * MS, 1_500 * MS),
            first_fault_at: rng.between(200 * MS, 2_000 * MS),
            datagram_faults: DatagramFaults {
                loss_percent: zero_or_random(&mut rng, 25),
                duplicate_percent: zero_or_random(&mut rng, 20),
                delay_percent: zero_or_random(&mut rng, 20),
            },
            pending_faults: Vec::new(),
            members: BTreeMap::new(),
            num_incarnations: 0,
            num_disks: 0,
            replacement: None,
            last_read_id: READ_ID_BASE,
            first_read_after_faults: None,
            read_completed_after_faults: false,
            rng,
        }
    }

    /// Makes the coordinators tick less often, which saves planning passes and Raft heartbeats.
    /// Ticks also time the elections, so a group slows down less than a single coordinator.
    pub(super) fn with_slow_ticks(mut self) -> Self {
        self.settings.tick_interval *= if self.is_replicated() { 2 } else { 6 };
        self
    }

    /// Whether there is more than one coordinator.
    pub(super) fn is_replicated(&self) -> bool {
        self.size > 1
    }

    /// Returns all slots, including the empty ones.
    pub(super) fn slots(&self) -> Vec<u32> {
        self.slots.clone()
    }

    pub(super) fn slot_of(&self, id: u64) -> Option<u32> {
        self.members.get(&id).map(|member| member.slot)
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = &CoordinatorProcess> {
        let members = self.members.values();
        members.filter_map(|member| member.process.as_ref())
    }

    pub(super) fn process(&self, id: u64) -> Option<&CoordinatorProcess> {
        self.members.get(&id)?.process.as_ref()
    }

    pub(super) fn process_mut(&mut self, id: u64) -> Option<&mut CoordinatorProcess> {
        self.members.get_mut(&id)?.process.as_mut()
    }

    /// Returns the leader with the highest term. A stale leader may coexist with it briefly.
    pub(super) fn leader(&self) -> Option<&CoordinatorProcess> {
        let leaders = self
            .processes()
            .filter(|process| process.state_machine.is_leader());
        leaders.max_by_key(|process| process.state_machine.status().term)
    }

    fn is_up(&self, id: u64) -> bool {
        self.process(id).is_some()
    }

    fn new_disk(&mut self, initial_members: Vec<u64>) -> Disk {
        self.num_disks += 1;
        let [high, low] = [0, 1].map(|salt| super::rng::mix(self.num_disks << 1 | salt));
        let store_id = (u128::from(high) << 64 | u128::from(low)).to_le_bytes();
        Disk::new(store_id, initial_members)
    }

    /// Describes the members for the log, one per line.
    pub(super) fn describe(&self) -> String {
        let members = self.members.iter().map(|(id, member)| {
            let Some(process) = &member.process else {
                return format!("{id} at {} is down", member.slot);
            };
            let status = process.state_machine.status();
            format!(
                "{id}.{} at {}: {:?} of {} in term {}, applied {} of {}, {} events, {:?}, {:?}",
                process.incarnation,
                member.slot,
                status.role,
                status.leader.map_or(0, |leader| leader.0),
                status.term,
                status.applied,
                status.committed,
                process.events().len(),
                status.membership,
                process.state_machine.members(),
            )
        });
        let members: Vec<String> = members.collect();
        format!("{}; {:?}", members.join("\n"), self.replacement)
    }
}

impl Sim {
    /// Starts the initial coordinators.
    pub(super) fn bootstrap(&mut self) {
        let ids: Vec<u64> = (1..=self.control.size).collect();
        for (id, slot) in ids.iter().zip(self.control.slots()) {
            let disk = self.control.new_disk(ids.clone());
            let member = Member {
                slot,
                process: None,
                disk: Some(disk),
                relocated_slots: BTreeMap::new(),
            };
            self.control.members.insert(*id, member);
        }
        self.env.net.datagram_faults = self.control.datagram_faults;
        for id in ids {
            self.start_coordinator(id);
        }
        if !self.control.faults.is_empty() {
            let first = self.control.first_fault_at;
            self.env
                .net
                .set_timer(Node::Simulator, first, Timer::InjectGroupFault);
        }
        self.env
            .net
            .set_timer(Node::Simulator, READ_INTERVAL.1, Timer::Read);
    }

    pub(super) fn start_coordinator(&mut self, id: u64) {
        let settings = self.control.settings;
        let Some(member) = self.control.members.get_mut(&id) else {
            return;
        };
        let Some(disk) = member.disk.take() else {
            return;
        };
        self.control.num_incarnations += 1;
        let identity = [id, self.control.num_incarnations];
        self.env.powered_off.remove(&member.slot);
        let node = Node::Coordinator {
            id,
            incarnation: self.control.num_incarnations,
        };
        self.env.listening.insert(member.slot, node);
        let process = CoordinatorProcess::start(
            identity,
            member.slot,
            disk,
            &member.relocated_slots,
            settings,
            &mut self.env,
        );
        member.process = Some(process);
    }

    /// Stops a coordinator's process and returns its disk.
    fn stop_coordinator(&mut self, id: u64) -> Option<(Node, Disk)> {
        let member = self.control.members.get_mut(&id)?;
        let process = member.process.take()?;
        let node = process.node();
        self.env.log(format_args!("-- {node:?} is down"));
        self.env.listening.remove(&member.slot);
        Some((node, process.kill(&mut self.env)))
    }

    pub(super) fn kill_coordinator(&mut self, id: u64, downtime: Time) {
        if let Some((node, disk)) = self.stop_coordinator(id) {
            self.env.net.on_process_exit(node);
            self.restart_later(id, node, disk, downtime);
        }
    }

    /// Crashes a coordinator's machine. Peers are not notified.
    fn crash_coordinator(&mut self, id: u64, downtime: Time) {
        if let Some((node, disk)) = self.stop_coordinator(id) {
            self.env.net.on_machine_crash(node);
            self.crashed.insert(node);
            self.env.powered_off.extend(self.control.slot_of(id));
            self.restart_later(id, node, disk, downtime);
        }
    }

    /// Saves a coordinator's disk and schedules its restart.
    fn restart_later(&mut self, id: u64, node: Node, disk: Disk, downtime: Time) {
        self.env.oracle.counts.restarts += 1;
        if let Some(member) = self.control.members.get_mut(&id) {
            member.disk = Some(disk);
        }
        let timer = Timer::Restart(node);
        self.env.net.set_timer(Node::Simulator, downtime, timer);
    }

    /// Moves a stopped coordinator to another slot, where it will restart.
    fn move_coordinator(&mut self, id: u64, slot: u32) {
        if let Some(member) = self.control.members.get_mut(&id) {
            self.env.log(format_args!(
                "-- {id} moves from slot {} to {slot}",
                member.slot
            ));
            self.env.powered_off.remove(&member.slot);
            self.env.oracle.counts.address_changes += 1;
            member.slot = slot;
        }
        let members = self.control.members.iter();
        let slots = members.map(|(id, member)| (*id, member.slot)).collect();
        if let Some(member) = self.control.members.get_mut(&id) {
            member.relocated_slots = slots;
        }
    }

    /// Destroys a coordinator's disk. A new member replaces it, because the old id must never vote
    /// again.
    fn destroy_disk(&mut self, id: u64, downtime: Time) {
        let Some((node, _)) = self.stop_coordinator(id) else {
            return;
        };
        self.env.log(format_args!("-- member {id} loses its disk"));
        self.env.oracle.counts.lost_disks += 1;
        self.env.net.on_process_exit(node);
        if self.env.bug == PlantedBug::RejoinWithEmptyDisk {
            let initial_members = (1..=self.control.size).collect();
            let disk = self.control.new_disk(initial_members);
            self.restart_later(id, node, disk, downtime);
            return;
        }
        let old_slot = self.control.slot_of(id);
        let slot = if self.control.rng.chance(50) {
            old_slot
        } else {
            self.free_slot().or(old_slot)
        };
        if let Some(slot) = slot {
            self.replace(id, slot, downtime);
        }
    }

    /// Starts a linearizable read, usually on the leader.
    pub(super) fn start_read(&mut self) {
        self.env
            .net
            .set_random_timer(Node::Simulator, READ_INTERVAL, Timer::Read);
        let ids: Vec<u64> = self.control.processes().map(|process| process.id).collect();
        let leader = self.control.leader().map(|process| process.id);
        let random_id = self.control.rng.pick(&ids);
        let id = leader.filter(|_| self.control.rng.chance(70)).or(random_id);
        self.control.last_read_id += 1;
        let read_id = self.control.last_read_id;
        if self.faults_stopped_at.is_some() {
            self.control.first_read_after_faults.get_or_insert(read_id);
        }
        if let Some(process) = id.and_then(|id| self.control.process_mut(id)) {
            let node = process.node();
            if self.env.net.is_paused(node) {
                return;
            }
            let member = id.and_then(|id| self.control.members.get_mut(&id));
            if let Some(process) = member.and_then(|member| member.process.as_mut()) {
                self.env.oracle.replicas.record_read_start(read_id);
                process.read(read_id, &mut self.env);
            }
        }
    }

    /// Processes the replies and exits of all coordinators.
    pub(super) fn poll_coordinators(&mut self) {
        for id in self.control.members.keys().copied().collect::<Vec<_>>() {
            let Some(process) = self.control.process_mut(id) else {
                continue;
            };
            let ready_reads = std::mem::take(&mut process.ready_reads);
            let replies = std::mem::take(&mut process.replies);
            let exit_reason = process.exit_reason.clone();
            for read in &ready_reads {
                self.env
                    .oracle
                    .replicas
                    .check_read(read.0, &process.state_machine);
            }
            if let Some(first) = self.control.first_read_after_faults {
                self.control.read_completed_after_faults |=
                    ready_reads.iter().any(|read| read.0 >= first);
            }
            for (reply_to, reply) in replies {
                if reply_to.0 > 0 && reply_to.0 < READ_ID_BASE {
                    self.on_reply(reply_to.0, reply);
                }
            }
            if let Some(exit_reason) = exit_reason {
                self.handle_exit(id, &exit_reason);
            }
        }
        self.env.oracle.collect_results();
    }

    /// Checks that a coordinator that exited voluntarily has been removed from the group.
    fn handle_exit(&mut self, id: u64, exit_reason: &ExitReason) {
        let leader = self.control.leader();
        let is_member = leader
            .is_none_or(|process| process.state_machine.status().membership.has(ReplicaId(id)));
        let replaced = self.control.replacement.map(|replacement| replacement.old);
        if is_member && replaced != Some(id) {
            self.env
                .oracle
                .add_violation(format!("member {id} exited unexpectedly: {exit_reason:?}"));
        }
        // The machine keeps restarting the coordinator until the operator decommissions it.
        self.kill_coordinator(id, SECOND);
    }

    /// Clears all coordinator faults.
    pub(super) fn stop_group_faults(&mut self) {
        self.control.pending_faults.clear();
        self.env.net.datagram_faults = DatagramFaults::default();
        for member in self.control.members.values_mut() {
            if let Some(process) = &mut member.process {
                process.slow_until = 0;
            }
        }
    }

    /// Whether all members are running and have applied the same entries, and a read has been
    /// answered since the last fault.
    pub(super) fn is_group_healthy(&self) -> bool {
        let Some(leader) = self.control.leader() else {
            return false;
        };
        let membership = leader.state_machine.status().membership;
        let max_applied = self.env.oracle.replicas.max_applied();
        let num_events = self.env.oracle.replicas.num_events();
        // The log must contain the address and store id of every member.
        let is_registered = |id: &ReplicaId| {
            let member = leader.state_machine.members().get(*id);
            member.is_some_and(|member| {
                member.store_id.is_some()
                    && parse_slot(&member.address) == self.control.slot_of(id.0)
            })
        };
        let is_caught_up = |id: &ReplicaId| {
            self.control.process(id.0).is_some_and(|process| {
                process.applied() == max_applied && process.events().len() == num_events
            })
        };
        self.control.replacement.is_none()
            && membership.voters.len() as u64 == self.control.size
            && membership.learners.is_empty()
            && membership.voters.iter().all(is_caught_up)
            && membership.voters.iter().all(is_registered)
            && self.control.members.len() as u64 == self.control.size
            && self.control.read_completed_after_faults
    }
}
