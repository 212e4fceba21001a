//! Membership of the coordinators' Raft group: the address and disk ID of each coordinator, derived
//! from the log.
//!
//! A replica votes under its ID, and its disk records those votes. A replica must therefore never
//! join under a previously used ID or rejoin with a different disk.

use std::collections::BTreeMap;

use muster_consensus::{Membership, ReplicaId};
use muster_proto::v1;

/// A member of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The `host:port` at which members, workers and clients reach this member.
    pub address: String,
    /// The first disk ID that the leader saw for this member. `None` until the member has
    /// connected.
    pub store_id: Option<[u8; 16]>,
}

/// The members, and the highest ID ever assigned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    by_id: BTreeMap<ReplicaId, Member>,
    highest_id: u64,
}

impl Members {
    /// Creates the founding members of a group.
    #[must_use]
    pub fn from_addresses(addresses: &BTreeMap<ReplicaId, String>) -> Self {
        let mut members = Self::default();
        for (id, address) in addresses {
            members.add(*id, address.clone());
        }
        members
    }

    /// Iterates over the members in ID order.
    pub fn iter(&self) -> impl Iterator<Item = (ReplicaId, &Member)> {
        self.by_id.iter().map(|(id, member)| (*id, member))
    }

    /// Returns the member with this ID, if any.
    #[must_use]
    pub fn get(&self, id: ReplicaId) -> Option<&Member> {
        self.by_id.get(&id)
    }

    /// Returns the highest ID ever assigned to a member.
    #[must_use]
    pub fn highest_id(&self) -> u64 {
        self.highest_id
    }

    pub(crate) fn add(&mut self, id: ReplicaId, address: String) {
        self.highest_id = self.highest_id.max(id.0);
        let store_id = None;
        self.by_id.insert(id, Member { address, store_id });
    }

    /// Sets the address of a replica, even if it is not a known member.
    pub(crate) fn set_address(&mut self, id: ReplicaId, address: String) {
        self.by_id.entry(id).or_default().address = address;
    }

    /// Removes the replicas that are not in `membership`.
    pub(crate) fn retain(&mut self, membership: &Membership) {
        self.by_id.retain(|id, _| membership.has(*id));
    }

    /// Records the address and disk ID that a member announced. The disk ID never changes once it
    /// is set.
    pub(crate) fn apply_announcement(&mut self, announcement: v1::Member) {
        let store_id = announcement.store_id.try_into().ok();
        if let Some(member) = self.by_id.get_mut(&ReplicaId(announcement.id)) {
            member.address = announcement.address;
            member.store_id = member.store_id.or(store_id);
        }
    }

    pub(crate) fn to_proto(&self) -> Vec<v1::Member> {
        self.iter()
            .map(|(id, member)| member_to_proto(id, member))
            .collect()
    }

    pub(crate) fn from_proto(members: Vec<v1::Member>, highest_id: u64) -> Self {
        let member = |member: v1::Member| {
            let store_id = member.store_id.try_into().ok();
            let address = member.address;
            (ReplicaId(member.id), Member { address, store_id })
        };
        Self {
            by_id: members.into_iter().map(member).collect(),
            highest_id,
        }
    }
}

/// Whether an address is a wildcard such as `0.0.0.0:4600`. A machine that connects to such an
/// address reaches itself.
#[must_use]
pub fn is_wildcard_address(address: &str) -> bool {
    let address = address.parse::<std::net::SocketAddr>();
    address.is_ok_and(|address| address.ip().is_unspecified())
}

/// Converts a member to its protobuf message.
#[must_use]
pub fn member_to_proto(id: ReplicaId, member: &Member) -> v1::Member {
    v1::Member {
        id: id.0,
        address: member.address.clone(),
        store_id: member.store_id.map(Vec::from).unwrap_or_default(),
    }
}
