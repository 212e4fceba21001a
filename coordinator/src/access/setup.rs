//! Prepares a member's keys before it starts: reads them, fetches them from another member with a
//! token, or creates the cluster's CA.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_cluster::access::Actor;
use muster_security::{Connector, DEFAULT_CERTIFICATE_LIFETIME, Error, JoinToken, Keyring, files};

use super::founding::FoundingToken;
use super::preshared::PresharedTokens;
use super::sync;
use crate::bootstrap::{initial_identity, query_group};
use crate::identity::Identity;
use crate::options::Options;

/// The total time that a member tries to join with its token, and the time per address.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The security options of a coordinator. A data directory that is secure stays secure, whatever
/// these options are.
#[derive(Clone, Debug)]
pub struct Security {
    /// Whether to secure a new or open data directory.
    pub is_requested: bool,
    /// Whether that is only because the member is new and on a network address. It then never
    /// creates a CA beside the members of an open group.
    pub is_default: bool,
    /// The token with which this member joins a secure group. Ignored once it has joined.
    pub token: Option<JoinToken>,
    /// Whether to also serve and call peers that do not use TLS, while a cluster is being secured.
    pub allows_plaintext: bool,
    /// The lifetime of the certificates that this member issues.
    pub certificate_lifetime: Duration,
    /// Further host names and addresses for this member's certificate.
    pub hosts: Vec<String>,
    /// Tokens that the cluster accepts from its first start. With them, a group forms by itself, and
    /// replaces a member that has lost its data. They require `is_requested`.
    pub preshared: PresharedTokens,
}

impl Default for Security {
    fn default() -> Self {
        Self {
            is_requested: false,
            is_default: false,
            token: None,
            allows_plaintext: false,
            certificate_lifetime: DEFAULT_CERTIFICATE_LIFETIME,
            hosts: Vec::new(),
            preshared: PresharedTokens::default(),
        }
    }
}

/// Returns the file that exists from the creation of a CA until its first admin has logged in.
#[must_use]
pub fn admin_marker(data: &Path) -> PathBuf {
    Keyring::folder_in(data).join("needs-admin")
}

/// Returns the address at which this machine reached the secure coordinator of a data directory
/// when it last started.
#[must_use]
pub fn last_listen_address(data: &Path) -> Option<String> {
    std::fs::read_to_string(address_file(data)).ok()
}

fn address_file(data: &Path) -> PathBuf {
    Keyring::folder_in(data).join("address")
}

/// Returns the address at which a process on the same machine reaches a listener.
#[must_use]
pub fn local_address(mut listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() {
        listen.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
    }
    listen
}

/// Returns this member's keys, or `None` if it is open.
pub(crate) async fn prepare(
    options: &Options,
    security: &Security,
    address: SocketAddr,
) -> Result<Option<Arc<Keyring>>, crate::Error> {
    let data = &options.data;
    let has_folder = Keyring::folder_in(data).exists();
    if !security.is_requested && !has_folder {
        return Ok(None);
    }
    let group = &options.group;
    let stored = Identity::read(data).map_err(crate::BootstrapError::from)?;
    let (id, founders) = match (stored, group.id) {
        (Some(identity), _) => (identity.id.0, identity.initial_members),
        (None, Some(id)) if !group.join.is_empty() => (id, Default::default()),
        (None, None) if !group.join.is_empty() => {
            let reason = "--join needs --id, with the id that `muster coordinator add` printed";
            return Err(Error::Invalid(reason.to_owned()).into());
        }
        (None, _) => {
            let identity = initial_identity(group, address, [0; 16])?;
            (identity.id.0, identity.initial_members)
        }
    };
    let founding = FoundingToken::in_data(data);
    let keyring = match Keyring::open(data)? {
        Some(keyring) if keyring.member() != id => {
            return Err(Error::BadFile {
                path: Keyring::folder_in(data),
                reason: format!(
                    "these keys belong to member {}, not to member {id}; check --id, or remove the \
                     folder and join with a token",
                    keyring.member()
                ),
            }
            .into());
        }
        Some(keyring) if keyring.is_complete() => keyring,
        _ => {
            let others = founders.iter().filter(|(other, _)| other.0 != id);
            let others =
                others.map(|(other, address)| group.peers.get(&other.0).unwrap_or(address));
            let others: Vec<String> = group.join.iter().chain(others).cloned().collect();
            let first = founders.keys().next().map(|first| first.0);
            match &security.token {
                Some(token) if !others.is_empty() => {
                    let enrolled = enroll(data, id, token, &others).await;
                    if !has_folder && matches!(enrolled, Err(Error::Refused(_))) {
                        // A mistyped token must not keep an open member from starting as before.
                        let _ = std::fs::remove_dir_all(Keyring::folder_in(data));
                    }
                    enrolled?
                }
                Some(_) if first != Some(id) => {
                    let reason = "--token needs --join, with the address of a secure member";
                    return Err(Error::Invalid(reason.to_owned()).into());
                }
                _ => found(data, id, first, others, security.is_default).await?,
            }
        }
    };
    files::write_private(&address_file(data), &local_address(address).to_string())?;
    if founding.is_expired() {
        founding.create(&keyring)?;
    }
    let advertised = founders.iter().find(|(member, _)| member.0 == id);
    let advertised = advertised.and_then(|(_, address)| address.rsplit_once(':'));
    let mut hosts = vec![
        "localhost".to_owned(),
        "127.0.0.1".to_owned(),
        address.ip().to_string(),
    ];
    hosts.extend(advertised.map(|(host, _)| host.trim_matches(['[', ']']).to_owned()));
    hosts.extend(security.hosts.iter().cloned());
    hosts.sort();
    hosts.dedup();
    let keyring = keyring.with_certificates(security.certificate_lifetime, hosts);
    let keyring = keyring.with_preshared(security.preshared.to_vec());
    Ok(Some(Arc::new(keyring)))
}

/// Creates the cluster's CA. Only the member with the lowest id may do so, and only if no other
/// member has one. `first` is the lowest id among the founders.
async fn found(
    data: &Path,
    id: u64,
    mut first: Option<u64>,
    mut others: Vec<String>,
    is_default: bool,
) -> Result<Keyring, Error> {
    // An open group that is running knows its current members, which may not be the founders.
    for address in others.clone() {
        let asking = tokio::time::timeout(
            ATTEMPT_TIMEOUT,
            query_group(&Connector::default(), &address),
        )
        .await;
        if let Ok(Ok(group)) = asking {
            if is_default {
                return Err(Error::Invalid(format!(
                    "the coordinator at {address} is open, so anyone who can reach it controls the \
                     cluster; secure the cluster first, or pass --insecure"
                )));
            }
            first = group.members.iter().map(|member| member.id).min();
            let members = group.members.into_iter().filter(|member| member.id != id);
            others = members.map(|member| member.address).collect();
            break;
        }
    }
    let mut may_found = first == Some(id);
    for address in &others {
        may_found = may_found && !muster_security::speaks_tls(address).await;
    }
    if !may_found {
        return Err(Error::Invalid(format!(
            "member {id} needs --token or --token-file, because only the member with the lowest id \
             creates the CA, and only once. Use the file security/founding-token in that member's \
             data directory, or a token from `muster token create --role coordinator`"
        )));
    }
    let keyring = Keyring::open_or_create(data, id)?;
    files::write_private(&admin_marker(data), "")?;
    keyring.found_cluster()?;
    FoundingToken::in_data(data).create(&keyring)?;
    tracing::info!(
        "created the cluster's CA in {}",
        Keyring::folder_in(data).display()
    );
    Ok(keyring)
}

/// Registers this member's key with a token, and fetches its CAs. Each address is tried on its own,
/// because only the founder knows the founding token.
async fn enroll(
    data: &Path,
    id: u64,
    token: &JoinToken,
    others: &[String],
) -> Result<Keyring, Error> {
    let keyring = Keyring::open_or_create(data, id)?;
    let actor = Actor::coordinator(id);
    let start = Instant::now();
    loop {
        let mut refusals = Vec::new();
        let mut failures = Vec::new();
        for address in others {
            let addresses = std::slice::from_ref(address);
            let key = keyring.key().clone();
            let joining = muster_security::join_with_key(
                addresses,
                token,
                Some(&actor),
                ATTEMPT_TIMEOUT,
                key,
            );
            match joining.await {
                Ok(login) => {
                    match sync::fetch(&keyring, &Connector::with_login(login), address).await {
                        Ok(()) => return Ok(keyring),
                        Err(status) => {
                            failures.push(format!(
                                "cannot fetch a CA from {address}: {}",
                                status.message()
                            ));
                            tokio::time::sleep(ATTEMPT_TIMEOUT).await;
                        }
                    }
                }
                Err(Error::Unreachable(reason)) => failures.push(reason),
                Err(error) => refusals.push(error.to_string()),
            }
        }
        if failures.is_empty() {
            return Err(Error::Refused(refusals.join("\n")));
        }
        if start.elapsed() > JOIN_TIMEOUT {
            return Err(Error::Unreachable([refusals, failures].concat().join("\n")));
        }
    }
}
