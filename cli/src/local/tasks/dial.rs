//! One attempt to join the first task of a run. `listener` is the other end.

use std::net::{IpAddr, SocketAddr};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::connection::{CONNECT_TIMEOUT, Connection};
use super::handshake::{Refusal, Trust};

/// The result of an attempt.
pub(super) enum Attempt<T> {
    /// The first task has replied to this task's first message.
    Answered {
        connection: Connection,
        reply: T,
        /// Whether the first task has proved a secret.
        is_authenticated: bool,
    },
    /// The handshake has shown that the two tasks do not share a secret.
    Refused(Refusal),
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
        let mut connection = Connection::new(TcpStream::connect(address).await.ok()?);
        let is_authenticated = match trust.greet(run, &mut connection).await.ok()? {
            Ok(is_authenticated) => is_authenticated,
            Err(refusal) => return Some(Attempt::Refused(refusal)),
        };
        connection.send(hello).await.ok()?;
        let reply = connection.receive().await.ok()?;
        Some(Attempt::Answered {
            connection,
            reply,
            is_authenticated,
        })
    };
    let attempt = timeout(CONNECT_TIMEOUT, attempt).await;
    attempt.ok().flatten().unwrap_or(Attempt::Unanswered)
}

/// Resolves a host name. The name may not resolve until that machine has started.
pub(super) async fn resolve(host: &str) -> Vec<IpAddr> {
    let addresses = timeout(CONNECT_TIMEOUT, lookup_host((host, 0))).await;
    let addresses = addresses.into_iter().flatten().flatten();
    addresses.map(|address| address.ip()).collect()
}
