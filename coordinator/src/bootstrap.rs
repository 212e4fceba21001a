//! Determines a coordinator's Raft group and member id: from its options on the first start, and
//! from its data directory after that.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_coordinator_core::consensus::{Recovered, ReplicaId};
use muster_coordinator_core::coordinator::Options as CoreOptions;
use muster_coordinator_core::members::is_wildcard_address;
use muster_proto::v1::operators_client::OperatorsClient;
use muster_proto::{address, v1};
use muster_security::Connector;

use crate::identity::{Identity, IdentityError};
use crate::options::{Group, Options};
use crate::store::RECOVERY_HINT;

/// Total time that a joining member tries to reach the group, and the delay between attempts.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);

/// An error while determining a coordinator's group and member id.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// `--id` differs from the id in the data directory.
    #[error(
        "--id {requested}: the data directory belongs to member {recorded}; omit --id, or specify the \
         directory of member {requested}"
    )]
    IdMismatch {
        /// The id given in `--id`.
        requested: u64,
        /// The id in the data directory.
        recorded: u64,
    },
    /// `--peers` differs from the group's founding members.
    #[error(
        "--peers {requested} does not match the founding members recorded in the data directory, \
         {recorded}: omit --peers (use `muster coordinator add` and `remove` to change a group), \
         or pass --moved if the same members have new addresses"
    )]
    PeersMismatch {
        /// The members given in `--peers`.
        requested: String,
        /// The founding members recorded in the data directory.
        recorded: String,
    },
    /// `--peers` does not include this member.
    #[error(
        "--peers {peers} does not include member {id}: list every member, including this \
         one, such as --peers 1=10.0.0.1:4600,2=10.0.0.2:4600,3=10.0.0.3:4600"
    )]
    NotInPeers {
        /// The member's id.
        id: u64,
        /// The members given in `--peers`.
        peers: String,
    },
    /// A member was given a wildcard address such as 0.0.0.0, which other machines cannot connect
    /// to.
    #[error(
        "{address} is a wildcard address, at which other machines cannot reach member {id}: \
         specify its host's address in --peers, and listen with --listen {address}"
    )]
    WildcardAddress {
        /// The member that was given this address.
        id: u64,
        /// The address given in `--peers`.
        address: String,
    },
    /// The group would have an even number of members, or too many.
    #[error(
        "--peers has {0} members: a new group needs 1, 3 or 5, and a majority of them must \
         be running"
    )]
    InvalidMemberCount(usize),
    /// `--peers` was given without `--id`.
    #[error("--peers needs --id to specify which member this is")]
    MissingId,
    /// No member of the group confirmed that this coordinator belongs to it.
    #[error("--join {join}: {reason}")]
    Join {
        /// The addresses given in `--join`.
        join: String,
        /// The reason why the last attempt failed.
        reason: String,
    },
    /// The identity file cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The data directory has a log but no identity file.
    #[error(
        "{folder}: a log exists, but identity.json is missing; {}",
        RECOVERY_HINT
    )]
    MissingIdentity {
        /// The data folder.
        folder: String,
    },
    /// The log in the data directory is not the one that this member was created with.
    #[error(
        "{folder}: identity.json belongs to a different log, so directories were mixed up \
         or the log was lost. A member that lost its log must rejoin with a new id: run \
         `muster coordinator remove {id}`, then `muster coordinator add`, and start it with \
         an empty directory"
    )]
    LogMismatch {
        /// The data folder.
        folder: String,
        /// The member's id.
        id: u64,
    },
}

/// Whether a coordinator has used a data directory.
#[must_use]
pub fn has_data(data: &Path) -> bool {
    data.join(crate::identity::FILE_NAME).exists()
}

/// Returns the default listen address for a data directory: the member's address when it founded or
/// joined the group. Returns `None` if the directory records no such address.
#[must_use]
pub fn stored_listen_address(data: &Path) -> Option<String> {
    // A corrupt directory is reported when the coordinator starts.
    let identity = Identity::read(data).ok()??;
    let is_group = identity.initial_members.len() > 1;
    let advertised = identity
        .initial_members
        .get(&identity.id)
        .filter(|_| is_group);
    advertised.or(identity.address.as_ref()).cloned()
}

/// Validates the options on a coordinator's first start, before anything is written.
pub(crate) async fn check_first_start(
    options: &Options,
    connector: &Connector,
    listen_address: SocketAddr,
    data: &Path,
) -> Result<(), BootstrapError> {
    if !data.join("log").exists() {
        // The log does not exist yet, so use a placeholder for its id.
        first_identity(options, connector, listen_address, [0; 16]).await?;
    }
    Ok(())
}

/// Returns the state machine options that identify this member. On the first start, also persists
/// its identity.
pub(crate) async fn member_options(
    options: &Options,
    connector: &Connector,
    listen_address: SocketAddr,
    data: &Path,
    store_id: [u8; 16],
    recovered: &Recovered,
) -> Result<CoreOptions, BootstrapError> {
    let group = &options.group;
    let stored = Identity::read(data)?;
    let identity = match stored {
        Some(identity) => {
            check_options(&identity, options, data, store_id)?;
            identity
        }
        None if *recovered != Recovered::default() => {
            let folder = data.display().to_string();
            return Err(BootstrapError::MissingIdentity { folder });
        }
        None => {
            let identity = first_identity(options, connector, listen_address, store_id).await?;
            identity.write(data)?;
            identity
        }
    };
    let peers = to_replica_map(&group.peers);
    let moved = if group.replaces_addresses {
        peers
    } else {
        BTreeMap::new()
    };
    let advertised = moved
        .get(&identity.id)
        .or_else(|| identity.initial_members.get(&identity.id));
    // A single-member group advertises its listen address.
    let is_single_member = identity.initial_members.len() == 1 && group.peers.is_empty();
    let advertised = advertised.filter(|_| !is_single_member).cloned();
    // A member that listens on a wildcard address advertises the address that it was added with.
    let join_address = identity
        .address
        .filter(|_| listen_address.ip().is_unspecified());
    let advertised = advertised.or(join_address);
    Ok(CoreOptions {
        id: identity.id,
        address: advertised.unwrap_or_else(|| listen_address.to_string()),
        store_id,
        cluster_id: identity.cluster_id,
        is_id_derived: identity.cluster_id == derive_cluster_id(&identity.initial_members),
        initial_members: identity.initial_members,
        moved,
        checkpoints: String::new(),
        resolve_job: Arc::clone(&options.resolve_job),
    })
}

/// Checks the options against the identity in the data folder.
fn check_options(
    identity: &Identity,
    options: &Options,
    data: &Path,
    store_id: [u8; 16],
) -> Result<(), BootstrapError> {
    let group = &options.group;
    let recorded = identity.id.0;
    if let Some(requested) = group.id.filter(|requested| *requested != recorded) {
        return Err(BootstrapError::IdMismatch {
            requested,
            recorded,
        });
    }
    if identity.store_id != store_id {
        let folder = data.display().to_string();
        return Err(BootstrapError::LogMismatch {
            folder,
            id: recorded,
        });
    }
    let peers = to_replica_map(&group.peers);
    let peers_match = if group.replaces_addresses {
        peers.keys().eq(identity.initial_members.keys())
    } else {
        peers == identity.initial_members
    };
    if !peers.is_empty() && !peers_match {
        let requested = format_peers(&peers);
        let recorded = if identity.initial_members.is_empty() {
            "none (this member joined later)".to_owned()
        } else {
            format_peers(&identity.initial_members)
        };
        return Err(BootstrapError::PeersMismatch {
            requested,
            recorded,
        });
    }
    Ok(())
}

/// Creates the identity of a coordinator on its first start.
async fn first_identity(
    options: &Options,
    connector: &Connector,
    listen_address: SocketAddr,
    store_id: [u8; 16],
) -> Result<Identity, BootstrapError> {
    if !options.group.join.is_empty() {
        return join(options, connector, store_id).await;
    }
    initial_identity(&options.group, listen_address, store_id)
}

/// Creates the identity of a member that founds a group, alone or with others.
pub(crate) fn initial_identity(
    group: &Group,
    listen_address: SocketAddr,
    store_id: [u8; 16],
) -> Result<Identity, BootstrapError> {
    if group.peers.is_empty() {
        let id = ReplicaId(group.id.unwrap_or(1));
        return Ok(Identity {
            cluster_id: store_id,
            id,
            store_id,
            initial_members: BTreeMap::from([(id, listen_address.to_string())]),
            address: None,
        });
    }
    let id = ReplicaId(group.id.ok_or(BootstrapError::MissingId)?);
    let initial_members = to_replica_map(&group.peers);
    if !initial_members.contains_key(&id) {
        let peers = format_peers(&initial_members);
        return Err(BootstrapError::NotInPeers { id: id.0, peers });
    }
    if let Some((id, address)) = initial_members
        .iter()
        .find(|(_, address)| is_wildcard_address(address))
    {
        let id = id.0;
        let address = address.clone();
        return Err(BootstrapError::WildcardAddress { id, address });
    }
    if !matches!(initial_members.len(), 1 | 3 | 5) {
        return Err(BootstrapError::InvalidMemberCount(initial_members.len()));
    }
    Ok(Identity {
        cluster_id: derive_cluster_id(&initial_members),
        id,
        store_id,
        initial_members,
        address: None,
    })
}

/// Derives the id with which the founding members find each other. A different member list gives a
/// different id. The first leader logs a random id for the cluster itself.
fn derive_cluster_id(initial_members: &BTreeMap<ReplicaId, String>) -> [u8; 16] {
    let hash = blake3::hash(format!("muster cluster {}", format_peers(initial_members)).as_bytes());
    let (first, _) = hash.as_bytes().split_at(16);
    first.try_into().expect("the slice has 16 bytes")
}

/// Creates the identity of a joining member by querying the group that it was added to.
async fn join(
    options: &Options,
    connector: &Connector,
    store_id: [u8; 16],
) -> Result<Identity, BootstrapError> {
    let group = &options.group;
    let join_error = |reason: String| BootstrapError::Join {
        join: group.join.join(","),
        reason,
    };
    let Some(id) = group.id else {
        return Err(join_error(
            "--id is missing; pass the id that `muster coordinator add` assigned to this member"
                .to_owned(),
        ));
    };
    let deadline = tokio::time::Instant::now() + JOIN_TIMEOUT;
    let mut reason = String::new();
    for address in group.join.iter().cycle() {
        match query_group(connector, address).await {
            Ok(reply) => {
                let cluster_id = <[u8; 16]>::try_from(&reply.group_id[..]);
                let cluster_id = cluster_id.or_else(|_| reply.cluster_id[..].try_into());
                let member = reply.members.iter().find(|member| member.id == id);
                if let (Some(member), Ok(cluster_id)) = (member, cluster_id) {
                    return Ok(Identity {
                        cluster_id,
                        id: ReplicaId(id),
                        store_id,
                        initial_members: BTreeMap::new(),
                        address: Some(member.address.clone()),
                    });
                }
                reason = format!(
                    "member {id} does not belong to the group at {address}; add it first: \
                     muster coordinator add {advertised} --id {id}",
                    advertised = match options.listen {
                        listen if listen.ip().is_unspecified() => format!("HOST:{}", listen.port()),
                        listen => listen.to_string(),
                    }
                );
            }
            Err(error) => reason = format!("{address}: {error}"),
        }
        if tokio::time::Instant::now() > deadline {
            break;
        }
        tokio::time::sleep(JOIN_RETRY_DELAY).await;
    }
    Err(join_error(reason))
}

pub(crate) async fn query_group(
    connector: &Connector,
    address: &str,
) -> Result<v1::GroupReply, String> {
    let endpoint = address::endpoint(address)?;
    let channel = connector
        .connect(&endpoint)
        .await
        .map_err(|error| muster_cluster::error_chain(&error))?;
    let reply = OperatorsClient::new(channel)
        .group(v1::GroupRequest {})
        .await;
    reply
        .map(tonic::Response::into_inner)
        .map_err(|status| status.message().to_owned())
}

fn to_replica_map(peers: &BTreeMap<u64, String>) -> BTreeMap<ReplicaId, String> {
    let peers = peers.iter();
    peers
        .map(|(id, address)| (ReplicaId(*id), address.clone()))
        .collect()
}

fn format_peers(peers: &BTreeMap<ReplicaId, String>) -> String {
    let peers = peers
        .iter()
        .map(|(id, address)| format!("{}={address}", id.0));
    peers.collect::<Vec<_>>().join(",")
}
