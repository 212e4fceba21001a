//! The accept loop. It accepts as many connections as the open file limit allows. Excess
//! connections and those from other users receive an error and are closed; existing connections are
//! unaffected.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_security::Acceptor;
use rustix::io::Errno;
use rustix::net::sockopt;
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::transport::server::{Connected as _, TcpConnectInfo};
use tonic::{Code, Status};

use super::session::{Probation, Session};
use super::socket_owner::{self, Owner};
use super::{AllowedUsers, Caller, GuardedConnection, RefusalCounter, Transport, handshake};

/// File descriptors reserved for events, rank logs, the replicated log and snapshots.
const RESERVED_FILES: u64 = 320;

/// Maximum number of refused connections kept open at once to deliver their error.
const MAX_REFUSED: usize = 16;

/// Maximum number of connections to a secure coordinator that have not identified themselves. They
/// also get at most a quarter of the file descriptors.
const MAX_UNIDENTIFIED: usize = 4096;

/// Time that a refused connection stays open: long enough for one request and its reply.
const REFUSED_LINGER: Duration = Duration::from_secs(1);

/// Maximum number of accepted connections queued for the server.
const MAX_QUEUED_CONNECTIONS: usize = 64;

/// Delay between accept attempts, and between warnings, while the system is out of resources.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// TCP keepalive settings: idle time, probe interval and probe count.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;

pub(super) type ConnectionSender = mpsc::Sender<io::Result<GuardedConnection>>;

/// Returns the process's open file limit.
pub(super) fn max_files() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Accepts connections until the server drops the queue.
pub(super) async fn run(
    listener: TcpListener,
    refusals: RefusalCounter,
    users: AllowedUsers,
    acceptor: Option<Acceptor>,
    max_files: u64,
    sender: ConnectionSender,
) {
    let max = max_files - RESERVED_FILES.min(max_files / 2);
    let max = usize::try_from(max).unwrap_or(usize::MAX);
    let permits = Arc::new(Semaphore::new(max.min(Semaphore::MAX_PERMITS)));
    let refused_permits = Arc::new(Semaphore::new(MAX_REFUSED));
    let probation = Probation::new((max / 4).clamp(1, MAX_UNIDENTIFIED));
    let mut last_warning = None::<Instant>;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = sender.closed() => return,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) if is_out_of_resources(&error) => {
                if last_warning.is_none_or(|time| time.elapsed() > WARN_INTERVAL) {
                    last_warning = Some(Instant::now());
                    tracing::warn!(
                        "cannot accept more connections ({error}): this process may open \
                         {max_files} files; raise the limit with `ulimit -n` or LimitNOFILE="
                    );
                }
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            // The caller has already disconnected.
            Err(_) => continue,
        };
        // If the options cannot be set, the connection is already closed.
        if set_options(&stream).is_err() {
            continue;
        }
        let (permit, refusal) = match Arc::clone(&permits).try_acquire_owned() {
            // A secure coordinator checks the user only if the caller does not use TLS.
            Ok(permit) if acceptor.is_some() => (Ok(permit), None),
            Ok(permit) => (Ok(permit), refusal_for(&stream, users)),
            Err(_) => {
                let at_capacity = Status::unavailable(format!(
                    "this coordinator has reached its limit of {max} connections, because \
                     it may open only {max_files} files; raise the limit with `ulimit -n` or \
                     LimitNOFILE= when starting it"
                ));
                let permit = Arc::clone(&refused_permits).acquire_owned().await;
                (permit, Some(at_capacity))
            }
        };
        let Ok(permit) = permit else { return };
        let accepted = Accepted {
            tcp: stream.connect_info(),
            refusals: refusals.clone(),
            refusal,
            permit,
        };
        if let Some(acceptor) = &acceptor {
            let slot = probation.enter(from.ip());
            let policy = (acceptor.clone(), users);
            crate::task::spawn(handshake::run(
                stream,
                accepted,
                policy,
                slot,
                sender.clone(),
            ));
            continue;
        }
        let connection = accepted.guard(Transport::Plaintext(stream), None);
        if sender.send(Ok(connection)).await.is_err() {
            return;
        }
    }
}

/// Creates the connection queue between the accept task and the server.
pub(super) fn queue() -> (
    ConnectionSender,
    mpsc::Receiver<io::Result<GuardedConnection>>,
) {
    mpsc::channel(MAX_QUEUED_CONNECTIONS)
}

/// A connection that the server has not received yet.
pub(super) struct Accepted {
    pub(super) tcp: TcpConnectInfo,
    pub(super) refusals: RefusalCounter,
    /// The status to return for every call, if the connection is refused.
    pub(super) refusal: Option<Status>,
    permit: OwnedSemaphorePermit,
}

impl Accepted {
    pub(super) fn guard(
        self,
        transport: Transport,
        session: Option<Arc<Session>>,
    ) -> GuardedConnection {
        let Self {
            tcp,
            refusals,
            refusal,
            permit,
        } = self;
        // A caller that has already disconnected is not counted, but the bytes it sent are still
        // checked.
        if let Some(refusal) = refusal
            .as_ref()
            .filter(|refusal| refusal.code() != Code::Cancelled)
        {
            refusals.count(tcp.remote_addr(), refusal.message());
        }
        let closed = session.as_ref().map(|session| {
            let closed = session.closed.clone();
            (
                Box::pin(closed.clone().cancelled_owned()),
                closed.drop_guard(),
            )
        });
        GuardedConnection {
            transport,
            preface_len: 0,
            refusals,
            closed,
            close_timer: refusal
                .is_some()
                .then(|| Box::pin(tokio::time::sleep(REFUSED_LINGER))),
            caller: Caller {
                tcp,
                refusal,
                session,
            },
            _permit: permit,
        }
    }
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    // Disable Nagle's algorithm so that small directives are sent immediately.
    stream.set_nodelay(true)?;
    // HTTP/2 has its own pings, but they start only after the first frames.
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    Ok(())
}

/// Whether the error means that the system is temporarily out of file descriptors or memory.
fn is_out_of_resources(error: &io::Error) -> bool {
    let errors = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS];
    Errno::from_io_error(error).is_some_and(|error| errors.contains(&error))
}

/// Returns the reason to refuse a caller, if any. Other local users are refused. A caller that has
/// already closed its socket is also refused, because the socket's owner is unknown. Its buffered
/// calls would otherwise still be executed.
pub(super) fn refusal_for(stream: &TcpStream, users: AllowedUsers) -> Option<Status> {
    if users == AllowedUsers::All {
        return None;
    }
    let server_uid = rustix::process::geteuid().as_raw();
    let endpoints = stream.peer_addr().ok().zip(stream.local_addr().ok());
    let owner = endpoints.and_then(|(peer_address, local_address)| {
        socket_owner::peer_owner(peer_address, local_address)
    });
    let caller = match owner {
        Some(Owner::User(user)) if is_served(user, server_uid) => return None,
        Some(Owner::User(user)) => user,
        // The kernel knows nothing about a reset connection, not even the peer address.
        None if stream.peer_addr().is_ok() => return None,
        Some(Owner::Unknown) | None => {
            return Some(Status::cancelled("the caller has closed the connection"));
        }
    };
    let server_uid = socket_owner::user_name(server_uid);
    let caller = socket_owner::user_name(caller);
    Some(Status::permission_denied(format!(
        "this coordinator belongs to user {server_uid} and does not serve other users on a \
         loopback address (you are {caller}): start your own cluster with a different \
         --port or --listen, or ask for one started with `muster coordinator --open`"
    )))
}

/// Whether a coordinator run by `server_uid` serves `user`. Root is served because it can become
/// any user.
fn is_served(user: u32, server_uid: u32) -> bool {
    user == server_uid || user == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinator_serves_its_own_user_and_root() {
        let users = [0, 1000, 1001];
        assert_eq!(users.map(|user| is_served(user, 1000)), [true, true, false]);
        assert_eq!(users.map(|user| is_served(user, 0)), [true, false, false]);
    }
}
