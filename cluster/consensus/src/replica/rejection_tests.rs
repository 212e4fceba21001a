//! Tests for rejected input: corrupt recovered state, safety violations and invalid messages.

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::tests::{
    ME, PEER, append, entry, from_peer, handle, leader_with_a_proposal, message, options, propose,
    recovered, start,
};
use super::{Options, Replica};
use crate::{
    Entry, EntryKind, Error, Input, Membership, Output, Recovered, ReplicaId, SnapshotMeta,
};

#[test]
fn corrupt_recovered_state_is_rejected() {
    let startup_error = |mut recovered: Recovered| {
        recovered.start.membership = Membership::from_voters([ME]);
        Replica::new(options(), recovered, &mut Vec::new()).unwrap_err()
    };
    let config = Entry {
        kind: EntryKind::Config,
        ..entry(1, 1, b"")
    };
    assert_eq!(
        startup_error(recovered(1, 0, vec![entry(2, 1, b"")])),
        Error::Gap {
            expected: 1,
            found: 2
        }
    );
    assert_eq!(
        startup_error(recovered(2, 0, vec![entry(1, 2, b""), entry(2, 1, b"")])),
        Error::TermDecreases {
            index: 2,
            term: 1,
            previous_term: 2
        }
    );
    assert_eq!(
        startup_error(recovered(1, 0, vec![entry(1, 2, b"")])),
        Error::TermAheadOfHardState {
            last: 2,
            hard_state_term: 1
        }
    );
    assert_eq!(
        startup_error(recovered(1, 2, vec![entry(1, 1, b"")])),
        Error::LostTail { commit: 2, last: 1 }
    );
    assert_eq!(
        startup_error(recovered(u64::MAX, 0, vec![])),
        Error::TooLarge {
            name: "term",
            value: u64::MAX
        }
    );
    assert_eq!(
        startup_error(recovered(1, 0, vec![config])),
        Error::Membership { index: 1 }
    );
    let snapshot = |index, term, entries| Recovered {
        start: SnapshotMeta {
            index,
            term,
            membership: Membership::default(),
        },
        ..recovered(9, 0, entries)
    };
    // The log must start directly after the snapshot, or overlap it with a matching term.
    assert_eq!(
        startup_error(snapshot(5, 2, vec![entry(7, 2, b"")])),
        Error::Gap {
            expected: 6,
            found: 7
        }
    );
    assert_eq!(
        startup_error(snapshot(5, 2, vec![entry(4, 1, b""), entry(5, 1, b"")])),
        Error::TermDecreases {
            index: 5,
            term: 1,
            previous_term: 2
        }
    );
    let orphan_log = recovered(1, 0, vec![entry(1, 1, b"")]);
    let error = Replica::new(options(), orphan_log, &mut Vec::new()).unwrap_err();
    assert_eq!(error, Error::NoGenesis);
    let mut overlapping = Recovered::genesis([ME]);
    overlapping.start.membership.learners.insert(ME);
    let error = Replica::new(options(), overlapping, &mut Vec::new()).unwrap_err();
    assert_eq!(error, Error::VoterAndLearner(ME));
}

#[test]
fn inconsistent_options_are_rejected() {
    let startup_error =
        |options| Replica::new(options, Recovered::default(), &mut Vec::new()).unwrap_err();
    let zero_id = Options {
        id: ReplicaId(0),
        ..options()
    };
    assert_eq!(startup_error(zero_id), Error::ZeroId);
    assert_eq!(
        startup_error(Options {
            heartbeat_ticks: 10,
            ..options()
        }),
        Error::Ticks {
            election_ticks: 10,
            heartbeat_ticks: 10
        }
    );
}

#[test]
fn commit_index_past_the_log_stops_the_replica() {
    let mut follower = start(3, Recovered::default()).0;
    handle(&mut follower, from_peer(&append(&[b"a"], 1)));
    let out_of_range = Message {
        commit: 9,
        ..message(MessageType::MsgHeartbeat, 1)
    };
    let outputs = handle(&mut follower, from_peer(&out_of_range));
    let [Output::Broken { reason }] = outputs.as_slice() else {
        panic!("{outputs:?}")
    };
    assert!(
        reason.contains("entry 9") && reason.contains("ends at 1"),
        "{reason}"
    );
    assert_eq!(handle(&mut follower, Input::Persisted { batch: 1 }), []);
    assert_eq!(propose(&mut follower, 1, b"a"), []);
    assert!(!follower.is_leader());

    let mut leader = leader_with_a_proposal();
    let out_of_range = Message {
        commit: 9,
        ..message(MessageType::MsgHeartbeatResponse, 1)
    };
    assert!(matches!(
        handle(&mut leader, from_peer(&out_of_range)).as_slice(),
        [Output::Broken { .. }]
    ));
}

#[test]
fn leader_missing_a_committed_entry_stops_the_replica() {
    let log = vec![entry(1, 1, b"a"), entry(2, 1, b"b")];
    let mut replica = start(3, recovered(1, 2, log)).0;
    let mut conflicting = append(&[b"c"], 0);
    conflicting.term = 2;
    conflicting.entries[0].term = 2;
    let outputs = handle(&mut replica, from_peer(&conflicting));
    assert!(
        matches!(outputs.as_slice(), [Output::Broken { .. }]),
        "{outputs:?}"
    );
}

#[test]
fn invalid_input_is_counted_and_ignored() {
    let mut replica = start(3, Recovered::default()).0;
    let valid = append(&[b"a"], 0);
    let bytes = valid.write_to_bytes().unwrap();
    let mut invalid_inputs = vec![
        Input::Message {
            from: PEER,
            bytes: b"no message".to_vec(),
        },
        Input::Message {
            from: PEER,
            bytes: vec![0; (8 << 20) + 1],
        },
        Input::Message {
            from: ReplicaId(3),
            bytes: bytes.clone(),
        },
        Input::Message {
            from: ReplicaId(9),
            bytes,
        },
        Input::Persisted { batch: 77 },
    ];
    let mutations: [fn(&mut Message); 10] = [
        |message| message.to = 3,
        |message| message.from = 9,
        |message| message.term = 0,
        |message| message.term = u64::MAX,
        |message| message.priority = -1,
        |message| message.context = b"CampaignTransfer".to_vec().into(),
        |message| message.index = 7,
        |message| message.entries[0].index = 2,
        |message| message.entries[0].term = 5,
        |message| message.msg_type = MessageType::MsgTimeoutNow,
    ];
    invalid_inputs.extend(mutations.iter().map(|mutate| {
        let mut message = valid.clone();
        mutate(&mut message);
        from_peer(&message)
    }));
    for (count, input) in (1..).zip(invalid_inputs) {
        assert_eq!(handle(&mut replica, input.clone()), [], "{input:?}");
        assert_eq!(replica.num_refused(), count, "{input:?}");
    }
    assert!(
        !handle(&mut replica, from_peer(&valid)).is_empty(),
        "the replica still accepts valid messages"
    );
}

#[test]
fn acknowledgement_of_unsent_entries_is_ignored() {
    let mut leader = leader_with_a_proposal();
    for (index, reject_hint) in [(3, 0), (2, 3)] {
        let response = message(MessageType::MsgAppendResponse, 1);
        let out_of_range = Message {
            index,
            reject_hint,
            reject: reject_hint > 0,
            ..response
        };
        assert_eq!(handle(&mut leader, from_peer(&out_of_range)), []);
    }
    assert_eq!(leader.num_refused(), 2);
    let response = Message {
        index: 2,
        ..message(MessageType::MsgAppendResponse, 1)
    };
    let outputs = handle(&mut leader, from_peer(&response));
    let proposal = Output::Apply {
        index: 2,
        term: 1,
        data: b"a".to_vec(),
        request: Some(8),
    };
    assert!(outputs.contains(&proposal), "{outputs:?}");
}

#[test]
fn votes_are_not_counted_before_they_are_requested() {
    let (mut replica, _) = start(3, Recovered::default());
    // The entries never become durable, so the vote requests stay queued when the election timeout
    // fires.
    handle(&mut replica, from_peer(&append(&[b"a"], 0)));
    for _ in 0..20 {
        handle(&mut replica, Input::Tick);
    }
    handle(
        &mut replica,
        from_peer(&message(MessageType::MsgRequestPreVoteResponse, 2)),
    );
    assert_eq!(replica.term(), 2);
    let vote = from_peer(&message(MessageType::MsgRequestVoteResponse, 2));
    assert_eq!(handle(&mut replica, vote), []);
    assert_eq!(replica.num_refused(), 1);
}
