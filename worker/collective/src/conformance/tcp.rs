//! Tests specific to the TCP transport: idle connections, and malformed data on open connections.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};

use super::authentication::{dial, first_hello};
use super::*;
use crate::error::Error;
use crate::frame::MAX_PAYLOAD_BYTES;
use crate::tcp::handshake::Kind;
use crate::tcp::{Listener, Token, connect};
use crate::values::{Pool, Values};
use crate::{DirectPeers, TopologyOptions};

pub(super) const TOKEN: Token = Token(*b"sixteen letters.");

/// A failure detection timeout that never expires, for tests that do not involve unresponsive
/// peers.
pub(super) const DETECT_TIMEOUT: Duration = TIMEOUT;

pub(super) fn listen() -> Listener {
    listen_on_host().without_shared_memory()
}

pub(super) fn listen_on_host() -> Listener {
    let mut listener = Listener::bind(IpAddr::V4(Ipv4Addr::LOCALHOST)).expect("a free port");
    // Fix the CPU count so that every machine takes the same code paths.
    listener.num_cpus = 2;
    listener
}

pub(super) fn world(rank: u32, size: u32, generation: Generation) -> Membership {
    Membership {
        history: History(1),
        generation,
        rank: RankId(rank),
        size,
    }
}

pub(super) fn connect_rank(
    listener: &Listener,
    world: Membership,
    addrs: &[SocketAddr],
    detect_timeout: Duration,
) -> Group {
    let revoker = Revoker::default();
    let group = connect(
        listener,
        TopologyOptions::new(world, DirectPeers::Only([].into())),
        addrs,
        TOKEN,
        detect_timeout,
        &revoker,
        TIMEOUT,
    );
    group.expect("all ranks take part")
}

pub(super) fn tcp_world(size: u32, generation: Generation) -> Vec<Group> {
    connect_world(
        (0..size).map(|_| listen()).collect(),
        generation,
        DETECT_TIMEOUT,
    )
}

/// Creates a world whose ranks declare a peer lost after `detect_timeout` without traffic.
pub(super) fn connect_world(
    listeners: Vec<Listener>,
    generation: Generation,
    detect_timeout: Duration,
) -> Vec<Group> {
    let size = listeners.len() as u32;
    let addrs: Vec<SocketAddr> = listeners.iter().map(Listener::addr).collect();
    thread::scope(|scope| {
        let addrs = &addrs;
        let threads: Vec<_> = (0..size)
            .zip(listeners)
            .map(|(rank, listener)| {
                scope.spawn(move || {
                    connect_rank(
                        &listener,
                        world(rank, size, generation),
                        addrs,
                        detect_timeout,
                    )
                })
            })
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("no panic"))
            .collect()
    })
}

/// Connects to `addr`, sends `bytes`, and returns the open connection.
pub(super) fn connect_and_send(addr: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(addr).expect("the port is open");
    stream
        .write_all(bytes)
        .expect("a pending connection buffers the bytes");
    stream
}

#[test]
fn many_idle_connections_do_not_block_ranks() {
    let listeners = [listen(), listen()];
    let addrs = [listeners[0].addr(), listeners[1].addr()];
    let idle_streams: Vec<TcpStream> = (0..200).map(|_| connect_and_send(addrs[1], b"")).collect();
    let start = Instant::now();
    let groups = thread::scope(|scope| {
        let threads = [0, 1].into_iter().zip(listeners).map(|(rank, listener)| {
            scope.spawn(move || {
                connect_rank(
                    &listener,
                    world(rank, 2, Generation(1)),
                    &addrs,
                    DETECT_TIMEOUT,
                )
            })
        });
        let threads: Vec<_> = threads.collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("no panic"))
            .collect::<Vec<_>>()
    });
    assert!(
        start.elapsed() < IMMEDIATE_LIMIT,
        "took {:?}",
        start.elapsed()
    );
    assert!(groups[1].counters().refused[&RejectReason::TooManyPending] >= 134);
    drop(idle_streams);
}

#[test]
fn missing_ranks_are_reported_at_the_deadline() {
    let listener = listen();
    // Rank 0 never dials, and nothing listens at rank 2's address.
    let closed_addr = listen().addr();
    let addrs = [closed_addr, listener.addr(), closed_addr];
    let world = world(1, 3, Generation(1));
    let timeout = Duration::from_millis(60);
    let error = connect(
        &listener,
        world,
        &addrs,
        TOKEN,
        DETECT_TIMEOUT,
        &Revoker::default(),
        timeout,
    );
    let waiting_for = vec![RankId(0), RankId(2)];
    assert_eq!(error.map(|_| ()), Err(Error::TimedOut { waiting_for }));
}

#[test]
fn revocation_interrupts_connect() {
    let listener = listen();
    let addrs = [listener.addr(), listen().addr()];
    let revoker = Revoker::default();
    let start = Instant::now();
    let membership = world(0, 2, Generation(1));
    let error = thread::scope(|scope| {
        let connecting = scope.spawn(|| {
            connect(
                &listener,
                membership,
                &addrs,
                TOKEN,
                DETECT_TIMEOUT,
                &revoker,
                TIMEOUT,
            )
        });
        revoker.revoke();
        connecting.join().expect("no panic")
    });
    assert_eq!(error.map(|_| ()), Err(Error::Revoked));
    assert!(start.elapsed() < IMMEDIATE_LIMIT);
    let result = connect(
        &listen(),
        world(0, 2, Generation(2)),
        &addrs,
        TOKEN,
        DETECT_TIMEOUT,
        &revoker,
        TIMEOUT,
    );
    assert!(
        matches!(result, Err(Error::Invalid { .. })),
        "a revoker belongs to one group"
    );
}

/// Returns rank 1 of two, connected to a raw stream that acts as rank 0.
pub(super) fn with_raw_peer(detect_timeout: Duration) -> (Group, TcpStream) {
    let listener = listen();
    let addrs = [listen().addr(), listener.addr()];
    thread::scope(|scope| {
        let raw = scope.spawn(|| dial(addrs[1], &first_hello(2), Kind::Welcome));
        let group = connect_rank(
            &listener,
            world(1, 2, Generation(1)),
            &addrs,
            detect_timeout,
        );
        (group, raw.join().expect("no panic"))
    })
}

fn valid_frame() -> Vec<u8> {
    let body = Body::TotalSum {
        piece: 0,
        values: Values::new(vec![1.0; 100]),
    };
    let frame = Frame::new(&world(0, 2, Generation(1)), 0, Step(0), body);
    let payload = frame.payload();
    [&frame.header(&payload)[..], &payload].concat()
}

#[test]
fn malformed_frame_is_rejected_and_blamed_on_its_sender() {
    let patched = |offset: usize, bytes: &[u8]| {
        let mut frame = valid_frame();
        frame[offset..offset + bytes.len()].copy_from_slice(bytes);
        frame
    };
    let cases = [
        (vec![0xa5; 5000], RejectReason::Magic),
        (
            b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nUser-Agent: something-or-other/1.0\r\n\r\n"
                .to_vec(),
            RejectReason::Magic,
        ),
        (patched(4, &[9, 9]), RejectReason::Version),
        (patched(6, &[77]), RejectReason::Field),
        (patched(56, &u32::MAX.to_le_bytes()), RejectReason::Length),
        (
            patched(56, &(MAX_PAYLOAD_BYTES as u32 + 4).to_le_bytes()),
            RejectReason::Length,
        ),
        (patched(44, &[1]), RejectReason::Checksum),
        (patched(100, &[1]), RejectReason::Checksum),
    ];
    for (bytes, reject_reason) in cases {
        let (mut group, mut raw) = with_raw_peer(DETECT_TIMEOUT);
        raw.write_all(&bytes).expect("the connection is open");
        let start = Instant::now();
        let reason = LossReason::Malformed(reject_reason);
        assert_eq!(
            group.barrier(TIMEOUT),
            Err(Error::PeerLost {
                rank: RankId(0),
                reason
            })
        );
        assert!(start.elapsed() < IMMEDIATE_LIMIT);
        assert_eq!(group.counters().refused, [(reject_reason, 1)].into());

        // The sender of the malformed frame is notified that it is considered lost, so that it does
        // not mistake the closed connection for a crash.
        let leaving = thread::spawn(move || drop(group));
        let goodbye = loop {
            match Frame::read(&mut raw, &Pool::default())
                .expect("a goodbye precedes EOF")
                .body
            {
                Body::Goodbye(cause) => break cause,
                other => assert!(matches!(other, Body::Metadata { .. }), "{other:?}"),
            }
        };
        drop(raw);
        leaving.join().expect("no panic");
        assert_eq!(goodbye, Cause::Lost(RankId(0)));
    }
}

#[test]
fn connection_closed_mid_frame_is_blamed_on_the_peer() {
    for len in [1, 63, 64, 65, 300] {
        let (mut group, mut raw) = with_raw_peer(DETECT_TIMEOUT);
        raw.write_all(&valid_frame()[..len])
            .expect("the connection is open");
        drop(raw);
        let start = Instant::now();
        let error = group.barrier(TIMEOUT).expect_err("rank 0 is lost");
        let Error::PeerLost {
            rank: RankId(0),
            reason,
        } = error
        else {
            panic!("{error:?}")
        };
        assert_closed(reason);
        assert!(start.elapsed() < IMMEDIATE_LIMIT);
    }
}

#[test]
fn unresponsive_peer_cannot_block_shutdown() {
    let (mut group, raw) = with_raw_peer(DETECT_TIMEOUT);
    let operation = operation(&group, 0, 2, 20_000_000);
    let start = Instant::now();
    let error = group.all_reduce(operation, Duration::from_millis(50));
    assert_eq!(
        error.map(|_| ()),
        Err(Error::TimedOut {
            waiting_for: vec![RankId(0)]
        })
    );
    drop(group);
    assert!(
        start.elapsed() < IMMEDIATE_LIMIT,
        "took {:?}",
        start.elapsed()
    );
    drop(raw);
}

#[test]
fn leaving_does_not_wait_for_a_peer_that_stays() {
    let mut groups = tcp_world(2, Generation(1));
    let start = Instant::now();
    drop(groups.pop());
    assert!(
        start.elapsed() < Duration::from_secs(5),
        "took {:?}",
        start.elapsed()
    );
    let error = groups[0].barrier(TIMEOUT);
    let reason = LossReason::Left;
    assert_eq!(
        error,
        Err(Error::PeerLost {
            rank: RankId(1),
            reason
        })
    );
}

#[test]
fn background_close_does_not_wait_for_an_unresponsive_peer() {
    // A busy machine may exceed the limit on some attempts, but not on all three.
    let elapsed = [(); 3].map(|()| {
        let elapsed = time_background_close();
        (elapsed >= Duration::from_secs(1)).then_some(elapsed)
    });
    assert!(elapsed.contains(&None), "took {elapsed:?}");
}

/// Times `close_in_background` while the peer is not reading. Then lets the peer read, and checks
/// that all data arrives.
fn time_background_close() -> Duration {
    let (mut group, mut raw) = with_raw_peer(DETECT_TIMEOUT);
    // Send more than the kernel buffers can hold, so that dropping the group would wait seconds for
    // the peer to read.
    let vector = vec![0; 32 << 20];
    group.send(RankId(0), vector, TIMEOUT).expect("queued");
    let start = Instant::now();
    group.close_in_background();
    let elapsed = start.elapsed();
    // The entire message is still sent, followed by the goodbye (disconnect notice).
    let mut num_parts = 0;
    let cause = loop {
        match Frame::read(&mut raw, &Pool::default())
            .expect("a frame")
            .body
        {
            Body::Message(_) => num_parts += 1,
            Body::Goodbye(cause) => break cause,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((num_parts, cause), (128, Cause::Done));
    elapsed
}
