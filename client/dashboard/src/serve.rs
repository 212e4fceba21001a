//! The dashboard's HTTP server: static files, the JSON API and Prometheus metrics.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use muster_client::group::GroupStatus;
use muster_client::{Client, Code, Error, json, v1};
use serde::Deserialize;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use crate::actions::{self, JobParser};
use crate::metrics;
use crate::overview::{self, Overview};
use crate::updates::updates;

/// A function that accepts a connection, or returns the reason for rejecting it.
pub type ConnectionFilter = Arc<dyn Fn(&TcpStream) -> Result<(), String> + Send + Sync>;

/// The static files embedded in the binary: path, content type and contents.
const ASSETS: [(&str, &str, &str); 10] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("../page/index.html"),
    ),
    (
        "/page.css",
        CSS_CONTENT_TYPE,
        include_str!("../page/page.css"),
    ),
    (
        "/uplot.css",
        CSS_CONTENT_TYPE,
        include_str!("../page/uplot.css"),
    ),
    (
        "/uplot.js",
        JS_CONTENT_TYPE,
        include_str!("../page/uplot.js"),
    ),
    ("/base.js", JS_CONTENT_TYPE, include_str!("../page/base.js")),
    (
        "/charts.js",
        JS_CONTENT_TYPE,
        include_str!("../page/charts.js"),
    ),
    ("/job.js", JS_CONTENT_TYPE, include_str!("../page/job.js")),
    (
        "/views.js",
        JS_CONTENT_TYPE,
        include_str!("../page/views.js"),
    ),
    ("/page.js", JS_CONTENT_TYPE, include_str!("../page/page.js")),
    (
        "/api/openapi.json",
        "application/json",
        include_str!("../page/openapi.json"),
    ),
];

const CSS_CONTENT_TYPE: &str = "text/css";
const JS_CONTENT_TYPE: &str = "text/javascript";

/// Security headers: all resources come from this server, and no other site may frame the
/// dashboard.
const SECURITY_HEADERS: [(HeaderName, &str); 3] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'self'; img-src 'self' data:; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CACHE_CONTROL, "no-cache"),
];

/// The lifetime of the cached timeline.
const TIMELINE_TTL: Duration = Duration::from_secs(2);

/// The maximum length of the message in an error response.
const MAX_REASON_BYTES: usize = 4096;

/// The content type of the Prometheus text format.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Clone)]
pub(crate) struct App {
    pub(crate) client: Client,
    /// The key required to modify the cluster; `None` makes the dashboard read-only.
    pub(crate) key: Option<Arc<str>>,
    pub(crate) parse_job: Option<JobParser>,
    pub(crate) overview: Overview,
    /// The cached timeline and the time at which it was fetched.
    timeline: Arc<Mutex<Option<(Instant, Value)>>>,
}

/// A listener that serves only the connections that `filter` accepts.
struct FilteredListener {
    listener: TcpListener,
    filter: ConnectionFilter,
}

impl axum::serve::Listener for FilteredListener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            let (mut stream, address) = axum::serve::Listener::accept(&mut self.listener).await;
            let Err(reason) = (self.filter)(&stream) else {
                return (stream, address);
            };
            tokio::spawn(async move {
                let length = reason.len();
                let response = format!(
                    "HTTP/1.1 403 Forbidden\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {length}\r\n\
                     Connection: close\r\n\r\n{reason}"
                );
                // The peer may already have disconnected.
                let _ = stream.write_all(response.as_bytes()).await;
                let _ = stream.shutdown().await;
            });
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// The settings that let the dashboard modify the cluster.
#[derive(Clone)]
pub struct WriteAccess {
    /// The access key, which the browser receives in the URL fragment `#key=KEY`.
    pub key: String,
    /// Parses job files.
    pub parse_job: JobParser,
}

impl fmt::Debug for WriteAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The key is secret, and a function cannot be printed.
        f.debug_struct("WriteAccess").finish_non_exhaustive()
    }
}

/// Serves the dashboard and metrics to the connections that `filter` accepts, until the future is
/// dropped.
///
/// # Errors
/// Returns an error if the listener fails permanently.
pub async fn serve(
    listener: TcpListener,
    client: Client,
    filter: ConnectionFilter,
    write_access: Option<WriteAccess>,
) -> io::Result<()> {
    let is_local = listener.local_addr()?.ip().is_loopback();
    let app = App {
        overview: Overview::start(client.clone()),
        client,
        key: write_access
            .as_ref()
            .map(|write_access| write_access.key.as_str().into()),
        parse_job: write_access.map(|write_access| write_access.parse_job),
        timeline: Arc::default(),
    };
    let mut router = Router::new()
        .route("/api/cluster", get(cluster))
        .route("/api/jobs/{job}", get(job))
        .route("/api/jobs/{job}/curves", get(job_curves))
        .route("/api/workers/{worker}/curves", get(worker_curves))
        .route("/api/updates", get(updates))
        .route("/api/timeline", get(timeline))
        .route("/metrics", get(prometheus))
        .merge(actions::routes(&app));
    for (path, content_type, text) in ASSETS {
        router = router.route(path, get(([(header::CONTENT_TYPE, content_type)], text)));
    }
    let router = router
        .layer(middleware::from_fn(move |request, next| {
            check_host(is_local, request, next)
        }))
        .with_state(app);
    axum::serve(FilteredListener { listener, filter }, router).await
}

/// Serves only Prometheus metrics to the connections that `filter` accepts, until the future is
/// dropped.
///
/// # Errors
/// Returns an error if the listener fails permanently.
pub async fn serve_metrics(
    listener: TcpListener,
    filter: ConnectionFilter,
    render_metrics: impl Fn() -> String + Clone + Send + Sync + 'static,
) -> io::Result<()> {
    let is_local = listener.local_addr()?.ip().is_loopback();
    let render_metrics = move || async move {
        (
            [(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)],
            render_metrics(),
        )
    };
    let router = Router::new()
        .route("/metrics", get(render_metrics))
        .layer(middleware::from_fn(move |request, next| {
            check_host(is_local, request, next)
        }));
    axum::serve(FilteredListener { listener, filter }, router).await
}

/// Rejects requests that reach a loopback listener with a `Host` header other than localhost or an
/// IP address. With DNS rebinding, another website could otherwise read the cluster's data.
async fn check_host(is_local: bool, request: Request, next: Next) -> Response {
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    if is_local && !host.is_some_and(is_trusted_host) {
        let message = "this dashboard listens on a loopback address: open it at http://127.0.0.1 or \
             http://localhost";
        return (StatusCode::MISDIRECTED_REQUEST, message).into_response();
    }
    let is_api = request.uri().path().starts_with("/api/");
    let response = next.run(request).await;
    if is_api && response.status().is_client_error() {
        return (SECURITY_HEADERS, to_api_error(response).await).into_response();
    }
    (SECURITY_HEADERS, response).into_response()
}

/// Converts an error response from the router or an extractor to the JSON format that handlers use.
async fn to_api_error(response: Response) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/json"))
    {
        return response;
    }
    let status = match response.status() {
        status @ (StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) => status,
        // Malformed and invalid requests share one status; the message distinguishes them.
        _ => StatusCode::BAD_REQUEST,
    };
    let body = axum::body::to_bytes(response.into_body(), MAX_REASON_BYTES).await;
    let mut reason = String::from_utf8_lossy(&body.unwrap_or_default()).into_owned();
    if reason.is_empty() {
        reason = "no such endpoint: see /api/openapi.json for the available ones".to_owned();
    }
    ApiError(status, reason).into_response()
}

fn is_trusted_host(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    name == "localhost" || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// An error response: the status code and the message.
#[derive(Debug)]
pub(crate) struct ApiError(pub(crate) StatusCode, pub(crate) String);

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let status = match error {
            Error::Refused {
                code: Code::NotFound,
                ..
            } => StatusCode::NOT_FOUND,
            Error::Refused { .. } => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, Json(serde_json::json!({ "error": self.1 }))).into_response()
    }
}

async fn cluster(State(app): State<App>) -> Result<Json<Value>, ApiError> {
    Ok(Json(overview::current(&app.client).await?))
}

async fn job(State(app): State<App>, Path(job): Path<String>) -> Result<Json<Value>, ApiError> {
    Ok(Json(json::job(&app.client.job(&job).await?)))
}

async fn timeline(State(app): State<App>) -> Result<Json<Value>, ApiError> {
    // All browsers share one result. Holding the lock prevents concurrent queries.
    let mut cached = app.timeline.lock().await;
    if let Some((fetched_at, timeline)) = &*cached
        && fetched_at.elapsed() < TIMELINE_TTL
    {
        return Ok(Json(timeline.clone()));
    }
    let timeline = overview::timeline(&app.client).await?;
    *cached = Some((Instant::now(), timeline.clone()));
    Ok(Json(timeline))
}

/// The requested range and resolution of curves.
#[derive(Debug, Default, Deserialize)]
struct CurveRange {
    /// The start of the range: a step for a job, or seconds since the Unix epoch for a worker.
    #[serde(default)]
    from: u64,
    #[serde(default)]
    to: u64,
    /// The approximate maximum number of points per curve.
    #[serde(default)]
    points: u32,
}

async fn job_curves(
    State(app): State<App>,
    Path(job): Path<String>,
    Query(range): Query<CurveRange>,
) -> Result<Json<Value>, ApiError> {
    let request = v1::CurvesRequest {
        job,
        ..v1::CurvesRequest::default()
    };
    curves(&app, request, &range).await
}

async fn worker_curves(
    State(app): State<App>,
    Path(worker): Path<String>,
    Query(range): Query<CurveRange>,
) -> Result<Json<Value>, ApiError> {
    let request = v1::CurvesRequest {
        worker,
        ..v1::CurvesRequest::default()
    };
    curves(&app, request, &range).await
}

async fn curves(
    app: &App,
    base: v1::CurvesRequest,
    range: &CurveRange,
) -> Result<Json<Value>, ApiError> {
    let request = v1::CurvesRequest {
        from: range.from,
        to: range.to,
        max_points: range.points,
        ..base
    };
    let reply = app.client.curves(request).await?;
    let curves = reply.curves.into_iter().map(|curve| {
        let points: Vec<(u64, f32)> = curve.at.into_iter().zip(curve.mean).collect();
        (curve.name, serde_json::json!(points))
    });
    Ok(Json(curves.collect::<serde_json::Map<_, _>>().into()))
}

async fn prometheus(State(app): State<App>) -> Result<Response, ApiError> {
    let client = &app.client;
    let (jobs, nodes, group) =
        tokio::join!(client.jobs(), client.nodes(), GroupStatus::ask(client));
    // Ignore these errors, so that the coordinator metrics are still served without a leader.
    let (jobs, nodes) = (jobs.ok(), nodes.ok().map(|reply| reply.nodes));
    let text = metrics::render(jobs.as_deref(), nodes.as_deref(), &group?);
    let text =
        text.map_err(|error| ApiError(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], text).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_localhost_and_ip_addresses_are_trusted_hosts() {
        let trusted = [
            "127.0.0.1:4700",
            "localhost",
            "localhost:80",
            "[::1]:4700",
            "[::1]",
        ];
        assert!(trusted.into_iter().all(is_trusted_host));
        let untrusted = ["muster.example:4700", "localhost.example", "", ":4700"];
        assert!(!untrusted.into_iter().any(is_trusted_host));
    }
}
