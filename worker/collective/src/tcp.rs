//! The driver for ranks on hosts that reach each other by TCP.
//!
//! Every two ranks share one connection, of one stream or several. The lower rank dials; the higher one has bound its
//! [`Listener`] before it told anyone the address. Streams belong to one generation: a new
//! generation connects and shakes hands anew, on the same port ([`handshake`]). Two ranks of one host
//! share memory instead (`tcp/local.rs`). What an established connection does is in `links.rs`;
//! bytes are described in [`crate::frame`].

pub mod handshake;
pub(crate) mod local;
pub(crate) mod mesh;
pub mod seal;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZero;
use std::time::Duration;

use socket2::{SockAddr, Socket, Type};

use crate::error::Error;
use crate::group::{self, Counters, Group, Revoker};
use crate::links::{Host, Links};
use crate::membership::Membership;

pub use seal::Token;

/// Connections that wait to be accepted; a whole world may dial at once.
const BACKLOG: i32 = 1024;

/// A bound port on which the lower ranks will dial.
#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    /// For ranks of the same host.
    local: Option<Socket>,
    addr: SocketAddr,
    num_streams: Option<NonZero<u8>>,
    pub(crate) num_processors: usize,
}

impl Listener {
    /// Binds a free port of `ip`.
    ///
    /// # Errors
    /// The system's, for example when `ip` is no address of this host.
    pub fn bind(ip: IpAddr) -> io::Result<Self> {
        let socket = listen(&SocketAddr::new(ip, 0).into(), Type::STREAM)?;
        let addr = socket
            .local_addr()?
            .as_socket()
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(Self {
            local: local::name(addr)
                .and_then(|name| listen(&name, local::KIND))
                .ok(),
            num_processors: std::thread::available_parallelism().map_or(1, usize::from),
            num_streams: None,
            socket,
            addr,
        })
    }

    /// A listener whose rank uses TCP with the ranks of its own host, too.
    #[must_use]
    pub fn without_shared_memory(self) -> Self {
        Self {
            local: None,
            ..self
        }
    }

    /// A listener whose rank opens so many TCP streams to each rank that it dials.
    #[must_use]
    pub fn with_streams(self, num_streams: NonZero<u8>) -> Self {
        Self {
            num_streams: Some(num_streams),
            ..self
        }
    }

    /// The address of this listener, port included.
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

/// Connects this rank with every other of its world; `peers` are their listeners' addresses, by rank
/// (this rank's own is not used). Returns when all connections stand. The port stays bound for later
/// worlds: a connection that is dialled in the meantime waits, and is refused or welcomed then.
///
/// Strangers, other generations and silent connections are refused and counted ([`Group::counters`]);
/// they disturb no rank. A peer that does not welcome this rank yet is dialled again until the
/// deadline; one at whose address nothing answers at all, for twice `detect`.
///
/// A peer from which nothing at all comes for `detect` is lost, as
/// [`LossReason::Silent`](crate::LossReason::Silent), although its connection stands; ranks that
/// have nothing to say tell each other so four times as often. All ranks of a world say the same
/// `detect`, which is a time in which no thread is held up and no packet is under way: below some
/// tens of milliseconds it finds busy machines rather than dead ones.
///
/// # Errors
/// [`Error::TimedOut`] with the ranks that are missing or cannot be reached, [`Error::Revoked`]
/// when `revoker` (which becomes the group's) is used meanwhile, [`Error::Invalid`] for arguments
/// that fit no world or a revoker of another group, [`Error::System`] when the system gives no
/// socket or thread.
pub fn connect(
    listener: &Listener,
    membership: Membership,
    peers: &[SocketAddr],
    token: Token,
    detect: Duration,
    revoker: &Revoker,
    deadline: Duration,
) -> Result<Group, Error> {
    let invalid = |what| Error::Invalid { what };
    if let Some(what) = membership.problem() {
        return Err(invalid(what));
    }
    if peers.len() != membership.len() {
        let (len, size) = (peers.len(), membership.size);
        return Err(invalid(format!(
            "{len} addresses for a world of {size} ranks"
        )));
    }
    if detect.is_zero() {
        return Err(invalid("every peer is silent for no time".to_owned()));
    }
    if !revoker.claim() {
        return Err(invalid("the revoker belongs to another group".to_owned()));
    }
    let mut counters = Counters::default();
    if membership.size == 1 {
        return Ok(group::alone(membership, revoker.clone(), counters));
    }
    let is_here = |peer: &&SocketAddr| peer.ip() == listener.addr.ip();
    let host = Host {
        num_ranks: peers.iter().filter(is_here).count().max(1),
        num_processors: listener.num_processors,
    };
    let connector = mesh::Connector {
        listener,
        num_neighbours: host.num_ranks - 1,
        membership,
        peers,
        token,
        detect,
    };
    let mut connections: Vec<_> = membership.ranks().map(|_| None).collect();
    let connected = connector.connect(&mut connections, revoker, deadline, &mut counters);
    counters.num_shared_links = connections
        .iter()
        .flatten()
        .filter(|made| made.slots.is_some())
        .count();
    let links = Links::start(membership, connections, host, detect, revoker.inbox())?;
    let group = Group::new(membership, Box::new(links), revoker.clone(), counters);
    match connected {
        Ok(()) => Ok(group),
        // To peers that are connected already, an end without a goodbye would look like a death.
        Err(error) => Err(group.give_up(error)),
    }
}
