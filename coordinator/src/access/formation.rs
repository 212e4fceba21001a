//! Forms and repairs a group without an operator, using pre-shared tokens. A member with an empty
//! data directory does one of three things:
//!
//! - It creates the CA, if it has the lowest id and all other members confirm that they are empty
//!   too. A member that does not respond may have a CA, so silence is never taken as consent.
//! - It joins under its configured id, if the group has not seen that id yet.
//! - It replaces the member at its address, under a new id. An id stands for the votes on one disk,
//!   so it cannot be used again.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use muster_cluster::access::{Actor, Role};
use muster_proto::v1::change_group_request::Change;
use muster_proto::v1::operators_client::OperatorsClient;
use muster_proto::{address, v1};
use muster_security::{Connector, Error, JoinToken, Keyring};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tonic::Status;

use super::founding::FoundingToken;
use super::preshared::PresharedTokens;
use super::sync;
use crate::bootstrap::initial_identity;
use crate::identity::Identity;
use crate::options::{Group, Options};

/// The exchange that shows that a member is running, and has neither a CA nor a log.
const QUESTION: [u8; 24] = *b"MUSTER: ARE YOU EMPTY?\r\n";
const ANSWER: [u8; 7] = *b"EMPTY\r\n";

/// The time limit for that exchange, and the duration of one attempt to join.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for replacing a member through one address.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_millis(200);
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Obtains the keys of a member with an empty data directory, waiting for the other members if
/// necessary. If the member has replaced another, now or earlier, changes `options.group` to its new
/// id. Does nothing without pre-shared tokens, or with `--join`.
pub(crate) async fn form(
    options: &mut Options,
    tokens: &PresharedTokens,
    listener: &TcpListener,
    listen_address: SocketAddr,
) -> Result<(), crate::Error> {
    let data = &options.data;
    let group = &options.group;
    let Some(admin) = tokens.of(Role::Admin).filter(|_| group.join.is_empty()) else {
        return Ok(());
    };
    let others = group.peers.iter().filter(|(id, _)| Some(**id) != group.id);
    let others: Vec<String> = others.map(|(_, address)| address.clone()).collect();
    let member = match Identity::read(data).map_err(crate::BootstrapError::from)? {
        Some(identity) if identity.initial_members.is_empty() => identity.id.0,
        Some(_) => return Ok(()),
        None => {
            let configured = initial_identity(group, listen_address, [0; 16])?;
            let keyring = Keyring::open_or_create(data, configured.id.0)?;
            if keyring.is_complete() {
                keyring.member()
            } else if others.is_empty() {
                return Ok(keyring.found_cluster()?);
            } else {
                let missing = "--preshared-tokens: a group also needs the file `coordinator`";
                let token = tokens.of(Role::Coordinator);
                let newcomer = Newcomer {
                    data,
                    address: &configured.initial_members[&configured.id],
                    listen_address,
                    others: others.clone(),
                    token: token.ok_or_else(|| Error::Invalid(missing.to_owned()))?,
                    admin,
                };
                let may_found = group.peers.keys().next() == Some(&keyring.member());
                tokio::select! {
                    member = newcomer.enroll(keyring, may_found) => member?,
                    never = answer_questions(listener) => match never {},
                }
            }
        }
    };
    if !others.is_empty() && group.id != Some(member) {
        options.group = Group {
            id: Some(member),
            join: others,
            ..Group::default()
        };
    }
    Ok(())
}

/// A member of a group that has no keys yet.
struct Newcomer<'a> {
    data: &'a Path,
    /// The address at which the other members reach this one.
    address: &'a str,
    listen_address: SocketAddr,
    others: Vec<String>,
    token: &'a JoinToken,
    admin: &'a JoinToken,
}

impl Newcomer<'_> {
    /// Completes this member's keys, and returns its id.
    async fn enroll(mut self, mut keyring: Keyring, may_found: bool) -> Result<u64, Error> {
        let mut has_replaced = false;
        let mut last_warning = None::<Instant>;
        loop {
            if may_found && !has_replaced && self.are_others_empty().await {
                FoundingToken::in_data(self.data).set(self.token)?;
                keyring.found_cluster()?;
                tracing::info!("created the cluster's CA");
                return Ok(keyring.member());
            }
            let reason = match self.join(&keyring).await {
                Ok(()) => return Ok(keyring.member()),
                Err(Error::Unreachable(reason)) => reason,
                Err(Error::Refused(reason)) if !has_replaced => match self.replace().await {
                    Ok(id) => {
                        let folder = Keyring::folder_in(self.data);
                        std::fs::remove_dir_all(&folder).map_err(|error| Error::Io {
                            path: folder.clone(),
                            error,
                        })?;
                        keyring = Keyring::open_or_create(self.data, id)?;
                        has_replaced = true;
                        continue;
                    }
                    Err(failure) => format!("{reason}; cannot replace that member: {failure}"),
                },
                Err(error) => return Err(error),
            };
            if last_warning.is_none_or(|time| time.elapsed() > WARN_INTERVAL) {
                last_warning = Some(Instant::now());
                tracing::warn!(
                    "this member's data directory is empty, so it waits until all members have \
                     started, or until the others have a leader; {reason}"
                );
            }
            // An address that does not respond can use up a whole attempt.
            self.others.rotate_left(1);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn are_others_empty(&self) -> bool {
        for address in &self.others {
            if !is_empty(address).await {
                return false;
            }
        }
        true
    }

    /// Registers the member's key, and fetches its CAs.
    async fn join(&self, keyring: &Keyring) -> Result<(), Error> {
        let actor = Actor::coordinator(keyring.member());
        let key = keyring.key().clone();
        let others = &self.others;
        let actor = Some(&actor);
        let login = muster_security::join_with_key(others, self.token, actor, ATTEMPT_TIMEOUT, key);
        let connector = Connector::with_login(login.await?);
        let mut failures = Vec::new();
        for address in others {
            match sync::fetch(keyring, &connector, address).await {
                Ok(()) => return Ok(()),
                Err(status) => failures.push(describe(address, &status)),
            }
        }
        let reason = format!("cannot fetch a CA from {}", failures.join("; "));
        Err(Error::Unreachable(reason))
    }

    /// Makes the leader replace the member at this one's address, and returns the new id.
    async fn replace(&self) -> Result<u64, String> {
        // With a wrong --id, the address belongs to a member that still has its data.
        if !is_empty(self.address).await {
            let address = self.address;
            return Err(format!(
                "{address} does not lead here; check --id and --peers"
            ));
        }
        let mut failures = Vec::new();
        for address in &self.others {
            match timeout(REPLACE_TIMEOUT, self.replace_through(address)).await {
                Ok(Ok(id)) => return Ok(id),
                Ok(Err(status)) => failures.push(describe(address, &status)),
                Err(_) => failures.push(format!("{address} did not respond")),
            }
        }
        Err(failures.join("; "))
    }

    async fn replace_through(&self, leader: &str) -> Result<u64, Status> {
        let endpoint = address::failover_endpoint(leader).map_err(Status::unavailable)?;
        let root = muster_security::trusted_root(leader, self.admin).await?;
        let connector = Connector::anonymous(root).acting_as(self.admin);
        let mut client = OperatorsClient::new(connector.connect_lazy(&endpoint));
        let group = client.group(v1::GroupRequest {}).await?.into_inner();
        if group.leader != group.id {
            return Err(Status::unavailable("it is not the leader"));
        }
        let id = group.newest_member + 1;
        let address = self.address.to_owned();
        // An earlier replacement may have announced its listen address instead of its host name.
        let own = [address.clone(), self.listen_address.to_string()];
        let lost = group
            .members
            .iter()
            .find(|lost| own.contains(&lost.address));
        let removal = lost.map(|lost| Change::Remove(lost.id));
        let addition = Change::Add(v1::AddMember { id, address });
        for change in [removal, Some(addition)] {
            if change.is_some() {
                client
                    .change_group(v1::ChangeGroupRequest { change })
                    .await?;
            }
        }
        tracing::warn!("the member at this address has lost its data; replacing it as member {id}");
        Ok(id)
    }
}

fn describe(address: &str, status: &Status) -> String {
    format!("{address}: {}", status.message())
}

/// Whether the member at `address` confirms that it is empty.
async fn is_empty(address: &str) -> bool {
    let ask = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(&QUESTION).await?;
        let mut answer = [0; ANSWER.len()];
        stream.read_exact(&mut answer).await?;
        std::io::Result::Ok(answer == ANSWER)
    };
    matches!(timeout(ATTEMPT_TIMEOUT, ask).await, Ok(Ok(true)))
}

/// Confirms to other members that this one is empty, and closes all other connections.
async fn answer_questions(listener: &TcpListener) -> std::convert::Infallible {
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        crate::task::spawn(timeout(ATTEMPT_TIMEOUT, async move {
            let mut question = [0; QUESTION.len()];
            if stream.read_exact(&mut question).await.is_ok() && question == QUESTION {
                // The other member asks again if the answer is lost.
                let _ = stream.write_all(&ANSWER).await;
            }
        }));
    }
}
