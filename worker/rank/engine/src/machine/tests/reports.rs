//! Tests of the conditions under which a rank's reports are held back.

use super::*;

#[test]
fn checkpoint_file_is_reported_once_its_records_are_durable() {
    let mut machine = machine_at_step(0);
    for position in [(1, false), (2, false), (2, true)] {
        machine.record(record(position));
    }
    machine.on_part_written(part(2));
    machine.record(record((3, false)));
    assert_eq!(machine.take_reports(), []);
    machine.on_acked((2, false));
    assert_eq!(machine.take_reports(), [], "its evaluation is not durable");
    machine.on_acked((2, true));
    assert_eq!(machine.take_reports(), [Report::CheckpointPart(part(2))]);
    assert_eq!(machine.take_reports(), [], "each report is sent once");
    assert_eq!(machine.num_unacked(), 1);
}

#[test]
fn completion_is_reported_once_the_final_checkpoint_is_committed() {
    let mut machine = machine_at_step(0);
    machine.on_done(done(5));
    machine.on_committed(4);
    assert_eq!(machine.take_reports(), []);
    machine.on_committed(5);
    assert_eq!(machine.take_reports(), [Report::Done(done(5))]);
    // A rank that resumed at the last step already has a committed checkpoint.
    let mut machine = machine_at_step(5);
    machine.on_done(done(5));
    machine.record(record((5, true)));
    assert_eq!(machine.take_reports(), [], "its evaluation is not durable");
    machine.on_acked((5, true));
    assert_eq!(machine.take_reports(), [Report::Done(done(5))]);
}

#[test]
fn failing_rank_sends_all_records_before_reporting_the_failure() {
    let failed = || v1::Failed {
        message: "the loss is not finite".to_owned(),
        ..v1::Failed::default()
    };
    let mut machine = RankMachine::new(1);
    machine.on_prepared(SETTINGS, Some(0));
    assert!(machine.enter(RankPlan { rank: 1, ..PLAN }));
    let positions = [(1, false), (2, false)];
    for position in positions {
        machine.record(record(position));
    }
    machine.on_failed(failed());
    assert_eq!(machine.take_reports(), []);
    assert_eq!(machine.take_records(), positions.map(record));
    machine.on_acked((1, false));
    assert_eq!(machine.take_reports(), []);
    machine.on_acked((2, false));
    assert_eq!(machine.take_reports(), [Report::Failed(failed())]);

    // A rank that has run no step reports the failure immediately.
    let mut machine = RankMachine::new(1);
    machine.on_failed(failed());
    assert_eq!(machine.take_reports(), [Report::Failed(failed())]);
}
