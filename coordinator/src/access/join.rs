//! The RPCs that issue certificates: `Join` for a new key, and `Renew` for a registered one.

use muster_cluster::access::{AccessCommand, Actor, Digest, Role, check_name};
use muster_cluster::command::Command;
use muster_coordinator_core::members::is_wildcard_address;
use muster_proto::{convert, v1};
use muster_security::{JoinToken, Key};
use tonic::Status;

use super::founding::FoundingToken;
use super::gate::Gate;
use super::principal::Principal;
use crate::driver_handle::AccessView;
use crate::system::millis;

pub(super) async fn join(
    gate: &Gate,
    founding: &FoundingToken,
    request: v1::JoinRequest,
) -> Result<v1::CertificateReply, Status> {
    let token: JoinToken = request.token.parse().map_err(Status::invalid_argument)?;
    let key = Key::id_of(&request.public_key);
    let key = key.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let machine = request.machine.map(Some).map(convert::actor).transpose();
    let machine = machine.map_err(|error| Status::invalid_argument(error.to_string()))?;
    if let Some(machine) = &machine {
        check_name(&machine.name).map_err(Status::invalid_argument)?;
    }
    let view = gate.driver.access_view();
    // A pre-shared token serves as the founding token until it is registered.
    let is_registered = view.access.token(&token.digest()).is_some();
    if !is_registered && founding.is(&token) {
        let actor = admit_founder(gate, founding, &view, machine, key)?;
        return certificate(gate, &request.public_key, &actor);
    }
    gate.driver.leadership().borrow().require_leader()?;
    if !is_registered && gate.preshared.contains(&token) {
        return Err(Status::unavailable("the token is not registered yet"));
    }
    let token = token.digest();
    let granted = view.access.known_token(&token);
    let granted = granted.map_err(Status::unauthenticated)?;
    let actor = match (machine, granted.actor.role) {
        (Some(machine), _) => machine,
        (None, role @ (Role::Worker | Role::Coordinator)) => {
            return Err(Status::permission_denied(format!(
                "this is a {role}'s token: pass it to `muster {role} --token`; a user needs one \
                 with the role viewer, submitter or admin"
            )));
        }
        (None, _) => granted.actor.clone(),
    };
    // Check first, so that a caller without a valid token cannot write to the log.
    let now_ms = gate.driver.token_time_ms();
    let age = view.login_lifetime.check_token(granted, now_ms);
    age.map_err(Status::unauthenticated)?;
    let is_new = view.access.check_join(&token, &key, &actor, now_ms);
    let is_new = is_new.map_err(Status::unauthenticated)?;
    if actor.role == Role::Coordinator {
        check_other_member(gate, &view, &actor)?;
    }
    // Sign first, so that the token is not spent if that fails.
    let reply = certificate(gate, &request.public_key, &actor)?;
    if is_new {
        let joiner = Some(actor.clone());
        let command = Command::Access(AccessCommand::Join { token, key, actor });
        gate.driver.apply(None, joiner, command).await?;
    }
    Ok(reply)
}

pub(super) fn renew(gate: &Gate, principal: &Principal) -> Result<v1::CertificateReply, Status> {
    let Principal::Identified(actor, Some(peer)) = principal else {
        let message = "only a caller with a certificate can renew it";
        return Err(Status::failed_precondition(message));
    };
    certificate(gate, &peer.public_key, actor)
}

fn admit_founder(
    gate: &Gate,
    founding: &FoundingToken,
    view: &AccessView,
    machine: Option<Actor>,
    key: Digest,
) -> Result<Actor, Status> {
    let actor = machine.filter(|machine| machine.role == Role::Coordinator);
    let actor = actor.ok_or_else(|| {
        Status::permission_denied(
            "the founding token admits only coordinators; create another with `muster token create`",
        )
    })?;
    if founding.is_expired() {
        return Err(Status::unauthenticated(
            "the founding token has expired; restart the member that created it to get a new one",
        ));
    }
    check_other_member(gate, view, &actor)?;
    let registered = view.access.valid_credential(&actor);
    if registered.is_some_and(|other| other.key != key) || !founding.claim(&actor.name, key) {
        return Err(Status::permission_denied(format!(
            "{actor} has already joined with the founding token; check --id"
        )));
    }
    Ok(actor)
}

/// Checks that `actor` is a member of the group other than this one.
pub(super) fn check_other_member(
    gate: &Gate,
    view: &AccessView,
    actor: &Actor,
) -> Result<u64, Status> {
    let id = actor.name.parse().unwrap_or_default();
    if view.has_member(actor) && id != gate.keyring.member() {
        return Ok(id);
    }
    Err(Status::failed_precondition(format!(
        "{actor} is not another member of this group; check --id, or add it first with `muster \
         coordinator add`"
    )))
}

/// Issues a certificate under the active root.
fn certificate(
    gate: &Gate,
    public_key: &[u8],
    actor: &Actor,
) -> Result<v1::CertificateReply, Status> {
    let view = gate.driver.access_view();
    let root = gate.keyring.signing_root().map_err(internal)?;
    if view.access.retired_roots().contains(&root) {
        return Err(Status::unavailable(
            "this coordinator does not have the new CA yet",
        ));
    }
    let addresses = view.members.iter().map(|(_, member)| &member.address);
    let addresses = addresses.filter(|address| !is_wildcard_address(address));
    Ok(v1::CertificateReply {
        chain: gate.keyring.issue(public_key, actor).map_err(internal)?,
        lifetime_ms: millis(gate.keyring.lifetime()),
        coordinators: addresses.cloned().collect(),
    })
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(super) fn internal(error: muster_security::Error) -> Status {
    Status::internal(error.to_string())
}
