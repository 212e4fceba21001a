//! Connects one rank to its peers in a world. A single non-blocking loop accepts connections, reads
//! pending handshakes and dials higher ranks, so none of these can block the others.

mod dial;

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd as _, RawFd};
use std::time::{Duration, Instant};

use muster_cluster::{RankId, Step};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::dial::Dial;
use super::Listener;
use super::exchange::{Established, Exchange};
use super::handshake::{Handshake, Kind};
use super::seal::{Credentials, Side};
use crate::error::Error;
use crate::frame::{Body, Frame, RejectReason};
use crate::group::{Counters, Revoker};
use crate::links::silence::heartbeat_interval;
use crate::links::{Connection, NO_SIGNAL};
use crate::membership::Membership;

/// The time that an incoming connection has to answer the challenge. A rank answers immediately.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before redialing a peer, and the maximum delay before a revocation is noticed.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The number of pending handshakes allowed in addition to one per rank. Beyond that, the oldest
/// connection is closed, preferably one that does not come from the address of a rank.
const MAX_EXTRA_INCOMING: usize = 64;

/// The maximum number of connections accepted between two reads of the pending handshakes. A flood
/// of connections therefore cannot stall the loop.
const MAX_ACCEPTED_AT_ONCE: usize = 16;

/// Connects one rank to its peers.
#[derive(Debug)]
pub(super) struct Connector<'a> {
    pub(super) listener: &'a Listener,
    /// [`POLL_INTERVAL`], or longer if many ranks share each CPU.
    pub(super) poll_interval: Duration,
    /// [`HELLO_TIMEOUT`], or longer if many ranks share each CPU. A dialer that waits for its turn
    /// would otherwise be dropped and dial again, which lengthens the wait of all others.
    pub(super) hello_timeout: Duration,
    /// The number of peers on this host.
    pub(super) num_local_peers: usize,
    /// The ranks to connect to.
    pub(super) linked_ranks: &'a BTreeSet<RankId>,
    pub(super) membership: Membership,
    pub(super) peers: &'a [SocketAddr],
    pub(super) credentials: Credentials,
    pub(super) detect_timeout: Duration,
}

/// An incoming connection that has not sent a complete handshake yet.
#[derive(Debug)]
struct Incoming {
    exchange: Exchange,
    deadline: Instant,
    /// Whether the connection comes from this host or from the address of a rank.
    is_expected: bool,
}

/// The sockets on which an event is pending. The others need no system call.
struct ReadySockets(BTreeSet<RawFd>);

impl ReadySockets {
    fn contains(&self, socket: &impl AsFd) -> bool {
        self.0.contains(&socket.as_fd().as_raw_fd())
    }
}

impl Connector<'_> {
    /// Connects to every peer, and stores the non-blocking connections in `streams`, indexed by
    /// rank. After an error, `streams` holds the established connections, so that the caller can
    /// send those peers a goodbye (disconnect notice).
    pub(super) fn connect(
        &self,
        streams: &mut [Option<Connection>],
        revoker: &Revoker,
        timeout: Duration,
        counters: &mut Counters,
    ) -> Result<(), Error> {
        let now = Instant::now();
        let deadline = now.checked_add(timeout);
        let mut incoming: VecDeque<Incoming> = VecDeque::new();
        let mut last_check = now;
        let mut next_heartbeat = now.checked_add(heartbeat_interval(self.detect_timeout));
        let mut dials: Vec<Dial> = self
            .linked_ranks
            .iter()
            .copied()
            .filter(|peer| *peer > self.membership.rank)
            .map(|peer| self.dial(peer))
            .collect();
        loop {
            let missing: Vec<RankId> = self
                .linked_ranks
                .iter()
                .copied()
                .filter(|peer| {
                    streams[Membership::index(*peer)]
                        .as_ref()
                        .is_none_or(|connection| !connection.is_complete)
                })
                .collect();
            if missing.is_empty() {
                break;
            }
            if revoker.is_revoked() {
                return Err(Error::Revoked);
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(Error::TimedOut {
                    waiting_for: missing,
                });
            }
            let ready = self.wait(&incoming, &dials)?;
            self.read_hellos(&mut incoming, &ready, streams, counters);
            self.accept(&mut incoming, &ready, counters);
            self.advance_dials(&mut dials, &ready, streams, counters);
            let unreachable = self.unreachable(&mut dials, last_check.elapsed());
            last_check = Instant::now();
            if !unreachable.is_empty() {
                return Err(Error::TimedOut {
                    waiting_for: unreachable,
                });
            }
            // A fully connected peer already expects heartbeats, and must not declare this rank
            // lost while it waits for the others.
            let now = Instant::now();
            if next_heartbeat.is_some_and(|due| due <= now) {
                next_heartbeat = now.checked_add(heartbeat_interval(self.detect_timeout));
                streams
                    .iter_mut()
                    .flatten()
                    .for_each(|connection| self.send_heartbeat(connection));
            }
        }
        Ok(())
    }

    /// Waits until a socket is ready or a dial is due, for at most the poll interval.
    fn wait(&self, incoming: &VecDeque<Incoming>, dials: &[Dial]) -> Result<ReadySockets, Error> {
        let timeout = if dials.iter().any(Dial::is_due) {
            Duration::ZERO
        } else {
            self.poll_interval
        };
        let mut fds = vec![PollFd::new(&self.listener.socket, PollFlags::IN)];
        fds.extend(
            self.listener
                .local
                .iter()
                .map(|local| PollFd::new(local, PollFlags::IN)),
        );
        fds.extend(
            incoming
                .iter()
                .map(|s| PollFd::new(&s.exchange.socket, PollFlags::IN)),
        );
        fds.extend(dials.iter().filter_map(Dial::interest));
        match poll(&mut fds, Timespec::try_from(timeout).ok().as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {
                let ready = fds.iter().filter(|fd| !fd.revents().is_empty());
                Ok(ReadySockets(
                    ready.map(|fd| fd.as_fd().as_raw_fd()).collect(),
                ))
            }
            Err(error) => Err(Error::system("wait for connections")(error.into())),
        }
    }

    fn accept(
        &self,
        incoming: &mut VecDeque<Incoming>,
        ready: &ReadySockets,
        counters: &mut Counters,
    ) {
        // An error means that the backlog is empty, that a connection closed before it was
        // accepted, or that file descriptors ran out. The next poll retries in any case.
        let Listener { socket, local, .. } = self.listener;
        let accept_one = || {
            local
                .iter()
                .chain([socket])
                .filter(|listener| ready.contains(listener))
                .find_map(|listener| listener.accept().ok())
        };
        for (stream, from) in std::iter::from_fn(accept_one).take(MAX_ACCEPTED_AT_ONCE) {
            if stream.set_nonblocking(true).is_err() {
                continue;
            }
            let from = from.as_socket();
            let Some(mut exchange) = Exchange::new(stream, from.is_none(), self.credentials) else {
                continue;
            };
            if !exchange.send_challenge() {
                counters.record_rejection(RejectReason::Silent);
                continue;
            }
            let is_rank = |from: SocketAddr| self.peers.iter().any(|peer| peer.ip() == from.ip());
            if incoming.len() >= self.membership.len() + MAX_EXTRA_INCOMING {
                let unexpected = incoming.iter().position(|pending| !pending.is_expected);
                incoming.remove(unexpected.unwrap_or(0));
                counters.record_rejection(RejectReason::TooManyPending);
            }
            incoming.push_back(Incoming {
                exchange,
                deadline: Instant::now() + self.hello_timeout,
                is_expected: from.is_none_or(is_rank),
            });
        }
    }

    fn read_hellos(
        &self,
        incoming: &mut VecDeque<Incoming>,
        ready: &ReadySockets,
        streams: &mut [Option<Connection>],
        counters: &mut Counters,
    ) {
        for mut pending in std::mem::take(incoming) {
            if !ready.contains(&pending.exchange.socket) && pending.deadline > Instant::now() {
                incoming.push_back(pending);
                continue;
            }
            let reject_reason = match pending.exchange.read_handshake() {
                Ok(None) if pending.deadline > Instant::now() => {
                    incoming.push_back(pending);
                    continue;
                }
                Ok(None) => RejectReason::Silent,
                Err(reject_reason) => reject_reason,
                Ok(Some(hello)) => match self.check(&hello, Kind::Hello) {
                    Ok(())
                        if self
                            .linked_ranks
                            .range(..self.membership.rank)
                            .any(|r| *r == hello.from) =>
                    {
                        // A rank redials only after its previous connection failed, so keep the
                        // newest one.
                        if let Some(stream) = self.welcome(pending.exchange, hello.from) {
                            store_stream(
                                &mut streams[Membership::index(hello.from)],
                                &hello,
                                stream,
                            );
                        }
                        continue;
                    }
                    Ok(()) => RejectReason::Sender,
                    Err(reject_reason) => {
                        // Send an explicit refusal to a rank of this job, so that it retries.
                        pending
                            .exchange
                            .send(&self.handshake(Kind::Refused, hello.from));
                        reject_reason
                    }
                },
            };
            counters.record_rejection(reject_reason);
        }
    }

    /// Accepts a connection. If its memory cannot be mapped, closes it. The peer then tries
    /// again, and eventually falls back to TCP.
    fn welcome(&self, mut exchange: Exchange, peer: RankId) -> Option<Established> {
        exchange.map_memory().ok()?;
        let is_sent = exchange.send(&self.handshake(Kind::Welcome, peer));
        is_sent.then(|| exchange.finish(Side::Acceptor))
    }

    fn handshake(&self, kind: Kind, to: RankId) -> Handshake {
        Handshake::new(kind, &self.membership, to)
    }

    fn check(&self, handshake: &Handshake, expected: Kind) -> Result<(), RejectReason> {
        handshake.validate(&self.membership)?;
        if handshake.kind == expected {
            Ok(())
        } else {
            Err(RejectReason::Field)
        }
    }

    /// Sends a heartbeat, unless the socket buffer is so full that the peer already has data to
    /// read.
    fn send_heartbeat(&self, connection: &mut Connection) {
        // A socket is writable only while a third of its buffer is free (Linux,
        // `sk_stream_is_writeable`), so the entire heartbeat fits in one write.
        let stream = &connection.sockets[0];
        let mut fds = [PollFd::new(stream, PollFlags::OUT)];
        if poll(&mut fds, Some(&Timespec::default())) == Ok(1) {
            let heartbeat = Frame::new(&self.membership, 0, Step::default(), Body::Heartbeat);
            let header = heartbeat.header(&[]);
            let mut bytes = Vec::new();
            match connection.ciphers.first_mut() {
                Some(cipher) => cipher.sealer.seal([&header[..]], &mut bytes),
                None => bytes.extend(header),
            }
            // A closed connection is detected as soon as its reader starts.
            let _ = stream.send_with_flags(&bytes, NO_SIGNAL);
        }
    }
}

/// Stores the stream for `hello`, replacing any earlier attempt. Returns whether the connection is
/// complete.
fn store_stream(
    connection: &mut Option<Connection>,
    hello: &Handshake,
    stream: Established,
) -> bool {
    let connection = connection.get_or_insert_default();
    connection.sockets.truncate(hello.stream.into());
    connection.sockets.push(stream.socket);
    connection.ciphers.truncate(hello.stream.into());
    connection.ciphers.extend(stream.cipher);
    connection.slots = stream.slots;
    connection.is_complete =
        connection.slots.is_some() || connection.sockets.len() > hello.last_stream.into();
    connection.is_complete
}
