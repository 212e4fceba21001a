//! Rank failures with sharded optimizer state, where a second rank shadows each segment. Ranks are
//! killed at any point of a step, after an update but before the new parameters are shared, and
//! while segments move.

use muster_tests::Point;

use super::{
    AT, DEADLINE, EVERY, check, check_recovered, first, job, killed_with, nothing,
    sandbox_and_failpoints, updates_of, wait_for_checkpoint, worlds,
};

#[test]
fn with_shadows_rank_killed_at_any_point_of_a_step_loses_nothing() {
    assert_eq!(killed_with("shadow", "compute", nothing), 1);
    assert_eq!(killed_with("shadow", "sent 6 ", nothing), 2);
    assert_eq!(killed_with("shadow", "sent 7 ", updates_of(&[3])), 0);
    for place in ["reduced", "update", "updated"] {
        killed_with("shadow", place, nothing);
    }
    // All ranks have updated their segments, and the others are waiting for this rank's new
    // parameters.
    assert_eq!(killed_with("shadow", "updated", updates_of(&[3, 0, 1])), 0);
}

/// The rank has sent its updated parameters to some or none of the other ranks.
#[test]
fn with_shadows_rank_killed_while_sending_parameters_loses_nothing() {
    for frames in [0, 1, 2] {
        let place = match frames {
            0 => "gather".to_owned(),
            frames => format!("sent {frames} "),
        };
        let (sandbox, failpoints) = sandbox_and_failpoints();
        // The update is already applied, so this point is in the next step, before its first
        // reduction.
        let hold = failpoints.hold({
            let place = place.clone();
            move |point| {
                (point.generation, point.rank, point.step) == (1, 2, AT + 1)
                    && point.place.starts_with(&place)
            }
        });
        let train = job(&sandbox, 4).set("workers.redundancy=shadow");
        let train = train.use_failpoints(&failpoints).start();
        let killed = sandbox.kill_held(hold.wait(&place, DEADLINE));
        let finished = train.finish();
        check_recovered(&sandbox, &finished, &failpoints, &[&killed], &place);
    }
}

/// Ranks 0 and 1 hold the even segments, and ranks 2 and 3 the odd ones. After rank 2 is killed,
/// rank 3 (rank 2 in the next world) has the only copy of the odd segments and sends them to the
/// others. A second rank is killed just before the segments move. Nothing is lost if another rank
/// has copies of all its segments. Otherwise the job rolls back and reports why.
#[test]
fn with_shadows_second_failure_during_move_rolls_back_only_if_last_copy_is_lost() {
    for (rank, is_last_holder) in [(0, false), (1, false), (2, true)] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let one = failpoints.hold(first(2, "compute"));
        let moving = failpoints.hold(move |point: &Point| {
            (point.generation, point.rank) == (2, rank) && point.place == "move"
        });
        let train = job(&sandbox, 4).set("workers.redundancy=shadow");
        let train = train.use_failpoints(&failpoints).start();
        let one = one.wait("the first victim", DEADLINE);
        wait_for_checkpoint(&train);
        let killed = [
            sandbox.kill_held(one),
            sandbox.kill_held(moving.wait("a move", DEADLINE)),
        ];
        let finished = train.finish();
        let what = format!("rank {rank} while segments move");
        if is_last_holder {
            check(&sandbox, &finished, &what);
            let worlds = worlds(&finished);
            assert_eq!(worlds[..3], [(1, 0), (1, AT), (2, EVERY)], "{worlds:?}");
            let rollback = finished.of_kind("generation").nth(2).unwrap();
            let reason = rollback["reason"].as_str().unwrap();
            let lost = "segment 1 of the optimizer state was lost; falling back to step 8";
            assert!(reason.contains(lost), "{reason}");
            assert_eq!(finished.histories(), [1, 2], "{what}");
        } else {
            let killed: Vec<&Point> = killed.iter().collect();
            check_recovered(&sandbox, &finished, &failpoints, &killed, &what);
        }
    }
}

/// Two ranks hold all segments when a third joins and receives its share. One sender is killed
/// during the transfer. The other still has the segments that it was about to release.
#[test]
fn with_shadows_failure_while_new_rank_receives_segments_loses_nothing() {
    for rank in 0..2 {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let one = failpoints.hold(first(2, "compute"));
        let two = failpoints.hold(|point: &Point| {
            (point.generation, point.rank) == (2, 0) && point.step >= AT && point.place == "reduce"
        });
        let sending = failpoints.hold(move |point: &Point| {
            (point.generation, point.rank) == (3, rank) && point.place == "move"
        });
        let train = job(&sandbox, 3).set("workers.redundancy=shadow");
        let train = train.use_failpoints(&failpoints).start();
        let one = sandbox.kill_held(one.wait("the first victim", DEADLINE));
        // Hold the job until a replacement for the killed process is ready.
        let held = two.wait("a step of two ranks", DEADLINE);
        failpoints.wait_for("a new rank to join", DEADLINE, |point| {
            point.generation == 2 && point.place == "told to pause"
        });
        drop(held);
        let killed = [one, sandbox.kill_held(sending.wait("a move", DEADLINE))];
        let finished = train.finish();
        let what = format!("rank {rank} while a new rank receives segments");
        let killed: Vec<&Point> = killed.iter().collect();
        check_recovered(&sandbox, &finished, &failpoints, &killed, &what);
    }
}
