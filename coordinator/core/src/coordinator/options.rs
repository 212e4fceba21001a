//! A coordinator's identity and startup options.

use std::collections::BTreeMap;
use std::fmt;

use muster_cluster::command::ResolveJob;
use muster_cluster::state::ClusterState;
use muster_consensus::ReplicaId;
use muster_proto::v1;

use crate::archive::Archive;
use crate::members::Members;
use crate::snapshot::Snapshot;

/// The minimum election timeout in ticks. The actual timeout is less than twice this value, so
/// failover usually takes under half a second.
const ELECTION_TICKS: u32 = 10;
const HEARTBEAT_TICKS: u32 = 2;

/// The log index before the first entry of a new Raft group.
pub const GENESIS_INDEX: u64 = 1;

/// A coordinator's identity and startup options.
#[derive(Clone)]
pub struct Options {
    /// The member ID within the coordinators' Raft group.
    pub id: ReplicaId,
    /// The address at which this coordinator is reachable, as `host:port`.
    pub address: String,
    /// The disk ID, generated randomly when the disk was first used.
    pub store_id: [u8; 16],
    /// The ID in the handshakes of the Raft group. It is also the cluster's ID, unless the log has
    /// one.
    pub cluster_id: [u8; 16],
    /// Whether that ID is a hash of the founders' addresses. A new cluster then logs a random one.
    pub is_id_derived: bool,
    /// The founding members and their original addresses. Empty for a member that joined later.
    pub initial_members: BTreeMap<ReplicaId, String>,
    /// Operator-supplied addresses of members that have moved since the log recorded them.
    pub moved: BTreeMap<ReplicaId, String>,
    /// The checkpoint folder for jobs that do not specify one.
    pub checkpoints: String,
    /// Parses and validates submitted job files. The caller supplies this function because this
    /// crate has no knowledge of models.
    pub resolve_job: ResolveJob,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The function does not implement `Debug`.
        let Self {
            id,
            address,
            store_id,
            cluster_id,
            is_id_derived,
            initial_members,
            moved,
            checkpoints,
            resolve_job: _,
        } = self;
        f.debug_struct("Options")
            .field("id", id)
            .field("address", address)
            .field("store_id", store_id)
            .field("cluster_id", cluster_id)
            .field("is_id_derived", is_id_derived)
            .field("initial_members", initial_members)
            .field("moved", moved)
            .field("checkpoints", checkpoints)
            .finish_non_exhaustive()
    }
}

impl Options {
    pub(super) fn consensus_options(&self) -> muster_consensus::Options {
        let (seed, _) = self.cluster_id.split_at(8);
        muster_consensus::Options {
            id: self.id,
            seed: u64::from_le_bytes(seed.try_into().expect("the slice has 8 bytes")),
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: HEARTBEAT_TICKS,
        }
    }

    /// Returns the member records known at startup: one for this member, and one for each member
    /// that has moved.
    pub(super) fn initial_announcements(&self) -> BTreeMap<ReplicaId, v1::Member> {
        let moved = self.moved.iter().map(|(id, address)| {
            let member = v1::Member {
                id: id.0,
                address: address.clone(),
                store_id: Vec::new(),
            };
            (*id, member)
        });
        moved.chain([(self.id, self.member())]).collect()
    }

    /// Returns the ID, address and disk ID that this coordinator announces to other members.
    pub(super) fn member(&self) -> v1::Member {
        v1::Member {
            id: self.id.0,
            address: self.address.clone(),
            store_id: self.store_id.to_vec(),
        }
    }

    /// Returns the state of a new group before its first entry.
    pub(super) fn genesis(&self) -> Snapshot {
        Snapshot {
            cluster_id: self.cluster_id,
            members: Members::from_addresses(&self.initial_members),
            state: ClusterState::default(),
            archive: Archive::default(),
            progress: BTreeMap::new(),
            num_bytes: 0,
        }
    }
}
