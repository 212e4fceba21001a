//! A simulated operator that replaces a control plane member step by step, using membership change
//! commands. It sends each command to the leader and polls for the result.
//!
//! A slot is a numbered machine that can run one coordinator.

use std::collections::{BTreeMap, BTreeSet};

use muster_coordinator_core::consensus::{Change, ReplicaId};

use super::super::cluster::Sim;
use super::super::coordinator::parse_slot;
use super::super::env::Failpoint;
use super::super::net::{MS, Node, SECOND, Time, Timer};
use super::{ControlPlane, Member};

/// The range of the interval between operator steps.
const STEP_INTERVAL: (Time, Time) = (50 * MS, 300 * MS);

/// A member replacement in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replacement {
    pub(super) old: u64,
    slot: u32,
    /// The highest member id when the replacement started.
    highest_old_id: u64,
    /// The time at which the old member left the group.
    done_at: Option<Time>,
}

/// How long the operator leaves a removed member running, because the log entry that removed the
/// member may not be durable yet.
const GRACE_PERIOD: Time = SECOND;

/// The next step of a replacement.
enum OperatorAction {
    Wait,
    Start(u64),
    TransferLeadership,
    Change(Change),
    Done,
}

impl ControlPlane {
    /// Chooses the operator's next step from the leader's state.
    fn next_action(&self, replacement: Replacement) -> OperatorAction {
        let Replacement {
            old,
            slot,
            highest_old_id,
            ..
        } = replacement;
        let Some(leader) = self.leader() else {
            return OperatorAction::Wait;
        };
        let voters = leader.state_machine.status().membership.voters;
        let mut members = leader.state_machine.members().iter();
        let new_id = members
            .find(|(id, member)| id.0 > highest_old_id && parse_slot(&member.address) == Some(slot))
            .map(|(id, _)| id);
        match new_id {
            None => OperatorAction::Change(Change::AddLearner(ReplicaId(
                leader.state_machine.members().highest_id() + 1,
            ))),
            Some(new_id) if !self.members.contains_key(&new_id.0) => {
                OperatorAction::Start(new_id.0)
            }
            Some(new_id) if !voters.contains(&new_id) => OperatorAction::Wait,
            Some(_) if !voters.contains(&ReplicaId(old)) => OperatorAction::Done,
            Some(_) if leader.id == old => OperatorAction::TransferLeadership,
            Some(_) => OperatorAction::Change(Change::Remove(ReplicaId(old))),
        }
    }
}

impl Sim {
    /// Returns a slot that no member occupies.
    pub(super) fn free_slot(&self) -> Option<u32> {
        let members = self.control.members.values();
        let occupied: BTreeSet<u32> = members.map(|member| member.slot).collect();
        let mut slots = self.control.slots.iter();
        slots.find(|slot| !occupied.contains(slot)).copied()
    }

    /// Starts replacing member `old` with a new member at `slot`.
    pub(super) fn replace(&mut self, old: u64, slot: u32, delay: Time) {
        let highest_old_id = self.control.members.keys().max().copied();
        self.control.replacement = Some(Replacement {
            old,
            slot,
            highest_old_id: highest_old_id.unwrap_or_default(),
            done_at: None,
        });
        self.env
            .net
            .set_timer(Node::Simulator, delay, Timer::OperatorStep);
    }

    /// Runs the next step of the current replacement.
    pub(in super::super) fn run_operator_step(&mut self) {
        let Some(replacement) = self.control.replacement else {
            return;
        };
        self.env
            .net
            .set_random_timer(Node::Simulator, STEP_INTERVAL, Timer::OperatorStep);
        let Replacement { old, slot, .. } = replacement;
        let action = self.control.next_action(replacement);
        let now = self.env.net.now;
        if let Some(replacement) = &mut self.control.replacement {
            let done_at = replacement.done_at.unwrap_or(now);
            replacement.done_at = matches!(action, OperatorAction::Done).then_some(done_at);
            if matches!(action, OperatorAction::Done) && now < done_at + GRACE_PERIOD {
                return;
            }
        }
        match action {
            OperatorAction::Wait => {}
            OperatorAction::Start(new_id) => {
                let disk = self.control.new_disk(Vec::new());
                let member = Member {
                    slot,
                    process: None,
                    disk: Some(disk),
                    relocated_slots: BTreeMap::new(),
                };
                self.control.members.insert(new_id, member);
                self.start_coordinator(new_id);
            }
            OperatorAction::TransferLeadership => self.transfer_leadership(),
            OperatorAction::Change(change) => self.change_membership(change, slot),
            OperatorAction::Done => {
                self.env
                    .log(format_args!("-- member {old} has been replaced"));
                self.env.oracle.counts.membership_changes += 1;
                self.control.replacement = None;
                if let Some((node, _)) = self.stop_coordinator(old) {
                    self.env.net.on_process_exit(node);
                }
                self.control.members.remove(&old);
            }
        }
    }

    /// Sends a membership change to the leader.
    fn change_membership(&mut self, change: Change, slot: u32) {
        self.env.log(format_args!("-- operator: {change:?}"));
        let address = matches!(change, Change::AddLearner(_)).then_some(slot);
        let leader = self.control.leader().map(|process| process.id);
        let member = leader.and_then(|id| self.control.members.get_mut(&id));
        if let Some(process) = member.and_then(|member| member.process.as_mut())
            && !self.env.net.is_paused(process.node())
        {
            self.env.hit_failpoint(Failpoint::Changing, process.node());
            process.change_membership(change, address, &mut self.env);
        }
    }

    /// Asks the leader to transfer leadership.
    pub(super) fn transfer_leadership(&mut self) {
        let leader = self.control.leader().map(|process| process.id);
        let member = leader.and_then(|id| self.control.members.get_mut(&id));
        if let Some(process) = member.and_then(|member| member.process.as_mut()) {
            self.env
                .log(format_args!("-- {} transfers leadership", process.id));
            self.env.oracle.counts.leadership_transfers += 1;
            process.transfer_leadership(&mut self.env);
        }
    }
}
