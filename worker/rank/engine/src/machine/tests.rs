//! Tests of a rank's state machine: the order of its actions, the conditions for its reports, and
//! what it may do after its world is closed.

mod checkpoint_hint;
mod reports;
mod state_transfer;

use super::*;
use v1::rank_report::Report;
use v1::step_record::Record;

const SETTINGS: JobSettings = JobSettings {
    total_steps: 5,
    checkpoint_every: 2,
    checkpoint_keep: 1,
    checkpoint_keep_every: u64::MAX,
    evaluate_every: Some(3),
    num_files: 2,
    is_optimizer_sharded: false,
    is_partitioned: false,
};

const PLAN: RankPlan = RankPlan {
    generation: 1,
    rank: 0,
    size: 2,
    first_step: 0,
    start: WorldStart::Cold,
    committed: 0,
};

/// A periodic checkpoint and the final one.
const PERIODIC: NextAction = NextAction::Checkpoint { is_last: false };
const FINAL: NextAction = NextAction::Checkpoint { is_last: true };

/// Creates a rank in its first world with a state at `step`.
fn machine_at_step(step: u64) -> RankMachine {
    let mut machine = RankMachine::new(1);
    machine.on_prepared(SETTINGS, Some(step));
    assert!(machine.enter(RankPlan {
        first_step: step,
        committed: step,
        ..PLAN
    }));
    machine
}

/// Applies the rank's current step.
fn apply_step(machine: &mut RankMachine, stop: bool) {
    assert!(machine.begin_apply());
    machine.finish_apply(stop, None);
}

/// Runs a rank to completion and returns each action with its step.
fn timeline(mut machine: RankMachine, stop_at: Option<u64>) -> Vec<(u64, NextAction)> {
    let mut timeline = Vec::new();
    loop {
        let next = machine.next();
        timeline.push((machine.step(), next));
        match next {
            NextAction::Step => {
                let stop = stop_at == Some(machine.step() + 1);
                apply_step(&mut machine, stop);
            }
            NextAction::Evaluate => machine.on_evaluated(BTreeMap::new()),
            NextAction::Checkpoint { .. } => machine.on_snapshot_taken(),
            NextAction::SkipCheckpoint => machine.on_checkpoint_skipped(),
            NextAction::End { .. } => return timeline,
        }
    }
}

fn part(step: u64) -> v1::CheckpointPart {
    v1::CheckpointPart {
        step,
        ..v1::CheckpointPart::default()
    }
}

fn done(step: u64) -> v1::Done {
    v1::Done {
        step,
        ..v1::Done::default()
    }
}

fn record((step, is_evaluation): RecordPosition) -> v1::StepRecord {
    let record = if is_evaluation {
        Record::Evaluated(v1::Evaluated {
            step,
            ..v1::Evaluated::default()
        })
    } else {
        Record::Applied(v1::StepApplied {
            step,
            ..v1::StepApplied::default()
        })
    };
    v1::StepRecord {
        record: Some(record),
        ..v1::StepRecord::default()
    }
}

fn cause(reason: &str) -> Cause {
    Cause {
        reason: reason.to_owned(),
        ..Cause::default()
    }
}

/// Expects a single `Closed` report and returns the state and partial results that it lists.
fn closed_holdings(machine: &mut RankMachine) -> v1::Holdings {
    let reports = machine.take_reports();
    let [Report::Closed(closed)] = &reports[..] else {
        panic!("{reports:?}")
    };
    closed.holdings.clone().unwrap()
}

fn holdings(step: u64, shards: &[(u32, u32)], reduced: bool) -> v1::Holdings {
    let shards = shards.iter().map(|(start, end)| v1::Shards {
        start: *start,
        end: *end,
    });
    v1::Holdings {
        step: Some(step),
        shards: shards.collect(),
        reduced,
        evaluated: false,
        ..v1::Holdings::default()
    }
}

/// Returns the plan of a recovered world that continues at `first_step`.
fn recovery_plan(generation: u64, first_step: u64, committed: u64) -> RankPlan {
    RankPlan {
        generation,
        first_step,
        start: WorldStart::Recovery {
            is_evaluated: false,
        },
        committed,
        ..PLAN
    }
}

#[test]
fn checkpoints_and_evaluations_run_on_schedule_and_once_at_the_end() {
    use NextAction::{End, Evaluate, Step};
    let expected = [
        (0, Step),
        (1, Step),
        (2, PERIODIC),
        (2, Step),
        (3, Evaluate),
        (3, Step),
        (4, PERIODIC),
        (4, Step),
        (5, Evaluate),
        (5, FINAL),
        (5, End { stopped: false }),
    ];
    assert_eq!(timeline(machine_at_step(0), None), expected);
}

#[test]
fn stopped_rank_ends_after_a_checkpoint() {
    let timeline = timeline(machine_at_step(0), Some(3));
    let expected = [
        (3, NextAction::Evaluate),
        (3, FINAL),
        (3, NextAction::End { stopped: true }),
    ];
    assert!(timeline.ends_with(&expected), "{timeline:?}");
}

#[test]
fn stop_at_the_last_step_counts_as_completion() {
    assert_eq!(
        timeline(machine_at_step(0), Some(5)).last(),
        Some(&(5, NextAction::End { stopped: false }))
    );
}

#[test]
fn resumed_rank_does_not_rewrite_the_restored_checkpoint() {
    let expected = [
        (4, NextAction::Step),
        (5, NextAction::Evaluate),
        (5, FINAL),
        (5, NextAction::End { stopped: false }),
    ];
    assert_eq!(timeline(machine_at_step(4), None), expected);
    // The world that wrote the final checkpoint was lost before it could report completion.
    assert_eq!(
        timeline(machine_at_step(5), None),
        [
            (5, NextAction::Evaluate),
            (5, NextAction::End { stopped: false })
        ]
    );
}

#[test]
fn foreign_checkpoint_is_replaced_after_the_first_step() {
    let mut machine = RankMachine::new(1);
    machine.on_prepared(SETTINGS, Some(2));
    machine.mark_foreign_checkpoint();
    assert!(machine.enter(RankPlan {
        first_step: 2,
        committed: 2,
        ..PLAN
    }));
    let timeline = timeline(machine, None);
    let written = timeline
        .iter()
        .filter(|(_, next)| matches!(next, NextAction::Checkpoint { .. }));
    let written: Vec<u64> = written.map(|(step, _)| *step).collect();
    assert_eq!(written, [3, 4, 5], "4 is due and 5 is the last step");
}

#[test]
fn files_and_chunks_are_assigned_without_gaps() {
    for size in 1..5 {
        let plans = (0..size).map(|rank| RankPlan { rank, size, ..PLAN });
        let mut files: Vec<u32> = plans.clone().flat_map(|plan| plan.files(2)).collect();
        files.sort_unstable();
        assert_eq!(files, [0, 1]);
        let mut chunks: Vec<u32> = plans.flat_map(|plan| plan.chunks(plan.rank, 7)).collect();
        chunks.sort_unstable();
        assert_eq!(chunks, [0, 1, 2, 3, 4, 5, 6]);
    }
}

#[test]
fn closed_world_applies_nothing_and_reports_its_holdings() {
    let mut machine = machine_at_step(0);
    apply_step(&mut machine, false);
    assert!(machine.begin_shard(2) && machine.begin_shard(0));
    machine.close(1, cause("lost rank 1"));
    assert_eq!(
        closed_holdings(&mut machine),
        holdings(1, &[(0, 1), (2, 3)], true)
    );
    assert!(
        !machine.begin_apply() && !machine.begin_shard(1),
        "results that complete after the close are not used"
    );
    machine.close(1, cause("again"));
    assert_eq!(machine.take_reports(), [], "a world is closed once");
    assert!(
        !machine.enter(recovery_plan(1, 1, 0)),
        "that world is closed"
    );
    assert!(machine.enter(recovery_plan(2, 1, 0)));
    assert_eq!(
        machine.held_shards(),
        [IndexRange::new(0, 1), IndexRange::new(2, 3)]
    );
    apply_step(&mut machine, false);
    assert_eq!((machine.step(), machine.held_shards()), (2, &[][..]));
}

#[test]
fn close_during_an_update_is_reported_after_the_step() {
    let mut machine = machine_at_step(0);
    assert!(machine.begin_shard(0) && machine.begin_apply());
    machine.close(1, cause("rank 1 is gone"));
    assert_eq!(
        machine.take_reports(),
        [],
        "the close is deferred during the update"
    );
    machine.finish_apply(false, None);
    assert_eq!(closed_holdings(&mut machine), holdings(1, &[], true));
    assert!(!machine.begin_apply());
}

#[test]
fn close_before_entering_a_world_is_reported() {
    // The close arrives while the process is still preparing.
    let mut machine = RankMachine::new(1);
    machine.close(1, cause("rank 1 is gone"));
    assert_eq!(closed_holdings(&mut machine), v1::Holdings::default());
    machine.on_prepared(SETTINGS, Some(0));
    assert!(!machine.enter(PLAN));
    // The close arrives while the rank computes the last shard of the previous world.
    machine.on_assigned(2);
    machine.close(1, cause("a late directive"));
    assert_eq!(machine.take_reports(), []);
    machine.close(2, cause("rank 2 is gone"));
    assert_eq!(closed_holdings(&mut machine), holdings(0, &[], false));
    assert!(!machine.enter(recovery_plan(2, 0, 0)));
    machine.on_assigned(3);
    assert!(machine.enter(recovery_plan(3, 0, 0)));
}

/// Simulates a coordinator outage, which a rank notices only through missing acknowledgements.
#[test]
fn backlog_skips_all_checkpoints_except_the_final_one() {
    let mut machine = RankMachine::new(1);
    let settings = JobSettings {
        total_steps: 12,
        evaluate_every: None,
        ..SETTINGS
    };
    machine.on_prepared(settings, Some(0));
    assert!(machine.enter(PLAN));
    let mut run_steps = |num_steps: u64, acked: Option<u64>| {
        let mut checkpoints = Vec::new();
        if let Some(step) = acked {
            // An acknowledgement has no effect until all ranks know about it.
            machine.on_acked((9, false));
            machine.on_acked_by_all((step, false));
        }
        for _ in 0..num_steps {
            apply_step(&mut machine, false);
            loop {
                match machine.next() {
                    next @ NextAction::Checkpoint { .. } => {
                        checkpoints.push((machine.step(), next));
                        machine.on_snapshot_taken();
                    }
                    NextAction::SkipCheckpoint => machine.on_checkpoint_skipped(),
                    NextAction::Evaluate => machine.on_evaluated(BTreeMap::new()),
                    NextAction::Step | NextAction::End { .. } => break,
                }
            }
        }
        checkpoints
    };
    assert_eq!(
        run_steps(7, None),
        [(2, PERIODIC), (4, PERIODIC)],
        "step 6 is skipped"
    );
    assert_eq!(run_steps(1, Some(1)), [], "both are still waiting");
    assert_eq!(run_steps(2, Some(2)), [(10, PERIODIC)], "one may be added");
    assert_eq!(
        run_steps(2, None),
        [(12, FINAL)],
        "the final checkpoint is never skipped"
    );
}

#[test]
fn new_world_clears_the_checkpoint_backlog() {
    let mut machine = machine_at_step(0);
    for _ in 0..2 {
        machine.on_snapshot_taken();
        apply_step(&mut machine, false);
        apply_step(&mut machine, false);
    }
    assert_eq!(machine.next(), NextAction::SkipCheckpoint);
    machine.close(1, cause("rank 1 is gone"));
    assert!(machine.enter(recovery_plan(2, 4, 0)));
    assert_eq!(machine.next(), PERIODIC);
}

#[test]
fn paused_ranks_close_after_the_step() {
    let mut machine = machine_at_step(0);
    assert!(machine.begin_apply());
    machine.finish_apply(false, Some("w2 is ready to join".to_owned()));
    let reports = machine.take_reports();
    let [Report::Closed(closed)] = &reports[..] else {
        panic!("{reports:?}")
    };
    assert!(closed.paused && closed.lost.is_empty() && closed.reason == "w2 is ready to join");
}

#[test]
fn stop_is_not_carried_over_to_a_recovered_world() {
    let mut machine = machine_at_step(0);
    apply_step(&mut machine, true);
    assert_eq!(machine.next(), FINAL);
    machine.close(1, cause("rank 1 is gone"));
    assert!(machine.enter(recovery_plan(2, 1, 0)));
    // A joining rank does not know about the stop, and all ranks must take the same action.
    assert_eq!(machine.next(), NextAction::Step);
}

#[test]
fn uncommitted_checkpoint_is_written_again() {
    let mut machine = machine_at_step(0);
    apply_step(&mut machine, false);
    apply_step(&mut machine, false);
    machine.on_snapshot_taken();
    apply_step(&mut machine, false);
    machine.close(1, cause("rank 1 is gone"));
    assert!(machine.enter(recovery_plan(2, 3, 0)));
    assert_eq!(
        machine.next(),
        NextAction::Evaluate,
        "some ranks may not have evaluated"
    );
    machine.on_evaluated(BTreeMap::new());
    assert_eq!(
        machine.next(),
        PERIODIC,
        "the checkpoint of step 2 was lost"
    );
    machine.on_snapshot_taken();
    assert_eq!(machine.next(), NextAction::Step);
    machine.close(2, cause("rank 1 is gone"));
    assert!(machine.enter(recovery_plan(3, 3, 2)));
    machine.on_evaluated(BTreeMap::new());
    assert_eq!(
        machine.next(),
        NextAction::Step,
        "the checkpoint of step 2 is committed"
    );
}

#[test]
fn unacked_records_survive_the_failure_of_rank_0() {
    let mut machine = machine_at_step(0);
    let second_plan = RankPlan {
        rank: 1,
        generation: 2,
        ..recovery_plan(2, 0, 0)
    };
    machine.close(1, cause("moved"));
    assert!(machine.enter(second_plan));
    for position in [(1, false), (2, false), (3, false), (3, true)] {
        machine.record(record(position));
    }
    assert_eq!(machine.take_records(), [], "rank 0 sends them");
    machine.on_acked((1, false));
    machine.close(2, cause("rank 0 is gone"));
    assert!(machine.enter(recovery_plan(3, 3, 0)));
    let remaining = [(2, false), (3, false), (3, true)].map(record);
    assert_eq!(machine.take_records(), remaining);
    assert_eq!(machine.take_records(), [], "each record is sent once");
    machine.record(record((3, true)));
    assert_eq!(machine.take_records(), [], "an evaluation is sent once");
    machine.record(record((4, false)));
    assert_eq!(machine.take_records(), [record((4, false))]);
    machine.on_acked((5, false));
    machine.record(record((5, false)));
    assert_eq!(
        machine.num_unacked(),
        0,
        "the acknowledgement arrived first"
    );
}

#[test]
fn leaving_ranks_may_exit_once_the_suspended_worlds_checkpoint_is_committed() {
    let mut machine = machine_at_step(0);
    assert!(
        machine.may_leave(),
        "other ranks also have the initial values"
    );
    machine.set_leave_outcome(LeaveOutcome::Suspended);
    apply_step(&mut machine, false);
    assert_eq!(machine.next(), FINAL);
    machine.on_snapshot_taken();
    assert_eq!(machine.next(), NextAction::End { stopped: true });
    assert!(machine.is_suspended() && !machine.may_leave());
    machine.on_committed(1);
    assert!(machine.may_leave());

    // A stop request ends the job even if ranks are leaving.
    let mut machine = machine_at_step(0);
    machine.set_leave_outcome(LeaveOutcome::Suspended);
    apply_step(&mut machine, true);
    assert!(!machine.is_suspended());
}

#[test]
fn leaving_rank_retries_a_failed_save() {
    let mut machine = machine_at_step(0);
    apply_step(&mut machine, false);
    assert!(!machine.must_save(), "its world can write a checkpoint");
    machine.close(1, cause("rank 1 is gone"));
    assert!(machine.must_save());
    machine.begin_save();
    assert!(machine.is_saving() && !machine.must_save() && !machine.has_failed_to_save());
    machine.on_save_failed();
    assert!(machine.must_save() && !machine.is_saving());
    machine.begin_save();
    assert!(machine.is_saving() && machine.has_failed_to_save());
    machine.on_committed(1);
    assert!(machine.may_leave());

    // A failure before the rank entered a world does not affect its next attempt.
    assert!(machine.enter(recovery_plan(2, 1, 1)));
    machine.on_save_failed();
    assert!(!machine.has_failed_to_save());
}

#[test]
fn finished_rank_may_leave_once_a_new_world_starts() {
    let mut machine = machine_at_step(5);
    machine.on_done(done(5));
    assert!(!machine.may_leave(), "the order to exit will arrive soon");
    machine.on_assigned(2);
    assert!(machine.may_leave());
}
