//! One attempt to join the first task of a run. `listener` is the other end.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

use super::connection::{CONNECT_TIMEOUT, Connection};
use super::handshake::{Refusal, Trust};

/// The result of an attempt.
pub(super) enum Attempt<T> {
    /// The first task has replied to this task's first message.
    Answered { connection: Connection, reply: T },
    /// The handshake has shown that the two tasks do not share a secret.
    Refused(Refusal),
    /// The machine has answered that nothing listens on the port.
    PortClosed,
    /// No first task of this run has answered in time.
    Unanswered,
}

/// Connects to `address`, performs the handshake for the run with this name, sends `hello`, and
/// reads the reply.
pub(super) async fn dial<T: DeserializeOwned>(
    address: SocketAddr,
    run: &str,
    trust: &Trust,
    hello: &impl Serialize,
) -> Attempt<T> {
    let attempt = async {
        let mut connection = match TcpStream::connect(address).await {
            Ok(stream) => Connection::new(stream),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return Some(Attempt::PortClosed);
            }
            Err(_) => return None,
        };
        if let Err(refusal) = trust.greet(run, &mut connection).await.ok()? {
            return Some(Attempt::Refused(refusal));
        }
        connection.send(hello).await.ok()?;
        let reply = connection.receive().await.ok()?;
        Some(Attempt::Answered { connection, reply })
    };
    let attempt = timeout(CONNECT_TIMEOUT, attempt).await;
    attempt.ok().flatten().unwrap_or(Attempt::Unanswered)
}

/// Checks that a TCP connection to `address` can be opened, and returns the reason if it cannot.
pub(super) async fn probe(address: &str) -> Result<(), String> {
    // A refusal is retried, because the server may be restarting.
    const LIMIT: Duration = Duration::from_secs(10);
    let mut reason = "no answer".to_owned();
    let attempts = async {
        while let Err(error) = TcpStream::connect(address).await {
            reason = error.kind().to_string();
            sleep(LIMIT / 10).await;
        }
    };
    let result = timeout(LIMIT, attempts).await;
    result.map_err(|_| reason)
}

/// Resolves a host name. The name may not resolve until that machine has started.
pub(super) async fn resolve(host: &str) -> Vec<IpAddr> {
    let addresses = timeout(CONNECT_TIMEOUT, lookup_host((host, 0))).await;
    let addresses = addresses.into_iter().flatten().flatten();
    addresses.map(|address| address.ip()).collect()
}
