//! The `Access` gRPC service: tokens, certificates, revocation, CA rotation and the audit log.

use muster_cluster::access::{AccessCommand, Actor, Role, Token, check_name};
use muster_cluster::command::Command;
use muster_proto::v1::access_server::Access;
use muster_proto::{convert, v1};
use muster_security::JoinToken;
use tonic::{Request, Response, Status};

use super::founding::FoundingToken;
use super::gate::Gate;
use super::join::{self, internal};
use super::principal::Principal;
use super::rotation::Rotation;
use crate::clients::invalid_argument;
use crate::driver_handle::Consistency;
use crate::http2_guard::RefusalCounter;

/// The maximum number of audit records in one reply.
const AUDIT_PAGE_LEN: usize = 2_000;

/// The longest lifetime of a token that an autoscaler creates. A batch queue may delay a machine.
const MAX_AUTOSCALER_TTL_MS: u64 = 7 * 86_400_000;

/// The implementation of the `Access` service.
#[derive(Debug)]
pub(crate) struct AccessService {
    /// `None` on an open cluster.
    gate: Option<Gate>,
    founding: FoundingToken,
    rotation: Rotation,
    refusals: RefusalCounter,
}

impl AccessService {
    /// The maximum size of a request. Callers without an identity can reach this service.
    pub(crate) const MAX_REQUEST_BYTES: usize = 64 << 10;

    pub(crate) fn new(
        gate: Option<Gate>,
        founding: FoundingToken,
        refusals: RefusalCounter,
    ) -> Self {
        Self {
            gate,
            founding,
            rotation: Rotation::default(),
            refusals,
        }
    }

    fn gate(&self) -> Result<&Gate, Status> {
        self.gate.as_ref().ok_or_else(|| {
            Status::failed_precondition(
                "this cluster is open, so it has no tokens, logins or audit log; start its \
                 coordinators with --secure",
            )
        })
    }
}

#[tonic::async_trait]
impl Access for AccessService {
    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::CertificateReply>, Status> {
        let from = request.remote_addr();
        let reply = join::join(self.gate()?, &self.founding, request.into_inner()).await;
        reply.map(Response::new).inspect_err(|refusal| {
            if refusal.code() != tonic::Code::Unavailable {
                self.refusals.count(from, refusal.message());
            }
        })
    }

    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::CertificateReply>, Status> {
        join::renew(self.gate()?, &Principal::of(&request)?).map(Response::new)
    }

    async fn who_am_i(
        &self,
        request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIReply>, Status> {
        Ok(Response::new(v1::WhoAmIReply {
            actor: Principal::of(&request)?.identity().map(Into::into),
            is_secure: self
                .gate
                .as_ref()
                .is_some_and(|gate| !gate.allows_plaintext),
        }))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenReply>, Status> {
        let gate = self.gate()?;
        let creator = Principal::of(&request)?.actor();
        let request = request.into_inner();
        let actor = convert::actor(request.actor.clone()).map_err(invalid_argument)?;
        if !(actor.role.is_machine() && actor.name.is_empty()) {
            check_name(&actor.name).map_err(Status::invalid_argument)?;
        }
        if request.uses == Some(0) {
            return Err(Status::invalid_argument("a token needs at least one use"));
        }
        if creator
            .as_ref()
            .is_some_and(|it| it.role == Role::Autoscaler)
        {
            check_autoscaler_token(gate, &actor, &request).await?;
        }
        let secret = JoinToken::generate(gate.keyring.signing_root().map_err(internal)?);
        let secret = secret.map_err(internal)?;
        let now_ms = gate.driver.token_time_ms();
        let command = Command::Access(AccessCommand::CreateToken(Token {
            digest: secret.digest(),
            actor,
            created_ms: now_ms,
            expires_ms: request.ttl_ms.map(|ttl_ms| now_ms.saturating_add(ttl_ms)),
            uses_left: request.uses,
            revoked_ms: None,
        }));
        gate.driver.apply(None, creator, command).await?;
        Ok(Response::new(v1::CreateTokenReply {
            token: secret.expose(),
            id: secret.id(),
        }))
    }

    async fn list_tokens(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::AccessState>, Status> {
        let driver = &self.gate()?.driver;
        let access = driver.read(Consistency::of(&request), |coordinator, _| {
            coordinator.state().access.clone()
        });
        let access = access.await?;
        let view = driver.access_view();
        // A removed member's key is no longer accepted, although nobody has revoked it.
        let credentials = access.credentials().filter(|credential| {
            credential.actor.role != Role::Coordinator || view.has_member(&credential.actor)
        });
        Ok(Response::new(v1::AccessState {
            credentials: credentials.map(Into::into).collect(),
            ..access.as_ref().into()
        }))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeRequest>,
    ) -> Result<Response<v1::RevokeReply>, Status> {
        let driver = &self.gate()?.driver;
        let actor = Principal::of(&request)?.actor();
        let request = request.into_inner();
        let keeps_credentials = request.keep_credentials;
        let target = convert::revoke_target(request).map_err(invalid_argument)?;
        let access = driver.read_linearizable(|coordinator, _| coordinator.state().access.clone());
        let access = access.await?;
        let selected = access.select(&target, keeps_credentials);
        let (tokens, credentials) = selected.map_err(Status::failed_precondition)?;
        let view = driver.access_view();
        if let Some(member) = credentials
            .iter()
            .find(|credential| view.has_member(&credential.actor))
        {
            let id = &member.actor.name;
            return Err(Status::failed_precondition(format!(
                "this would revoke coordinator {id}; use `muster coordinator remove {id}` and then \
                 `muster coordinator rotate-ca`, or pass --keep-logins to revoke only a token"
            )));
        }
        let command = Command::Access(AccessCommand::Revoke {
            target,
            keeps_credentials,
        });
        driver.apply(None, actor, command).await?;
        Ok(Response::new(v1::RevokeReply {
            tokens: tokens.into_iter().map(Into::into).collect(),
            credentials: credentials.into_iter().map(Into::into).collect(),
        }))
    }

    async fn rotate_ca(
        &self,
        request: Request<v1::RotateCaRequest>,
    ) -> Result<Response<v1::RotateCaReply>, Status> {
        let actor = Principal::of(&request)?.actor();
        Ok(Response::new(
            self.rotation.rotate(self.gate()?, actor).await?,
        ))
    }

    async fn audit(
        &self,
        request: Request<v1::AuditRequest>,
    ) -> Result<Response<v1::AuditReply>, Status> {
        let driver = &self.gate()?.driver;
        let after = request.get_ref().after;
        let reply = driver.read(Consistency::of(&request), move |coordinator, _| {
            let mut records = coordinator.state().audit.after(after);
            let page = records.by_ref().take(AUDIT_PAGE_LEN);
            v1::AuditReply {
                records: page.map(Into::into).collect(),
                more: records.next().is_some(),
            }
        });
        Ok(Response::new(reply.await?))
    }

    async fn sync_authority(
        &self,
        request: Request<v1::SyncAuthorityRequest>,
    ) -> Result<Response<v1::SyncAuthorityReply>, Status> {
        let principal = Principal::of(&request)?;
        let reply = self
            .rotation
            .sync(self.gate()?, &principal, request.into_inner());
        Ok(Response::new(reply.await?))
    }
}

/// Checks that a token admits one named worker, and would not replace the key of an online one.
async fn check_autoscaler_token(
    gate: &Gate,
    actor: &Actor,
    request: &v1::CreateTokenRequest,
) -> Result<(), Status> {
    let is_allowed = actor.role == Role::Worker
        && !actor.name.is_empty()
        && request.uses == Some(1)
        && request.ttl_ms.is_some_and(|ms| ms <= MAX_AUTOSCALER_TTL_MS);
    if !is_allowed {
        return Err(Status::permission_denied(
            "an autoscaler may create only single-use tokens for a named worker that expire within \
             7 days; ask an admin for any other",
        ));
    }
    let online = gate
        .driver
        .read_linearizable(|it, _| it.view().online_workers());
    if online.await?.contains(&actor.name) {
        return Err(Status::failed_precondition(format!(
            "{actor} is online; stop it before you replace it, or choose another name"
        )));
    }
    Ok(())
}
