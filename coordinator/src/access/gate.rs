//! Identifies the caller of every RPC, checks its role, and closes its connection if its credential
//! is revoked.
//!
//! The replicated list of credentials decides who a key belongs to. A certificate alone admits only
//! a coordinator whose key is not registered yet, because a new group has no list.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use muster_cluster::access::{Access, Actor, Digest, NEW_TOKEN_HINT, Role};
use muster_coordinator_core::consensus::ReplicaId;
use muster_coordinator_core::coordinator::AdmissionError;
use muster_security::{Connector, JoinToken, Keyring, PeerCertificate, status};
use tonic::codegen::{Service, http};
use tonic::{Code, Request, Status};

use super::preshared::PresharedTokens;
use super::principal::Principal;
use super::rules::{Rule, is_needed_to_register, rule};
use crate::driver_handle::{AccessView, Handle};
use crate::http2_guard::{self, Channel, RefusalCounter, Session};
use crate::peers::refusal_status;

/// The interval at which the connections of users and of other members are checked again.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The access control of a secure coordinator.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    pub(crate) keyring: Arc<Keyring>,
    pub(crate) driver: Handle,
    pub(crate) allows_plaintext: bool,
    pub(crate) preshared: Arc<PresharedTokens>,
}

/// The evidence of a caller's identity.
#[derive(Clone)]
enum Proof {
    Certificate(Arc<PeerCertificate>),
    /// The hash of a token's secret.
    Token(Digest),
}

/// Admits or refuses a request, and attaches its [`Principal`]. `gate` is `None` on an open
/// cluster.
pub(crate) fn intercept(
    gate: Option<&Gate>,
    refusals: &RefusalCounter,
    request: Request<()>,
) -> Result<Request<()>, Status> {
    let mut request = http2_guard::reject_refused_calls(request)?;
    let principal = match gate {
        None => Principal::Open,
        Some(gate) => gate.authorize(&request).inspect_err(|refusal| {
            // Redirects and renewals are routine.
            if refusal.code() != Code::Unavailable && !status::is_stale(refusal) {
                refusals.count(request.remote_addr(), refusal.message());
            }
        })?,
    };
    request.extensions_mut().insert(principal);
    Ok(request)
}

impl Gate {
    /// Returns a connector for calls to other members.
    pub(crate) fn connector(&self) -> Connector {
        Connector::with_keyring(Arc::clone(&self.keyring))
    }

    fn authorize(&self, request: &Request<()>) -> Result<Principal, Status> {
        let extensions = request.extensions();
        let known = extensions
            .get::<Arc<Session>>()
            .zip(extensions.get::<http::Uri>());
        let (session, uri) = known.ok_or_else(|| Status::internal("the connection is unknown"))?;
        let path = uri.path();
        let rule = rule(path).ok_or_else(|| Status::unimplemented("no such method"))?;
        let login_required = || status::login_required(&self.keyring.roots());
        let certificate = match (&session.channel, rule) {
            (_, Rule::Public) | (Channel::Tls(_), Rule::Tls) => return Ok(Principal::Anonymous),
            (Channel::Tls(certificate), _) => certificate.clone(),
            (Channel::Plaintext, _)
                if self.allows_plaintext && !path.starts_with("/muster.v1.Access/") =>
            {
                session.admit();
                return Ok(Principal::Plaintext);
            }
            (Channel::Plaintext, _) => return Err(login_required()),
        };
        let token = bearer(request)?;
        // A connection has one identity, which is then watched for revocation.
        if *session.token.get_or_init(|| token) != token {
            let message = "this connection has used another identity; open one for each token";
            return Err(Status::unauthenticated(message));
        }
        let (proof, certificate) = match (token, certificate) {
            (Some(token), _) => (Proof::Token(token), None),
            (None, Some(peer)) => (Proof::Certificate(Arc::clone(&peer)), Some(peer)),
            (None, None) => return Err(login_required()),
        };
        let view = self.driver.access_view();
        let actor = self.identify(&proof, &view)?;
        let is_stale = |peer: &Arc<PeerCertificate>| {
            actor.role != Role::Coordinator
                && (peer.is_expired || !self.is_trusted(&peer.root, &view.access))
        };
        if let Rule::Roles(roles) = rule {
            if certificate.as_ref().is_some_and(is_stale) {
                return Err(status::stale());
            }
            if !roles.contains(&actor.role) {
                return Err(wrong_role(&actor, path, roles));
            }
        }
        // A removed member can still sign certificates until the next rotation. An unregistered key
        // therefore gets only the calls that a new member needs in order to register.
        if let Some(peer) = &certificate
            && peer.key != self.keyring.key().id()
            && !is_needed_to_register(path)
            && view.access.credential(&peer.key).is_none()
        {
            return Err(self.unknown(&format!("the key of {actor} is not registered")));
        }
        if session.admit() {
            crate::task::spawn(self.clone().close_when_revoked(proof, Arc::clone(session)));
        }
        Ok(Principal::Identified(actor, certificate))
    }

    fn identify(&self, proof: &Proof, view: &AccessView) -> Result<Actor, Status> {
        let peer = match proof {
            Proof::Certificate(peer) => peer,
            Proof::Token(digest) => {
                let token = view.access.known_token(digest);
                let token = token.map_err(|reason| self.unknown(&reason))?;
                let now_ms = self.driver.token_time_ms();
                token.check(now_ms).map_err(Status::unauthenticated)?;
                let age = view.login_lifetime.check_token(token, now_ms);
                age.map_err(Status::unauthenticated)?;
                if token.actor.role.is_machine() {
                    let message =
                        format!("a {}'s token can only be used to join", token.actor.role);
                    return Err(Status::unauthenticated(message));
                }
                return Ok(token.actor.clone());
            }
        };
        if peer.key == self.keyring.key().id() {
            return Ok(Actor::coordinator(self.keyring.member()));
        }
        let actor = match view.access.credential(&peer.key) {
            Some(credential) if credential.revoked_ms.is_none() => {
                let now_ms = self.driver.token_time_ms();
                let age = view.login_lifetime.check_login(credential, now_ms);
                age.map_err(|message| status::revoked(&message))?;
                &credential.actor
            }
            Some(credential) => {
                let message = format!(
                    "the login of {} was revoked; {NEW_TOKEN_HINT}",
                    credential.actor
                );
                return Err(status::revoked(&message));
            }
            None if peer.actor.role == Role::Coordinator
                && self.is_trusted(&peer.root, &view.access)
                && view.access.valid_credential(&peer.actor).is_none() =>
            {
                &peer.actor
            }
            None => {
                let actor = &peer.actor;
                let reason =
                    format!("this cluster does not know the key of {actor}; {NEW_TOKEN_HINT}");
                return Err(self.unknown(&reason));
            }
        };
        if actor.role == Role::Coordinator {
            let id = actor.name.parse().unwrap_or_default();
            // A higher id may belong to a member whose addition has not arrived here yet.
            let is_removed =
                view.members.get(ReplicaId(id)).is_none() && id <= view.members.highest_id();
            if is_removed || *actor != Actor::coordinator(id) {
                return Err(refusal_status(id, &AdmissionError::NotAMember(id)));
            }
        }
        Ok(actor.clone())
    }

    /// Returns the refusal of an unknown token or key. A follower may only be lagging, so it
    /// redirects to the leader.
    pub(super) fn unknown(&self, reason: &str) -> Status {
        let redirect = self.driver.leadership().borrow().require_leader().err();
        redirect.unwrap_or_else(|| Status::unauthenticated(reason))
    }

    /// Whether a root is the active one, or the next one of a rotation in progress.
    fn is_trusted(&self, root: &Digest, access: &Access) -> bool {
        !access.retired_roots().contains(root)
            && (access.roots().contains(root) || self.keyring.is_current(root))
    }

    async fn close_when_revoked(self, proof: Proof, session: Arc<Session>) {
        let mut revoked = self.driver.revoked.subscribe();
        // Tokens and logins expire and members are removed without a revocation.
        let is_polled = match &proof {
            Proof::Certificate(peer) => peer.actor.role != Role::Worker,
            Proof::Token(_) => true,
        };
        loop {
            let view = self.driver.access_view();
            if let Err(refusal) = self.identify(&proof, &view)
                && refusal.code() != Code::Unavailable
            {
                tracing::info!("closing a connection: {}", refusal.message());
                return session.closed.cancel();
            }
            tokio::select! {
                () = session.closed.cancelled() => return,
                Ok(()) = revoked.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL), if is_polled => {}
            }
        }
    }
}

/// Returns the hash of the token in a request's `authorization` header, if it has one.
fn bearer(request: &Request<()>) -> Result<Option<Digest>, Status> {
    let Some(value) = request.metadata().get("authorization") else {
        return Ok(None);
    };
    let value = value.to_str().unwrap_or_default();
    let token = value.strip_prefix("Bearer ").unwrap_or(value).parse();
    let token: JoinToken = token.map_err(Status::unauthenticated)?;
    Ok(Some(token.digest()))
}

fn wrong_role(actor: &Actor, path: &str, roles: &[Role]) -> Status {
    let method = path.rsplit('/').next().unwrap_or(path);
    let has_user_role = roles.iter().any(|role| !role.is_machine());
    let roles = roles
        .iter()
        .filter(|role| role.is_machine() != has_user_role);
    let roles: Vec<&str> = roles.map(|role| role.as_str()).collect();
    Status::permission_denied(format!(
        "{actor} is not allowed to call {method}, which requires the role {}",
        roles.join(" or ")
    ))
}

/// Copies a request's URI into its extensions, because an interceptor does not see it otherwise.
#[derive(Clone, Debug)]
pub(crate) struct WithPath<S>(pub(crate) S);

impl<S: Service<http::Request<B>>, B> Service<http::Request<B>> for WithPath<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<B>) -> S::Future {
        let uri = request.uri().clone();
        request.extensions_mut().insert(uri);
        self.0.call(request)
    }
}
