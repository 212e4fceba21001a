//! The start of a connection to a secure coordinator. TLS and plaintext share one port, so that a
//! plaintext caller gets a refusal that it can read.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use muster_security::{Acceptor, PeerCertificate, TLS_HANDSHAKE_BYTE};
use tokio::net::TcpStream;
use tonic::Status;

use super::accept::{Accepted, ConnectionSender, refusal_for};
use super::session::{Channel, Session, Slot};
use super::{AllowedUsers, Transport};

/// The time limit for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time after the handshake within which a connection must make an authorized call.
const PROBATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Performs the handshake, hands the connection to the server, and closes it if it does not
/// identify itself in time.
pub(super) async fn run(
    stream: TcpStream,
    mut accepted: Accepted,
    (acceptor, users): (Acceptor, AllowedUsers),
    slot: Slot,
    sender: ConnectionSender,
) {
    let closed = slot.closed.clone();
    let from = accepted.tcp.remote_addr();
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, negotiate(stream, &acceptor));
    let failure = |reason: &str| accepted.refusals.count(from, reason);
    let transport = match closed.run_until_cancelled(handshake).await {
        Some(Ok(Ok(Some(transport)))) => transport,
        Some(Ok(Ok(None))) => return,
        Some(Ok(Err(error))) => return failure(&format!("the TLS handshake failed: {error}")),
        Some(Err(_)) => return failure("it did not complete a TLS handshake in time"),
        None => return failure("too many connections are waiting for a TLS handshake"),
    };
    let (channel, refusal) = match &transport {
        Transport::Plaintext(stream) => (Channel::Plaintext, refusal_for(stream, users)),
        Transport::Tls(stream) => match PeerCertificate::of(stream) {
            Ok(peer) => (Channel::Tls(peer.map(Arc::new)), None),
            Err(error) => (
                Channel::Tls(None),
                Some(Status::unauthenticated(error.to_string())),
            ),
        },
    };
    accepted.refusal = accepted.refusal.or(refusal);
    let session = Arc::new(Session::new(channel, slot));
    let connection = accepted.guard(transport, Some(Arc::clone(&session)));
    if sender.send(Ok(connection)).await.is_err() {
        return;
    }
    let timeout = tokio::time::sleep(PROBATION_TIMEOUT);
    closed.run_until_cancelled(timeout).await;
    if session.admit() {
        closed.cancel();
    }
}

/// Returns `None` if the caller closes the connection without sending anything, as port checks do.
async fn negotiate(stream: TcpStream, acceptor: &Acceptor) -> io::Result<Option<Transport>> {
    let mut first = [0];
    Ok(match (stream.peek(&mut first).await, first) {
        (Ok(0) | Err(_), _) => None,
        (_, [TLS_HANDSHAKE_BYTE]) => Some(Transport::Tls(Box::new(acceptor.accept(stream).await?))),
        _ => Some(Transport::Plaintext(stream)),
    })
}
