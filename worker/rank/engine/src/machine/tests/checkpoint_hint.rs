//! Tests of the prediction that a checkpoint follows a step.

use super::*;

#[test]
fn scheduled_and_final_checkpoints_are_expected() {
    let mut machine = machine_at_step(0);
    let expected = [1, 2, 3, 4, 5].map(|step| machine.expects_checkpoint(step, false));
    assert_eq!(expected, [false, true, false, true, true]);
    assert!(machine.expects_checkpoint(1, true));
    machine.set_leave_outcome(LeaveOutcome::Suspended);
    assert!(machine.expects_checkpoint(1, false));
}

#[test]
fn postponed_checkpoint_is_expected_only_after_the_upload() {
    let mut machine = machine_at_step(0);
    for step in [1, 2] {
        machine.set_uploading(true);
        assert!(!machine.expects_checkpoint(step, false));
        apply_step(&mut machine, false);
    }
    machine.set_uploading(false);
    assert!(machine.expects_checkpoint(3, false));
}

#[test]
fn skipped_checkpoint_is_not_expected() {
    let mut machine = machine_at_step(0);
    for _ in 0..2 {
        apply_step(&mut machine, false);
        machine.on_snapshot_taken();
    }
    assert!(!machine.expects_checkpoint(4, false));
    assert!(machine.expects_checkpoint(4, true));
}

#[test]
fn kept_checkpoint_is_taken_while_others_await_their_commit() {
    let mut machine = machine_at_step(0);
    machine.settings.checkpoint_keep_every = 4;
    machine.settings.evaluate_every = None;
    for _ in 0..3 {
        apply_step(&mut machine, false);
        machine.on_snapshot_taken();
    }
    assert!(machine.expects_checkpoint(4, false));
    apply_step(&mut machine, false);
    assert_eq!(machine.next(), PERIODIC);
}
