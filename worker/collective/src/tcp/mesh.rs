//! Opens the connections of a world: one loop over the listener, the incoming connections that have
//! not sent their handshake yet, and the dials to higher ranks. None of these can hold up the others.

use std::collections::VecDeque;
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
use crate::frame::{Body, Frame, Refusal};
use crate::group::{Counters, Revoker};
use crate::links::silence::alive_interval;
use crate::links::{Connection, NO_SIGNAL};
use crate::membership::Membership;
use crate::slots::Slots;

/// How long an incoming connection may take to send its handshake; a rank sends it at once.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a peer is dialled again, and the longest time until a revocation is seen.
const TICK: Duration = Duration::from_millis(10);

/// Beyond one connection per rank, this many incoming connections may wait for their handshake at
/// the same time; then the oldest is closed.
const MAX_EXTRA_INCOMING: usize = 64;

/// A rank has so many streams to other hosts, or one for each peer there: networks limit a single stream, or keep it to
/// one of their paths.
const MIN_STREAMS: usize = 4;

/// Connects one rank with all peers of its world.
#[derive(Debug)]
pub(super) struct Connector<'a> {
    pub(super) listener: &'a Listener,
    /// The peers on this host.
    pub(super) num_neighbours: usize,
    pub(super) membership: Membership,
    pub(super) peers: &'a [SocketAddr],
    pub(super) token: Token,
    pub(super) detect: Duration,
}

/// An incoming connection that has not sent its whole handshake yet.
#[derive(Debug)]
struct Incoming {
    stream: Socket,
    received: Arrived,
    until: Instant,
    /// It has not come to the port, and must bring memory.
    is_local: bool,
}

/// What has come of a handshake.
#[derive(Debug, Default)]
struct Arrived {
    bytes: Vec<u8>,
    memory: Option<OwnedFd>,
}

/// A connection to a higher rank.
#[derive(Debug)]
struct Dial {
    peer: RankId,
    state: DialState,
    /// For how long nothing has answered at its address.
    unanswered: Duration,
    may_share: bool,
    /// Of the stream that is dialled now; one comes after the other.
    hello: Handshake,
}

/// A dial on the same host has no `Connecting`.
///
/// ```text
/// Waiting --time--> Connecting --writable--> Answering --Welcome--> (done)
///    ^----------------- any failure -------------/
/// ```
#[derive(Debug)]
enum DialState {
    Waiting {
        until: Instant,
    },
    Connecting(Socket),
    Answering {
        stream: Socket,
        slots: Option<Slots>,
        received: Arrived,
    },
}

/// The result of reading a part of a handshake.
enum Received {
    Whole(Handshake),
    Partial,
    Refused(Refusal),
}

impl Connector<'_> {
    /// Connects with every peer, and puts the connections into `streams`, by rank; they are
    /// non-blocking. After an error `streams` has the connections that stand: the caller tells
    /// those peers why they end.
    pub(super) fn connect(
        &self,
        streams: &mut [Option<Connection>],
        revoker: &Revoker,
        deadline: Duration,
        counters: &mut Counters,
    ) -> Result<(), Error> {
        let now = Instant::now();
        let end = now.checked_add(deadline);
        let mut incoming: VecDeque<Incoming> = VecDeque::new();
        let mut last_check = now;
        let mut next_alive = now.checked_add(alive_interval(self.detect));
        let mut dials: Vec<Dial> = self
            .membership
            .ranks()
            .filter(|peer| *peer > self.membership.rank)
            .map(|peer| Dial {
                peer,
                state: DialState::Waiting { until: now },
                unanswered: Duration::ZERO,
                may_share: self.listener.local.is_some(),
                hello: Handshake {
                    last_stream: self.num_streams(peer) - 1,
                    ..self.handshake(Kind::Hello, peer)
                },
            })
            .collect();
        loop {
            let missing: Vec<RankId> = self
                .membership
                .peers()
                .filter(|peer| {
                    streams[Membership::index(*peer)]
                        .as_ref()
                        .is_none_or(|made| !made.is_whole)
                })
                .collect();
            if missing.is_empty() {
                break;
            }
            if revoker.is_revoked() {
                return Err(Error::Revoked);
            }
            if end.is_some_and(|end| end <= Instant::now()) {
                let mut waiting_for = missing;
                waiting_for.sort_unstable();
                return Err(Error::TimedOut { waiting_for });
            }
            self.wait(&incoming, &dials)?;
            self.accept(&mut incoming, counters);
            self.read_hellos(&mut incoming, streams, counters);
            dials.retain_mut(|dial| match self.advance(dial, counters) {
                Some((stream, slots)) => {
                    let is_whole = keep(
                        &mut streams[Membership::index(dial.peer)],
                        &dial.hello,
                        stream,
                        slots,
                    );
                    dial.hello.stream += 1;
                    (dial.may_share, dial.state) = (false, DialState::Waiting { until: now });
                    !is_whole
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
            // A peer that is connected with all ranks expects frames already, and must not take
            // this rank for silent while it still waits for others.
            let now = Instant::now();
            if next_alive.is_some_and(|at| at <= now) {
                next_alive = now.checked_add(alive_interval(self.detect));
                streams
                    .iter()
                    .flatten()
                    .for_each(|s| self.send_alive(&s.sockets[0]));
            }
        }
        Ok(())
    }

    /// The peers at whose addresses nothing has answered for twice `detect`, in which a first
    /// packet may be lost. `since` is the time since the last check. A rank that is busy with
    /// something else is not among them: its system answers for it.
    fn unreachable(&self, dials: &mut [Dial], since: Duration) -> Vec<RankId> {
        // If this thread was held up itself, it has not waited for all of that time.
        let waited = since.min(2 * TICK);
        for dial in &mut *dials {
            dial.unanswered = match dial.state {
                DialState::Waiting { .. } | DialState::Connecting(_) => dial.unanswered + waited,
                DialState::Answering { .. } => Duration::ZERO,
            };
        }
        let is_out = |dial: &&Dial| dial.unanswered > self.detect.saturating_mul(2);
        dials.iter().filter(is_out).map(|dial| dial.peer).collect()
    }

    /// Waits until a socket is ready, or for one tick.
    fn wait(&self, incoming: &VecDeque<Incoming>, dials: &[Dial]) -> Result<(), Error> {
        let is_due = |dial: &Dial| matches!(dial.state, DialState::Waiting { until } if until <= Instant::now());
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
            DialState::Answering { stream, .. } => Some(PollFd::new(stream, PollFlags::IN)),
        }));
        let tick = Timespec {
            tv_sec: 0,
            tv_nsec: i64::from(TICK.subsec_nanos()),
        };
        match poll(&mut fds, Some(&tick)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(Error::system("wait for connections")(error.into())),
        }
    }

    fn accept(&self, incoming: &mut VecDeque<Incoming>, counters: &mut Counters) {
        // An error is the end of the backlog, or a connection that is gone before it was
        // accepted, or a lack of file descriptors that the next tick may find mended.
        let Listener { socket, local, .. } = self.listener;
        while let Some((stream, from)) = local
            .iter()
            .chain([socket])
            .find_map(|door| door.accept().ok())
        {
            if stream.set_nonblocking(true).is_err() {
                continue;
            }
            let until = Instant::now() + HELLO_TIMEOUT;
            incoming.push_back(Incoming {
                stream,
                received: Arrived::default(),
                until,
                is_local: from.as_socket().is_none(),
            });
            if incoming.len() > self.membership.len() + MAX_EXTRA_INCOMING {
                incoming.pop_front();
                counters.refuse(Refusal::Crowded);
            }
        }
    }

    fn read_hellos(
        &self,
        incoming: &mut VecDeque<Incoming>,
        streams: &mut [Option<Connection>],
        counters: &mut Counters,
    ) {
        for mut one in std::mem::take(incoming) {
            let refusal = match self.read_handshake(&one.stream, &mut one.received) {
                Received::Partial if one.until > Instant::now() => {
                    incoming.push_back(one);
                    continue;
                }
                Received::Partial => Refusal::Silent,
                Received::Refused(refusal) => refusal,
                Received::Whole(hello) => match self.check(&hello, Kind::Hello) {
                    Ok(()) if hello.from < self.membership.rank => {
                        // A rank dials again only after its last connection failed, so that the
                        // newest is the one to keep.
                        if let Some((stream, slots)) = self.welcome(one, hello.from) {
                            keep(
                                &mut streams[Membership::index(hello.from)],
                                &hello,
                                stream,
                                slots,
                            );
                        }
                        continue;
                    }
                    Ok(()) => Refusal::Sender,
                    Err(refusal) => {
                        // A rank of this job is told that it is refused, so that it tries again.
                        self.send(&one.stream, &self.handshake(Kind::Refused, hello.from));
                        refusal
                    }
                },
            };
            counters.refuse(refusal);
        }
    }

    /// Where the memory cannot be mapped the connection is closed, and the peer dials the port.
    fn welcome(&self, one: Incoming, peer: RankId) -> Option<(Socket, Option<Slots>)> {
        let slots = if one.is_local {
            Some(Slots::open(&one.received.memory?).ok()?)
        } else {
            None
        };
        let socket = one.stream;
        self.send(&socket, &self.handshake(Kind::Welcome, peer))
            .then_some((socket, slots))
    }

    /// Takes a dial one step further; returns its stream once the peer has welcomed this rank.
    fn advance(&self, dial: &mut Dial, counters: &mut Counters) -> Option<(Socket, Option<Slots>)> {
        let again = DialState::Waiting {
            until: Instant::now() + TICK,
        };
        match std::mem::replace(&mut dial.state, again) {
            DialState::Waiting { until } if until > Instant::now() => {
                dial.state = DialState::Waiting { until };
            }
            DialState::Waiting { .. } => {
                let addr = self.peers[Membership::index(dial.peer)];
                let hello = dial.hello.encode(self.token);
                if dial.may_share
                    && let Ok((stream, slots)) = local::dial(addr, &hello, self.num_neighbours)
                {
                    dial.state = DialState::Answering {
                        stream,
                        slots: Some(slots),
                        received: Arrived::default(),
                    };
                } else if let Some(stream) = start_dial(addr) {
                    dial.state = DialState::Connecting(stream);
                }
            }
            DialState::Connecting(stream) => match (stream.take_error(), stream.peer_addr()) {
                (Ok(None), Ok(_)) if self.send(&stream, &dial.hello) => {
                    dial.state = DialState::Answering {
                        stream,
                        slots: None,
                        received: Arrived::default(),
                    };
                }
                (Ok(None), Err(error)) if error.kind() == ErrorKind::NotConnected => {
                    dial.state = DialState::Connecting(stream);
                }
                _ => {}
            },
            DialState::Answering {
                stream,
                slots,
                mut received,
            } => match self.read_handshake(&stream, &mut received) {
                Received::Partial => {
                    dial.state = DialState::Answering {
                        stream,
                        slots,
                        received,
                    }
                }
                // The peer closed the connection: it may have refused, or left. Its port is dialled next.
                Received::Refused(Refusal::Silent) => dial.may_share = false,
                Received::Refused(refusal) => counters.refuse(refusal),
                Received::Whole(answer) => match self.check(&answer, Kind::Welcome) {
                    Ok(()) if answer.from == dial.peer => return Some((stream, slots)),
                    Ok(()) => counters.refuse(Refusal::Sender),
                    // The peer counts its refusal, with the reason.
                    Err(_) if answer.kind == Kind::Refused => {}
                    Err(refusal) => counters.refuse(refusal),
                },
            },
        }
        None
    }

    fn handshake(&self, kind: Kind, to: RankId) -> Handshake {
        Handshake::new(kind, &self.membership, to)
    }

    fn num_streams(&self, peer: RankId) -> u8 {
        let num_distant = self.peers.len() - 1 - self.num_neighbours;
        match self.listener.num_streams {
            Some(given) => given.get(),
            None if self.peers[Membership::index(peer)].ip() == self.listener.addr.ip() => 1,
            None => MIN_STREAMS.div_ceil(num_distant.max(1)) as u8,
        }
    }

    fn check(&self, handshake: &Handshake, expected: Kind) -> Result<(), Refusal> {
        handshake.admit(&self.membership)?;
        if handshake.kind == expected {
            Ok(())
        } else {
            Err(Refusal::Field)
        }
    }

    /// Sends a handshake; whether all of it was written. It always fits an empty socket buffer.
    fn send(&self, stream: &Socket, handshake: &Handshake) -> bool {
        let bytes = handshake.encode(self.token);
        matches!(
            stream.send_with_flags(&bytes, NO_SIGNAL),
            Ok(HANDSHAKE_BYTES)
        )
    }

    /// Tells a peer that this rank is alive, unless the socket's buffer is so full that the peer
    /// knows already.
    fn send_alive(&self, stream: &Socket) {
        // A socket is writable only while a third of its buffer is free (Linux,
        // `sk_stream_is_writeable`), which takes a whole header at once.
        let mut fds = [PollFd::new(&stream, PollFlags::OUT)];
        if poll(&mut fds, Some(&Timespec::default())) == Ok(1) {
            let alive = Frame::new(&self.membership, 0, Step::default(), Body::Alive);
            // A connection that has ended shows as soon as its reader starts.
            let _ = stream.send_with_flags(&alive.header(&[]), NO_SIGNAL);
        }
    }

    /// Reads as much of a handshake as has arrived, and nothing behind it.
    fn read_handshake(&self, stream: &Socket, arrived: &mut Arrived) -> Received {
        let received = &mut arrived.bytes;
        let mut buffer = [0; HANDSHAKE_BYTES];
        loop {
            match Handshake::decode(received, self.token) {
                Ok(Some(handshake)) => return Received::Whole(handshake),
                Ok(None) => {}
                Err(refusal) => return Received::Refused(refusal),
            }
            match local::read(stream, &mut buffer[received.len()..], &mut arrived.memory) {
                Ok(0) => return Received::Refused(Refusal::Silent),
                Ok(len) => {
                    let start = received.len();
                    received.extend_from_slice(&buffer[start..start + len]);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Received::Partial,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return Received::Refused(Refusal::Silent),
            }
        }
    }
}

/// Keeps the stream of `hello`, in the place of an earlier attempt; whether the connection is whole now.
fn keep(
    made: &mut Option<Connection>,
    hello: &Handshake,
    stream: Socket,
    slots: Option<Slots>,
) -> bool {
    let mut sockets = made.take().map(|made| made.sockets).unwrap_or_default();
    sockets.truncate(hello.stream.into());
    sockets.push(stream);
    let is_whole = slots.is_some() || sockets.len() > hello.last_stream.into();
    *made = Some(Connection {
        sockets,
        slots,
        is_whole,
    });
    is_whole
}

/// Begins to connect, without waiting.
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
