//! Tests of the order in which ranks copy and release segments (slices of the sharded optimizer
//! state).

use super::*;
use crate::machine::{Cause, JobSettings, RankPlan};

/// Creates an assignment for three ranks. Rank 0 keeps the first half of the segments and rank 1
/// the second. Segment 3 moves from rank 2 to 0, and segment 20 from rank 0 to 1.
fn assignment(rank: u32, gather: bool) -> v1::Assignment {
    let moves = [(3, 2, 0), (20, 0, 1)];
    let moves = moves.map(|(segment, from, to)| v1::SegmentMove { segment, from, to });
    v1::Assignment {
        rank,
        layout: vec![v1::LayoutEntry {
            num_ranks: 3,
            start: 0,
            shards_per_rank: 1,
        }],
        state_segments: (0..NUM_SEGMENTS)
            .map(|segment| v1::SegmentHolders {
                owner: u32::from(segment >= 16),
                shadow: None,
            })
            .collect(),
        recovery: Some(v1::RecoveryPlan {
            moves: moves.to_vec(),
            gather,
            ..v1::RecoveryPlan::default()
        }),
        ..v1::Assignment::default()
    }
}

fn plan(rank: u32) -> SegmentPlan {
    SegmentPlan::from_assignment(&assignment(rank, false))
        .unwrap()
        .unwrap()
}

fn set(segments: impl IntoIterator<Item = u32>) -> BTreeSet<u32> {
    segments.into_iter().collect()
}

fn remaining_notice(ranges: &[(u32, u32)]) -> Action {
    let ranges = ranges
        .iter()
        .map(|(start, end)| IndexRange::new(*start, *end));
    Action::Notify(SegmentChange::Retained(ranges.collect()))
}

fn held_notice(ranges: &[(u32, u32)]) -> Action {
    let ranges = ranges
        .iter()
        .map(|(start, end)| IndexRange::new(*start, *end));
    Action::Notify(SegmentChange::Holding(ranges.collect()))
}

/// Returns the actions after a step when no segment is released.
fn gather_actions() -> [Action; 2] {
    let senders = vec![(0..16).collect(), (16..32).collect(), Vec::new()];
    [
        Action::Gather { senders },
        Action::Notify(SegmentChange::Gathered),
    ]
}

#[test]
fn copied_segments_are_released_only_after_the_first_step() {
    let local = set((0..16).filter(|segment| *segment != 3).chain([20, 25]));
    let rank = plan(0);
    let except = set((0..16).chain([20]));
    let begin = [
        remaining_notice(&[(0, 3), (4, 16), (20, 21)]),
        Action::Free { except },
        Action::Receive {
            segment: 3,
            from: RankId(2),
        },
        held_notice(&[(0, 16), (20, 21)]),
        Action::Send {
            segment: 20,
            to: RankId(1),
        },
    ];
    assert_eq!(rank.begin(&local), begin);
    let local = set((0..16).chain([20]));
    let [gather, notify] = gather_actions();
    let except = set(0..16);
    let after_step = [
        gather,
        notify,
        remaining_notice(&[(0, 16)]),
        Action::Free { except },
    ];
    assert_eq!(rank.after_step(&local), after_step);
    assert_eq!(
        rank.after_step(&set(0..16)),
        gather_actions(),
        "segments are released once"
    );
}

#[test]
fn departing_holder_keeps_sent_segments_until_the_first_step() {
    let send = Action::Send {
        segment: 3,
        to: RankId(0),
    };
    assert_eq!(plan(2).begin(&set([3])), [send]);
    let [gather, notify] = gather_actions();
    let except = BTreeSet::new();
    let after_step = [
        gather,
        notify,
        remaining_notice(&[]),
        Action::Free { except },
    ];
    assert_eq!(plan(2).after_step(&set([3])), after_step);
}

#[test]
fn missing_parameters_are_gathered_after_the_copies() {
    let rank = SegmentPlan::from_assignment(&assignment(1, true))
        .unwrap()
        .unwrap();
    let [gather, notify] = gather_actions();
    let begin = [
        Action::Receive {
            segment: 20,
            from: RankId(0),
        },
        held_notice(&[(16, 32)]),
        gather,
        notify,
    ];
    let local = set((16..32).filter(|segment| *segment != 20));
    assert_eq!(rank.begin(&local), begin);
    assert_eq!(rank.after_step(&set(16..32)), gather_actions());
}

#[test]
fn segments_without_a_valid_holder_are_rejected() {
    assert_eq!(
        SegmentPlan::from_assignment(&v1::Assignment::default()),
        Ok(None)
    );
    let mut holders = assignment(0, false);
    holders.state_segments[7].shadow = Some(3);
    let mut moves = assignment(0, false);
    moves.recovery.as_mut().unwrap().moves[0].segment = NUM_SEGMENTS;
    let mut too_few = assignment(0, false);
    too_few.state_segments.pop();
    for invalid in [holders, moves, too_few] {
        assert_eq!(SegmentPlan::from_assignment(&invalid), Err(BadSegments));
    }
}

#[test]
fn no_segment_is_released_in_a_closed_world() {
    let settings = JobSettings {
        total_steps: 5,
        checkpoint_every: 2,
        checkpoint_keep: 1,
        checkpoint_keep_every: u64::MAX,
        evaluate_every: None,
        num_files: 2,
        is_optimizer_sharded: true,
        is_partitioned: false,
    };
    let mut machine = RankMachine::new(1);
    machine.on_prepared(settings, Some(0));
    assert!(SegmentChange::Holding(vec![IndexRange::new(0, 32)]).update(&mut machine));
    assert!(machine.enter(RankPlan {
        generation: 1,
        size: 2,
        ..RankPlan::default()
    }));
    assert!(SegmentChange::Retained(vec![IndexRange::new(0, 16)]).update(&mut machine));
    machine.close(1, Cause::default());
    assert!(!SegmentChange::Retained(vec![IndexRange::new(0, 8)]).update(&mut machine));
}

#[test]
fn gather_rounds_are_filled_up_to_the_size_limit() {
    let senders = [vec![0, 1, 2, 3], vec![], vec![4]];
    let len = |segment: u32| [2, 2, 0, 9, 1][segment as usize];
    let expected = vec![
        vec![vec![0, 1, 2], vec![], vec![4]],
        vec![vec![3], vec![], vec![]],
    ];
    assert_eq!(rounds(&senders, 4, len), expected);
    assert_eq!(rounds(&[vec![], vec![]], 4, len), [[vec![0; 0], vec![]]]);
}
