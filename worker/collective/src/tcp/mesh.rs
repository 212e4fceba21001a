//! Connects one rank to its peers in a world. A single non-blocking loop accepts connections, reads
//! pending handshakes and dials higher ranks, so none of these can block the others.

use std::collections::{BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd as _, RawFd};
use std::time::{Duration, Instant};

use muster_cluster::{RankId, Step};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::Socket;

use super::exchange::{Established, Exchange, start_dial};
use super::handshake::{Handshake, Kind};
use super::seal::{Credentials, Side};
use super::{Listener, local};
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

/// The number of failed handshakes on a peer's Unix socket after which a rank uses TCP. One failure
/// is normal if the peer was leaving an earlier world.
const MAX_LOCAL_ATTEMPTS: u8 = 2;

/// The minimum total number of streams from a rank to other hosts, with at least one per remote
/// peer. Networks often rate-limit a single stream or pin it to one path.
const MIN_STREAMS: usize = 4;

/// Connects one rank to its peers.
#[derive(Debug)]
pub(super) struct Connector<'a> {
    pub(super) listener: &'a Listener,
    /// [`POLL_INTERVAL`], or longer if many ranks share each CPU.
    pub(super) poll_interval: Duration,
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

/// An outgoing connection attempt to a higher rank.
#[derive(Debug)]
struct Dial {
    peer: RankId,
    state: DialState,
    /// The time for which the peer's address has not responded.
    unanswered: Duration,
    local_attempts_left: u8,
    /// The hello for the stream being dialed. Streams are dialed one at a time.
    hello: Handshake,
}

/// The state of a dial. A dial on the same host skips `Connecting`.
///
/// ```text
/// Waiting --time--> Connecting --writable--> AwaitingChallenge --> AwaitingReply --> (done)
///    ^------------------------------ any failure ----------------------/
/// ```
#[derive(Debug)]
enum DialState {
    Waiting { deadline: Instant },
    Connecting(Socket),
    AwaitingChallenge(Exchange),
    AwaitingReply(Exchange),
}

impl DialState {
    /// Returns the event that the dial waits for, unless it waits for a deadline.
    fn interest(&self) -> Option<PollFd<'_>> {
        match self {
            Self::Waiting { .. } => None,
            Self::Connecting(stream) => Some(PollFd::new(stream, PollFlags::OUT)),
            Self::AwaitingChallenge(exchange) | Self::AwaitingReply(exchange) => {
                Some(PollFd::new(&exchange.socket, PollFlags::IN))
            }
        }
    }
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
            .map(|peer| Dial {
                peer,
                state: DialState::Waiting { deadline: now },
                unanswered: Duration::ZERO,
                local_attempts_left: match self.listener.local {
                    Some(_) => MAX_LOCAL_ATTEMPTS,
                    None => 0,
                },
                hello: Handshake {
                    last_stream: self.num_streams(peer) - 1,
                    ..self.handshake(Kind::Hello, peer)
                },
            })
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
            dials.retain_mut(|dial| match self.advance(dial, &ready, counters) {
                Some(stream) => {
                    let is_complete = store_stream(
                        &mut streams[Membership::index(dial.peer)],
                        &dial.hello,
                        stream,
                    );
                    dial.hello.stream += 1;
                    dial.local_attempts_left = 0;
                    dial.state = DialState::Waiting { deadline: now };
                    !is_complete
                }
                None => true,
            });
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

    /// Returns the peers whose addresses have not responded for twice `detect_timeout`. The doubled
    /// timeout allows for a lost first packet. `elapsed` is the time since the last check. A busy
    /// rank does not count as unreachable, because its kernel accepts the connection.
    fn unreachable(&self, dials: &mut [Dial], elapsed: Duration) -> Vec<RankId> {
        // Cap the elapsed time, in case this thread itself was stalled.
        let waited = elapsed.min(2 * self.poll_interval);
        for dial in &mut *dials {
            dial.unanswered = match dial.state {
                DialState::Waiting { .. } | DialState::Connecting(_) => dial.unanswered + waited,
                DialState::AwaitingChallenge(_) | DialState::AwaitingReply(_) => Duration::ZERO,
            };
        }
        let has_expired = |dial: &&Dial| dial.unanswered > self.detect_timeout.saturating_mul(2);
        dials
            .iter()
            .filter(has_expired)
            .map(|dial| dial.peer)
            .collect()
    }

    /// Waits until a socket is ready or a dial is due, for at most the poll interval.
    fn wait(&self, incoming: &VecDeque<Incoming>, dials: &[Dial]) -> Result<ReadySockets, Error> {
        let is_due = |dial: &Dial| match dial.state {
            DialState::Waiting { deadline } => deadline <= Instant::now(),
            _ => false,
        };
        let timeout = if dials.iter().any(is_due) {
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
        fds.extend(dials.iter().filter_map(|dial| dial.state.interest()));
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
                deadline: Instant::now() + HELLO_TIMEOUT,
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

    /// Advances a dial by one step. Returns its stream once the peer has accepted this rank.
    fn advance(
        &self,
        dial: &mut Dial,
        ready: &ReadySockets,
        counters: &mut Counters,
    ) -> Option<Established> {
        if dial
            .state
            .interest()
            .is_some_and(|socket| !ready.contains(&socket))
        {
            return None;
        }
        let retry = DialState::Waiting {
            deadline: Instant::now() + self.poll_interval,
        };
        let await_challenge = |stream, is_local| {
            Exchange::new(stream, is_local, self.credentials).map(DialState::AwaitingChallenge)
        };
        let next = match std::mem::replace(&mut dial.state, retry) {
            DialState::Waiting { deadline } if deadline > Instant::now() => {
                Ok(Some(DialState::Waiting { deadline }))
            }
            DialState::Waiting { .. } => {
                let addr = self.peers[Membership::index(dial.peer)];
                Ok(
                    match (dial.local_attempts_left > 0).then(|| local::dial(addr)) {
                        Some(Ok(stream)) => await_challenge(stream, true),
                        _ => start_dial(addr).map(DialState::Connecting),
                    },
                )
            }
            DialState::Connecting(stream) => Ok(match (stream.take_error(), stream.peer_addr()) {
                (Ok(None), Ok(_)) => await_challenge(stream, false),
                (Ok(None), Err(error)) if error.kind() == ErrorKind::NotConnected => {
                    Some(DialState::Connecting(stream))
                }
                _ => None,
            }),
            DialState::AwaitingChallenge(mut exchange) => match exchange.read() {
                Ok(None) => Ok(Some(DialState::AwaitingChallenge(exchange))),
                Ok(Some(_)) => {
                    if exchange.send_hello(&dial.hello, self.num_local_peers) {
                        Ok(Some(DialState::AwaitingReply(exchange)))
                    } else {
                        Err(RejectReason::Silent)
                    }
                }
                Err(reject_reason) => Err(reject_reason),
            },
            DialState::AwaitingReply(mut exchange) => match exchange.read_handshake() {
                Ok(None) => Ok(Some(DialState::AwaitingReply(exchange))),
                Ok(Some(reply)) => match self.check(&reply, Kind::Welcome) {
                    Ok(()) if reply.from == dial.peer => {
                        return Some(exchange.finish(Side::Dialer));
                    }
                    Ok(()) => Err(RejectReason::Sender),
                    // The peer has already counted this refusal and its reason.
                    Err(_) if reply.kind == Kind::Refused => Ok(None),
                    Err(reject_reason) => Err(reject_reason),
                },
                Err(reject_reason) => Err(reject_reason),
            },
        };
        match next {
            Ok(Some(state)) => dial.state = state,
            Ok(None) => {}
            // The peer closed the connection, because it refused or left.
            Err(RejectReason::Silent) => {
                dial.local_attempts_left = dial.local_attempts_left.saturating_sub(1);
            }
            Err(reject_reason) => counters.record_rejection(reject_reason),
        }
        None
    }

    fn handshake(&self, kind: Kind, to: RankId) -> Handshake {
        Handshake::new(kind, &self.membership, to)
    }

    fn num_streams(&self, peer: RankId) -> u8 {
        let num_remote = self.linked_ranks.len() - self.num_local_peers;
        match self.listener.num_streams {
            Some(count) => count.get(),
            None if self.peers[Membership::index(peer)].ip() == self.listener.addr.ip() => 1,
            None => MIN_STREAMS.div_ceil(num_remote.max(1)) as u8,
        }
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
