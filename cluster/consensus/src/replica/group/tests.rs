//! Unit tests for membership changes, snapshots and reads.

use super::super::tests::{
    ME, PEER, entry, from_peer, handle, last_batch, leader_with_a_proposal, message, options,
    propose, recovered, start,
};
use super::*;
use crate::types::{Membership, Recovered, ReplicaId};
use crate::{Input, Role};
use raft::eraftpb::{Message, MessageType};

/// Returns the leader of a single-voter group.
fn single_voter_leader() -> Replica {
    let (mut replica, outputs) = start(1, Recovered::default());
    let batch = last_batch(&outputs);
    handle(&mut replica, Input::Persisted { batch });
    replica
}

fn change(replica: &mut Replica, change: Change) -> Vec<Output> {
    let input = Input::Change {
        request: 5,
        change,
        data: b"address".to_vec(),
    };
    let outputs = handle(replica, input);
    match outputs
        .iter()
        .find(|output| matches!(output, Output::Persist { .. }))
    {
        Some(Output::Persist { batch, .. }) => {
            let batch = *batch;
            handle(replica, Input::Persisted { batch })
        }
        _ => outputs,
    }
}

fn reason(outputs: &[Output]) -> &str {
    match outputs {
        [Output::Dropped { request: 5, reason }] => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn learner_can_be_promoted_once_it_has_caught_up() {
    let mut replica = single_voter_leader();
    let outputs = change(&mut replica, Change::AddLearner(PEER));
    let mut membership = Membership::from_voters([ME]);
    membership.learners.insert(PEER);
    let changed = Output::Changed {
        index: 2,
        term: 1,
        change: Change::AddLearner(PEER),
        membership: membership.clone(),
        data: b"address".to_vec(),
        request: Some(5),
    };
    assert!(outputs.contains(&changed), "{outputs:?}");
    assert_eq!(replica.snapshot_meta().membership, membership);
    for (invalid_change, expected) in [
        (Change::AddLearner(PEER), "is already a member of the group"),
        (Change::AddLearner(ReplicaId(0)), "id 0 is reserved"),
        (
            Change::Promote(ReplicaId(7)),
            "is not a member of the group",
        ),
        (Change::Remove(ReplicaId(7)), "is not a member of the group"),
        (Change::Promote(ME), "is already a voter"),
        (
            Change::Remove(ME),
            "transfer leadership to another replica first",
        ),
        (Change::Promote(PEER), "has not caught up"),
    ] {
        let outputs = change(&mut replica, invalid_change);
        assert!(
            reason(&outputs).contains(expected),
            "{invalid_change:?}: {outputs:?}"
        );
    }
    let response = Message {
        index: 2,
        ..message(MessageType::MsgAppendResponse, 1)
    };
    handle(&mut replica, from_peer(&response));
    change(&mut replica, Change::Promote(PEER));
    assert_eq!(
        replica.snapshot_meta().membership,
        Membership::from_voters([ME, PEER])
    );
    assert_eq!(replica.status().peers.len(), 1);
    // With two voters, nothing commits without the peer.
    let outputs = propose(&mut replica, 9, b"a");
    let batch = last_batch(&outputs);
    let outputs = handle(&mut replica, Input::Persisted { batch });
    assert!(
        !outputs
            .iter()
            .any(|output| matches!(output, Output::Apply { .. }))
    );
}

#[test]
fn applying_a_membership_change_persists_the_commit_index() {
    let mut replica = single_voter_leader();
    let add = Input::Change {
        request: 5,
        change: Change::AddLearner(PEER),
        data: b"address".to_vec(),
    };
    let outputs = handle(&mut replica, add);
    let batch = last_batch(&outputs);
    let outputs = handle(&mut replica, Input::Persisted { batch });
    let commit = outputs.iter().find_map(|output| match output {
        Output::Persist { hard_state, .. } => hard_state.map(|hard_state| hard_state.commit),
        _ => None,
    });
    assert_eq!(commit, Some(2), "{outputs:?}");
}

#[test]
fn only_one_membership_change_runs_at_a_time() {
    let mut replica = leader_with_a_proposal();
    // The leader has not applied any entry from its own term yet.
    let outputs = change(&mut replica, Change::AddLearner(ReplicaId(4)));
    assert!(
        reason(&outputs).contains("membership change is in progress"),
        "{outputs:?}"
    );
}

#[test]
fn leader_read_waits_for_a_quorum() {
    let mut replica = single_voter_leader();
    let outputs = handle(&mut replica, Input::Read { request: 3 });
    assert_eq!(outputs, [Output::Readable { request: 3 }]);

    let mut leader = leader_with_a_proposal();
    let ack = Message {
        index: 2,
        ..message(MessageType::MsgAppendResponse, 1)
    };
    handle(&mut leader, from_peer(&ack));
    let read_outputs = handle(&mut leader, Input::Read { request: 4 });
    let first_message = |outputs: &[Output]| {
        let mut messages = outputs.iter().filter_map(|output| match output {
            Output::Send { to: PEER, bytes } => {
                let mut message = Message::default();
                protobuf::Message::merge_from_bytes(&mut message, bytes).unwrap();
                Some(message)
            }
            _ => None,
        });
        messages.next().unwrap()
    };
    assert!(!read_outputs.contains(&Output::Readable { request: 4 }));
    let heartbeat = first_message(&read_outputs);
    let response = Message {
        context: heartbeat.context,
        ..message(MessageType::MsgHeartbeatResponse, 1)
    };
    let outputs = handle(&mut leader, from_peer(&response));
    assert!(
        outputs.contains(&Output::Readable { request: 4 }),
        "{outputs:?}"
    );

    // A replica that has lost leadership cannot serve reads.
    handle(&mut leader, Input::Read { request: 6 });
    let outputs = handle(
        &mut leader,
        from_peer(&message(MessageType::MsgHeartbeat, 2)),
    );
    let is_dropped = |output: &Output| matches!(output, Output::Dropped { request: 6, .. });
    assert!(outputs.iter().any(is_dropped), "{outputs:?}");
    let outputs = handle(&mut leader, Input::Read { request: 7 });
    assert!(matches!(outputs[..], [Output::Dropped { request: 7, .. }]));
}

#[test]
fn log_is_compacted_after_a_snapshot_and_restarts_from_it() {
    let mut replica = single_voter_leader();
    for request in 0..10 {
        let outputs = propose(&mut replica, request, b"a");
        let batch = last_batch(&outputs);
        handle(&mut replica, Input::Persisted { batch });
    }
    let snapshot_meta = replica.snapshot_meta().clone();
    assert_eq!((snapshot_meta.index, snapshot_meta.term), (11, 1));
    let future_meta = SnapshotMeta {
        index: 99,
        ..snapshot_meta.clone()
    };
    let invalid_input = Input::Snapshotted {
        snapshot_meta: future_meta,
        num_kept: 0,
    };
    assert_eq!(handle(&mut replica, invalid_input), []);
    assert_eq!(replica.num_refused(), 1);
    let num_kept = 4;
    let snapshot_input = Input::Snapshotted {
        snapshot_meta: snapshot_meta.clone(),
        num_kept,
    };
    assert_eq!(
        handle(&mut replica, snapshot_input),
        [Output::Discard { through: 7 }]
    );
    let status = replica.status();
    assert_eq!((status.log, status.snapshot), ((8, 11), 11));
    assert_eq!(status.role, Role::Leader);

    // The remaining log is enough to restart. Only entries after the snapshot are applied.
    let log = (8..=12).map(|index| entry(index, 1, b"a")).collect();
    let recovered = Recovered {
        start: snapshot_meta,
        ..recovered(1, 12, log)
    };
    let mut outputs = Vec::new();
    Replica::new(options(), recovered, &mut outputs).unwrap();
    let applied = outputs.iter().filter_map(|output| match output {
        Output::Apply { index, .. } => Some(*index),
        _ => None,
    });
    assert_eq!(applied.collect::<Vec<_>>(), [12]);
}

#[test]
fn joining_replica_restores_a_snapshot_first() {
    let mut outputs = Vec::new();
    let mut replica = Replica::new(options(), Recovered::default(), &mut outputs).unwrap();
    assert_eq!(outputs, []);
    let mut snapshot = message(MessageType::MsgSnapshot, 3);
    let metadata = snapshot.mut_snapshot().mut_metadata();
    metadata.index = 40;
    metadata.term = 2;
    metadata.set_conf_state(eraftpb::ConfState::from((vec![PEER.0], vec![ME.0])));
    let outputs = handle(&mut replica, from_peer(&snapshot));
    let mut membership = Membership::from_voters([PEER]);
    membership.learners.insert(ME);
    let snapshot_meta = SnapshotMeta {
        index: 40,
        term: 2,
        membership,
    };
    let persist = outputs.iter().find_map(|output| match output {
        Output::Persist { batch, restore, .. } => Some((*batch, restore.clone())),
        _ => None,
    });
    let (batch, restore) = persist.unwrap();
    assert_eq!(restore, Some(snapshot_meta.clone()));
    let outputs = handle(&mut replica, Input::Persisted { batch });
    assert!(
        outputs.contains(&Output::Restore {
            snapshot_meta: snapshot_meta.clone()
        }),
        "{outputs:?}"
    );
    assert!(
        outputs
            .iter()
            .any(|output| matches!(output, Output::Send { to: PEER, .. }))
    );
    assert_eq!(replica.snapshot_meta(), &snapshot_meta);
    assert_eq!(replica.status().role, Role::Learner);
    // A learner never requests votes.
    for _ in 0..100 {
        assert!(
            !handle(&mut replica, Input::Tick)
                .iter()
                .any(|output| matches!(output, Output::Send { .. }))
        );
    }
}

#[test]
fn responding_peer_is_active_at_every_tick() {
    let mut replica = single_voter_leader();
    change(&mut replica, Change::AddLearner(PEER));
    let response = Message {
        index: 2,
        ..message(MessageType::MsgAppendResponse, 1)
    };
    let election_ticks = options().election_ticks;
    for tick in 0..3 * election_ticks {
        handle(&mut replica, from_peer(&response));
        handle(&mut replica, Input::Tick);
        assert!(replica.status().peers[0].is_active, "tick {tick}");
        assert!(replica.lagging_learners().is_empty(), "tick {tick}");
    }
    for _ in 0..election_ticks {
        handle(&mut replica, Input::Tick);
    }
    assert!(!replica.status().peers[0].is_active);
    assert!(replica.lagging_learners().contains(&PEER));
}
