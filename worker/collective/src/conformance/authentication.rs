//! Tests of authentication and encryption over TCP, and the handshake of a scripted peer.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZero;

use super::tcp::{
    DETECT_TIMEOUT, TOKEN, connect_and_send, connect_rank, connect_world, listen, listen_on_host,
    world,
};
use super::*;
use crate::tcp::handshake::{Handshake, Kind, PROTOCOL};
use crate::tcp::mesh::HELLO_TIMEOUT;
use crate::tcp::seal::{Credentials, HANDSHAKE_BYTES, Session};

const CREDENTIALS: Credentials = Credentials {
    token: TOKEN,
    is_encrypted: false,
};

const PAYLOAD: &[u8] = b"a confidential gradient";

/// Creates a world with encrypted links. The odd ranks open two streams to each peer, and assume
/// that their link threads have dedicated cores.
pub(super) fn encrypted_world(size: u32, generation: Generation) -> Vec<Group> {
    let listeners = (0..size).map(|rank| {
        let mut listener = listen().with_encryption(true);
        if rank % 2 == 1 {
            listener = listener.with_streams(NonZero::new(2).expect("not zero"));
            listener.num_cpus = 1000;
        }
        listener
    });
    connect_world(listeners.collect(), generation, DETECT_TIMEOUT)
}

/// Returns the hello from rank 0 to rank 1, in the first generation of `size` ranks.
pub(super) fn first_hello(size: u32) -> Handshake {
    Handshake::new(Kind::Hello, &world(0, size, Generation(1)), RankId(1))
}

fn read_message(stream: &mut impl Read) -> [u8; HANDSHAKE_BYTES] {
    let mut message = [0; HANDSHAKE_BYTES];
    stream.read_exact(&mut message).expect("a whole message");
    message
}

/// Reads a challenge, and returns the session and the signed `hello`.
pub(super) fn answer_challenge(
    stream: &mut impl Read,
    hello: &Handshake,
) -> (Session, [u8; HANDSHAKE_BYTES]) {
    let mut session = Session::new(PROTOCOL, CREDENTIALS).expect("a nonce");
    let challenge = session.verify(&read_message(stream));
    challenge.expect("a valid signature");
    let message = session.sign(hello.encode());
    (session, message)
}

/// Performs a handshake as a scripted peer, and checks the kind of the reply.
pub(super) fn dial(addr: SocketAddr, hello: &Handshake, expected: Kind) -> TcpStream {
    let mut stream = connect_and_send(addr, b"");
    let (mut session, message) = answer_challenge(&mut stream, hello);
    stream.write_all(&message).expect("the connection is open");
    let body = session.verify(&read_message(&mut stream));
    let body = body.expect("a valid signature").expect("a whole message");
    let reply = Handshake::decode(&body).expect("a valid body");
    assert_eq!((reply.kind, reply.from), (expected, RankId(1)));
    stream
}

/// Sends `bytes` after the challenge, and checks that the connection ends without a reply.
fn assert_no_reply(addr: SocketAddr, bytes: &[u8]) {
    let mut stream = connect_and_send(addr, b"");
    read_message(&mut stream);
    stream.write_all(bytes).expect("the connection is open");
    // Expect EOF or a reset, but no data. The shutdown fails after a reset.
    let _ = stream.shutdown(Shutdown::Write);
    assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0);
}

#[test]
fn unknown_peers_are_rejected_and_counted_without_affecting_ranks() {
    let listeners = [listen(), listen()];
    let addrs = [listeners[0].addr(), listeners[1].addr()];
    let hello = |generation, from, to| {
        let world = world(from, 2, Generation(generation));
        Handshake::new(Kind::Hello, &world, RankId(to))
    };
    let connect_as = |rank: u32| {
        let world = world(rank, 2, Generation(7));
        connect_rank(&listeners[rank as usize], world, &addrs, DETECT_TIMEOUT)
    };
    let start = Instant::now();
    let groups = thread::scope(|scope| {
        let second = scope.spawn(|| connect_as(1));
        let mut idle = [&b""[..], b"MSTRHA"].map(|bytes| connect_and_send(addrs[1], bytes));
        // This hello is valid, but only on the connection whose challenge it answers.
        let (_, replayed) = answer_challenge(&mut idle[0], &hello(7, 0, 1));
        let mut bad_length = replayed;
        let mut bad_version = replayed;
        bad_length[12..16].copy_from_slice(&u32::MAX.to_le_bytes());
        bad_version[8] = 9;
        let http = b"GET / HTTP/1.1\r\n\r\n";
        for bytes in [&http[..], &bad_length, &bad_version, &replayed, b"MSTR"] {
            assert_no_reply(addrs[1], bytes);
        }
        // A rank of the same job receives a refusal.
        for (generation, from, to) in [(6, 0, 1), (8, 0, 1), (7, 0, 0), (7, 1, 1)] {
            dial(addrs[1], &hello(generation, from, to), Kind::Refused);
        }
        [connect_as(0), second.join().expect("no panic")]
    });
    let refused = [
        (RejectReason::Magic, 1),
        (RejectReason::Length, 1),
        (RejectReason::Version, 1),
        (RejectReason::Token, 1),
        (RejectReason::Stale, 1),
        (RejectReason::Unknown, 1),
        (RejectReason::Receiver, 1),
        (RejectReason::Sender, 1),
    ];
    let mut counts = groups[1].counters().refused.clone();
    // One client closed its connection. The two idle clients are counted only if connecting took
    // long enough for their handshakes to time out.
    let max_count = if start.elapsed() < HELLO_TIMEOUT {
        1
    } else {
        3
    };
    let silent = counts.remove(&RejectReason::Silent);
    assert!(
        silent.is_some_and(|num| (1..=max_count).contains(&num)),
        "{silent:?} of at most {max_count}"
    );
    assert_eq!(counts, refused.into());
    on_ranks(groups.into(), |mut group| {
        group.barrier(TIMEOUT).expect("the ranks are unaffected");
    });
}

#[test]
fn ranks_that_disagree_on_encryption_do_not_connect() {
    let listeners = [listen().with_encryption(true), listen()];
    let addrs = [listeners[0].addr(), listeners[1].addr()];
    let fails = |rank: u32| {
        let listener = &listeners[rank as usize];
        let revoker = Revoker::default();
        let world = world(rank, 2, Generation(1));
        let timeout = Duration::from_millis(200);
        crate::tcp::connect(listener, world, &addrs, TOKEN, TIMEOUT, &revoker, timeout).is_err()
    };
    thread::scope(|scope| {
        let second = scope.spawn(|| fails(1));
        assert!(fails(0) && second.join().expect("no panic"));
    });
}

#[test]
fn encrypted_ranks_on_one_host_still_share_memory() {
    let listeners = [(); 2].map(|()| listen_on_host().with_encryption(true));
    let groups = connect_world(listeners.into(), Generation(1), DETECT_TIMEOUT);
    on_ranks(groups, |mut group| {
        assert_eq!(group.counters().num_shared_links, 1);
        group.barrier(TIMEOUT).expect("the link works");
    });
}

/// Copies a stream until it ends, and returns its bytes. Flips a bit at the offset `flipped`.
fn relay(mut from: &TcpStream, mut to: &TcpStream, flipped: Option<usize>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut byte = [0];
    while from.read_exact(&mut byte).is_ok() {
        byte[0] ^= u8::from(flipped == Some(bytes.len()));
        bytes.extend(byte);
        // The receiver may have left.
        let _ = to.write_all(&byte);
    }
    let _ = to.shutdown(Shutdown::Write);
    bytes
}

/// Sends [`PAYLOAD`] from rank 0 to rank 1 through a relay. Returns the result at rank 1, and the
/// traffic in both directions.
fn send_through_relay(
    is_encrypted: bool,
    flipped: Option<usize>,
) -> (Result<Vec<u8>, Error>, Vec<u8>) {
    let listeners = [(); 2].map(|()| listen().with_encryption(is_encrypted));
    let port = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let addrs = [listeners[0].addr(), port.local_addr().expect("an address")];
    let connect_as = |rank: u32| {
        let world = world(rank, 2, Generation(1));
        connect_rank(&listeners[rank as usize], world, &addrs, DETECT_TIMEOUT)
    };
    thread::scope(|scope| {
        scope.spawn(|| connect_as(0).send(RankId(1), PAYLOAD.to_vec(), TIMEOUT));
        let receiver = scope.spawn(|| connect_as(1).recv(RankId(0), TIMEOUT));
        let (dialer, _) = port.accept().expect("rank 0 dials");
        let acceptor = connect_and_send(listeners[1].addr(), b"");
        let traffic = thread::scope(|scope| {
            let replies = scope.spawn(|| relay(&acceptor, &dialer, None));
            let requests = relay(&dialer, &acceptor, flipped);
            [requests, replies.join().expect("no panic")].concat()
        });
        (receiver.join().expect("no panic"), traffic)
    })
}

#[test]
fn traffic_never_contains_the_token_and_encryption_hides_the_payload() {
    for is_encrypted in [false, true] {
        let (received, traffic) = send_through_relay(is_encrypted, None);
        assert_eq!(received.as_deref(), Ok(PAYLOAD));
        let contains = |part: &[u8]| traffic.windows(part.len()).any(|window| window == part);
        assert!(!contains(&TOKEN.0));
        assert_eq!(contains(PAYLOAD), !is_encrypted);
    }
}

#[test]
fn tampering_fails_the_link() {
    // The offsets are in the first record's length, its tag, the frame header and the payload.
    for offset in [1, 10, 30, 90] {
        let (received, _) = send_through_relay(true, Some(HANDSHAKE_BYTES + offset));
        let rank = RankId(0);
        let reason = LossReason::Malformed(RejectReason::Authentication);
        assert_eq!(received, Err(Error::PeerLost { rank, reason }));
    }
}
