//! The HTTPS listener. It shares its process with a coordinator, so it limits the number of its
//! connections and the time for which they stay open.
//!
//! Each connection has a task that owns the socket, performs the handshake, and relays the
//! plaintext to the HTTP server. Ending that task closes the socket in any state.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use axum::serve::{IncomingStream, Listener};
use muster_security::{Acceptor, TLS_HANDSHAKE_BYTE};
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The time within which a new connection must present a valid token.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for which a connection stays open after it last presented a valid token.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);

/// The size of the buffers between a connection's task and the HTTP server.
const BUFFER_BYTES: usize = 16 << 10;

/// The response to a request without TLS. Prometheus shows only its first line.
const PLAINTEXT_REFUSAL: &str = "HTTP/1.1 400 HTTPS and a token are required\r\n\
    Content-Type: application/json\r\nConnection: close\r\n\r\n\
    {\"error\":\"this coordinator is secure, so its dashboard and metrics require https:// and a \
    token; `muster coordinator ca` prints its CA, and an admin creates a token with `muster token \
    create --role viewer`\"}\n";

/// A handle to an open connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Connection(Arc<Activity>);

#[derive(Debug, Default)]
struct Activity {
    identified: OnceLock<()>,
    used: Notify,
}

impl Connection {
    /// Records that the connection has presented a valid token, which postpones its timeout.
    pub(crate) fn keep_alive(&self) {
        self.0.identified.get_or_init(|| ());
        self.0.used.notify_one();
    }

    fn is_identified(&self) -> bool {
        self.0.identified.get().is_some()
    }

    async fn timed_out(&self) {
        let mut limit = IDENTIFY_TIMEOUT;
        while timeout(limit, self.0.used.notified()).await.is_ok() {
            limit = IDLE_TIMEOUT;
        }
    }
}

impl Connected<IncomingStream<'_, HttpsListener>> for Connection {
    fn connect_info(stream: IncomingStream<'_, HttpsListener>) -> Self {
        stream.remote_addr().clone()
    }
}

/// Closes a connection after its response unless it has presented a token. A browser would
/// otherwise reuse it just as it times out.
pub(crate) async fn close_unless_identified(
    ConnectInfo(connection): ConnectInfo<Connection>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = next.run(request).await;
    if !connection.is_identified() {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}

/// A listener that terminates TLS.
pub(crate) struct HttpsListener {
    listener: TcpListener,
    acceptor: Acceptor,
    max_connections: usize,
    /// The connections with their peers and tasks, oldest first.
    open: Vec<(IpAddr, Connection, JoinHandle<()>)>,
}

impl HttpsListener {
    pub(crate) fn new(listener: TcpListener, acceptor: Acceptor, max_connections: usize) -> Self {
        Self {
            listener,
            acceptor,
            max_connections,
            open: Vec::new(),
        }
    }

    /// Closes a connection if there is no room for another.
    async fn make_room(&mut self) {
        self.open.retain(|(_, _, task)| !task.is_finished());
        if self.open.len() < self.max_connections {
            return;
        }
        let peers = self.open.iter();
        let peers = peers.map(|(peer, connection, _)| (connection.is_identified(), *peer));
        if let Some(index) = choose_victim(&peers.collect::<Vec<_>>()) {
            let (_, _, task) = self.open.remove(index);
            task.abort();
            // Wait until the socket is closed, so that the limit holds under a flood.
            let _ = task.await;
        }
    }
}

impl Listener for HttpsListener {
    type Io = DuplexStream;
    type Addr = Connection;

    async fn accept(&mut self) -> (DuplexStream, Connection) {
        let (stream, peer) = Listener::accept(&mut self.listener).await;
        self.make_room().await;
        let (to_server, from_task) = tokio::io::duplex(BUFFER_BYTES);
        let connection = Connection::default();
        let acceptor = self.acceptor.clone();
        let watched = connection.clone();
        let task = tokio::spawn(async move {
            tokio::select! {
                // A broken connection concerns only its client.
                _ = relay(stream, peer, &acceptor, to_server) => {}
                () = watched.timed_out() => {}
            }
        });
        self.open.push((peer.ip(), connection.clone(), task));
        (from_task, connection)
    }

    fn local_addr(&self) -> io::Result<Connection> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Returns the index of the connection to close. Each is given as whether it is identified and its
/// peer, oldest first. Unidentified connections go first, and among them the oldest of the peer
/// that has the most. A flood therefore displaces its own connections.
fn choose_victim(connections: &[(bool, IpAddr)]) -> Option<usize> {
    let mut counts = BTreeMap::<_, usize>::new();
    for connection in connections {
        *counts.entry(connection).or_default() += 1;
    }
    (0..connections.len()).min_by_key(|index| {
        let connection = &connections[*index];
        (connection.0, Reverse(counts[connection]))
    })
}

async fn relay(
    mut stream: TcpStream,
    peer: SocketAddr,
    acceptor: &Acceptor,
    mut server: DuplexStream,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 {
        return Ok(());
    }
    if first == [TLS_HANDSHAKE_BYTE] {
        let mut stream = acceptor.accept(stream).await?;
        tokio::io::copy_bidirectional(&mut stream, &mut server).await?;
        return Ok(());
    }
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        tracing::warn!(
            "the dashboard refused a plain HTTP request from {}; browsers and Prometheus need \
             https:// and a token, and further refusals are not logged",
            peer.ip()
        );
    });
    stream.write_all(PLAINTEXT_REFUSAL.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing a socket with unread data resets it, which may discard the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_displaces_its_own_oldest_connection() {
        let [user, other, flood] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let mut open = vec![(true, user); 3];
        assert_eq!(choose_victim(&open), Some(0));
        open.extend([(false, other), (false, flood), (false, flood)]);
        assert_eq!(choose_victim(&open), Some(4));
        assert_eq!(choose_victim(&[]), None);
    }
}
