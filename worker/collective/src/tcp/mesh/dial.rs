//! The outgoing side of connecting a world: a rank dials each linked rank above it.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use muster_cluster::RankId;
use rustix::event::{PollFd, PollFlags};
use socket2::{Socket, TcpKeepalive};

use super::{Connector, ReadySockets, store_stream};
use crate::frame::RejectReason;
use crate::group::Counters;
use crate::links::Connection;
use crate::membership::Membership;
use crate::tcp::exchange::{Established, Exchange, start_dial};
use crate::tcp::handshake::{Handshake, Kind};
use crate::tcp::local;
use crate::tcp::seal::Side;

/// The number of failed handshakes on a peer's Unix socket after which a rank uses TCP. One failure
/// is normal if the peer was leaving an earlier world.
const MAX_LOCAL_ATTEMPTS: u8 = 2;

/// The minimum total number of streams from a rank to other hosts, with at least one per remote
/// peer. Networks often rate-limit a single stream or pin it to one path.
const MIN_STREAMS: usize = 4;

/// An outgoing connection attempt to a higher rank.
#[derive(Debug)]
pub(super) struct Dial {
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

impl Dial {
    /// Returns the event that the dial waits for, unless it waits for a deadline.
    pub(super) fn interest(&self) -> Option<PollFd<'_>> {
        match &self.state {
            DialState::Waiting { .. } => None,
            DialState::Connecting(stream) => Some(PollFd::new(stream, PollFlags::OUT)),
            DialState::AwaitingChallenge(exchange) | DialState::AwaitingReply(exchange) => {
                Some(PollFd::new(&exchange.socket, PollFlags::IN))
            }
        }
    }

    /// Whether the dial waits for a deadline that has passed.
    pub(super) fn is_due(&self) -> bool {
        matches!(self.state, DialState::Waiting { deadline } if deadline <= Instant::now())
    }
}

impl Connector<'_> {
    /// Returns a dial to `peer` that is due at once.
    pub(super) fn dial(&self, peer: RankId) -> Dial {
        Dial {
            peer,
            state: DialState::Waiting {
                deadline: Instant::now(),
            },
            unanswered: Duration::ZERO,
            local_attempts_left: match self.listener.local {
                Some(_) => MAX_LOCAL_ATTEMPTS,
                None => 0,
            },
            hello: Handshake {
                last_stream: self.num_streams(peer) - 1,
                ..self.handshake(Kind::Hello, peer)
            },
        }
    }

    /// Advances each dial by one step, and removes those whose connection is complete.
    pub(super) fn advance_dials(
        &self,
        dials: &mut Vec<Dial>,
        ready: &ReadySockets,
        streams: &mut [Option<Connection>],
        counters: &mut Counters,
    ) {
        dials.retain_mut(|dial| {
            let Some(stream) = self.advance(dial, ready, counters) else {
                return true;
            };
            let connection = &mut streams[Membership::index(dial.peer)];
            let is_complete = store_stream(connection, &dial.hello, stream);
            dial.hello.stream += 1;
            dial.local_attempts_left = 0;
            dial.state = DialState::Waiting {
                deadline: Instant::now(),
            };
            !is_complete
        });
    }

    /// Returns the peers whose addresses have not responded for twice `detect_timeout`. The doubled
    /// timeout allows for a lost first packet. `elapsed` is the time since the last check. A busy
    /// rank does not count as unreachable, because its kernel accepts the connection.
    pub(super) fn unreachable(&self, dials: &mut [Dial], elapsed: Duration) -> Vec<RankId> {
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

    /// Advances a dial by one step. Returns its stream once the peer has accepted this rank.
    fn advance(
        &self,
        dial: &mut Dial,
        ready: &ReadySockets,
        counters: &mut Counters,
    ) -> Option<Established> {
        if dial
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
                (Ok(None), Ok(_)) => {
                    set_silence_limit(&stream, Some(self.detect_timeout));
                    await_challenge(stream, false)
                }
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
                        // Heartbeats take over.
                        set_silence_limit(&exchange.socket, None);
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

    fn num_streams(&self, peer: RankId) -> u8 {
        let num_remote = self.linked_ranks.len() - self.num_local_peers;
        match self.listener.num_streams {
            Some(count) => count.get(),
            None if self.peers[Membership::index(peer)].ip() == self.listener.addr.ip() => 1,
            None => MIN_STREAMS.div_ceil(num_remote.max(1)) as u8,
        }
    }
}

/// Has the kernel end a TCP connection whose peer's kernel stops answering. A busy rank may take
/// minutes to answer a dial, and the link may die meanwhile.
fn set_silence_limit(socket: &Socket, limit: Option<Duration>) {
    const PROBE_INTERVAL: Duration = Duration::from_secs(1);
    let keepalive = TcpKeepalive::new()
        .with_time(PROBE_INTERVAL)
        .with_interval(PROBE_INTERVAL);
    // Unix sockets neither have nor need these options.
    let _ = socket.set_tcp_keepalive(&keepalive);
    let _ = socket.set_keepalive(limit.is_some());
    let _ = socket.set_tcp_user_timeout(limit.map(|limit| limit + 3 * PROBE_INTERVAL));
}
