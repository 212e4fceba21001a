//! Further failures during recovery: of a participating rank, of the rank that sends or receives
//! the state, and of the coordinator. Also covers failures that leave no rank with the state.

use muster_tests::{Failpoints, Finished, Point, Sandbox, Signal, Train, eventually, processes_of};

use super::{
    AT, DEADLINE, EVERY, STEPS, check, check_recovered, first, job, sandbox_and_failpoints,
    wait_for_checkpoint, worlds,
};

/// Matches a rank of the second world at a failpoint.
fn second(rank: u64, place: &'static str) -> impl Fn(&Point) -> bool + Send + Clone {
    move |point| (point.generation, point.rank) == (2, rank) && point.place.starts_with(place)
}

/// Matches any rank of the second world at a failpoint.
fn recovering(place: &'static str) -> impl Fn(&Point) -> bool + Send + Clone {
    move |point| point.generation == 2 && point.place.starts_with(place)
}

fn start<'a>(sandbox: &'a Sandbox, failpoints: &Failpoints, num_workers: u32) -> Train<'a> {
    job(sandbox, num_workers).use_failpoints(failpoints).start()
}

/// Starts a job that needs two ranks. A replacement process therefore joins as soon as it is ready,
/// and receives the state in its first world.
fn start_with_two<'a>(sandbox: &'a Sandbox, failpoints: &Failpoints) -> Train<'a> {
    let job = job(sandbox, 2).set("workers.min=2");
    job.use_failpoints(failpoints).start()
}

/// Returns the last failpoint that a rank of the first world passed.
fn point_of(failpoints: &Failpoints, rank: u64) -> Point {
    let mut passed = failpoints.passed().into_iter();
    let of_rank = passed.rfind(|point| (point.generation, point.rank) == (1, rank));
    of_rank.unwrap()
}

fn pid_of_coordinator(sandbox: &Sandbox) -> u32 {
    eventually(DEADLINE, "a coordinator", || {
        let mut processes = processes_of(sandbox).into_iter();
        processes.find_map(|(pid, line)| line.contains("muster coordinator").then_some(pid))
    })
}

/// Kills the coordinator and waits for it to exit. No reports are received until it restarts.
fn kill_coordinator(sandbox: &Sandbox) {
    let pid = pid_of_coordinator(sandbox);
    sandbox.kill(pid, Signal::KILL);
    eventually(DEADLINE, "the coordinator to exit", || {
        let left = processes_of(sandbox);
        left.iter().all(|(one, _)| *one != pid).then_some(())
    });
}

#[test]
fn second_failure_during_recovery_loses_nothing() {
    for place in ["meet", "met", "compute", "reduced", "update"] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let (one, other) = (
            failpoints.hold(first(2, "compute")),
            failpoints.hold(recovering(place)),
        );
        let train = start(&sandbox, &failpoints, 4);
        let one = sandbox.kill_held(one.wait("the first victim", DEADLINE));
        let other = sandbox.kill_held(other.wait("the second victim", DEADLINE));
        let finished = train.finish();
        check_recovered(&sandbox, &finished, &failpoints, &[&one, &other], place);
    }
}

/// Two of four ranks have applied the step. If one is killed while it sends the reduced vector to
/// the others, the second sends it instead. If only the killed rank had applied the step, the step
/// is redone with the contributions that the two survivors still hold.
#[test]
fn rank_killed_while_forwarding_reduced_vector_loses_nothing() {
    for (place, ahead, new_rank, again) in
        [("sent 8 ", &[3, 0][..], 0, 0), ("sent 7 ", &[3][..], 2, 4)]
    {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let one = failpoints.hold(first(2, place));
        let sender = failpoints.hold(second(new_rank, "met"));
        let train = start(&sandbox, &failpoints, 4);
        let one = one.wait("the first victim", DEADLINE);
        for rank in ahead {
            failpoints.wait_for("the update", DEADLINE, first(*rank, "updated"));
        }
        let one = sandbox.kill_held(one);
        let sender = sandbox.kill_held(sender.wait("the sender", DEADLINE));
        let finished = train.finish();
        let killed = [&one, &sender];
        let num_again = check_recovered(&sandbox, &finished, &failpoints, &killed, place);
        assert_eq!(num_again, again, "{place}");
    }
}

/// Kills one of two ranks. When its replacement joins, holds both ranks at the end of their
/// rendezvous, during the state transfer, and kills one of them.
fn killed_during_state_transfer(kill_receiver: bool) -> Finished {
    let (sandbox, failpoints) = sandbox_and_failpoints();
    let one = failpoints.hold(first(1, "compute"));
    let (sender, receiver) = (
        failpoints.hold(second(0, "met")),
        failpoints.hold(second(1, "met")),
    );
    let train = start_with_two(&sandbox, &failpoints);
    let one = one.wait("the first victim", DEADLINE);
    // Each of the two ranks writes part of the first checkpoint.
    wait_for_checkpoint(&train);
    let one = sandbox.kill_held(one);
    let (sender, receiver) = (
        sender.wait("the sender", DEADLINE),
        receiver.wait("the receiver", DEADLINE),
    );
    assert_eq!((sender.point.process, receiver.point.process), (1, 3));
    let (other, held) = if kill_receiver {
        (sandbox.kill_held(receiver), sender)
    } else {
        (sandbox.kill_held(sender), receiver)
    };
    drop(held);
    let finished = train.finish();
    if kill_receiver {
        check_recovered(
            &sandbox,
            &finished,
            &failpoints,
            &[&one, &other],
            "the receiver",
        );
    } else {
        check(&sandbox, &finished, "the sender");
    }
    finished
}

#[test]
fn new_rank_killed_while_receiving_state_loses_nothing() {
    killed_during_state_transfer(true);
}

#[test]
fn killing_last_state_holder_rolls_back_and_reports_why() {
    let finished = killed_during_state_transfer(false);
    let worlds = worlds(&finished);
    assert_eq!(worlds[..3], [(1, 0), (1, AT), (2, EVERY)], "{worlds:?}");
    let rollback = finished.of_kind("generation").nth(2).unwrap();
    let reason = rollback["reason"].as_str().unwrap();
    let (gone, to) = ("failed (signal 9", format!("falling back to step {EVERY}"));
    assert!(reason.contains(gone) && reason.contains(&to), "{reason}");
}

#[test]
fn job_resumes_from_last_checkpoint_after_all_ranks_are_killed() {
    let (sandbox, failpoints) = sandbox_and_failpoints();
    let hold = failpoints.hold(|point| point.step == EVERY + 4 && point.place == "reduce");
    let train = start(&sandbox, &failpoints, 4);
    let held = hold.wait("the step", DEADLINE);
    wait_for_checkpoint(&train);
    // Stop all ranks before killing any, so that none can report another's failure.
    for signal in [Signal::STOP, Signal::KILL] {
        for rank in 0..4 {
            sandbox.kill(point_of(&failpoints, rank).pid, signal);
        }
    }
    drop(held);
    let finished = train.finish();
    check(&sandbox, &finished, "all ranks");
    let worlds = worlds(&finished);
    assert_eq!(worlds[..2], [(1, 0), (2, EVERY)], "{worlds:?}");
    assert_eq!(finished.of_kind("lost").count(), 4);
}

/// One rank is mid-update and reports its state only afterwards, so no new world can start yet. The
/// coordinator is killed in this window. The rank resumes either before or after the coordinator
/// restarts.
#[test]
fn coordinator_killed_between_revoke_and_next_world_loses_nothing() {
    for serves_first in [false, true] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let hold = failpoints.hold(first(3, "update"));
        let train = start(&sandbox, &failpoints, 4);
        let held = hold.wait("the update", DEADLINE);
        let one = point_of(&failpoints, 2);
        sandbox.kill(one.pid, Signal::KILL);
        failpoints.wait_for("the revoke", DEADLINE, |point| {
            point.rank == 3 && point.place == "told to close"
        });
        kill_coordinator(&sandbox);
        if serves_first {
            let _ = pid_of_coordinator(&sandbox);
        }
        drop(held);
        let finished = train.finish();
        let what = "between the revoke and the next world";
        check_recovered(&sandbox, &finished, &failpoints, &[&one], what);
    }
}

#[test]
fn coordinator_killed_during_recovery_loses_nothing() {
    for place in ["meet", "met", "compute", "reduced", "update"] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let (one, other) = (
            failpoints.hold(first(2, "compute")),
            failpoints.hold(recovering(place)),
        );
        let train = start(&sandbox, &failpoints, 4);
        let one = sandbox.kill_held(one.wait("the first victim", DEADLINE));
        let held = other.wait("the recovery", DEADLINE);
        kill_coordinator(&sandbox);
        drop(held);
        let finished = train.finish();
        check_recovered(&sandbox, &finished, &failpoints, &[&one], place);
    }
}

/// The daemon is killed after a rank's process has started, but before that process connects.
#[test]
fn daemon_killed_while_starting_a_rank_loses_nothing() {
    for replaces in [false, true] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let process = if replaces { 3 } else { 2 };
        let begin =
            failpoints.hold(move |point| point.process == process && point.place == "begin");
        let one = replaces.then(|| failpoints.hold(first(1, "compute")));
        let train = start_with_two(&sandbox, &failpoints);
        if let Some(one) = one {
            sandbox.kill_held(one.wait("the first victim", DEADLINE));
        }
        let held = begin.wait("the new rank", DEADLINE);
        let daemon = parent_of(held.point.pid);
        sandbox.kill(daemon, Signal::KILL);
        eventually(DEADLINE, "the daemon to exit", || {
            (parent_of(held.point.pid) != daemon).then_some(())
        });
        drop(held);
        let finished = train.finish();
        check(&sandbox, &finished, "a daemon");
        let steps = finished.of_kind("step").count() as u64;
        assert_eq!(
            (steps, &finished.end()["steps_run"]),
            (STEPS, &STEPS.into())
        );
    }
}

fn parent_of(pid: u32) -> u32 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let mut lines = status.lines();
    let parent = lines.find_map(|line| line.strip_prefix("PPid:")).unwrap();
    parent.trim().parse().unwrap()
}
