//! Tests of rank failures with a partitioned model. The parameters are split into 32 segments. Each
//! segment is stored on one rank, with a redundant copy on a second rank.
//!
//! A failure restarts the step unless all ranks have reported that their gradient sums are
//! complete. After that point, each rank can finish the step independently.

use muster_tests::{Point, TrainOutcome};

use super::{
    TIMEOUT, assert_matches_baseline, assert_no_duplicate_updates, assert_no_step_lost,
    in_first_world, job, sandbox_and_failpoints,
};

const SEGMENTS: &str = "workers.partition=segments";
/// Two pipelines, in which rank 0 is a first stage and rank 2 is a last stage.
const STAGES: &str = "workers.partition=stages";

/// Kills one of four ranks at a failpoint. If `second_victim` is set, also kills that rank of the
/// next world.
fn kill_at(
    partition: &str,
    rank: u64,
    point_name: &'static str,
    second_victim: Option<(u64, &'static str)>,
) -> TrainOutcome {
    let (sandbox, failpoints) = sandbox_and_failpoints();
    let pause = failpoints.pause_when(in_first_world(rank, point_name));
    let next = second_victim.map(|(rank, point_name)| {
        failpoints.pause_when(move |point: &Point| {
            (point.generation, point.rank) == (2, rank) && point.name.starts_with(point_name)
        })
    });
    let train = job(&sandbox, 4).set(partition);
    let train = train.use_failpoints(&failpoints).start();
    sandbox.kill_paused(pause.wait(point_name, TIMEOUT));
    if let Some(next) = next {
        sandbox.kill_paused(next.wait("the second victim", TIMEOUT));
    }
    let outcome = train.finish();
    assert_matches_baseline(&sandbox, &outcome, point_name);
    assert_no_duplicate_updates(&failpoints, point_name);
    outcome
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn rank_killed_at_any_point_of_a_sharded_step_loses_nothing() {
    // Kill the rank before it gathers parameters, between parameter and gradient frames, and around
    // the update.
    for point_name in [
        "gather", "compute", "sent 4 ", "reduce", "reduced", "update", "updated",
    ] {
        assert_no_step_lost(&kill_at(SEGMENTS, 2, point_name, None), 1, point_name);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn pipeline_stage_killed_at_any_point_of_a_step_loses_nothing() {
    for (rank, point_name) in [
        (2, "gather"),
        (2, "compute 2"),
        (0, "backward 1"),
        (0, "sum"),
        (2, "reduce"),
        (0, "reduced"),
    ] {
        assert_no_step_lost(&kill_at(STAGES, rank, point_name, None), 1, point_name);
    }
}

/// Rank 2 is killed after reporting complete sums, when some ranks have applied the step. The rest
/// apply it without rank 2. A second rank is killed while segments are redistributed. All of its
/// segments have another copy.
#[test]
fn second_failure_during_partitioned_recovery_loses_nothing() {
    let point_name = "reduced";
    assert_no_step_lost(
        &kill_at(SEGMENTS, 2, point_name, Some((0, "move"))),
        2,
        point_name,
    );
}
