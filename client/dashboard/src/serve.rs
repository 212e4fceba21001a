//! The dashboard's servers: plain HTTP with one identity for all callers, and HTTPS with the
//! identity of each caller's token.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderName, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use muster_client::{Client, Connector, Options};
use muster_security::{Acceptor, Keyring};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

use crate::access::{App, Identities, WriteAccess};
use crate::error::to_api_error;
use crate::https::{self, Connection, HttpsListener};
use crate::logins::{Logins, Session};
use crate::queries::METRICS_CONTENT_TYPE;
use crate::routes::router;

/// A function that accepts a connection, or returns the reason for rejecting it.
pub type ConnectionFilter = Arc<dyn Fn(&TcpStream) -> Result<(), String> + Send + Sync>;

/// Security headers: all resources come from this server, and no other site may frame the
/// dashboard.
const SECURITY_HEADERS: [(HeaderName, &str); 3] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'self'; img-src 'self' data:; style-src 'self' 'unsafe-inline'; form-action 'none'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CACHE_CONTROL, "no-store"),
];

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

/// Serves the dashboard and metrics to the connections that `filter` accepts, until the future is
/// dropped. Every caller has the identity of `client`. The page shows `warning` in a banner.
///
/// # Errors
/// Returns an error if the listener fails permanently.
pub async fn serve(
    listener: TcpListener,
    client: Client,
    filter: ConnectionFilter,
    write_access: Option<WriteAccess>,
    warning: Option<String>,
) -> io::Result<()> {
    let app = App {
        identities: Identities::Shared(Session::new(client)),
        write_access: write_access.map(Arc::new),
        warning: warning.map(Arc::from),
    };
    serve_http(listener, filter, router(app)).await
}

/// Serves a read-only dashboard and metrics over HTTPS, until the future is dropped. Each caller
/// needs a user's token, with which the dashboard calls the coordinator at `coordinator`.
///
/// # Errors
/// Returns an error if TLS cannot be set up, or if the listener fails permanently.
pub async fn serve_https(
    listener: TcpListener,
    max_connections: usize,
    keyring: Arc<Keyring>,
    coordinator: String,
    options: Options,
) -> io::Result<()> {
    let acceptor = Acceptor::for_https(Arc::clone(&keyring)).map_err(io::Error::other)?;
    let connector = Connector::with_keyring(keyring);
    let port = listener.local_addr()?.port();
    let logins = Logins::new(connector, coordinator, options, port);
    let app = App {
        identities: Identities::Tokens(Arc::new(logins)),
        write_access: None,
        warning: None,
    };
    // The `Host` header is not checked, because DNS rebinding gives another site no token.
    let router = router(app)
        .layer(middleware::from_fn(finish_response))
        .layer(middleware::from_fn(https::close_unless_identified));
    let service = router.into_make_service_with_connect_info::<Connection>();
    axum::serve(
        HttpsListener::new(listener, acceptor, max_connections),
        service,
    )
    .await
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
    let render_metrics = move || async move {
        (
            [(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)],
            render_metrics(),
        )
    };
    let router = Router::new().route("/metrics", get(render_metrics));
    serve_http(listener, filter, router).await
}

async fn serve_http(
    listener: TcpListener,
    filter: ConnectionFilter,
    router: Router,
) -> io::Result<()> {
    let mut router = router.layer(middleware::from_fn(finish_response));
    if listener.local_addr()?.ip().is_loopback() {
        router = router.layer(middleware::from_fn(check_host));
    }
    axum::serve(FilteredListener { listener, filter }, router).await
}

/// Rejects requests that reach a loopback listener with a `Host` header other than localhost or an
/// IP address. With DNS rebinding, another website could otherwise read the cluster's data.
async fn check_host(request: Request, next: Next) -> Response {
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    if !host.is_some_and(is_trusted_host) {
        let message = "this dashboard listens on a loopback address: open it at http://127.0.0.1 or \
             http://localhost";
        return (StatusCode::MISDIRECTED_REQUEST, message).into_response();
    }
    next.run(request).await
}

/// Adds the security headers, and gives every error of the API the JSON format.
async fn finish_response(request: Request, next: Next) -> Response {
    let is_api = request.uri().path().starts_with("/api/");
    let response = next.run(request).await;
    if is_api && response.status().is_client_error() {
        return (SECURITY_HEADERS, to_api_error(response).await).into_response();
    }
    (SECURITY_HEADERS, response).into_response()
}

fn is_trusted_host(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    name == "localhost" || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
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
