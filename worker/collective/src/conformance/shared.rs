//! Tests specific to the shared memory transport, and constructors for worlds that use it. A *slot*
//! is a shared buffer that holds one frame.

use std::num::NonZero;

use socket2::Socket;

use super::authentication::{answer_challenge, first_hello};
use super::tcp::{DETECT_TIMEOUT, connect_rank, connect_world, listen, listen_on_host, world};
use super::*;
use crate::frame::{Cause, PART_BYTES, Part};
use crate::slots::Writer;
use crate::tcp::local;

pub(super) fn shared_world(size: u32, generation: Generation) -> Vec<Group> {
    let groups = connect_world(
        (0..size).map(|_| listen_on_host()).collect(),
        generation,
        DETECT_TIMEOUT,
    );
    for group in &groups {
        assert_eq!(
            group.counters().num_shared_links,
            group.topology().peers().len()
        );
    }
    groups
}

/// Creates a world in which the even ranks share memory and the others use several TCP streams.
/// Every rank assumes that its link threads have dedicated cores.
pub(super) fn mixed_world(size: u32, generation: Generation) -> Vec<Group> {
    let listeners = (0..size).map(|rank| {
        let mut listener = if rank % 2 == 0 {
            listen_on_host()
        } else {
            listen()
        };
        listener.num_cpus = 1000;
        listener.with_streams(NonZero::new(3 - rank as u8 % 2).expect("two or three"))
    });
    let groups = connect_world(listeners.collect(), generation, DETECT_TIMEOUT);
    let peers = groups[0].topology().peers().iter();
    let num_even_peers = peers.filter(|peer| peer.0 % 2 == 0).count();
    assert_eq!(groups[0].counters().num_shared_links, num_even_peers);
    groups
}

/// Returns rank 1 of two, plus the socket and slot writer of a scripted rank 0.
fn with_raw_peer(detect_timeout: Duration) -> (Group, Socket, Writer) {
    let listener = listen_on_host();
    let addrs = [listener.addr(); 2];
    let mut socket = local::dial(addrs[1]).expect("the listener is on this host");
    socket.set_nonblocking(false).expect("a valid socket");
    thread::scope(|scope| {
        let world = world(1, 2, Generation(1));
        let group = scope.spawn(move || connect_rank(&listener, world, &addrs, detect_timeout));
        let (_, hello) = answer_challenge(&mut socket, &first_hello(2));
        let slots = local::send_with_memory(&socket, &hello, 1).expect("the socket is open");
        (group.join().expect("no panic"), socket, slots.split().0)
    })
}

fn message(byte: u8) -> Frame {
    let part = Part {
        part: 0,
        num_parts: 1,
        bytes: vec![byte].into(),
    };
    Frame::new(&world(0, 2, Generation(1)), 0, Step(0), Body::Message(part))
}

fn recv_loss_reason(group: &mut Group) -> LossReason {
    match group.recv(RankId(0), TIMEOUT) {
        Err(Error::PeerLost {
            rank: RankId(0),
            reason,
        }) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn frames_written_before_a_crash_arrive_before_the_loss() {
    let (mut group, socket, mut writer) = with_raw_peer(DETECT_TIMEOUT);
    for byte in 0..8 {
        writer
            .write(&message(byte).unchecksummed_header(), &[byte])
            .expect("the queue has space");
    }
    drop((socket, writer));
    for byte in 0..8 {
        assert_eq!(group.recv(RankId(0), TIMEOUT), Ok(vec![byte]));
    }
    assert_closed(recv_loss_reason(&mut group));
}

#[test]
fn malformed_slot_is_blamed_on_its_sender() {
    let too_long = (PART_BYTES as u32 + 1).to_le_bytes();
    for (offset, bytes, reject_reason) in [
        (0, [0; 4], RejectReason::Magic),
        (56, too_long, RejectReason::Length),
        (48, [0; 4], RejectReason::Field),
    ] {
        let (mut group, _socket, mut writer) = with_raw_peer(DETECT_TIMEOUT);
        let mut header = message(0).unchecksummed_header();
        header[offset..offset + 4].copy_from_slice(&bytes);
        writer.write(&header, &[0]).expect("the queue has space");
        assert_eq!(
            recv_loss_reason(&mut group),
            LossReason::Malformed(reject_reason)
        );
    }
}

#[test]
fn send_to_a_stalled_rank_does_not_block_forever() {
    let (mut group, _socket, _writer) = with_raw_peer(Duration::from_millis(100));
    group
        .send(RankId(0), vec![0; 80 << 20], TIMEOUT)
        .expect("messages to a lost rank are dropped");
    assert_eq!(recv_loss_reason(&mut group), LossReason::Silent);
}

#[test]
fn goodbye_uses_reserved_space_when_slots_are_full() {
    let (mut group, _socket, writer) = with_raw_peer(Duration::from_millis(100));
    group
        .send(RankId(0), vec![0; 9 * PART_BYTES], TIMEOUT)
        .expect("queued");
    assert_eq!(recv_loss_reason(&mut group), LossReason::Silent);
    drop(group);
    let header = writer.slots().take_goodbye().expect("a goodbye");
    let goodbye = Frame::from_unchecksummed_header(&header).expect("a frame");
    assert_eq!(goodbye.body, Body::Goodbye(Cause::Lost(RankId(0))));
}

#[test]
fn reserved_goodbye_arrives_after_the_slots_and_before_the_close() {
    let (mut group, socket, mut writer) = with_raw_peer(DETECT_TIMEOUT);
    let goodbye = Frame {
        body: Body::Goodbye(Cause::Done),
        ..message(0)
    };
    writer
        .slots()
        .store_goodbye(&goodbye.unchecksummed_header());
    writer
        .write(&message(7).unchecksummed_header(), &[7])
        .expect("the queue has space");
    drop((socket, writer));
    assert_eq!(group.recv(RankId(0), TIMEOUT), Ok(vec![7]));
    assert_eq!(recv_loss_reason(&mut group), LossReason::Left);
}

#[test]
fn busy_rank_receives_everything_from_a_peer_that_left() {
    let mut groups = shared_world(2, Generation(1));
    let sent = vec![7; 100 * PART_BYTES];
    groups[0]
        .send(RankId(1), sent.clone(), TIMEOUT)
        .expect("queued");
    drop(groups.remove(0));
    assert!(groups[0].recv(RankId(0), TIMEOUT) == Ok(sent));
    assert_eq!(recv_loss_reason(&mut groups[0]), LossReason::Left);
}

/// Delays ranks by about as long as a waiting rank polls before it sleeps. Heartbeats are too rare
/// here to mask a lost wakeup.
#[test]
fn no_wakeup_is_lost() {
    let listeners = vec![listen_on_host(), listen_on_host(), listen()];
    on_ranks(
        connect_world(listeners, Generation(1), TIMEOUT * 100),
        |mut group| {
            let rank = u64::from(group.membership().rank.0);
            for round in 0..1500 {
                thread::sleep(Duration::from_micros(round * (37 + 64 * rank) % 900));
                let len = if round % 50 == rank {
                    12 * PART_BYTES
                } else {
                    1
                };
                let all_metadata = group
                    .all_gather(vec![round as u8; len], TIMEOUT)
                    .expect("all ranks are woken");
                assert!(
                    all_metadata
                        .iter()
                        .all(|metadata| metadata.last() == Some(&(round as u8)))
                );
            }
        },
    );
}
