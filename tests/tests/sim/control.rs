//! The simulated control plane: its members, its leader, and starting and stopping coordinators.
//! Member replacement is in `operator`, and coordinator faults are in `faults`.
//!
//! A seat is a machine with a fixed address on which one coordinator can run.

use std::collections::BTreeMap;

use muster_coordinator_core::consensus::ReplicaId;
use muster_coordinator_core::coordinator::Thresholds;

use super::cluster::Sim;
use super::coordinator::{Disk, End, Host, Settings, seat_of};
use super::env::PlantedBug;
use super::net::{DatagramFaults, MS, Node, SECOND, Time, Timer};
use super::rng::Rng;
use faults::{Armed, GroupFault};
use operator::Replacement;

mod faults;
mod operator;

/// The range of the interval between linearizable reads.
const READ_PAUSE: (Time, Time) = (50 * MS, 600 * MS);

/// Reads are numbered above this value, and client requests below it.
const FIRST_READ: u64 = 1 << 32;

/// A group member, which is running, down with its disk intact, or down without a disk.
#[derive(Debug)]
struct Member {
    seat: u32,
    host: Option<Host>,
    disk: Option<Disk>,
    /// The seats of all members at the time this one moved. Passed to it on every later start.
    moved: BTreeMap<u64, u32>,
}

/// The control plane of a run.
#[derive(Debug)]
pub(super) struct ControlPlane {
    pub(super) rng: Rng,
    size: u64,
    seats: Vec<u32>,
    settings: Settings,
    faults: Vec<GroupFault>,
    gap: Time,
    first_fault: Time,
    datagram_faults: DatagramFaults,
    armed: Vec<Armed>,
    members: BTreeMap<u64, Member>,
    num_lives: u64,
    num_disks: u64,
    replacement: Option<Replacement>,
    /// The number of the most recent read.
    last_read: u64,
    /// The first read after the last fault. `has_read` is set once it or a later one is answered.
    first_read_after_faults: Option<u64>,
    has_read: bool,
}

impl ControlPlane {
    /// Derives the group size and the fault types from a seed.
    pub(super) fn of(seed: u64, size: Option<u64>) -> Self {
        let mut rng = Rng::new(seed ^ 0x6e0_f001);
        let drawn = match rng.below(100) {
            0..25 => 1,
            25..85 => 3,
            _ => 5,
        };
        let is_drawn = size.is_none();
        let size = size.unwrap_or(drawn);
        let has_spare = is_drawn && (size > 1 || rng.chance(30));
        let num_seats = u32::try_from(size).unwrap_or(1) + u32::from(has_spare);
        let rarely = |rng: &mut Rng, most: u64| {
            if rng.chance(50) { rng.below(most) } else { 0 }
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
            seats: (1..=num_seats).collect(),
            settings: Settings {
                thresholds,
                max_skew_ms: rarely(&mut rng, 2_000),
            },
            faults: if has_spare || size > 1 {
                faults::draw(&mut rng)
            } else {
                Vec::new()
            },
            gap: rng.between(50 * MS, 1_500 * MS),
            first_fault: rng.between(200 * MS, 2_000 * MS),
            datagram_faults: DatagramFaults {
                lost: rarely(&mut rng, 25),
                duplicated: rarely(&mut rng, 20),
                late: rarely(&mut rng, 20),
            },
            armed: Vec::new(),
            members: BTreeMap::new(),
            num_lives: 0,
            num_disks: 0,
            replacement: None,
            last_read: FIRST_READ,
            first_read_after_faults: None,
            has_read: false,
            rng,
        }
    }

    /// Whether there is more than one coordinator.
    pub(super) fn is_group(&self) -> bool {
        self.size > 1
    }

    /// Returns all seats, including the empty ones.
    pub(super) fn seats(&self) -> Vec<u32> {
        self.seats.clone()
    }

    pub(super) fn seat_of(&self, id: u64) -> Option<u32> {
        self.members.get(&id).map(|member| member.seat)
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = &Host> {
        let members = self.members.values();
        members.filter_map(|member| member.host.as_ref())
    }

    pub(super) fn host(&self, id: u64) -> Option<&Host> {
        self.members.get(&id)?.host.as_ref()
    }

    pub(super) fn host_mut(&mut self, id: u64) -> Option<&mut Host> {
        self.members.get_mut(&id)?.host.as_mut()
    }

    /// Returns the leader with the highest term. A stale leader may coexist with it briefly.
    pub(super) fn leader(&self) -> Option<&Host> {
        let leaders = self.hosts().filter(|host| host.machine.is_leader());
        leaders.max_by_key(|host| host.machine.status().term)
    }

    fn is_up(&self, id: u64) -> bool {
        self.host(id).is_some()
    }

    fn new_disk(&mut self, founders: Vec<u64>) -> Disk {
        self.num_disks += 1;
        let [one, other] = [0, 1].map(|salt| super::rng::mix(self.num_disks << 1 | salt));
        let store_id = (u128::from(one) << 64 | u128::from(other)).to_le_bytes();
        Disk::new(store_id, founders)
    }

    /// Describes the members for the log, one per line.
    pub(super) fn view(&self) -> String {
        let members = self.members.iter().map(|(id, member)| {
            let Some(host) = &member.host else {
                return format!("{id} at {} is down", member.seat);
            };
            let status = host.machine.status();
            format!(
                "{id}.{} at {}: {:?} of {} in term {}, applied {} of {}, {} events, {:?}, {:?}",
                host.life,
                member.seat,
                status.role,
                status.leader.map_or(0, |leader| leader.0),
                status.term,
                status.applied,
                status.committed,
                host.events().len(),
                status.membership,
                host.machine.members(),
            )
        });
        let members: Vec<String> = members.collect();
        format!("{}; {:?}", members.join("\n"), self.replacement)
    }
}

impl Sim {
    /// Starts the founding coordinators for the first time.
    pub(super) fn bootstrap(&mut self) {
        let ids: Vec<u64> = (1..=self.control.size).collect();
        for (id, seat) in ids.iter().zip(self.control.seats()) {
            let disk = self.control.new_disk(ids.clone());
            let member = Member {
                seat,
                host: None,
                disk: Some(disk),
                moved: BTreeMap::new(),
            };
            self.control.members.insert(*id, member);
        }
        self.env.net.datagram_faults = self.control.datagram_faults;
        for id in ids {
            self.start_coordinator(id);
        }
        if !self.control.faults.is_empty() {
            let first = self.control.first_fault;
            self.env
                .net
                .timer(Node::Outside, first, Timer::InjectGroupFault);
        }
        self.env.net.timer(Node::Outside, READ_PAUSE.1, Timer::Read);
    }

    pub(super) fn start_coordinator(&mut self, id: u64) {
        let settings = self.control.settings;
        let Some(member) = self.control.members.get_mut(&id) else {
            return;
        };
        let Some(disk) = member.disk.take() else {
            return;
        };
        self.control.num_lives += 1;
        let names = [id, self.control.num_lives];
        self.env.powered_off.remove(&member.seat);
        let node = Node::Coordinator {
            id,
            life: self.control.num_lives,
        };
        self.env.listening.insert(member.seat, node);
        let host = Host::start(
            names,
            member.seat,
            disk,
            &member.moved,
            settings,
            &mut self.env,
        );
        member.host = Some(host);
    }

    /// Stops a coordinator's process and returns its disk.
    fn stop_coordinator(&mut self, id: u64) -> Option<(Node, Disk)> {
        let member = self.control.members.get_mut(&id)?;
        let host = member.host.take()?;
        let node = host.node();
        self.env.log(format_args!("-- {node:?} is down"));
        self.env.listening.remove(&member.seat);
        Some((node, host.die(&mut self.env)))
    }

    pub(super) fn kill_coordinator(&mut self, id: u64, down: Time) {
        if let Some((node, disk)) = self.stop_coordinator(id) {
            self.env.net.die(node);
            self.restart_later(id, node, disk, down);
        }
    }

    /// Crashes a coordinator's machine. Peers are not notified.
    fn crash_coordinator(&mut self, id: u64, down: Time) {
        if let Some((node, disk)) = self.stop_coordinator(id) {
            self.env.net.vanish(node);
            self.vanished.insert(node);
            self.env.powered_off.extend(self.control.seat_of(id));
            self.restart_later(id, node, disk, down);
        }
    }

    /// Saves a coordinator's disk and schedules its restart.
    fn restart_later(&mut self, id: u64, node: Node, disk: Disk, down: Time) {
        self.env.oracle.counts.restarts += 1;
        if let Some(member) = self.control.members.get_mut(&id) {
            member.disk = Some(disk);
        }
        let timer = Timer::Restart(node);
        self.env.net.timer(Node::Outside, down, timer);
    }

    /// Moves a stopped coordinator to another seat, where it will restart.
    fn move_coordinator(&mut self, id: u64, seat: u32) {
        if let Some(member) = self.control.members.get_mut(&id) {
            self.env.log(format_args!(
                "-- {id} moves from seat {} to {seat}",
                member.seat
            ));
            self.env.powered_off.remove(&member.seat);
            self.env.oracle.counts.relocations += 1;
            member.seat = seat;
        }
        let members = self.control.members.iter();
        let seats = members.map(|(id, member)| (*id, member.seat)).collect();
        if let Some(member) = self.control.members.get_mut(&id) {
            member.moved = seats;
        }
    }

    /// Destroys a coordinator's disk. A new member replaces it, because the old id must never vote
    /// again.
    fn lose_disk(&mut self, id: u64, down: Time) {
        let Some((node, _)) = self.stop_coordinator(id) else {
            return;
        };
        self.env.log(format_args!("-- member {id} loses its disk"));
        self.env.oracle.counts.lost_disks += 1;
        self.env.net.die(node);
        if self.env.bug == PlantedBug::ComeBackEmpty {
            let founders = (1..=self.control.size).collect();
            let disk = self.control.new_disk(founders);
            self.restart_later(id, node, disk, down);
            return;
        }
        let same = self.control.seat_of(id);
        let seat = if self.control.rng.chance(50) {
            same
        } else {
            self.free_seat().or(same)
        };
        if let Some(seat) = seat {
            self.replace(id, seat, down);
        }
    }

    /// Starts a linearizable read, usually on the leader.
    pub(super) fn read(&mut self) {
        self.env
            .net
            .timer_between(Node::Outside, READ_PAUSE, Timer::Read);
        let ids: Vec<u64> = self.control.hosts().map(|host| host.id).collect();
        let leader = self.control.leader().map(|host| host.id);
        let any = self.control.rng.pick(&ids);
        let id = leader.filter(|_| self.control.rng.chance(70)).or(any);
        self.control.last_read += 1;
        let number = self.control.last_read;
        if self.faults_stopped_at.is_some() {
            self.control.first_read_after_faults.get_or_insert(number);
        }
        if let Some(host) = id.and_then(|id| self.control.host_mut(id)) {
            let node = host.node();
            if self.env.net.is_paused(node) {
                return;
            }
            let member = id.and_then(|id| self.control.members.get_mut(&id));
            if let Some(host) = member.and_then(|member| member.host.as_mut()) {
                self.env.oracle.replicas.read_began(number);
                host.read(number, &mut self.env);
            }
        }
    }

    /// Processes the replies and exits of all coordinators.
    pub(super) fn after_coordinators(&mut self) {
        for id in self.control.members.keys().copied().collect::<Vec<_>>() {
            let Some(host) = self.control.host_mut(id) else {
                continue;
            };
            let readable = std::mem::take(&mut host.readable);
            let replies = std::mem::take(&mut host.replies);
            let end = host.end.clone();
            for read in &readable {
                self.env
                    .oracle
                    .replicas
                    .read_answered(read.0, &host.machine);
            }
            if let Some(first) = self.control.first_read_after_faults {
                self.control.has_read |= readable.iter().any(|read| read.0 >= first);
            }
            for (reply_to, reply) in replies {
                if reply_to.0 > 0 && reply_to.0 < FIRST_READ {
                    self.answered(reply_to.0, reply);
                }
            }
            if let Some(end) = end {
                self.handle_exit(id, &end);
            }
        }
        self.env.oracle.gather();
    }

    /// Checks that a coordinator that exited voluntarily has been removed from the group.
    fn handle_exit(&mut self, id: u64, end: &End) {
        let leader = self.control.leader();
        let is_member =
            leader.is_none_or(|host| host.machine.status().membership.has(ReplicaId(id)));
        let replaced = self.control.replacement.map(|replacement| replacement.old);
        if is_member && replaced != Some(id) {
            self.env
                .oracle
                .add_violation(format!("member {id} exited unexpectedly: {end:?}"));
        }
        // Its machine keeps restarting it until the operator decommissions it.
        self.kill_coordinator(id, SECOND);
    }

    /// Clears all coordinator faults.
    pub(super) fn stop_group_faults(&mut self) {
        self.control.armed.clear();
        self.env.net.datagram_faults = DatagramFaults::default();
        for member in self.control.members.values_mut() {
            if let Some(host) = &mut member.host {
                host.slow_until = 0;
            }
        }
    }

    /// Whether all members are running and have applied the same entries, and a read has been
    /// answered since the last fault.
    pub(super) fn is_group_healthy(&self) -> bool {
        let Some(leader) = self.control.leader() else {
            return false;
        };
        let membership = leader.machine.status().membership;
        let newest = self.env.oracle.replicas.newest();
        let num_events = self.env.oracle.replicas.num_events();
        // The log must contain the address and store id of every member.
        let is_known = |id: &ReplicaId| {
            let member = leader.machine.members().get(*id);
            member.is_some_and(|member| {
                member.store_id.is_some() && seat_of(&member.address) == self.control.seat_of(id.0)
            })
        };
        let is_caught_up = |id: &ReplicaId| {
            self.control
                .host(id.0)
                .is_some_and(|host| host.applied() == newest && host.events().len() == num_events)
        };
        self.control.replacement.is_none()
            && membership.voters.len() as u64 == self.control.size
            && membership.learners.is_empty()
            && membership.voters.iter().all(is_caught_up)
            && membership.voters.iter().all(is_known)
            && self.control.members.len() as u64 == self.control.size
            && self.control.has_read
    }
}
