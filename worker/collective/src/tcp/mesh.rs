//! Connects one rank to its peers in a world (the job's current process group). A single
//! non-blocking loop accepts connections, reads pending handshakes and dials higher ranks, so none
//! of these can block the others.

use std::collections::{BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use muster_cluster::{RankId, Step};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Socket, Type};

use super::handshake::{Handshake, Kind};
use super::seal::{HANDSHAKE_BYTES, Token};
use super::{Listener, local};
use crate::error::Error;
use crate::frame::{Body, Frame, RejectReason};
use crate::group::{Counters, Revoker};
use crate::links::silence::heartbeat_interval;
use crate::links::{Connection, NO_SIGNAL};
use crate::membership::Membership;
use crate::slots::Slots;

/// The time that an incoming connection has to send its handshake. A rank sends it immediately.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before redialing a peer, and the maximum delay before a revocation is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The number of pending handshakes allowed in addition to one per rank. Beyond that, the oldest
/// connection is closed.
const MAX_EXTRA_INCOMING: usize = 64;

/// The minimum total number of streams from a rank to other hosts, with at least one per remote
/// peer. Networks often rate-limit a single stream or pin it to one path.
const MIN_STREAMS: usize = 4;

/// Connects one rank to its peers.
#[derive(Debug)]
pub(super) struct Connector<'a> {
    pub(super) listener: &'a Listener,
    /// The number of peers on this host.
    pub(super) num_local_peers: usize,
    /// The ranks to connect to.
    pub(super) linked_ranks: &'a BTreeSet<RankId>,
    pub(super) membership: Membership,
    pub(super) peers: &'a [SocketAddr],
    pub(super) token: Token,
    pub(super) detect_timeout: Duration,
}

/// An incoming connection that has not sent a complete handshake yet.
#[derive(Debug)]
struct Incoming {
    stream: Socket,
    received: HandshakeBuffer,
    deadline: Instant,
    /// Whether the connection arrived on the Unix socket, in which case it must include shared
    /// memory.
    is_local: bool,
}

/// The part of a handshake received so far.
#[derive(Debug, Default)]
struct HandshakeBuffer {
    bytes: Vec<u8>,
    memory: Option<OwnedFd>,
}

/// An outgoing connection attempt to a higher rank.
#[derive(Debug)]
struct Dial {
    peer: RankId,
    state: DialState,
    /// The time for which the peer's address has not responded.
    unanswered: Duration,
    try_shared_memory: bool,
    /// The hello for the stream being dialed. Streams are dialed one at a time.
    hello: Handshake,
}

/// The state of a dial. A dial on the same host skips `Connecting`.
///
/// ```text
/// Waiting --time--> Connecting --writable--> AwaitingReply --Welcome--> (done)
///    ^----------------- any failure ---------------/
/// ```
#[derive(Debug)]
enum DialState {
    Waiting {
        deadline: Instant,
    },
    Connecting(Socket),
    AwaitingReply {
        stream: Socket,
        slots: Option<Slots>,
        received: HandshakeBuffer,
    },
}

/// The result of reading part of a handshake.
enum HandshakeStatus {
    Complete(Handshake),
    Partial,
    Refused(RejectReason),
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
                try_shared_memory: self.listener.local.is_some(),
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
            self.wait(&incoming, &dials)?;
            self.accept(&mut incoming, counters);
            self.read_hellos(&mut incoming, streams, counters);
            dials.retain_mut(|dial| match self.advance(dial, counters) {
                Some((stream, slots)) => {
                    let is_complete = store_stream(
                        &mut streams[Membership::index(dial.peer)],
                        &dial.hello,
                        stream,
                        slots,
                    );
                    dial.hello.stream += 1;
                    (dial.try_shared_memory, dial.state) =
                        (false, DialState::Waiting { deadline: now });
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
                    .iter()
                    .flatten()
                    .for_each(|s| self.send_heartbeat(&s.sockets[0]));
            }
        }
        Ok(())
    }

    /// Returns the peers whose addresses have not responded for twice `detect_timeout`. The doubled
    /// timeout allows for a lost first packet. `elapsed` is the time since the last check. A busy
    /// rank does not count as unreachable, because its kernel accepts the connection.
    fn unreachable(&self, dials: &mut [Dial], elapsed: Duration) -> Vec<RankId> {
        // Cap the elapsed time, in case this thread itself was stalled.
        let waited = elapsed.min(2 * POLL_INTERVAL);
        for dial in &mut *dials {
            dial.unanswered = match dial.state {
                DialState::Waiting { .. } | DialState::Connecting(_) => dial.unanswered + waited,
                DialState::AwaitingReply { .. } => Duration::ZERO,
            };
        }
        let has_expired = |dial: &&Dial| dial.unanswered > self.detect_timeout.saturating_mul(2);
        dials
            .iter()
            .filter(has_expired)
            .map(|dial| dial.peer)
            .collect()
    }

    /// Waits until a socket is ready, for at most [`POLL_INTERVAL`].
    fn wait(&self, incoming: &VecDeque<Incoming>, dials: &[Dial]) -> Result<(), Error> {
        let is_due = |dial: &Dial| match dial.state {
            DialState::Waiting { deadline } => deadline <= Instant::now(),
            _ => false,
        };
        if dials.iter().any(is_due) {
            return Ok(());
        }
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
                .map(|s| PollFd::new(&s.stream, PollFlags::IN)),
        );
        fds.extend(dials.iter().filter_map(|dial| match &dial.state {
            DialState::Waiting { .. } => None,
            DialState::Connecting(stream) => Some(PollFd::new(stream, PollFlags::OUT)),
            DialState::AwaitingReply { stream, .. } => Some(PollFd::new(stream, PollFlags::IN)),
        }));
        let tick = Timespec {
            tv_sec: 0,
            tv_nsec: i64::from(POLL_INTERVAL.subsec_nanos()),
        };
        match poll(&mut fds, Some(&tick)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(Error::system("wait for connections")(error.into())),
        }
    }

    fn accept(&self, incoming: &mut VecDeque<Incoming>, counters: &mut Counters) {
        // An error means that the backlog is empty, that a connection closed before it was
        // accepted, or that file descriptors ran out. The next poll retries in any case.
        let Listener { socket, local, .. } = self.listener;
        while let Some((stream, from)) = local
            .iter()
            .chain([socket])
            .find_map(|listener| listener.accept().ok())
        {
            if stream.set_nonblocking(true).is_err() {
                continue;
            }
            let deadline = Instant::now() + HELLO_TIMEOUT;
            incoming.push_back(Incoming {
                stream,
                received: HandshakeBuffer::default(),
                deadline,
                is_local: from.as_socket().is_none(),
            });
            if incoming.len() > self.membership.len() + MAX_EXTRA_INCOMING {
                incoming.pop_front();
                counters.record_rejection(RejectReason::TooManyPending);
            }
        }
    }

    fn read_hellos(
        &self,
        incoming: &mut VecDeque<Incoming>,
        streams: &mut [Option<Connection>],
        counters: &mut Counters,
    ) {
        for mut pending in std::mem::take(incoming) {
            let reject_reason = match self.read_handshake(&pending.stream, &mut pending.received) {
                HandshakeStatus::Partial if pending.deadline > Instant::now() => {
                    incoming.push_back(pending);
                    continue;
                }
                HandshakeStatus::Partial => RejectReason::Silent,
                HandshakeStatus::Refused(reject_reason) => reject_reason,
                HandshakeStatus::Complete(hello) => match self.check(&hello, Kind::Hello) {
                    Ok(())
                        if self
                            .linked_ranks
                            .range(..self.membership.rank)
                            .any(|r| *r == hello.from) =>
                    {
                        // A rank redials only after its previous connection failed, so keep the
                        // newest one.
                        if let Some((stream, slots)) = self.welcome(pending, hello.from) {
                            store_stream(
                                &mut streams[Membership::index(hello.from)],
                                &hello,
                                stream,
                                slots,
                            );
                        }
                        continue;
                    }
                    Ok(()) => RejectReason::Sender,
                    Err(reject_reason) => {
                        // Send an explicit refusal to a rank of this job, so that it retries.
                        self.send(&pending.stream, &self.handshake(Kind::Refused, hello.from));
                        reject_reason
                    }
                },
            };
            counters.record_rejection(reject_reason);
        }
    }

    /// Accepts a connection. If its memory cannot be mapped, closes it so that the peer falls back
    /// to TCP.
    fn welcome(&self, pending: Incoming, peer: RankId) -> Option<(Socket, Option<Slots>)> {
        let slots = if pending.is_local {
            Some(Slots::open(&pending.received.memory?).ok()?)
        } else {
            None
        };
        let socket = pending.stream;
        self.send(&socket, &self.handshake(Kind::Welcome, peer))
            .then_some((socket, slots))
    }

    /// Advances a dial by one step. Returns its stream once the peer has accepted this rank.
    fn advance(&self, dial: &mut Dial, counters: &mut Counters) -> Option<(Socket, Option<Slots>)> {
        let retry = DialState::Waiting {
            deadline: Instant::now() + POLL_INTERVAL,
        };
        match std::mem::replace(&mut dial.state, retry) {
            DialState::Waiting { deadline } if deadline > Instant::now() => {
                dial.state = DialState::Waiting { deadline };
            }
            DialState::Waiting { .. } => {
                let addr = self.peers[Membership::index(dial.peer)];
                let hello = dial.hello.encode(self.token);
                if dial.try_shared_memory
                    && let Ok((stream, slots)) = local::dial(addr, &hello, self.num_local_peers)
                {
                    dial.state = DialState::AwaitingReply {
                        stream,
                        slots: Some(slots),
                        received: HandshakeBuffer::default(),
                    };
                } else if let Some(stream) = start_dial(addr) {
                    dial.state = DialState::Connecting(stream);
                }
            }
            DialState::Connecting(stream) => match (stream.take_error(), stream.peer_addr()) {
                (Ok(None), Ok(_)) if self.send(&stream, &dial.hello) => {
                    dial.state = DialState::AwaitingReply {
                        stream,
                        slots: None,
                        received: HandshakeBuffer::default(),
                    };
                }
                (Ok(None), Err(error)) if error.kind() == ErrorKind::NotConnected => {
                    dial.state = DialState::Connecting(stream);
                }
                _ => {}
            },
            DialState::AwaitingReply {
                stream,
                slots,
                mut received,
            } => match self.read_handshake(&stream, &mut received) {
                HandshakeStatus::Partial => {
                    dial.state = DialState::AwaitingReply {
                        stream,
                        slots,
                        received,
                    }
                }
                // The peer closed the connection, because it refused or left. Try its TCP port
                // next.
                HandshakeStatus::Refused(RejectReason::Silent) => dial.try_shared_memory = false,
                HandshakeStatus::Refused(reject_reason) => counters.record_rejection(reject_reason),
                HandshakeStatus::Complete(reply) => match self.check(&reply, Kind::Welcome) {
                    Ok(()) if reply.from == dial.peer => return Some((stream, slots)),
                    Ok(()) => counters.record_rejection(RejectReason::Sender),
                    // The peer has already counted this refusal and its reason.
                    Err(_) if reply.kind == Kind::Refused => {}
                    Err(reject_reason) => counters.record_rejection(reject_reason),
                },
            },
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

    /// Sends a handshake, and returns whether all of it was written. It always fits in an empty
    /// socket buffer.
    fn send(&self, stream: &Socket, handshake: &Handshake) -> bool {
        let bytes = handshake.encode(self.token);
        matches!(
            stream.send_with_flags(&bytes, NO_SIGNAL),
            Ok(HANDSHAKE_BYTES)
        )
    }

    /// Sends a heartbeat, unless the socket buffer is so full that the peer already has data to
    /// read.
    fn send_heartbeat(&self, stream: &Socket) {
        // A socket is writable only while a third of its buffer is free (Linux,
        // `sk_stream_is_writeable`), so the entire header fits in one write.
        let mut fds = [PollFd::new(&stream, PollFlags::OUT)];
        if poll(&mut fds, Some(&Timespec::default())) == Ok(1) {
            let heartbeat = Frame::new(&self.membership, 0, Step::default(), Body::Heartbeat);
            // A closed connection is detected as soon as its reader starts.
            let _ = stream.send_with_flags(&heartbeat.header(&[]), NO_SIGNAL);
        }
    }

    /// Reads the available bytes of a handshake, without reading past its end.
    fn read_handshake(&self, stream: &Socket, partial: &mut HandshakeBuffer) -> HandshakeStatus {
        let received = &mut partial.bytes;
        let mut buffer = [0; HANDSHAKE_BYTES];
        loop {
            match Handshake::decode(received, self.token) {
                Ok(Some(handshake)) => return HandshakeStatus::Complete(handshake),
                Ok(None) => {}
                Err(reject_reason) => return HandshakeStatus::Refused(reject_reason),
            }
            match local::read(stream, &mut buffer[received.len()..], &mut partial.memory) {
                Ok(0) => return HandshakeStatus::Refused(RejectReason::Silent),
                Ok(len) => {
                    let start = received.len();
                    received.extend_from_slice(&buffer[start..start + len]);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return HandshakeStatus::Partial;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return HandshakeStatus::Refused(RejectReason::Silent),
            }
        }
    }
}

/// Stores the stream for `hello`, replacing any earlier attempt. Returns whether the connection is
/// complete.
fn store_stream(
    connection: &mut Option<Connection>,
    hello: &Handshake,
    stream: Socket,
    slots: Option<Slots>,
) -> bool {
    let mut sockets = connection
        .take()
        .map(|connection| connection.sockets)
        .unwrap_or_default();
    sockets.truncate(hello.stream.into());
    sockets.push(stream);
    let is_complete = slots.is_some() || sockets.len() > hello.last_stream.into();
    *connection = Some(Connection {
        sockets,
        slots,
        is_complete,
    });
    is_complete
}

/// Starts a non-blocking connect.
fn start_dial(addr: SocketAddr) -> Option<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None).ok()?;
    socket.set_nonblocking(true).ok()?;
    match socket.connect(&addr.into()) {
        Ok(()) => {}
        Err(error)
            if error.raw_os_error() == Some(rustix::io::Errno::INPROGRESS.raw_os_error()) => {}
        Err(_) => return None,
    }
    Some(socket)
}
