//! Tests of heartbeat-based failure detection over TCP. These tests need real time to pass, so they
//! wait for messages that never arrive.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use socket2::{Domain, Socket, Type};

use super::authentication::{dial, first_hello};
use super::tcp::{
    DETECT_TIMEOUT, TOKEN, connect_world, listen, listen_on_host, with_raw_peer, world,
};
use super::*;
use crate::frame::Part;
use crate::tcp::connect;
use crate::tcp::handshake::Kind;
use crate::values::Pool;

/// Reads frames as a scripted peer until a goodbye (disconnect notice) arrives, and returns its
/// cause. Skips metadata frames and heartbeats.
fn read_goodbye(raw: &mut impl Read) -> Cause {
    loop {
        let frame = Frame::read(raw, &Pool::default()).expect("a goodbye precedes EOF");
        match frame.body {
            Body::Goodbye(cause) => return cause,
            other => assert!(
                matches!(other, Body::Metadata { .. } | Body::Heartbeat),
                "{other:?}"
            ),
        }
    }
}

#[test]
fn silent_peer_is_declared_lost_and_notified() {
    let detect_timeout = Duration::from_millis(100);
    let (mut group, mut raw) = with_raw_peer(detect_timeout);
    let start = Instant::now();
    let silent = Error::PeerLost {
        rank: RankId(0),
        reason: LossReason::Silent,
    };
    assert_eq!(group.barrier(TIMEOUT), Err(silent));
    assert!(
        start.elapsed() < IMMEDIATE_LIMIT,
        "took {:?}",
        start.elapsed()
    );
    // The group has not been dropped yet: the link itself sends the goodbye and closes.
    assert_eq!(read_goodbye(&mut raw), Cause::Lost(RankId(0)));
    assert_eq!(raw.read(&mut [0]).expect("EOF"), 0);
    let start = Instant::now();
    drop(group);
    assert!(
        start.elapsed() < IMMEDIATE_LIMIT,
        "took {:?}",
        start.elapsed()
    );
}

#[test]
fn watch_detects_a_silent_peer() {
    let detect_timeout = Duration::from_millis(100);
    let start = Instant::now();
    let (mut group, raw) = with_raw_peer(detect_timeout);
    let first_result = group.watch(Duration::ZERO);
    assert!(first_result == Ok(()) || start.elapsed() >= detect_timeout);
    let start = Instant::now();
    let silent = Error::PeerLost {
        rank: RankId(0),
        reason: LossReason::Silent,
    };
    assert_eq!(group.watch(TIMEOUT), Err(silent.clone()));
    assert!(
        start.elapsed() < IMMEDIATE_LIMIT,
        "took {:?}",
        start.elapsed()
    );
    assert_eq!(
        group.watch(Duration::ZERO),
        Err(silent),
        "the error persists"
    );
    drop(raw);
}

#[test]
fn send_to_a_silent_peer_does_not_block_forever() {
    let (mut group, raw) = with_raw_peer(Duration::from_millis(100));
    let start = Instant::now();
    // More than the kernel buffers and the outbox can hold.
    for _ in 0..8 {
        let sent = group.send(RankId(0), vec![0; 32 << 20], TIMEOUT);
        sent.expect("messages to a lost rank are dropped");
    }
    assert!(
        start.elapsed() < IMMEDIATE_LIMIT,
        "took {:?}",
        start.elapsed()
    );
    let error = group
        .recv(RankId(0), TIMEOUT)
        .expect_err("the peer is lost");
    let reason = LossReason::Silent;
    let rank = RankId(0);
    assert_eq!(error, Error::PeerLost { rank, reason });
    drop(raw);
}

#[test]
fn idle_ranks_are_not_declared_lost() {
    with_growing_timeout(Duration::from_millis(400), |detect_timeout| {
        let listeners = vec![listen(), listen_on_host(), listen_on_host()];
        let groups = connect_world(listeners, Generation(1), detect_timeout);
        let ranks = on_ranks(groups, |mut group| {
            let next = RankId((group.membership().rank.0 + 1) % 3);
            let waiting_for = vec![next];
            let timed_out = Err(Error::TimedOut { waiting_for });
            for _ in 0..4 {
                let result = (group.recv(next, detect_timeout), group.barrier(TIMEOUT));
                if result != (timed_out.clone(), Ok(())) {
                    return Err(format!("{result:?}"));
                }
            }
            assert!(group.counters().refused.is_empty());
            Ok(())
        });
        ranks.into_iter().collect()
    });
}

#[test]
fn slowly_arriving_frame_counts_as_activity() {
    let part = Part {
        part: 0,
        num_parts: 1,
        bytes: b"slow".to_vec().into(),
    };
    let frame = Frame::new(&world(0, 2, Generation(1)), 0, Step(0), Body::Message(part));
    let payload = frame.payload();
    let bytes = [&frame.header(&payload)[..], &payload].concat();
    let waiting_for = vec![RankId(0)];
    let timed_out = Err(Error::TimedOut { waiting_for });
    with_growing_timeout(Duration::from_millis(500), |detect_timeout| {
        let (mut group, mut raw) = with_raw_peer(detect_timeout);
        for chunk in bytes.chunks(bytes.len().div_ceil(12)) {
            let result = group.recv(RankId(0), detect_timeout / 5);
            if result != timed_out {
                return Err(format!("before the frame was complete: {result:?}"));
            }
            raw.write_all(chunk).map_err(|error| error.to_string())?;
        }
        let result = group.recv(RankId(0), TIMEOUT);
        (result == Ok(b"slow".to_vec()))
            .then_some(())
            .ok_or_else(|| format!("{result:?}"))
    });
}

#[test]
fn connecting_rank_sends_heartbeats_to_connected_peers() {
    // The kernel accepts connections for the third listener, but its rank never joins.
    let listener = listen();
    let third = listen();
    let addrs = [listen().addr(), listener.addr(), third.addr()];
    let membership = world(1, 3, Generation(1));
    let revoker = Revoker::default();
    let detect_timeout = Duration::from_millis(40);
    thread::scope(|scope| {
        let connecting = scope.spawn(|| {
            connect(
                &listener,
                membership,
                &addrs,
                TOKEN,
                detect_timeout,
                &revoker,
                TIMEOUT,
            )
        });
        let mut raw = dial(addrs[1], &first_hello(3), Kind::Welcome);
        for _ in 0..5 {
            let frame = Frame::read(&mut raw, &Pool::default()).expect("the connection is open");
            assert_eq!((frame.from, frame.body), (RankId(1), Body::Heartbeat));
        }
        revoker.revoke();
        let error = connecting.join().expect("no panic");
        assert_eq!(error.map(|_| ()), Err(Error::Revoked));
    });
    let result = connect(
        &listen(),
        membership,
        &addrs,
        TOKEN,
        Duration::ZERO,
        &revoker,
        DETECT_TIMEOUT,
    );
    assert!(matches!(result, Err(Error::Invalid { .. })), "{result:?}");
}

#[test]
fn unreachable_peer_is_reported_well_before_the_deadline() {
    let detect_timeout = Duration::from_millis(200);
    let membership = world(0, 2, Generation(1));
    let connect_to = |addr| {
        let start = Instant::now();
        let revoker = Revoker::default();
        let addrs = [addr, addr];
        let error = connect(
            &listen(),
            membership,
            &addrs,
            TOKEN,
            detect_timeout,
            &revoker,
            TIMEOUT,
        );
        let waiting_for = vec![RankId(1)];
        assert_eq!(error.map(|_| ()), Err(Error::TimedOut { waiting_for }));
        let elapsed = start.elapsed();
        assert!(
            elapsed > detect_timeout && elapsed < IMMEDIATE_LIMIT,
            "took {elapsed:?}"
        );
    };
    // When the accept queue is full, the kernel drops the SYN of any further connection.
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    let bind_addr = SocketAddr::from(([127, 0, 0, 1], 0));
    socket.bind(&bind_addr.into()).expect("a free port");
    socket.listen(0).expect("the socket is bound");
    let addr = socket.local_addr().ok().and_then(|addr| addr.as_socket());
    let addr = addr.expect("an IPv4 address");
    let mut queued = Vec::new();
    while let Ok(stream) = TcpStream::connect_timeout(&addr, detect_timeout) {
        queued.push(stream);
    }
    connect_to(addr);
    // Once the port is closed, the kernel refuses connections instead.
    drop(socket);
    connect_to(addr);
}

/// Uses three ranks. Rank 1 is connected to rank 0 but cannot reach rank 2.
#[test]
fn failed_connect_sends_goodbye_to_connected_peers() {
    let listener = listen();
    let third = listen();
    let addrs = [listen().addr(), listener.addr(), third.addr()];
    let raw = thread::spawn(move || {
        let raw = dial(addrs[1], &first_hello(3), Kind::Welcome);
        drop(third);
        raw
    });
    let membership = world(1, 3, Generation(1));
    let revoker = Revoker::default();
    let detect_timeout = Duration::from_millis(100);
    let error = connect(
        &listener,
        membership,
        &addrs,
        TOKEN,
        detect_timeout,
        &revoker,
        TIMEOUT,
    );
    let waiting_for = vec![RankId(2)];
    assert_eq!(error.map(|_| ()), Err(Error::TimedOut { waiting_for }));
    let mut raw = raw.join().expect("no panic");
    assert_eq!(read_goodbye(&mut raw), Cause::Failed);
    assert_eq!(raw.read(&mut [0]).expect("EOF"), 0);
}
