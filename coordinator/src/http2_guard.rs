//! Admission control for the coordinator's port. A connection is served only if:
//!
//! - it starts with the HTTP/2 preface,
//! - the caller, if local, is an allowed user, and
//! - the process has file descriptors to spare.
//!
//! Other connections are counted and refused before they reach the services. On a secure
//! coordinator, a TLS handshake comes first, and the `access` module decides who is served.

mod accept;
mod handshake;
mod refusals;
mod session;
mod socket_owner;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use muster_security::{Acceptor, TlsStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Sleep;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{DropGuard, WaitForCancellationFutureOwned};
use tonic::transport::server::{Connected, TcpConnectInfo};
use tonic::{Request, Status};

pub(crate) use refusals::RefusalCounter;
pub(crate) use session::{Channel, Session};

/// The first bytes of every HTTP/2 connection (RFC 9113, section 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The local users that a coordinator serves. Users on other machines cannot be identified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowedUsers {
    /// The user who started the coordinator, and root.
    CurrentUser,
    /// Every user.
    All,
}

/// Checks that the user at the other end of a connection is one of `users`.
///
/// # Errors
/// Returns an error with a message for the caller if the connection is refused.
pub fn check_user(users: AllowedUsers, stream: &TcpStream) -> Result<(), String> {
    let refusal = accept::refusal_for(stream, users);
    refusal.map_or(Ok(()), |refusal| Err(refusal.message().to_owned()))
}

/// Accepts connections from a listener, and wraps each in a guard that checks the HTTP/2 preface.
/// With an `acceptor`, the port also accepts TLS.
pub(crate) fn admit(
    listener: TcpListener,
    refusals: RefusalCounter,
    users: AllowedUsers,
    acceptor: Option<Acceptor>,
) -> impl Stream<Item = io::Result<GuardedConnection>> {
    let (sender, receiver) = accept::queue();
    let max_files = accept::max_files();
    crate::task::spawn(accept::run(
        listener, refusals, users, acceptor, max_files, sender,
    ));
    ReceiverStream::new(receiver)
}

/// Rejects calls on a refused connection, which stays open only to deliver the reason.
pub(crate) fn reject_refused_calls(mut request: Request<()>) -> Result<Request<()>, Status> {
    let caller = request.extensions_mut().remove::<Caller>();
    match caller {
        Some(Caller {
            refusal: Some(refusal),
            ..
        }) => Err(refusal),
        Some(Caller { tcp, session, .. }) => {
            if let Some(session) = session {
                request.extensions_mut().insert(session);
            }
            request.extensions_mut().insert(tcp);
            Ok(request)
        }
        None => Ok(request),
    }
}

/// The remote end of a connection, and the reason for refusing it, if any.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    tcp: TcpConnectInfo,
    refusal: Option<Status>,
    /// `None` on an open coordinator.
    session: Option<Arc<Session>>,
}

#[derive(Debug)]
enum Transport {
    Plaintext(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Duplex for S {}

/// A connection whose first bytes are checked against the HTTP/2 preface.
#[derive(Debug)]
pub(crate) struct GuardedConnection {
    transport: Transport,
    caller: Caller,
    /// Number of preface bytes received so far.
    preface_len: usize,
    refusals: RefusalCounter,
    /// Completes when the session is closed, and closes the session when the connection is dropped.
    closed: Option<(Pin<Box<WaitForCancellationFutureOwned>>, DropGuard)>,
    /// The deadline for closing a refused connection.
    close_timer: Option<Pin<Box<Sleep>>>,
    /// Frees a slot for another connection when dropped.
    _permit: OwnedSemaphorePermit,
}

impl GuardedConnection {
    /// Returns the stream, or an error if the session was closed.
    fn stream(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut dyn Duplex>> {
        if let Some((closed, _)) = &mut self.closed
            && closed.as_mut().poll(context).is_ready()
        {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(Pin::new(match &mut self.transport {
            Transport::Plaintext(stream) => stream,
            Transport::Tls(stream) => stream,
        }))
    }

    fn check_preface(&mut self, bytes: &[u8]) -> io::Result<()> {
        let expected = &PREFACE[self.preface_len..];
        let len = bytes.len().min(expected.len());
        if bytes[..len] != expected[..len] {
            let reason = "the connection does not start with the HTTP/2 preface";
            self.refusals.count(self.caller.tcp.remote_addr(), reason);
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        self.preface_len += len;
        Ok(())
    }
}

impl AsyncRead for GuardedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(close_timer) = &mut self.close_timer
            && close_timer.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        ready!(self.stream(context)?.poll_read(context, buffer))?;
        let result = self.check_preface(&buffer.filled()[before..]);
        if result.is_err() {
            // A failed read must not return any bytes.
            buffer.set_filled(before);
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for GuardedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream(context)?.poll_write_vectored(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_shutdown(context)
    }
}

impl Connected for GuardedConnection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_stream::StreamExt as _;

    use super::*;

    /// Sends `bytes`, and returns the bytes that pass the guard and the number of refusals.
    async fn read(bytes: &[u8]) -> (io::Result<Vec<u8>>, u64) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let refusals = RefusalCounter::default();
        let mut connections = Box::pin(admit(
            listener,
            refusals.clone(),
            AllowedUsers::CurrentUser,
            None,
        ));
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(bytes).await.unwrap();
        client.shutdown().await.unwrap();
        let mut connection = connections.next().await.unwrap().unwrap();
        let mut received = Vec::new();
        let outcome = connection.read_to_end(&mut received).await;
        (outcome.map(|_| received), refusals.total())
    }

    #[tokio::test]
    async fn http2_is_admitted_and_other_traffic_is_counted() {
        let valid = [PREFACE, &[7; 100][..]].concat();
        let (received, num) = read(&valid).await;
        assert_eq!((received.unwrap(), num), (valid, 0));
        for invalid in [
            &b"GET / HTTP/1.1\r\n\r\n"[..],
            &[0xff; 64],
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r!",
        ] {
            let (received, num) = read(invalid).await;
            assert_eq!(
                (received.unwrap_err().kind(), num),
                (io::ErrorKind::InvalidData, 1)
            );
        }
        // A connection that closes early does not count as refused.
        assert_eq!(read(&PREFACE[..5]).await.1, 0);
    }

    /// Returns the message with which a call on this connection would be refused.
    fn refusal_for(connection: io::Result<GuardedConnection>) -> Option<String> {
        let mut request = Request::new(());
        request
            .extensions_mut()
            .insert(connection.unwrap().connect_info());
        let refused = reject_refused_calls(request).err();
        refused.map(|refused| refused.message().to_owned())
    }

    #[tokio::test]
    async fn connections_over_the_file_limit_are_refused_until_a_slot_is_free() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, receiver) = accept::queue();
        // Half of the four file descriptors are reserved for other uses.
        let run = accept::run(
            listener,
            RefusalCounter::default(),
            AllowedUsers::CurrentUser,
            None,
            4,
            sender,
        );
        tokio::spawn(run);
        let mut connections = ReceiverStream::new(receiver);
        let mut clients = Vec::new();
        let mut next = async || {
            clients.push(TcpStream::connect(address).await.unwrap());
            connections.next().await.unwrap()
        };
        let first = next().await;
        let second = next().await;
        let mut third = next().await.unwrap();
        // The guard closes a refused connection automatically.
        assert_eq!(third.read(&mut [0; 8]).await.unwrap(), 0);
        let refusal = refusal_for(Ok(third)).unwrap();
        assert!(refusal.contains("only 4 files"), "{refusal}");
        drop(first);
        let fourth = next().await;
        assert_eq!((refusal_for(second), refusal_for(fourth)), (None, None));
    }
}
