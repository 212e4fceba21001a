//! Rank failures with a partitioned model, where each rank holds only its segments' parameters and
//! a second rank shadows each segment. Until all ranks have reported complete sums, a failure
//! restarts the step. After that, each rank can finish the step independently.

use muster_tests::{Finished, Point};

use super::{
    DEADLINE, check, check_no_step_is_lost, check_updates, first, job, sandbox_and_failpoints,
};

const SEGMENTS: &str = "workers.partition=segments";
/// Two pipelines, in which rank 0 is a first stage and rank 2 is a last stage.
const STAGES: &str = "workers.partition=stages";

/// Kills one of four ranks at a failpoint and then, if `other` is set, a rank of the next world.
fn killed_at(
    partition: &str,
    rank: u64,
    place: &'static str,
    other: Option<(u64, &'static str)>,
) -> Finished {
    let (sandbox, failpoints) = sandbox_and_failpoints();
    let hold = failpoints.hold(first(rank, place));
    let next = other.map(|(rank, place)| {
        failpoints.hold(move |point: &Point| {
            (point.generation, point.rank) == (2, rank) && point.place.starts_with(place)
        })
    });
    let train = job(&sandbox, 4).set(partition);
    let train = train.use_failpoints(&failpoints).start();
    sandbox.kill_held(hold.wait(place, DEADLINE));
    if let Some(next) = next {
        sandbox.kill_held(next.wait("the second victim", DEADLINE));
    }
    let finished = train.finish();
    check(&sandbox, &finished, place);
    check_updates(&failpoints, place);
    finished
}

#[test]
fn rank_killed_at_any_point_of_a_sharded_step_loses_nothing() {
    // Before it gathers parameters, between parameter and gradient frames, and around the update.
    for place in [
        "gather", "compute", "sent 4 ", "reduce", "reduced", "update", "updated",
    ] {
        check_no_step_is_lost(&killed_at(SEGMENTS, 2, place, None), 1, place);
    }
}

#[test]
fn pipeline_stage_killed_at_any_point_of_a_step_loses_nothing() {
    for (rank, place) in [
        (2, "gather"),
        (2, "compute 2"),
        (0, "backward 1"),
        (0, "sum"),
        (2, "reduce"),
        (0, "reduced"),
    ] {
        check_no_step_is_lost(&killed_at(STAGES, rank, place, None), 1, place);
    }
}

/// Rank 2 has reported complete sums, and some ranks have applied the step. The rest apply it
/// without rank 2. While segments move, the test kills a second rank that holds no last copy.
#[test]
fn second_failure_during_partitioned_recovery_loses_nothing() {
    let place = "reduced";
    check_no_step_is_lost(&killed_at(SEGMENTS, 2, place, Some((0, "move"))), 2, place);
}
