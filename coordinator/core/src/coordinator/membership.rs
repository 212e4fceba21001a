//! Decides on changes to the group's members, and keeps the addresses that they have announced.

use std::collections::BTreeMap;

use muster_consensus::{Change, Membership, Peer, ReplicaId, Status};
use muster_proto::v1;

use crate::io::Reply;
use crate::members::{Members, is_wildcard_address};

/// The maximum gap between the highest member ID so far and a new one. IDs only increase, so a
/// mistyped large ID could exhaust the IDs available to later members.
const MAX_MEMBER_ID_GAP: u64 = 1000;

/// The address and disk ID that each member announced when it last connected. Replies go to the
/// announced address, because the log entry that adds the member may not have arrived yet.
#[derive(Debug)]
pub(super) struct Announcements(pub(super) BTreeMap<ReplicaId, v1::Member>);

impl Announcements {
    /// Records an announcement. Returns whether its address is new.
    pub(super) fn record(&mut self, announcement: v1::Member) -> bool {
        let address = announcement.address.clone();
        let previous = self.0.insert(ReplicaId(announcement.id), announcement);
        previous.is_none_or(|previous| previous.address != address)
    }

    /// Returns the members, with the announced addresses in place of those in the log.
    pub(super) fn apply_to(&mut self, mut members: Members, local_id: ReplicaId) -> Members {
        // A removed member stays removed, even if it announces itself again.
        self.0.retain(|id, _| {
            *id == local_id || members.get(*id).is_some() || id.0 > members.highest_id()
        });
        for (id, announcement) in &self.0 {
            members.set_address(*id, announcement.address.clone());
        }
        members
    }

    /// Returns the announcements with an address or a disk ID that the log lacks.
    pub(super) fn unrecorded(&self, members: &Members) -> Vec<v1::Member> {
        let is_new = |announcement: &&v1::Member| {
            let member = members.get(ReplicaId(announcement.id));
            member.is_some_and(|member| {
                let is_unknown = member.store_id.is_none() && announcement.store_id.len() == 16;
                is_unknown || member.address != announcement.address
            })
        };
        self.0.values().filter(is_new).cloned().collect()
    }
}

/// Chooses the ID of a new member if the operator has left that open.
pub(super) fn with_member_id(change: Change, members: &Members, address: &str) -> Change {
    match change {
        // A repeated request, for example after a lost reply, gets the same ID.
        Change::AddLearner(ReplicaId(0)) => {
            let existing = members.iter().find(|(_, member)| member.address == address);
            let next = || ReplicaId(members.highest_id().saturating_add(1));
            Change::AddLearner(existing.map_or_else(next, |(id, _)| id))
        }
        change => change,
    }
}

/// Returns the reply to a request to add a member, or `None` if a membership change must be
/// proposed first.
pub(super) fn reply_to_add_member(
    members: &Members,
    membership: &Membership,
    id: ReplicaId,
    address: &str,
) -> Option<Reply> {
    let highest_id = members.highest_id();
    if let Some(member) = members.get(id)
        && member.address == address
    {
        // The member was already added, but the reply was lost.
        return Some(Reply::Changed(membership.clone()));
    }
    if id.0 <= highest_id || id.0 > highest_id.saturating_add(MAX_MEMBER_ID_GAP) {
        let id = id.0;
        let problem = if id > highest_id {
            format!("ID {id} is far above the existing member IDs")
        } else {
            format!("ID {id} was already assigned to a member, and IDs are not used twice")
        };
        return Some(Reply::Refused(format!(
            "{problem}; the next free ID is {}",
            highest_id.saturating_add(1)
        )));
    }
    if is_wildcard_address(address) {
        return Some(Reply::Refused(format!(
            "{address} is a wildcard listen address that other members cannot connect \
             to; specify the address of the member's host"
        )));
    }
    let unreachable_member = members
        .iter()
        .find(|(_, member)| is_wildcard_address(&member.address));
    unreachable_member.map(|(ReplicaId(other), member)| {
        let address = &member.address;
        Reply::Refused(format!(
            "member {other} is registered as {address}, which other members cannot \
             connect to; first restart it with --id {other} --peers {other}=HOST:PORT \
             --moved"
        ))
    })
}

/// Returns a learner that can be promoted to voter.
pub(super) fn caught_up_learner(status: &Status) -> Option<ReplicaId> {
    let caught_up = status.peers.iter().find(|peer| {
        status.membership.learners.contains(&peer.id)
            && peer.is_active
            && peer.matched >= status.committed
    });
    caught_up.map(|peer| peer.id)
}

/// Iterates over the other members that can take over as the leader.
pub(super) fn successors(status: &Status) -> impl Iterator<Item = &Peer> {
    let peers = status.peers.iter();
    peers.filter(|peer| peer.is_active && status.membership.voters.contains(&peer.id))
}
