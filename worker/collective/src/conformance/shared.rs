//! Tests of shared memory alone, and the worlds that have it.

use std::num::NonZero;

use socket2::Socket;

use super::tcp::{DETECT, hello_of, listen, listen_on_host, meet, world, world_of};
use super::*;
use crate::frame::{Cause, PART_BYTES, Part};
use crate::slots::Writer;
use crate::tcp::local;

pub(super) fn shared_world(size: u32, generation: Generation) -> Vec<Group> {
    let groups = world_of(
        (0..size).map(|_| listen_on_host()).collect(),
        generation,
        DETECT,
    );
    for group in &groups {
        assert_eq!(group.counters().num_shared_links, groups.len() - 1);
    }
    groups
}

/// The even ranks share memory, others have several streams, and all believe
/// that their links' threads have processors of their own.
pub(super) fn mixed_world(size: u32, generation: Generation) -> Vec<Group> {
    let listeners = (0..size).map(|rank| {
        let mut listener = if rank % 2 == 0 {
            listen_on_host()
        } else {
            listen()
        };
        listener.num_processors = 1000;
        listener.with_streams(NonZero::new(3 - rank as u8 % 2).expect("two or three"))
    });
    let groups = world_of(listeners.collect(), generation, DETECT);
    assert_eq!(
        groups[0].counters().num_shared_links,
        (groups.len() - 1) / 2
    );
    groups
}

/// Rank 1 of two, and what a scripted rank 0 has.
fn with_raw_peer(detect: Duration) -> (Group, Socket, Writer) {
    let listener = listen_on_host();
    let (socket, slots) =
        local::dial(listener.addr(), &hello_of(0, 1, 2), 1).expect("it is on this host");
    let group = meet(
        &listener,
        world(1, 2, Generation(1)),
        &[listener.addr(); 2],
        detect,
    );
    (group, socket, slots.split().0)
}

fn message(byte: u8) -> Frame {
    let part = Part {
        part: 0,
        num_parts: 1,
        bytes: vec![byte].into(),
    };
    Frame::new(&world(0, 2, Generation(1)), 0, Step(0), Body::Message(part))
}

fn loss(group: &mut Group) -> LossReason {
    match group.recv(RankId(0), TIMEOUT) {
        Err(Error::PeerLost {
            rank: RankId(0),
            reason,
        }) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn what_a_rank_wrote_before_it_died_comes_before_its_loss() {
    let (mut group, socket, mut writer) = with_raw_peer(DETECT);
    for byte in 0..8 {
        writer
            .write(&message(byte).bare_header(), &[byte])
            .expect("room");
    }
    drop((socket, writer));
    for byte in 0..8 {
        assert_eq!(group.recv(RankId(0), TIMEOUT), Ok(vec![byte]));
    }
    assert_closed(loss(&mut group));
}

#[test]
fn garbage_in_a_slot_names_the_rank() {
    let too_long = (PART_BYTES as u32 + 1).to_le_bytes();
    for (at, bytes, refusal) in [
        (0, [0; 4], Refusal::Magic),
        (56, too_long, Refusal::Length),
        (48, [0; 4], Refusal::Field),
    ] {
        let (mut group, _socket, mut writer) = with_raw_peer(DETECT);
        let mut header = message(0).bare_header();
        header[at..at + 4].copy_from_slice(&bytes);
        writer.write(&header, &[0]).expect("room");
        assert_eq!(loss(&mut group), LossReason::Garbage(refusal));
    }
}

#[test]
fn a_sender_that_waits_for_a_rank_that_stands_still_goes_on() {
    let (mut group, _socket, _writer) = with_raw_peer(Duration::from_millis(100));
    group
        .send(RankId(0), vec![0; 80 << 20], TIMEOUT)
        .expect("what is sent to a rank that is lost is forgotten");
    assert_eq!(loss(&mut group), LossReason::Silent);
}

#[test]
fn a_goodbye_that_finds_no_slot_is_left_beside_them() {
    let (mut group, _socket, writer) = with_raw_peer(Duration::from_millis(100));
    group
        .send(RankId(0), vec![0; 9 * PART_BYTES], TIMEOUT)
        .expect("queued");
    assert_eq!(loss(&mut group), LossReason::Silent);
    drop(group);
    let header = writer.slots().take_goodbye().expect("a goodbye");
    let goodbye = Frame::of_bare_header(&header).expect("a frame");
    assert_eq!(goodbye.body, Body::Goodbye(Cause::Lost(RankId(0))));
}

#[test]
fn a_goodbye_beside_the_slots_comes_behind_them_and_before_the_end() {
    let (mut group, socket, mut writer) = with_raw_peer(DETECT);
    let goodbye = Frame {
        body: Body::Goodbye(Cause::Done),
        ..message(0)
    };
    writer.slots().leave_goodbye(&goodbye.bare_header());
    writer.write(&message(7).bare_header(), &[7]).expect("room");
    drop((socket, writer));
    assert_eq!(group.recv(RankId(0), TIMEOUT), Ok(vec![7]));
    assert_eq!(loss(&mut group), LossReason::Left);
}

#[test]
fn a_rank_that_computes_gets_all_that_one_sends_which_leaves_meanwhile() {
    let mut groups = shared_world(2, Generation(1));
    let sent = vec![7; 100 * PART_BYTES];
    groups[0]
        .send(RankId(1), sent.clone(), TIMEOUT)
        .expect("queued");
    drop(groups.remove(0));
    assert!(groups[0].recv(RankId(0), TIMEOUT) == Ok(sent));
    assert_eq!(loss(&mut groups[0]), LossReason::Left);
}

/// Ranks come late by about the time after which the others fall asleep. No sign of life comes to their rescue.
#[test]
fn no_rank_sleeps_through_a_frame() {
    let listeners = vec![listen_on_host(), listen_on_host(), listen()];
    on_ranks(
        world_of(listeners, Generation(1), TIMEOUT * 100),
        |mut group| {
            let rank = u64::from(group.world().rank.0);
            for round in 0..1500 {
                thread::sleep(Duration::from_micros(round * (37 + 64 * rank) % 900));
                let len = if round % 50 == rank {
                    12 * PART_BYTES
                } else {
                    1
                };
                let notes = group
                    .all_gather(vec![round as u8; len], TIMEOUT)
                    .expect("all are woken");
                assert!(notes.iter().all(|note| note.last() == Some(&(round as u8))));
            }
        },
    );
}
