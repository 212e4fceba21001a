//! A simulated operator that replaces a control plane member step by step, using membership change
//! commands. It sends each command to the leader and polls for the result.

use std::collections::{BTreeMap, BTreeSet};

use muster_coordinator_core::consensus::{Change, ReplicaId};

use super::super::cluster::Sim;
use super::super::coordinator::seat_of;
use super::super::env::Point;
use super::super::net::{MS, Node, SECOND, Time, Timer};
use super::{ControlPlane, Member};

/// The range of the interval between operator steps.
const STEP_PAUSE: (Time, Time) = (50 * MS, 300 * MS);

/// A member replacement in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replacement {
    pub(super) old: u64,
    seat: u32,
    /// The highest member id when the replacement started.
    newest: u64,
    /// The time at which the old member left the group.
    done_at: Option<Time>,
}

/// Time for which the operator leaves a removed member running, because the entry that removed it
/// may not be durable yet.
const GRACE: Time = SECOND;

/// The next step of a replacement.
enum Next {
    Wait,
    Start(u64),
    Transfer,
    Change(Change),
    Done,
}

impl ControlPlane {
    /// Chooses the operator's next step from the leader's state.
    fn next(&self, replacement: Replacement) -> Next {
        let Replacement {
            old, seat, newest, ..
        } = replacement;
        let Some(leader) = self.leader() else {
            return Next::Wait;
        };
        let voters = leader.machine.status().membership.voters;
        let mut members = leader.machine.members().iter();
        let new = members
            .find(|(id, member)| id.0 > newest && seat_of(&member.address) == Some(seat))
            .map(|(id, _)| id);
        match new {
            None => Next::Change(Change::AddLearner(ReplicaId(
                leader.machine.members().newest() + 1,
            ))),
            Some(new) if !self.members.contains_key(&new.0) => Next::Start(new.0),
            Some(new) if !voters.contains(&new) => Next::Wait,
            Some(_) if !voters.contains(&ReplicaId(old)) => Next::Done,
            Some(_) if leader.id == old => Next::Transfer,
            Some(_) => Next::Change(Change::Remove(ReplicaId(old))),
        }
    }
}

impl Sim {
    /// Returns a seat that no member occupies.
    pub(super) fn free_seat(&self) -> Option<u32> {
        let members = self.control.members.values();
        let taken: BTreeSet<u32> = members.map(|member| member.seat).collect();
        let mut seats = self.control.seats.iter();
        seats.find(|seat| !taken.contains(seat)).copied()
    }

    /// Starts replacing member `old` with a new member at `seat`.
    pub(super) fn replace(&mut self, old: u64, seat: u32, after: Time) {
        let newest = self.control.members.keys().max().copied();
        self.control.replacement = Some(Replacement {
            old,
            seat,
            newest: newest.unwrap_or_default(),
            done_at: None,
        });
        self.env.net.timer(Node::Outside, after, Timer::Operate);
    }

    /// Runs the next step of the current replacement.
    pub(in super::super) fn operate(&mut self) {
        let Some(replacement) = self.control.replacement else {
            return;
        };
        self.env
            .net
            .timer_between(Node::Outside, STEP_PAUSE, Timer::Operate);
        let Replacement { old, seat, .. } = replacement;
        let next = self.control.next(replacement);
        let now = self.env.net.now;
        if let Some(replacement) = &mut self.control.replacement {
            let done_at = replacement.done_at.unwrap_or(now);
            replacement.done_at = matches!(next, Next::Done).then_some(done_at);
            if matches!(next, Next::Done) && now < done_at + GRACE {
                return;
            }
        }
        match next {
            Next::Wait => {}
            Next::Start(new) => {
                let disk = self.control.new_disk(Vec::new());
                let member = Member {
                    seat,
                    host: None,
                    disk: Some(disk),
                    moved: BTreeMap::new(),
                };
                self.control.members.insert(new, member);
                self.start_coordinator(new);
            }
            Next::Transfer => self.transfer(),
            Next::Change(change) => self.change(change, seat),
            Next::Done => {
                self.env
                    .log(format_args!("-- member {old} has been replaced"));
                self.env.oracle.counts.members += 1;
                self.control.replacement = None;
                if let Some((node, _)) = self.stop_coordinator(old) {
                    self.env.net.die(node);
                }
                self.control.members.remove(&old);
            }
        }
    }

    /// Sends a membership change to the leader.
    fn change(&mut self, change: Change, seat: u32) {
        self.env.log(format_args!("-- operator: {change:?}"));
        let address = matches!(change, Change::AddLearner(_)).then_some(seat);
        let leader = self.control.leader().map(|host| host.id);
        let member = leader.and_then(|id| self.control.members.get_mut(&id));
        if let Some(host) = member.and_then(|member| member.host.as_mut())
            && !self.env.net.is_paused(host.node())
        {
            self.env.point(Point::Changing, host.node());
            host.change(change, address, &mut self.env);
        }
    }

    /// Asks the leader to transfer leadership.
    pub(super) fn transfer(&mut self) {
        let leader = self.control.leader().map(|host| host.id);
        let member = leader.and_then(|id| self.control.members.get_mut(&id));
        if let Some(host) = member.and_then(|member| member.host.as_mut()) {
            self.env
                .log(format_args!("-- {} transfers leadership", host.id));
            self.env.oracle.counts.transfers += 1;
            host.transfer(&mut self.env);
        }
    }
}
