//! Exchanges a token for a login.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use muster_cluster::access::Actor;
use muster_proto::leader::{ATTEMPT_TIMEOUT, LeaderResolver, Retry};
use muster_proto::v1;
use muster_proto::v1::access_client::AccessClient;
use tonic::{Code, Status};

use crate::connector::Connector;
use crate::error::{Error, Mismatch};
use crate::key::Key;
use crate::login::Login;
use crate::token::JoinToken;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The interval between warnings that no coordinator responds.
const WARN_INTERVAL: Duration = Duration::from_secs(15);

/// Registers a new key with the coordinators at `addresses`, and returns its login, which is not
/// stored yet. A worker or coordinator passes its identity in `machine`; a user's is in the token.
/// The token is sent only to a server under the token's root.
///
/// # Errors
/// Returns an error if the token is refused, or if no coordinator responds within `timeout`.
pub async fn join(
    addresses: &[String],
    token: &JoinToken,
    machine: Option<&Actor>,
    timeout: Duration,
) -> Result<Login, Error> {
    join_with_key(addresses, token, machine, timeout, Key::generate()?).await
}

/// Like [`join`], but registers the given key. Repeating this with the same key is harmless.
///
/// # Errors
/// Returns an error in the same cases as [`join`].
pub async fn join_with_key(
    addresses: &[String],
    token: &JoinToken,
    machine: Option<&Actor>,
    timeout: Duration,
    key: Key,
) -> Result<Login, Error> {
    let mut resolver = LeaderResolver::new(addresses.to_vec()).map_err(Error::Refused)?;
    let request = v1::JoinRequest {
        token: token.expose(),
        public_key: key.public().to_vec(),
        machine: machine.map(Into::into),
    };
    let start = Instant::now();
    let mut last_warning = Instant::now();
    let mut mismatched = BTreeSet::new();
    loop {
        let address = resolver.current().to_owned();
        let status = match attempt(&resolver, token, request.clone()).await {
            Ok(reply) => {
                let coordinators = [addresses.to_vec(), reply.coordinators].concat();
                return Login::new(key, token.id(), reply.chain, coordinators);
            }
            Err(status) => status,
        };
        let causes = std::iter::successors(std::error::Error::source(&status), |e| e.source());
        let cause = causes.last();
        let reason = cause.map_or_else(|| status.message().to_owned(), ToString::to_string);
        let is_final = if Mismatch::find(&status).is_some() {
            mismatched.insert(address.clone());
            addresses.iter().all(|address| mismatched.contains(address))
        } else {
            matches!(
                status.code(),
                Code::InvalidArgument
                    | Code::FailedPrecondition
                    | Code::PermissionDenied
                    | Code::Unauthenticated
                    | Code::Unimplemented
            )
        };
        let message = format!("cannot join the coordinator at {address}: {reason}");
        if is_final {
            return Err(Error::Refused(message));
        }
        if start.elapsed() >= timeout {
            return Err(Error::Unreachable(message));
        }
        if last_warning.elapsed() > WARN_INTERVAL {
            last_warning = Instant::now();
            tracing::warn!("{message}; retrying");
        }
        if resolver.record_error(&status) == Retry::AfterDelay {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn attempt(
    resolver: &LeaderResolver,
    token: &JoinToken,
    request: v1::JoinRequest,
) -> Result<v1::CertificateReply, Status> {
    let endpoint = resolver.endpoint().map_err(Status::unavailable)?;
    let root = crate::trusted_root(resolver.current(), token).await?;
    let channel = Connector::anonymous(root).connect_lazy(&endpoint);
    let mut client = AccessClient::new(channel);
    let reply = tokio::time::timeout(2 * ATTEMPT_TIMEOUT, client.join(request)).await;
    let reply = reply.map_err(|_| Status::unavailable("it did not respond"))?;
    Ok(reply?.into_inner())
}
