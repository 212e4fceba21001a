//! Tests of a second failure during recovery, while the survivors form a new world. The victim is a
//! surviving rank, the sender or receiver of the state, or the coordinator. Also covers failures
//! that leave no rank with the state.

use muster_tests::{
    Failpoints, Point, Sandbox, Signal, TrainOutcome, TrainProcess, eventually, list_processes,
};

use super::{
    CHECKPOINT_INTERVAL, FAULT_STEP, STEPS, TIMEOUT, assert_matches_baseline, assert_recovered,
    in_first_world, job, sandbox_and_failpoints, wait_for_checkpoint, worlds,
};

/// Matches a rank of the second world at a failpoint.
fn in_second_world(rank: u64, point_name: &'static str) -> impl Fn(&Point) -> bool + Send + Clone {
    move |point| (point.generation, point.rank) == (2, rank) && point.name.starts_with(point_name)
}

/// Matches any rank of the second world at a failpoint.
fn during_recovery(point_name: &'static str) -> impl Fn(&Point) -> bool + Send + Clone {
    move |point| point.generation == 2 && point.name.starts_with(point_name)
}

fn start<'a>(sandbox: &'a Sandbox, failpoints: &Failpoints, num_workers: u32) -> TrainProcess<'a> {
    job(sandbox, num_workers).use_failpoints(failpoints).start()
}

/// Starts a job that needs two ranks. A replacement process therefore joins as soon as it is ready,
/// and receives the state in its first world.
fn start_with_two<'a>(sandbox: &'a Sandbox, failpoints: &Failpoints) -> TrainProcess<'a> {
    let job = job(sandbox, 2).set("workers.min=2");
    job.use_failpoints(failpoints).start()
}

/// Returns the last failpoint that a rank of the first world passed.
fn last_point(failpoints: &Failpoints, rank: u64) -> Point {
    let mut points = failpoints.reached_points().into_iter();
    let point = points.rfind(|point| (point.generation, point.rank) == (1, rank));
    point.unwrap()
}

fn coordinator_pid(sandbox: &Sandbox) -> u32 {
    eventually(TIMEOUT, "a coordinator", || {
        let mut processes = list_processes(sandbox).into_iter();
        processes.find_map(|(pid, line)| line.contains("muster coordinator").then_some(pid))
    })
}

/// Kills the coordinator and waits for it to exit. No reports are received until it restarts.
fn kill_coordinator(sandbox: &Sandbox) {
    let pid = coordinator_pid(sandbox);
    sandbox.kill(pid, Signal::KILL);
    eventually(TIMEOUT, "the coordinator to exit", || {
        let remaining = list_processes(sandbox);
        remaining
            .iter()
            .all(|(live_pid, _)| *live_pid != pid)
            .then_some(())
    });
}

#[test]
fn second_failure_during_recovery_loses_nothing() {
    for point_name in [
        "before rendezvous",
        "after rendezvous",
        "compute",
        "reduced",
        "update",
    ] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let first_victim = failpoints.pause_when(in_first_world(2, "compute"));
        let second_victim = failpoints.pause_when(during_recovery(point_name));
        let train = start(&sandbox, &failpoints, 4);
        let first_victim = sandbox.kill_paused(first_victim.wait("the first victim", TIMEOUT));
        let second_victim = sandbox.kill_paused(second_victim.wait("the second victim", TIMEOUT));
        let outcome = train.finish();
        assert_recovered(
            &sandbox,
            &outcome,
            &failpoints,
            &[&first_victim, &second_victim],
            point_name,
        );
    }
}

/// Two of four ranks have applied the step. One of them is killed while sending the reduced
/// gradient, so the other sends it instead. If only the killed rank had applied the step, the two
/// survivors redo it with the gradients that they still hold.
#[test]
fn rank_killed_while_forwarding_reduced_vector_loses_nothing() {
    for (point_name, updated_ranks, new_rank, expected_recomputed) in
        [("sent 8 ", &[3, 0][..], 0, 0), ("sent 7 ", &[3][..], 2, 4)]
    {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let first_victim = failpoints.pause_when(in_first_world(2, point_name));
        let sender = failpoints.pause_when(in_second_world(new_rank, "after rendezvous"));
        let train = start(&sandbox, &failpoints, 4);
        let first_victim = first_victim.wait("the first victim", TIMEOUT);
        for rank in updated_ranks {
            failpoints.wait_for("the update", TIMEOUT, in_first_world(*rank, "updated"));
        }
        let first_victim = sandbox.kill_paused(first_victim);
        let sender = sandbox.kill_paused(sender.wait("the sender", TIMEOUT));
        let outcome = train.finish();
        let killed = [&first_victim, &sender];
        let num_recomputed = assert_recovered(&sandbox, &outcome, &failpoints, &killed, point_name);
        assert_eq!(num_recomputed, expected_recomputed, "{point_name}");
    }
}

/// Kills one of two ranks and waits for its replacement to join. Then pauses both ranks after their
/// rendezvous, during the state transfer, and kills one of them.
fn kill_during_state_transfer(kill_receiver: bool) -> TrainOutcome {
    let (sandbox, failpoints) = sandbox_and_failpoints();
    let first_victim = failpoints.pause_when(in_first_world(1, "compute"));
    let sender = failpoints.pause_when(in_second_world(0, "after rendezvous"));
    let receiver = failpoints.pause_when(in_second_world(1, "after rendezvous"));
    let train = start_with_two(&sandbox, &failpoints);
    let first_victim = first_victim.wait("the first victim", TIMEOUT);
    // Each of the two ranks writes part of the first checkpoint.
    wait_for_checkpoint(&train);
    let first_victim = sandbox.kill_paused(first_victim);
    let sender = sender.wait("the sender", TIMEOUT);
    let receiver = receiver.wait("the receiver", TIMEOUT);
    assert_eq!((sender.point.process, receiver.point.process), (1, 3));
    let (second_victim, paused_rank) = if kill_receiver {
        (sandbox.kill_paused(receiver), sender)
    } else {
        (sandbox.kill_paused(sender), receiver)
    };
    drop(paused_rank);
    let outcome = train.finish();
    if kill_receiver {
        assert_recovered(
            &sandbox,
            &outcome,
            &failpoints,
            &[&first_victim, &second_victim],
            "the receiver",
        );
    } else {
        assert_matches_baseline(&sandbox, &outcome, "the sender");
    }
    outcome
}

#[test]
fn new_rank_killed_while_receiving_state_loses_nothing() {
    kill_during_state_transfer(true);
}

#[test]
fn killing_last_state_holder_rolls_back_and_reports_why() {
    let outcome = kill_during_state_transfer(false);
    let worlds = worlds(&outcome);
    assert_eq!(
        worlds[..3],
        [(1, 0), (1, FAULT_STEP), (2, CHECKPOINT_INTERVAL)],
        "{worlds:?}"
    );
    let rollback = outcome.events_of_kind("generation").nth(2).unwrap();
    let reason = rollback["reason"].as_str().unwrap();
    let cause = "failed (signal 9";
    let fallback = format!("falling back to step {CHECKPOINT_INTERVAL}");
    assert!(
        reason.contains(cause) && reason.contains(&fallback),
        "{reason}"
    );
}

#[test]
fn job_resumes_from_last_checkpoint_after_all_ranks_are_killed() {
    let (sandbox, failpoints) = sandbox_and_failpoints();
    let pause = failpoints
        .pause_when(|point| point.step == CHECKPOINT_INTERVAL + 4 && point.name == "reduce");
    let train = start(&sandbox, &failpoints, 4);
    let paused_rank = pause.wait("the step", TIMEOUT);
    wait_for_checkpoint(&train);
    // Stop all ranks before killing any, so that none can report another's failure.
    for signal in [Signal::STOP, Signal::KILL] {
        for rank in 0..4 {
            sandbox.kill(last_point(&failpoints, rank).pid, signal);
        }
    }
    drop(paused_rank);
    let outcome = train.finish();
    assert_matches_baseline(&sandbox, &outcome, "all ranks");
    let worlds = worlds(&outcome);
    assert_eq!(
        worlds[..2],
        [(1, 0), (2, CHECKPOINT_INTERVAL)],
        "{worlds:?}"
    );
    assert_eq!(outcome.events_of_kind("lost").count(), 4);
}

/// One rank is mid-update and reports its state only afterwards, so no new world can start yet. The
/// coordinator is killed in this window. The rank resumes either before or after the coordinator
/// restarts.
#[test]
fn coordinator_killed_between_two_worlds_loses_nothing() {
    for restart_first in [false, true] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let pause = failpoints.pause_when(in_first_world(3, "update"));
        let train = start(&sandbox, &failpoints, 4);
        let paused_rank = pause.wait("the update", TIMEOUT);
        let first_victim = last_point(&failpoints, 2);
        sandbox.kill(first_victim.pid, Signal::KILL);
        failpoints.wait_for("the request to leave the world", TIMEOUT, |point| {
            point.rank == 3 && point.name == "close requested"
        });
        kill_coordinator(&sandbox);
        if restart_first {
            let _ = coordinator_pid(&sandbox);
        }
        drop(paused_rank);
        let outcome = train.finish();
        let label = "between two worlds";
        assert_recovered(&sandbox, &outcome, &failpoints, &[&first_victim], label);
    }
}

#[test]
fn coordinator_killed_during_recovery_loses_nothing() {
    for point_name in [
        "before rendezvous",
        "after rendezvous",
        "compute",
        "reduced",
        "update",
    ] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let first_victim = failpoints.pause_when(in_first_world(2, "compute"));
        let second_victim = failpoints.pause_when(during_recovery(point_name));
        let train = start(&sandbox, &failpoints, 4);
        let first_victim = sandbox.kill_paused(first_victim.wait("the first victim", TIMEOUT));
        let paused_rank = second_victim.wait("the recovery", TIMEOUT);
        kill_coordinator(&sandbox);
        drop(paused_rank);
        let outcome = train.finish();
        assert_recovered(
            &sandbox,
            &outcome,
            &failpoints,
            &[&first_victim],
            point_name,
        );
    }
}

/// The daemon is killed after a rank's process has started, but before that process connects.
#[test]
fn daemon_killed_while_starting_a_rank_loses_nothing() {
    for is_replacement in [false, true] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let process = if is_replacement { 3 } else { 2 };
        let startup_pause =
            failpoints.pause_when(move |point| point.process == process && point.name == "begin");
        let first_victim =
            is_replacement.then(|| failpoints.pause_when(in_first_world(1, "compute")));
        let train = start_with_two(&sandbox, &failpoints);
        if let Some(first_victim) = first_victim {
            sandbox.kill_paused(first_victim.wait("the first victim", TIMEOUT));
        }
        let paused_rank = startup_pause.wait("the new rank", TIMEOUT);
        let daemon = parent_pid(paused_rank.point.pid);
        sandbox.kill(daemon, Signal::KILL);
        eventually(TIMEOUT, "the daemon to exit", || {
            (parent_pid(paused_rank.point.pid) != daemon).then_some(())
        });
        drop(paused_rank);
        let outcome = train.finish();
        assert_matches_baseline(&sandbox, &outcome, "a daemon");
        let steps = outcome.events_of_kind("step").count() as u64;
        assert_eq!(
            (steps, &outcome.final_event()["steps_run"]),
            (STEPS, &STEPS.into())
        );
    }
}

fn parent_pid(pid: u32) -> u32 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let mut lines = status.lines();
    let parent = lines.find_map(|line| line.strip_prefix("PPid:")).unwrap();
    parent.trim().parse().unwrap()
}
