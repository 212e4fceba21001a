//! The RPCs of a secure cluster: tokens, revocation, CA rotation and the audit log.

use std::time::Duration;

use muster_cluster::access::{Actor, Role};
use muster_proto::v1;

use super::Client;
use crate::error::Error;

impl Client {
    /// Returns the caller's role and name, and whether the cluster is secure.
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIReply, Error> {
        let call = self.coordinators.call_access(|mut rpc| async move {
            Ok(rpc.who_am_i(v1::WhoAmIRequest {}).await?.into_inner())
        });
        call.await
    }

    /// Creates a join token. If a response is lost, an unused token may remain until it expires.
    pub async fn create_token(
        &self,
        request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenReply, Error> {
        let call = self.coordinators.call_access(|mut rpc| {
            let request = request.clone();
            async move { Ok(rpc.create_token(request).await?.into_inner()) }
        });
        call.await
    }

    /// Creates a single-use token for the worker with this name, as an autoscaler may.
    pub async fn create_worker_token(
        &self,
        name: &str,
        ttl: Duration,
    ) -> Result<v1::CreateTokenReply, Error> {
        let request = v1::CreateTokenRequest {
            actor: Some((&Actor::new(Role::Worker, name)).into()),
            ttl_ms: u64::try_from(ttl.as_millis()).ok(),
            uses: Some(1),
        };
        self.create_token(request).await
    }

    /// Returns the cluster's tokens, without their secrets, and its registered keys.
    pub async fn tokens(&self) -> Result<v1::AccessState, Error> {
        let call = self.coordinators.call_access(|mut rpc| {
            let request = self.read_request(v1::ListTokensRequest {});
            async move { Ok(rpc.list_tokens(request).await?.into_inner()) }
        });
        call.await
    }

    /// Revokes tokens and registered keys, and closes their connections.
    pub async fn revoke(&self, request: v1::RevokeRequest) -> Result<v1::RevokeReply, Error> {
        let call = self.coordinators.call_access(|mut rpc| {
            let request = request.clone();
            async move { Ok(rpc.revoke(request).await?.into_inner()) }
        });
        call.await
    }

    /// Replaces the cluster's CA. Workers and logins switch to the new one at their next renewal.
    pub async fn rotate_ca(&self) -> Result<v1::RotateCaReply, Error> {
        let call = self.coordinators.call_access(|mut rpc| async move {
            Ok(rpc.rotate_ca(v1::RotateCaRequest {}).await?.into_inner())
        });
        call.await
    }

    /// Returns the audit records whose sequence numbers are greater than `after`, oldest first.
    pub async fn audit(&self, after: u64) -> Result<Vec<v1::AuditRecord>, Error> {
        let mut records: Vec<v1::AuditRecord> = Vec::new();
        loop {
            let after = records.last().map_or(after, |last| last.seq);
            let call = self.coordinators.call_access(|mut rpc| {
                let request = self.read_request(v1::AuditRequest { after });
                async move { Ok(rpc.audit(request).await?.into_inner()) }
            });
            let reply = call.await?;
            let has_more = reply.more && !reply.records.is_empty();
            records.extend(reply.records);
            if !has_more {
                return Ok(records);
            }
        }
    }
}
