//! The rules of the routes, and the routes that log in and out. A handler gets a client only from
//! the [`Caller`] that [`enforce`] attaches to its request. The coordinator applies the roles.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use muster_client::v1::Actor;
use serde_json::{Value, json};

use crate::error::{ApiError, bad_request};
use crate::https::Connection;
use crate::logins::{Credential, Logins, Session, bearer};

/// The interval at which the token of an open stream is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The callers that may use a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Everyone. Only for the files of the page, which hold no data.
    Public,
    /// Over HTTPS, the holder of a user's token. Otherwise, everyone who may connect.
    Read,
    /// The holder of the key that `muster dashboard` printed.
    Write,
}

/// A job file that has been parsed and validated.
#[derive(Clone, Debug)]
pub struct ParsedJob {
    /// The job's name.
    pub job: String,
    /// A summary of the job, one line per item.
    pub summary_lines: Vec<String>,
}

/// The outcome of a submission that was not refused.
#[derive(Clone, Debug)]
pub struct Submitted {
    /// The object that `muster submit --json` prints.
    pub reply: serde_json::Map<String, Value>,
    /// The notes and warnings that it prints.
    pub messages: Vec<String>,
}

/// Handles the text of a job file as the command line does. Its methods may block.
pub trait JobForm: Send + Sync {
    /// Validates a job.
    ///
    /// # Errors
    /// Returns a message if the job is invalid.
    fn check(&self, text: &str) -> Result<ParsedJob, String>;

    /// Submits a job, from its first step if `is_fresh` is set.
    ///
    /// # Errors
    /// Returns a message if the job is invalid or refused.
    fn submit(&self, text: &str, is_fresh: bool) -> Result<Submitted, String>;
}

/// The settings that let the dashboard modify the cluster.
#[derive(Clone)]
pub struct WriteAccess {
    /// The access key, which the browser receives in the URL fragment `#key=KEY`.
    pub key: String,
    /// Checks and submits job files.
    pub job_form: Arc<dyn JobForm>,
}

impl fmt::Debug for WriteAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The key is secret, and the form cannot be printed.
        f.debug_struct("WriteAccess").finish_non_exhaustive()
    }
}

/// The state of a server.
#[derive(Clone, Debug)]
pub(crate) struct App {
    pub(crate) identities: Identities,
    /// `None` makes the dashboard read-only.
    pub(crate) write_access: Option<Arc<WriteAccess>>,
    /// The text of the page's banner.
    pub(crate) warning: Option<Arc<str>>,
}

/// The identities with which a server calls the cluster.
#[derive(Clone, Debug)]
pub(crate) enum Identities {
    /// One identity for all callers.
    Shared(Arc<Session>),
    /// The identity of each caller's token.
    Tokens(Arc<Logins>),
}

/// A caller that a rule has admitted.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) session: Arc<Session>,
    /// `None` if the server has one identity for all callers.
    user: Option<User>,
}

/// A caller that has presented a token or a cookie.
#[derive(Clone, Debug)]
struct User {
    actor: Actor,
    credential: Credential,
    connection: Connection,
    logins: Arc<Logins>,
}

impl Caller {
    /// Keeps the connection open until the caller's token is revoked or expires, or the caller logs
    /// out. Returns the reason.
    pub(crate) async fn refused(&self) -> String {
        let Some(user) = &self.user else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            match user.logins.check(&user.credential, &self.session).await {
                Err(ApiError(StatusCode::UNAUTHORIZED, reason)) => return reason,
                // A coordinator that does not respond sends no data either.
                _ => user.connection.keep_alive(),
            }
        }
    }

    fn user(&self) -> Result<&User, ApiError> {
        let message = "this dashboard has no login, because it does not ask for a token";
        self.user.as_ref().ok_or_else(|| bad_request(message))
    }
}

/// Refuses a request that breaks its route's rule, and otherwise attaches its [`Caller`].
pub(crate) async fn enforce(
    State((app, rule)): State<(App, Rule)>,
    request: Request,
    next: Next,
) -> Response {
    if rule == Rule::Public {
        return next.run(request).await;
    }
    let (mut parts, body) = request.into_parts();
    let connection = parts.extensions.get::<ConnectInfo<Connection>>();
    let connection = connection.map(|ConnectInfo(connection)| connection.clone());
    let caller = match identify(&app, &parts.headers, connection).await {
        Ok(caller) => caller,
        // The page shows its login form if it sees this header.
        Err(refusal @ ApiError(StatusCode::UNAUTHORIZED, _)) => {
            return ([(header::WWW_AUTHENTICATE, "Bearer")], refusal).into_response();
        }
        Err(error) => return error.into_response(),
    };
    if rule == Rule::Write
        && let Err(refusal) = check_key(&app, &parts.headers)
    {
        return refusal.into_response();
    }
    parts.extensions.insert(caller);
    next.run(Request::from_parts(parts, body)).await
}

async fn identify(
    app: &App,
    headers: &HeaderMap,
    connection: Option<Connection>,
) -> Result<Caller, ApiError> {
    let logins = match &app.identities {
        Identities::Shared(session) => {
            let session = Arc::clone(session);
            return Ok(Caller {
                session,
                user: None,
            });
        }
        Identities::Tokens(logins) => Arc::clone(logins),
    };
    let connection = connection.ok_or_else(|| bad_request("a token requires HTTPS"))?;
    let credential = logins.credential(headers)?;
    let (session, actor) = logins.session(&credential).await?;
    connection.keep_alive();
    let user = Some(User {
        actor,
        credential,
        connection,
        logins,
    });
    Ok(Caller { session, user })
}

/// Checks that a request carries the server's key.
fn check_key(app: &App, headers: &HeaderMap) -> Result<(), ApiError> {
    // Compare digests, so that the timing does not reveal where the two keys differ.
    let digest = |key: &str| blake3::hash(key.as_bytes());
    let message = match &app.write_access {
        Some(access) if bearer(headers).map(digest) == Some(digest(&access.key)) => return Ok(()),
        Some(_) => {
            "missing or wrong key: send the header `Authorization: Bearer KEY` with the key \
             that `muster dashboard` printed"
        }
        None => {
            "this dashboard is read-only; run `muster dashboard` to open one that can modify \
             the cluster"
        }
    };
    Err(ApiError(StatusCode::FORBIDDEN, message.to_owned()))
}

/// Returns the caller's identity, and the warning for the banner.
pub(crate) async fn session(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
) -> Json<Value> {
    let connector = caller.session.client.connector();
    let actor = caller.user.as_ref().map(|user| user.actor.clone());
    let actor = actor.or_else(|| Some(connector.login()?.actor().into()));
    let has_cookie = |user: &User| user.credential.has_cookie();
    Json(json!({
        "user": actor.as_ref().map(|actor| &actor.name),
        "role": actor.as_ref().map(|actor| &actor.role),
        "can_log_out": caller.user.as_ref().is_some_and(has_cookie),
        "warning": app.warning.as_deref(),
    }))
}

/// Exchanges the token in the `Authorization` header for a cookie.
pub(crate) async fn log_in(Extension(caller): Extension<Caller>) -> Result<Response, ApiError> {
    let user = caller.user()?;
    let cookie = user.logins.log_in(&user.credential)?;
    let body = json!({ "user": user.actor.name, "role": user.actor.role });
    Ok(([(header::SET_COOKIE, cookie)], Json(body)).into_response())
}

/// Invalidates the caller's cookie.
pub(crate) async fn log_out(Extension(caller): Extension<Caller>) -> Result<Response, ApiError> {
    let user = caller.user()?;
    let cookie = user.logins.log_out(&user.credential);
    Ok(([(header::SET_COOKIE, cookie)], Json(json!({}))).into_response())
}
