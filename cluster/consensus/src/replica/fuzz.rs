//! Fuzz test with random, mostly near-valid messages. No message may make a replica panic.

use protobuf::Message as _;
use raft::eraftpb::{self, EntryType, Message, MessageType};

use super::mix;
use super::tests::{
    PEER, entry, from_peer, handle, leader_with_a_proposal, message, recovered, start,
};
use crate::{Change, Input, Output, Recovered, ReplicaId, change};

/// Draws a term or index, usually close to the replica's own values.
fn random_term_or_index(random: &mut impl FnMut(u64) -> u64) -> u64 {
    match random(12) {
        0 => u64::MAX - random(2),
        1 => u64::MAX / 4 + 1 - random(3),
        _ => random(6),
    }
}

fn random_message(random: &mut impl FnMut(u64) -> u64) -> Message {
    let kinds = [
        MessageType::MsgAppend,
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgAppendResponse,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgPropose,
        MessageType::MsgHup,
        MessageType::MsgSnapshot,
        MessageType::MsgTimeoutNow,
        MessageType::MsgReadIndex,
        MessageType::MsgTransferLeader,
    ];
    let mut message = message(kinds[random(16) as usize], random_term_or_index(random));
    message.log_term = random_term_or_index(random);
    message.index = random_term_or_index(random);
    message.commit = if random(3) == 0 {
        random_term_or_index(random)
    } else {
        0
    };
    message.commit_term = random_term_or_index(random);
    message.reject = random(2) == 0;
    message.reject_hint = random_term_or_index(random);
    message.request_snapshot = if random(20) == 0 {
        random_term_or_index(random)
    } else {
        0
    };
    let first = if random(10) == 0 {
        random_term_or_index(random)
    } else {
        message.index
    };
    let mut term = message.log_term.max(1);
    for offset in 1..=random(4) {
        term = term.wrapping_add(u64::from(random(4) == 0));
        let kind = match random(20) {
            0 => EntryType::EntryConfChangeV2,
            1..4 => EntryType::EntryConfChange,
            _ => EntryType::EntryNormal,
        };
        let data = match kind {
            EntryType::EntryConfChange if random(8) > 0 => random_change(random),
            _ => vec![7u8; random(3) as usize],
        };
        message.entries.push(eraftpb::Entry {
            entry_type: kind,
            index: first.wrapping_add(offset),
            term,
            data: data.into(),
            ..Default::default()
        });
    }
    if (message.msg_type == MessageType::MsgSnapshot) == (random(20) > 0) {
        let index = random_term_or_index(random);
        let term = random_term_or_index(random);
        let mut ids = |max_len| {
            (0..random(max_len))
                .map(|_| random(5))
                .collect::<Vec<u64>>()
        };
        let conf_state = eraftpb::ConfState::from((ids(4), ids(2)));
        let metadata = message.mut_snapshot().mut_metadata();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(conf_state);
    }
    if random(10) == 0 {
        let context = match random(3) {
            0 => raft::CAMPAIGN_TRANSFER.to_vec(),
            1 => random(4).to_le_bytes().to_vec(),
            _ => vec![1; random(10) as usize],
        };
        message.context = context.into();
    }
    message
}

fn random_change(random: &mut impl FnMut(u64) -> u64) -> Vec<u8> {
    let id = ReplicaId(random(5));
    let change = match random(3) {
        0 => Change::AddLearner(id),
        1 => Change::Promote(id),
        _ => Change::Remove(id),
    };
    change::to_raft(change, vec![7]).write_to_bytes().unwrap()
}

#[test]
fn arbitrary_messages_never_cause_a_panic() {
    let mut state = 11;
    let mut random = |bound: u64| {
        state = mix(state);
        state % bound
    };
    let mut num_broken = 0;
    let mut num_leading = 0;
    let mut num_refused = 0;
    for _ in 0..20_000 {
        let mut replica = match random(3) {
            0 => leader_with_a_proposal(),
            1 => {
                start(
                    3,
                    recovered(
                        2,
                        1,
                        vec![entry(1, 1, b"a"), entry(2, 2, b"b"), entry(3, 2, b"c")],
                    ),
                )
                .0
            }
            _ => start(3, Recovered::default()).0,
        };
        let mut batch = 0;
        for _ in 0..60 {
            let input = match random(10) {
                0 => match random(6) {
                    0 => Input::Read { request: 1 },
                    1 => Input::Transfer { to: PEER },
                    2 => Input::Unreachable { peer: PEER },
                    3 => Input::SnapshotSent {
                        to: PEER,
                        delivered: random(2) == 0,
                    },
                    4 => Input::Change {
                        request: 1,
                        change: Change::Remove(ReplicaId(random(4))),
                        data: vec![7],
                    },
                    _ => Input::Tick,
                },
                1 if random(6) == 0 => Input::Snapshotted {
                    snapshot_meta: replica.snapshot_meta().clone(),
                    num_kept: random(3),
                },
                1 => Input::Persisted { batch },
                2 => Input::Propose {
                    request: 1,
                    data: vec![1; random(3) as usize],
                },
                3 => Input::Message {
                    from: PEER,
                    bytes: (0..random(40)).map(|_| random(256) as u8).collect(),
                },
                4 => {
                    let mut bytes = random_message(&mut random).write_to_bytes().unwrap();
                    let index = random(bytes.len() as u64) as usize;
                    bytes[index] ^= 1 << random(8);
                    Input::Message { from: PEER, bytes }
                }
                _ => from_peer(&random_message(&mut random)),
            };
            let outputs = handle(&mut replica, input);
            for output in &outputs {
                match output {
                    Output::Persist { batch: newest, .. } => batch = *newest,
                    Output::Broken { .. } => num_broken += 1,
                    _ => {}
                }
            }
            num_leading += u64::from(replica.node.raft.state == raft::StateRole::Leader);
        }
        num_refused += replica.num_refused();
    }
    // Check that each outcome was exercised many times.
    assert!(num_broken > 100, "{num_broken}");
    assert!(num_leading > 1000, "{num_leading}");
    assert!(num_refused > 10_000, "{num_refused}");
}
