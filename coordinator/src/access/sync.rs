//! The task that keeps a member's keys and the replicated state in agreement. It registers the
//! first root, the member's key and the pre-shared tokens, and fetches a CA under each new root.

use std::time::{Duration, Instant};

use muster_cluster::access::{AccessCommand, Actor, Role};
use muster_cluster::command::Command;
use muster_proto::address;
use muster_proto::v1::access_client::AccessClient;
use muster_security::{Connector, Keyring};
use tonic::Status;

use super::founding::FoundingToken;
use super::gate::Gate;
use super::join::internal;
use super::rotation::register;
use crate::driver_handle::AccessView;

/// The interval between attempts while something is missing.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The time limit for a call to another member.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval between warnings about members that cannot be reached over TLS.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Runs until the future is dropped.
pub(crate) async fn run(gate: Gate, founding: FoundingToken) {
    let mut views = gate.driver.access.clone();
    let mut leaderships = gate.driver.leadership();
    let mut last_warning = None::<Instant>;
    let mut has_timed_out = false;
    loop {
        let view = views.borrow_and_update().clone();
        let leadership = leaderships.borrow_and_update().clone();
        let roots = view.access.roots();
        let lacks_root = roots
            .last()
            .is_some_and(|root| !gate.keyring.roots().contains(root));
        let is_registered = view.access.credential(&gate.keyring.key().id()).is_some();
        let result = if leadership.is_leader {
            register_cluster(&gate, &view, is_registered).await
        } else {
            Ok(())
        };
        // A member that has missed a rotation cannot hear from the leader, so it does not know that
        // it lacks a root.
        let has_no_leader = !leadership.is_leader && leadership.leader_address.is_none();
        let must_ask = lacks_root
            || (has_no_leader && has_timed_out)
            || (!is_registered && leadership.leader_address.is_some());
        let result = match result {
            Ok(()) if must_ask => ask_members(&gate, &view, leadership.leader_address).await,
            result => result,
        };
        let waiting = unregistered_members(&gate, &view);
        if is_registered && waiting.is_empty() {
            // Only the founder has the file.
            let _ = std::fs::remove_file(&founding.path);
        }
        let needs_copy = founding.path.exists() && gate.preshared.of(Role::Coordinator).is_none();
        let warning = match result {
            _ if !waiting.is_empty() && needs_copy => Some(format!(
                "members {waiting:?} have not joined the secure group yet: copy {} to them, and \
                 start them with --secure --token-file FILE",
                founding.path.display()
            )),
            Err(status)
                if muster_security::Mismatch::find(&status).is_some() && !gate.allows_plaintext =>
            {
                Some(format!(
                    "cannot reach another member: {}",
                    muster_cluster::error_chain(&status)
                ))
            }
            _ => None,
        };
        if let Some(warning) = warning
            && last_warning.is_none_or(|time| time.elapsed() > WARN_INTERVAL)
        {
            last_warning = Some(Instant::now());
            tracing::warn!("{warning}");
        }
        has_timed_out = tokio::select! {
            Ok(()) = views.changed() => false,
            Ok(()) = leaderships.changed() => false,
            () = tokio::time::sleep(RETRY_INTERVAL) => true,
        };
    }
}

fn unregistered_members(gate: &Gate, view: &AccessView) -> Vec<u64> {
    let ids = view.members.iter().map(|(id, _)| id.0);
    let is_registered = |id| {
        view.access
            .valid_credential(&Actor::coordinator(id))
            .is_some()
    };
    ids.filter(|id| *id != gate.keyring.member() && !is_registered(*id))
        .collect()
}

/// Records the leader's root and key, and the pre-shared tokens, if the state lacks them.
async fn register_cluster(
    gate: &Gate,
    view: &AccessView,
    is_registered: bool,
) -> Result<(), Status> {
    let actor = Actor::coordinator(gate.keyring.member());
    let root = gate.keyring.signing_root().map_err(internal)?;
    let roots = view.access.roots();
    // A single member that lost its keys has created a new CA, and nobody has the old one.
    if roots.is_empty() || (view.members.iter().count() == 1 && !roots.contains(&root)) {
        for command in [
            AccessCommand::AddRoot(root),
            AccessCommand::ActivateRoot(root),
        ] {
            let command = Command::Access(command);
            gate.driver
                .apply(None, Some(actor.clone()), command)
                .await?;
        }
    }
    if !is_registered {
        register(gate, gate.keyring.key().id(), actor).await?;
    }
    gate.preshared.register(gate, view).await
}

/// Synchronizes with the leader and, if that is not enough, with the other members.
async fn ask_members(gate: &Gate, view: &AccessView, leader: Option<String>) -> Result<(), Status> {
    let others = view.members.iter();
    let others = others.filter(|(id, _)| id.0 != gate.keyring.member());
    let others = others.map(|(_, member)| member.address.clone());
    let mut result = Ok(());
    for address in leader.iter().cloned().chain(others) {
        let fetched = fetch(&gate.keyring, &gate.connector(), &address).await;
        let newest = view.access.roots().last();
        let is_complete = newest.is_none_or(|root| gate.keyring.roots().contains(root));
        if fetched.is_ok() && leader.is_some() && is_complete {
            return Ok(());
        }
        result = result.and(fetched);
    }
    result
}

/// Fetches and stores the CAs that `keyring` lacks from the member at `address`.
pub(super) async fn fetch(
    keyring: &Keyring,
    connector: &Connector,
    address: &str,
) -> Result<(), Status> {
    let endpoint = address::failover_endpoint(address).map_err(Status::unavailable)?;
    let mut client = AccessClient::new(connector.connect_lazy(&endpoint));
    // The second request confirms to a rotating leader that the new CA is stored.
    for _ in 0..2 {
        let (request, key) = keyring.request().map_err(internal)?;
        let reply = tokio::time::timeout(CALL_TIMEOUT, client.sync_authority(request)).await;
        let reply = reply.map_err(|_| Status::unavailable(format!("{address} did not respond")))?;
        if !keyring
            .install(&key, reply?.into_inner())
            .map_err(internal)?
        {
            break;
        }
    }
    Ok(())
}
