//! Which coordinators may speak to this one as members of its group; see ADR 8.

use muster_cluster::command::RULES;
use muster_consensus::ReplicaId;
use muster_proto::v1;

use super::{Coordinator, Options};

/// Why a coordinator is refused as a member of the group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stranger {
    /// The other one belongs to another cluster, or was founded with other members.
    #[error(
        "member {from} is of cluster {theirs} and this is one of cluster {ours}: their --peers \
         differ, or an address leads to another cluster"
    )]
    OtherCluster {
        /// The number of the member that connected.
        from: u64,
        /// The id of its cluster, shortened.
        theirs: String,
        /// The id of this one's cluster, shortened.
        ours: String,
    },
    /// The other one wants to reach a member with another number.
    #[error(
        "member {from} wants to speak to member {to}, and this is member {id}: two members have one \
         number, or an address is not that of the member it is given for"
    )]
    NotMe {
        /// The number of the member that connected.
        from: u64,
        /// The number that it wants to reach.
        to: u64,
        /// The number of this member.
        id: u64,
    },
    /// A member has another disk than the one that keeps the promises of its votes.
    #[error(
        "member {id} is known with another disk, whose promises this one does not keep: have it \
         removed (`muster coordinator remove {id}`), and come back under a new number (`muster \
         coordinator add`)"
    )]
    OtherDisk {
        /// The number of the member with the other disk.
        id: u64,
    },
    /// The other one's build would make another state of the same log.
    #[error(
        "member {from} runs another build of Muster, which judges submissions by other rules: have all \
         members run the newer one; a majority of them goes on without the others"
    )]
    OtherRules {
        /// The number of the member that connected.
        from: u64,
    },
    /// The number is not one of a member of the group.
    #[error(
        "member {0} does not belong to the group, or not any more: `muster coordinator add` takes it in under a new number"
    )]
    NoMember(u64),
}

impl Coordinator {
    /// The first message of a connection to another member.
    #[must_use]
    pub fn hello_to(&self, to: ReplicaId) -> v1::PeerHello {
        let store_id = self.members.get(to).and_then(|member| member.store_id);
        v1::PeerHello {
            cluster_id: self.options.cluster_id.to_vec(),
            from: Some(self.options.member()),
            to: to.0,
            to_store_id: store_id.map(Vec::from).unwrap_or_default(),
            rules: RULES,
        }
    }

    /// Checks the first message of another member, and returns what the member says of itself, for
    /// [`Input::PeerHello`](super::Input::PeerHello).
    ///
    /// # Errors
    /// Why the other one is refused.
    pub fn admit(&self, hello: v1::PeerHello) -> Result<v1::Member, Stranger> {
        let from = hello.from.unwrap_or_default();
        let Options {
            id,
            store_id,
            cluster_id,
            ..
        } = &self.options;
        if hello.cluster_id != cluster_id {
            return Err(Stranger::OtherCluster {
                from: from.id,
                theirs: short(&hello.cluster_id),
                ours: short(cluster_id),
            });
        }
        if hello.to != id.0 || from.id == id.0 {
            let (to, id) = (hello.to, id.0);
            return Err(Stranger::NotMe {
                from: from.id,
                to,
                id,
            });
        }
        if hello.rules != RULES {
            return Err(Stranger::OtherRules { from: from.id });
        }
        if !hello.to_store_id.is_empty() && hello.to_store_id != store_id {
            return Err(Stranger::OtherDisk { id: id.0 });
        }
        let member = self.members.get(ReplicaId(from.id));
        // A coordinator that is to join a group knows no member yet.
        let knows_nobody = self.members.iter().next().is_none();
        match member {
            Some(member) => match member.store_id {
                Some(known) if from.store_id != known => Err(Stranger::OtherDisk { id: from.id }),
                _ => Ok(from),
            },
            None if knows_nobody => Ok(from),
            // The entry that adds the other one may not have come here yet.
            None if from.id > self.members.newest() => Ok(from),
            None => Err(Stranger::NoMember(from.id)),
        }
    }
}

/// The first bytes of an id, in hex.
fn short(id: &[u8]) -> String {
    hex::encode(&id[..id.len().min(4)])
}
