//! Tests of a process that receives training state and steps from other ranks. They also check its
//! holdings, the state and partial results that it reports when its world is closed.

use super::*;

#[test]
fn state_adopted_during_a_close_is_reported() {
    let mut machine = RankMachine::new(0);
    machine.on_prepared(SETTINGS, None);
    assert!(machine.enter(recovery_plan(2, 3, 0)));
    assert!(machine.begin_apply());
    machine.close(2, cause("rank 1 is gone"));
    assert_eq!(machine.take_reports(), [], "it is about to have a state");
    machine.on_state_received(3);
    assert_eq!(closed_holdings(&mut machine), holdings(3, &[], false));
    assert!(!machine.begin_apply());
}

#[test]
fn records_are_inherited_with_the_state() {
    let mut source = machine_at_step(0);
    for position in [(1, false), (2, false), (3, false)] {
        source.record(record(position));
    }
    source.on_acked((1, false));
    let mut joiner = RankMachine::new(0);
    joiner.on_prepared(SETTINGS, None);
    assert!(joiner.enter(RankPlan {
        rank: 1,
        ..recovery_plan(2, 3, 0)
    }));
    joiner.inherit_records(source.unacked().cloned().collect());
    joiner.on_state_received(3);
    joiner.record(record((4, false)));
    assert_eq!(joiner.take_records(), [], "rank 0 sends them");
    joiner.close(2, cause("rank 0 is gone"));
    assert!(joiner.enter(recovery_plan(3, 4, 0)));
    let expected = [(2, false), (3, false), (4, false)].map(record);
    assert_eq!(joiner.take_records(), expected);
}

#[test]
fn sharded_state_is_partial_until_parameters_are_gathered() {
    let settings = JobSettings {
        is_optimizer_sharded: true,
        is_partitioned: false,
        ..SETTINGS
    };
    let mut machine = RankMachine::new(1);
    machine.on_prepared(settings, Some(0));
    machine.set_segments(vec![IndexRange::new(0, 16)]);
    assert!(machine.enter(PLAN));
    for is_gathered in [true, false] {
        assert!(machine.begin_apply());
        machine.finish_apply(false, None);
        if is_gathered {
            machine.on_parameters_gathered();
        }
    }
    machine.close(1, Cause::default());
    let holdings = closed_holdings(&mut machine);
    let segments = vec![v1::Shards { start: 0, end: 16 }];
    assert_eq!(
        (holdings.step, holdings.partial, holdings.segments),
        (Some(2), true, segments)
    );

    // The state arrives without values. The parameters and the slices of the optimizer state come
    // later.
    machine.on_assigned(2);
    assert!(machine.enter(recovery_plan(2, 5, 0)));
    assert!(machine.begin_apply());
    machine.on_state_received(5);
    machine.set_segments(vec![IndexRange::new(3, 4)]);
    machine.close(2, Cause::default());
    let holdings = closed_holdings(&mut machine);
    let segments = vec![v1::Shards { start: 3, end: 4 }];
    assert_eq!(
        (holdings.step, holdings.partial, holdings.segments),
        (Some(5), true, segments)
    );
}

#[test]
fn rank_keeps_every_segment_that_it_has_reported() {
    let mut machine = RankMachine::new(1);
    machine.on_prepared(SETTINGS, Some(0));
    machine.set_segments(vec![IndexRange::new(0, 32)]);
    assert!(machine.enter(PLAN));
    assert!(machine.try_retain_segments(vec![IndexRange::new(0, 16)]));
    machine.close(1, Cause::default());
    assert!(!machine.try_retain_segments(vec![IndexRange::new(0, 8)]));
    let segments = vec![v1::Shards { start: 0, end: 16 }];
    assert_eq!(closed_holdings(&mut machine).segments, segments);
}

#[test]
fn follower_holdings_match_its_report() {
    let mut machine = RankMachine::new(0);
    machine.on_prepared(SETTINGS, None);
    assert!(machine.begin_follow());
    machine.on_state_received(4);
    // While applying a step, the process is assigned to a world and then ordered to close it.
    assert!(machine.begin_follow());
    machine.on_assigned(2);
    machine.close(2, cause("rank 0 is gone"));
    assert_eq!(
        machine.take_reports(),
        [],
        "the close is deferred during the step"
    );
    machine.finish_follow();
    assert_eq!(closed_holdings(&mut machine).step, Some(5));
    // Another step arrives too late.
    assert!(!machine.begin_follow());
    assert_eq!(machine.state(), Some(5));
    assert!(
        !machine.enter(recovery_plan(2, 5, 0)),
        "that world is closed"
    );
    // The next assignment may come before the process has reported that the world is closed.
    machine.on_assigned(3);
    assert!(machine.begin_follow());
    machine.close(3, cause("rank 1 is gone"));
    machine.on_assigned(4);
    machine.finish_follow();
    assert_eq!(machine.take_reports(), [], "world 3 has been superseded");
    assert!(machine.enter(recovery_plan(4, 6, 0)));
}
