//! Checks whether a connecting coordinator is a valid member of this Raft group; see ADR 8.

use muster_cluster::command::SUBMISSION_RULES_VERSION;
use muster_consensus::ReplicaId;
use muster_proto::v1;

use super::options::Options;
use crate::members::Members;

/// The reason that a peer is refused as a member of the group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The peer belongs to another cluster, or its Raft group was created with different initial
    /// members.
    #[error(
        "member {from} belongs to cluster {remote}, but this member belongs to cluster \
         {local}: their --peers differ, or an address points to another cluster"
    )]
    ClusterMismatch {
        /// The ID of the connecting member.
        from: u64,
        /// The shortened ID of the peer's cluster.
        remote: String,
        /// The shortened ID of this coordinator's cluster.
        local: String,
    },
    /// The peer is trying to reach a member with a different ID.
    #[error(
        "member {from} tried to reach member {to}, but this is member {id}: two members \
         have the same ID, or an address points to the wrong member"
    )]
    WrongRecipient {
        /// The ID of the connecting member.
        from: u64,
        /// The ID that the peer is trying to reach.
        to: u64,
        /// The ID of this member.
        id: u64,
    },
    /// A member has connected with a different disk, which has no record of its earlier votes.
    #[error(
        "member {id} is registered with a different disk, and its current disk has no \
         record of its votes: remove it (`muster coordinator remove {id}`) and add it again \
         under a new ID (`muster coordinator add`)"
    )]
    DiskMismatch {
        /// The ID of the member whose disk changed.
        id: u64,
    },
    /// The peer's build would derive a different state from the same log.
    #[error(
        "member {from} runs a different build of Muster, which validates submissions by \
         different rules: upgrade all members to the newer build; a majority on the same \
         build continues without the others"
    )]
    RulesMismatch {
        /// The ID of the connecting member.
        from: u64,
    },
    /// The ID does not belong to a member of the group.
    #[error(
        "member {0} does not belong to the group or was removed from it: add it under a new \
         ID with `muster coordinator add`"
    )]
    NotAMember(u64),
}

impl Options {
    /// Returns the first message to send on a connection to another member.
    pub(super) fn hello_to(&self, members: &Members, to: ReplicaId) -> v1::PeerHello {
        let store_id = members.get(to).and_then(|member| member.store_id);
        v1::PeerHello {
            cluster_id: self.cluster_id.to_vec(),
            from: Some(self.member()),
            to: to.0,
            to_store_id: store_id.map(Vec::from).unwrap_or_default(),
            rules: SUBMISSION_RULES_VERSION,
        }
    }

    /// Validates a peer's first message, and returns what the peer announced.
    pub(super) fn admit(
        &self,
        members: &Members,
        hello: v1::PeerHello,
    ) -> Result<v1::Member, AdmissionError> {
        let from = hello.from.unwrap_or_default();
        let Options {
            id,
            store_id,
            cluster_id,
            ..
        } = self;
        if hello.cluster_id != cluster_id {
            return Err(AdmissionError::ClusterMismatch {
                from: from.id,
                remote: short_id(&hello.cluster_id),
                local: short_id(cluster_id),
            });
        }
        if hello.to != id.0 || from.id == id.0 {
            let to = hello.to;
            let id = id.0;
            return Err(AdmissionError::WrongRecipient {
                from: from.id,
                to,
                id,
            });
        }
        if hello.rules != SUBMISSION_RULES_VERSION {
            return Err(AdmissionError::RulesMismatch { from: from.id });
        }
        if !hello.to_store_id.is_empty() && hello.to_store_id != store_id {
            return Err(AdmissionError::DiskMismatch { id: id.0 });
        }
        let member = members.get(ReplicaId(from.id));
        // A coordinator that is joining a group does not know any members yet.
        let has_no_members = members.iter().next().is_none();
        match member {
            Some(member) => match member.store_id {
                Some(recorded_id) if from.store_id != recorded_id => {
                    Err(AdmissionError::DiskMismatch { id: from.id })
                }
                _ => Ok(from),
            },
            None if has_no_members => Ok(from),
            // The log entry that adds the peer may not have arrived yet.
            None if from.id > members.highest_id() => Ok(from),
            None => Err(AdmissionError::NotAMember(from.id)),
        }
    }
}

/// Returns the first bytes of an ID in hex.
fn short_id(id: &[u8]) -> String {
    hex::encode(&id[..id.len().min(4)])
}
