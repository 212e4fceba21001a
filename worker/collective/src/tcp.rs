//! The TCP transport, for ranks in separate processes or on separate hosts.
//!
//! Two ranks that are neighbors in the [`Topology`] share one connection of one or more streams.
//! The lower rank dials; the higher rank binds its [`Listener`] before publishing the address.
//! Streams belong to one world (a process group, identified by its generation number). A new world
//! reconnects to the same port and repeats the [`handshake`]. Ranks on the same host use shared
//! memory instead (`tcp/local.rs`). See `links.rs` for established connections and [`crate::frame`]
//! for the wire format. TCP streams are encrypted if the listeners ask for it (`records.rs`).
//! [`channel`] offers the same handshake and encryption to other protocols.

pub mod channel;
mod exchange;
pub mod handshake;
pub(crate) mod local;
pub(crate) mod mesh;
pub mod seal;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockAddr, Socket, Type};

use crate::error::Error;
use crate::group::{self, Counters, Group, Revoker};
use crate::links::{Host, Links};
use crate::ports::{self, BACKLOG};
use crate::topology::{Topology, TopologyOptions};

pub use seal::{Credentials, Token};

/// A bound port that accepts connections from lower ranks.
#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    /// The Unix socket for ranks on the same host.
    local: Option<Socket>,
    addr: SocketAddr,
    num_streams: Option<NonZero<u8>>,
    is_encrypted: bool,
    pub(crate) num_cpus: usize,
}

impl Listener {
    /// Binds a free port on `ip`.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be bound, for example if `ip` is not a local address.
    pub fn bind(ip: IpAddr) -> io::Result<Self> {
        let socket = Socket::from(ports::listen(ip)?);
        socket.set_nonblocking(true)?;
        let addr = socket
            .local_addr()?
            .as_socket()
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(Self {
            local: local::name(addr)
                .and_then(|name| listen(&name, local::SOCKET_TYPE))
                .ok(),
            num_cpus: std::thread::available_parallelism().map_or(1, usize::from),
            num_streams: None,
            is_encrypted: false,
            socket,
            addr,
        })
    }

    /// Disables shared memory, so that this rank also uses TCP for peers on the same host.
    #[must_use]
    pub fn without_shared_memory(self) -> Self {
        Self {
            local: None,
            ..self
        }
    }

    /// Sets the number of TCP streams that this rank opens to each rank it dials.
    #[must_use]
    pub fn with_streams(self, num_streams: NonZero<u8>) -> Self {
        Self {
            num_streams: Some(num_streams),
            ..self
        }
    }

    /// Sets whether this rank's TCP streams are encrypted and authenticated. All ranks must use the
    /// same value. Shared memory is not affected.
    #[must_use]
    pub fn with_encryption(self, is_encrypted: bool) -> Self {
        Self {
            is_encrypted,
            ..self
        }
    }

    /// Returns whether this rank's TCP streams are encrypted.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    /// Returns the listener's address, including the port.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

fn listen(addr: &SockAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(addr.domain(), kind, None)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Connects this rank to its peers, and returns once those connections are established. `options`
/// selects the peers; a plain [`Membership`](crate::Membership) selects all ranks. `peers` holds
/// the listener addresses in rank order, and ranks with the same IP address count as one host. The
/// port stays bound for later worlds. Connections that arrive between calls wait until the next
/// call accepts or rejects them.
///
/// Unknown peers, other generations and idle connections are rejected and counted
/// ([`Group::counters`]) without affecting any rank. A peer that does not accept this rank yet is
/// retried until the deadline. An address that does not respond at all is retried for twice
/// `detect_timeout`.
///
/// `detect_timeout` is the failure detection timeout. A connected peer that sends nothing for this
/// long is lost with [`LossReason::Silent`](crate::LossReason::Silent). Idle ranks send four
/// heartbeats per `detect_timeout`. All ranks must use the same value, and it must exceed normal
/// scheduling and network delays. Below a few tens of milliseconds, busy machines are mistaken for
/// failed ones.
///
/// # Errors
/// - [`Error::TimedOut`] with the missing or unreachable ranks.
/// - [`Error::Revoked`] if `revoker` is triggered during the call. The group takes over `revoker`.
/// - [`Error::Invalid`] if the arguments are inconsistent or `revoker` belongs to another group.
/// - [`Error::System`] if a socket or thread cannot be created.
pub fn connect(
    listener: &Listener,
    options: impl Into<TopologyOptions>,
    peers: &[SocketAddr],
    token: Token,
    detect_timeout: Duration,
    revoker: &Revoker,
    timeout: Duration,
) -> Result<Group, Error> {
    let invalid = |detail| Error::Invalid { detail };
    let hosts: Vec<IpAddr> = peers.iter().map(SocketAddr::ip).collect();
    let topology = Arc::new(Topology::new(options, &hosts)?);
    let membership = topology.membership();
    if detect_timeout.is_zero() {
        return Err(invalid(
            "the failure detection timeout must not be zero".to_owned(),
        ));
    }
    if !revoker.claim() {
        return Err(invalid("the revoker belongs to another group".to_owned()));
    }
    let mut counters = Counters::default();
    if membership.size == 1 {
        return Ok(group::single_rank(topology, revoker.clone(), counters));
    }
    let is_local = |peer: &&SocketAddr| peer.ip() == listener.addr.ip();
    let host = Host {
        num_ranks: peers.iter().filter(is_local).count().max(1),
        num_cpus: listener.num_cpus,
    };
    let linked_addresses = topology.peers().iter().map(|rank| &peers[rank.0 as usize]);
    let connector = mesh::Connector {
        listener,
        poll_interval: host.scale_interval(mesh::POLL_INTERVAL),
        hello_timeout: host.scale_interval(mesh::HELLO_TIMEOUT),
        num_local_peers: linked_addresses.filter(is_local).count(),
        linked_ranks: topology.peers(),
        membership,
        peers,
        credentials: Credentials {
            token,
            is_encrypted: listener.is_encrypted,
        },
        detect_timeout,
    };
    let mut connections: Vec<_> = membership.ranks().map(|_| None).collect();
    let connected = connector.connect(&mut connections, revoker, timeout, &mut counters);
    counters.num_shared_links = connections
        .iter()
        .flatten()
        .filter(|connection| connection.slots.is_some())
        .count();
    let links = Links::start(
        membership,
        connections,
        host,
        detect_timeout,
        revoker.inbox(),
    )?;
    let group = Group::new(topology, Box::new(links), revoker.clone(), counters);
    match connected {
        Ok(()) => Ok(group),
        // Send a goodbye (disconnect notice): peers that are already connected would mistake a
        // plain close for a crash.
        Err(error) => Err(group.close_with_error(error)),
    }
}
