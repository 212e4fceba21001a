//! CA rotation. The leader adds a root, waits until the other members have a CA under it, and only
//! then activates it. A group therefore never depends on a root that only one member can sign with.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_cluster::access::{AccessCommand, Actor, Digest};
use muster_cluster::command::Command;
use muster_proto::v1;
use tokio::sync::watch;
use tonic::Status;

use super::gate::Gate;
use super::join::{check_other_member, internal};
use super::principal::Principal;

/// The time that the leader waits for all members. It is shorter than a client's timeout for one
/// attempt, so that the client does not start a second rotation.
const WAIT_FOR_MEMBERS: Duration = Duration::from_millis(1500);

/// The roots that each other member has reported to hold.
#[derive(Debug, Default)]
pub(super) struct Rotation(watch::Sender<BTreeMap<u64, Vec<Vec<u8>>>>);

impl Rotation {
    pub(super) async fn rotate(
        &self,
        gate: &Gate,
        actor: Option<Actor>,
    ) -> Result<v1::RotateCaReply, Status> {
        let driver = &gate.driver;
        let voters =
            driver.read_linearizable(|coordinator, _| coordinator.status().membership.voters);
        let voters = voters.await?;
        let root = gate.keyring.add_root().map_err(internal)?;
        let apply = |command| driver.apply(None, actor.clone(), Command::Access(command));
        apply(AccessCommand::AddRoot(root)).await?;
        let missing = |holders: &BTreeMap<u64, Vec<Vec<u8>>>, root: &Digest| -> Vec<u64> {
            let has_root = |id| {
                holders
                    .get(&id)
                    .is_some_and(|roots| roots.contains(&root.to_vec()))
            };
            let ids = voters.iter().map(|id| id.0);
            ids.filter(|id| *id != gate.keyring.member() && !has_root(*id))
                .collect()
        };
        let mut holders = self.0.subscribe();
        let complete = holders.wait_for(|holders| missing(holders, &root).is_empty());
        // A timeout is not an error: a majority is enough.
        let _ = tokio::time::timeout(WAIT_FOR_MEMBERS, complete).await;
        let missing = missing(&self.0.borrow(), &root);
        if 2 * missing.len() >= voters.len() {
            return Err(Status::failed_precondition(format!(
                "members {missing:?} did not fetch the new CA in time, so the old CA stays active; \
                 check `muster coordinator status`, and try again"
            )));
        }
        apply(AccessCommand::ActivateRoot(root)).await?;
        let root = root.to_vec();
        Ok(v1::RotateCaReply { root, missing })
    }

    /// Gives another member the CAs that it lacks. The leader also registers the member's key.
    pub(super) async fn sync(
        &self,
        gate: &Gate,
        principal: &Principal,
        request: v1::SyncAuthorityRequest,
    ) -> Result<v1::SyncAuthorityReply, Status> {
        let Principal::Identified(actor, Some(peer)) = principal else {
            return Err(Status::failed_precondition(
                "this call requires a certificate",
            ));
        };
        let view = gate.driver.access_view();
        let id = check_other_member(gate, &view, actor)?;
        let is_leader = gate.driver.leadership().borrow().is_leader;
        if is_leader && view.access.credential(&peer.key).is_none() {
            register(gate, peer.key, actor.clone()).await?;
        }
        let reply = gate.keyring.grant(&request, view.access.roots());
        self.0
            .send_modify(|holders| drop(holders.insert(id, request.roots)));
        reply.map_err(|error| Status::failed_precondition(error.to_string()))
    }
}

/// Registers the key of a founding member.
pub(super) async fn register(gate: &Gate, key: Digest, actor: Actor) -> Result<(), Status> {
    let joiner = Some(actor.clone());
    let command = Command::Access(AccessCommand::RegisterCoordinator { key, actor });
    gate.driver.apply(None, joiner, command).await.map(drop)
}
