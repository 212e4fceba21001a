//! Group membership: the address and disk of each coordinator, derived from the log.
//!
//! A replica votes under its ID, and its disk records those votes. A replica must therefore never
//! join under a previously used ID or return with a different disk.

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
    all: BTreeMap<ReplicaId, Member>,
    newest: u64,
}

impl Members {
    /// Creates the founding members of a group.
    #[must_use]
    pub fn founders(addresses: &BTreeMap<ReplicaId, String>) -> Self {
        let mut members = Self::default();
        for (id, address) in addresses {
            members.add(*id, address.clone());
        }
        members
    }

    /// Iterates over the members in ID order.
    pub fn iter(&self) -> impl Iterator<Item = (ReplicaId, &Member)> {
        self.all.iter().map(|(id, member)| (*id, member))
    }

    /// Returns the member with this ID, if any.
    #[must_use]
    pub fn get(&self, id: ReplicaId) -> Option<&Member> {
        self.all.get(&id)
    }

    /// Returns the highest ID ever assigned to a member.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.newest
    }

    pub(crate) fn add(&mut self, id: ReplicaId, address: String) {
        self.newest = self.newest.max(id.0);
        let store_id = None;
        self.all.insert(id, Member { address, store_id });
    }

    /// Sets the address of a replica, even if it is not a known member.
    pub(crate) fn set_address(&mut self, id: ReplicaId, address: String) {
        self.all.entry(id).or_default().address = address;
    }

    /// Removes the replicas that are not in `membership`.
    pub(crate) fn retain(&mut self, membership: &Membership) {
        self.all.retain(|id, _| membership.has(*id));
    }

    /// Applies a member's announcement. The disk ID never changes once it is set.
    pub(crate) fn seen(&mut self, seen: v1::Member) {
        let store_id = seen.store_id.try_into().ok();
        if let Some(member) = self.all.get_mut(&ReplicaId(seen.id)) {
            member.address = seen.address;
            member.store_id = member.store_id.or(store_id);
        }
    }

    pub(crate) fn to_wire(&self) -> Vec<v1::Member> {
        self.iter().map(|(id, member)| wire(id, member)).collect()
    }

    pub(crate) fn of_wire(members: Vec<v1::Member>, newest: u64) -> Self {
        let member = |member: v1::Member| {
            let store_id = member.store_id.try_into().ok();
            let address = member.address;
            (ReplicaId(member.id), Member { address, store_id })
        };
        Self {
            all: members.into_iter().map(member).collect(),
            newest,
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
pub fn wire(id: ReplicaId, member: &Member) -> v1::Member {
    v1::Member {
        id: id.0,
        address: member.address.clone(),
        store_id: member.store_id.map(Vec::from).unwrap_or_default(),
    }
}
