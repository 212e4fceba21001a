//! Tests of rank failures with sharded optimizer state. The state is split into 32 segments, and
//! each segment has a shadow (a redundant copy) on a second rank. Ranks are killed at each point of
//! a step, between an update and the exchange of new parameters, and while segments are
//! redistributed.

use muster_tests::Point;

use super::{
    CHECKPOINT_INTERVAL, FAULT_STEP, TIMEOUT, assert_matches_baseline, assert_recovered,
    in_first_world, job, kill_with_redundancy, no_wait, sandbox_and_failpoints,
    wait_for_checkpoint, wait_for_updates, worlds,
};

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn with_shadows_rank_killed_at_any_point_of_a_step_loses_nothing() {
    assert_eq!(kill_with_redundancy("shadow", "compute", no_wait), 1);
    assert_eq!(kill_with_redundancy("shadow", "sent 6 ", no_wait), 2);
    assert_eq!(
        kill_with_redundancy("shadow", "sent 7 ", wait_for_updates(&[3])),
        0
    );
    for point_name in ["reduced", "update", "updated"] {
        kill_with_redundancy("shadow", point_name, no_wait);
    }
    // All ranks have updated their segments, and the others are waiting for this rank's new
    // parameters.
    assert_eq!(
        kill_with_redundancy("shadow", "updated", wait_for_updates(&[3, 0, 1])),
        0
    );
}

/// The rank has sent its updated parameters to some or none of the other ranks.
#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn with_shadows_rank_killed_while_sending_parameters_loses_nothing() {
    for frames in [0, 1, 2] {
        let point_name = match frames {
            0 => "gather".to_owned(),
            frames => format!("sent {frames} "),
        };
        let (sandbox, failpoints) = sandbox_and_failpoints();
        // The update is already applied, so this point is in the next step, before its first
        // reduction.
        let pause = failpoints.pause_when({
            let point_name = point_name.clone();
            move |point| {
                (point.generation, point.rank, point.step) == (1, 2, FAULT_STEP + 1)
                    && point.name.starts_with(&point_name)
            }
        });
        let train = job(&sandbox, 4).set("workers.redundancy=shadow");
        let train = train.use_failpoints(&failpoints).start();
        let killed = sandbox.kill_paused(pause.wait(&point_name, TIMEOUT));
        let outcome = train.finish();
        assert_recovered(&sandbox, &outcome, &failpoints, &[&killed], &point_name);
    }
}

/// Ranks 0 and 1 hold the even segments, and ranks 2 and 3 the odd ones. Killing rank 2 leaves rank
/// 3 with the only copy of the odd segments. That process becomes rank 2 and must send them to the
/// others. A second rank is killed just before the transfer. Nothing is lost if all of its segments
/// have another copy. Otherwise the job rolls back and reports why.
#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn with_shadows_second_failure_during_transfer_rolls_back_only_if_last_copy_is_lost() {
    for (rank, is_last_holder) in [(0, false), (1, false), (2, true)] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let first_victim = failpoints.pause_when(in_first_world(2, "compute"));
        let transfer_pause = failpoints.pause_when(move |point: &Point| {
            (point.generation, point.rank) == (2, rank) && point.name == "move"
        });
        let train = job(&sandbox, 4).set("workers.redundancy=shadow");
        let train = train.use_failpoints(&failpoints).start();
        let first_victim = first_victim.wait("the first victim", TIMEOUT);
        wait_for_checkpoint(&train);
        let killed = [
            sandbox.kill_paused(first_victim),
            sandbox.kill_paused(transfer_pause.wait("a segment transfer", TIMEOUT)),
        ];
        let outcome = train.finish();
        let label = format!("rank {rank} while segments move");
        if is_last_holder {
            assert_matches_baseline(&sandbox, &outcome, &label);
            let worlds = worlds(&outcome);
            assert_eq!(
                worlds[..3],
                [(1, 0), (1, FAULT_STEP), (2, CHECKPOINT_INTERVAL)],
                "{worlds:?}"
            );
            let rollback = outcome.events_of_kind("generation").nth(2).unwrap();
            let reason = rollback["reason"].as_str().unwrap();
            let lost = "segment 1 of the optimizer state was lost; falling back to step 8";
            assert!(reason.contains(lost), "{reason}");
            assert_eq!(outcome.histories(), [1, 2], "{label}");
        } else {
            let killed: Vec<&Point> = killed.iter().collect();
            assert_recovered(&sandbox, &outcome, &failpoints, &killed, &label);
        }
    }
}

/// Two ranks hold all segments when a third joins and receives its share. One sender is killed
/// during the transfer. The other sender has not released any segments yet, so none is lost.
#[test]
fn with_shadows_failure_while_new_rank_receives_segments_loses_nothing() {
    for rank in 0..2 {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let first_victim = failpoints.pause_when(in_first_world(2, "compute"));
        let two_rank_step = failpoints.pause_when(|point: &Point| {
            (point.generation, point.rank) == (2, 0)
                && point.step >= FAULT_STEP
                && point.name == "reduce"
        });
        let send_pause = failpoints.pause_when(move |point: &Point| {
            (point.generation, point.rank) == (3, rank) && point.name == "move"
        });
        let train = job(&sandbox, 3).set("workers.redundancy=shadow");
        let train = train.use_failpoints(&failpoints).start();
        let first_victim = sandbox.kill_paused(first_victim.wait("the first victim", TIMEOUT));
        // Pause the job until a replacement for the killed process is ready.
        let paused_rank = two_rank_step.wait("a step of two ranks", TIMEOUT);
        failpoints.wait_for("a new rank to join", TIMEOUT, |point| {
            point.generation == 2 && point.name == "pause requested"
        });
        drop(paused_rank);
        let killed = [
            first_victim,
            sandbox.kill_paused(send_pause.wait("a segment transfer", TIMEOUT)),
        ];
        let outcome = train.finish();
        let label = format!("rank {rank} while a new rank receives segments");
        let killed: Vec<&Point> = killed.iter().collect();
        assert_recovered(&sandbox, &outcome, &failpoints, &killed, &label);
    }
}
