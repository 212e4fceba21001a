//! The tokens and cookies of the callers of a secure coordinator's dashboard.
//!
//! The coordinator verifies the token of every request, so a revoked token never reaches cached
//! data. A cookie is a random value, not the token: browsers send cookies to every port of a host,
//! and a token would also let its holder run `muster login`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, StatusCode, header};
use muster_client::v1::Actor;
use muster_client::{Client, Connector, Options};
use muster_security::{Digest, JoinToken};
use tokio::sync::Semaphore;

use crate::error::{ApiError, bad_request};
use crate::overview::Overview;
use crate::timeline::Timeline;

/// The maximum number of cached sessions. Each has a connection to a coordinator.
const MAX_SESSIONS: usize = 32;

/// The maximum number of tokens without a session that are verified at once. Anyone can present
/// such a token, and each verification opens a connection to a coordinator.
const MAX_VERIFICATIONS: usize = 4;

/// The maximum number of cookies for one token. A further login invalidates the oldest.
const MAX_COOKIES_PER_TOKEN: usize = 32;

const COOKIE_LIFETIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// A client with one identity, and the data that is cached for that identity.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) overview: Overview,
    pub(crate) timeline: tokio::sync::Mutex<Timeline>,
}

impl Session {
    pub(crate) fn new(client: Client) -> Arc<Self> {
        Arc::new(Self {
            overview: Overview::start(client.clone()),
            client,
            timeline: tokio::sync::Mutex::default(),
        })
    }
}

/// A token that a caller has presented, directly or through a cookie.
#[derive(Clone, Debug)]
pub(crate) struct Credential {
    token: JoinToken,
    /// The hash of the cookie.
    cookie: Option<blake3::Hash>,
}

impl Credential {
    pub(crate) fn has_cookie(&self) -> bool {
        self.cookie.is_some()
    }
}

#[derive(Debug)]
struct Cookie {
    hash: blake3::Hash,
    token: JoinToken,
    expires: Instant,
}

/// The sessions and cookies of one server. They are kept only in memory.
#[derive(Debug)]
pub(crate) struct Logins {
    connector: Connector,
    coordinator: String,
    options: Options,
    cookie_name: String,
    /// The sessions by the hash of their token, least recently used first.
    sessions: Mutex<Vec<(Digest, Arc<Session>)>>,
    /// The valid cookies, oldest first.
    cookies: Mutex<Vec<Cookie>>,
    verifications: Semaphore,
}

impl Logins {
    /// Creates the logins of the dashboard at `port`, which calls `coordinator`.
    pub(crate) fn new(
        connector: Connector,
        coordinator: String,
        options: Options,
        port: u16,
    ) -> Self {
        Self {
            connector,
            coordinator,
            options,
            // Dashboards on the same host must not overwrite each other's cookies.
            cookie_name: format!("__Host-muster-{port}"),
            sessions: Mutex::default(),
            cookies: Mutex::default(),
            verifications: Semaphore::new(MAX_VERIFICATIONS),
        }
    }

    /// Returns the credential in a request's headers, without verifying its token.
    pub(crate) fn credential(&self, headers: &HeaderMap) -> Result<Credential, ApiError> {
        if headers.contains_key(header::AUTHORIZATION) {
            let expected = "expected the header `Authorization: Bearer TOKEN`";
            let token = bearer(headers).ok_or_else(|| unauthorized(expected))?;
            let token = token
                .parse()
                .map_err(|reason: String| unauthorized(&reason))?;
            return Ok(Credential {
                token,
                cookie: None,
            });
        }
        let lines = headers.get_all(header::COOKIE).iter();
        let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let prefix = format!("{}=", self.cookie_name);
        let value = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(prefix.as_bytes()));
        let hash = value.map(blake3::hash).ok_or_else(|| {
            unauthorized(
                "this dashboard requires a token: log in on its page, or send the header \
                 `Authorization: Bearer TOKEN`; an admin creates one with `muster token create \
                 --role viewer`",
            )
        })?;
        Ok(Credential {
            token: self.token_of(hash)?,
            cookie: Some(hash),
        })
    }

    fn token_of(&self, hash: blake3::Hash) -> Result<JoinToken, ApiError> {
        let mut cookies = lock(&self.cookies);
        cookies.retain(|cookie| cookie.expires > Instant::now());
        let cookie = cookies.iter().find(|cookie| cookie.hash == hash);
        let token = cookie.map(|cookie| cookie.token.clone());
        token.ok_or_else(|| unauthorized("this login has ended; log in again"))
    }

    /// Verifies a credential, and returns its session and identity.
    pub(crate) async fn session(
        &self,
        credential: &Credential,
    ) -> Result<(Arc<Session>, Actor), ApiError> {
        let digest = credential.token.digest();
        let cached = lock(&self.sessions)
            .iter()
            .find(|(other, _)| *other == digest)
            .cloned();
        let (session, _permit) = match cached {
            Some((_, session)) => (session, None),
            None => {
                let permit = self.verifications.acquire().await.ok();
                let connector = self.connector.clone().acting_as(&credential.token);
                let addresses = vec![self.coordinator.clone()];
                let options = self.options.clone();
                let client = Client::with_connector(addresses, options, connector)?;
                (Session::new(client), permit)
            }
        };
        let actor = self.check(credential, &session).await?;
        let mut sessions = lock(&self.sessions);
        sessions.retain(|(other, _)| *other != digest);
        if sessions.len() == MAX_SESSIONS {
            sessions.remove(0);
        }
        sessions.push((digest, Arc::clone(&session)));
        Ok((session, actor))
    }

    /// Verifies the credential of a session. Forgets the session and cookies of a refused token.
    pub(crate) async fn check(
        &self,
        credential: &Credential,
        session: &Session,
    ) -> Result<Actor, ApiError> {
        if let Some(hash) = credential.cookie {
            self.token_of(hash)?;
        }
        let reply = session.client.who_am_i().await.map_err(ApiError::from);
        if let Err(ApiError(StatusCode::UNAUTHORIZED, _)) = reply {
            let digest = credential.token.digest();
            lock(&self.sessions).retain(|(other, _)| *other != digest);
            lock(&self.cookies).retain(|cookie| cookie.token.digest() != digest);
        }
        let actor = reply?.actor;
        actor.ok_or_else(|| unauthorized("the coordinator did not identify the token"))
    }

    /// Creates a cookie for a verified token, and returns its `Set-Cookie` header.
    pub(crate) fn log_in(&self, credential: &Credential) -> Result<String, ApiError> {
        // A cookie must not be able to extend its own lifetime.
        if credential.has_cookie() {
            return Err(bad_request(
                "send the header `Authorization: Bearer TOKEN` to log in",
            ));
        }
        let random = muster_security::random::<32>();
        let random = random
            .map_err(|error| ApiError(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
        let value = blake3::Hash::from(random).to_hex();
        let digest = credential.token.digest();
        let is_same = |cookie: &Cookie| cookie.token.digest() == digest;
        let mut cookies = lock(&self.cookies);
        if cookies.iter().filter(|cookie| is_same(cookie)).count() >= MAX_COOKIES_PER_TOKEN
            && let Some(oldest) = cookies.iter().position(is_same)
        {
            cookies.remove(oldest);
        }
        cookies.push(Cookie {
            hash: blake3::hash(value.as_bytes()),
            token: credential.token.clone(),
            expires: Instant::now() + COOKIE_LIFETIME,
        });
        Ok(self.set_cookie(&value, COOKIE_LIFETIME))
    }

    /// Invalidates a credential's cookie, and returns the `Set-Cookie` header that deletes it.
    pub(crate) fn log_out(&self, credential: &Credential) -> String {
        lock(&self.cookies).retain(|cookie| Some(cookie.hash) != credential.cookie);
        self.set_cookie("", Duration::ZERO)
    }

    fn set_cookie(&self, value: &str, lifetime: Duration) -> String {
        let name = &self.cookie_name;
        let seconds = lifetime.as_secs();
        format!("{name}={value}; Max-Age={seconds}; Path=/; HttpOnly; Secure; SameSite=Strict")
    }
}

/// Returns the value of a request's `Authorization: Bearer` header.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, value) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("Bearer").then_some(value)
}

fn unauthorized(reason: &str) -> ApiError {
    ApiError(StatusCode::UNAUTHORIZED, reason.to_owned())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
