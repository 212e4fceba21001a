//! SIGKILL for each kind of process during ordinary steps: one rank, two ranks at once, a worker,
//! the coordinator, the root process and the whole process tree. The results must be bitwise
//! identical to those of an undisturbed run. `phases.rs` covers failures at specific points of a
//! step, checkpoint or recovery, and the simulator covers random ones.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{
    Failpoints, Finished, Sandbox, Signal, TrainCommand, eventually, processes_of, undisturbed,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const DEADLINE: Duration = Duration::from_secs(60);

const STEPS: u64 = 120;
const EVERY: u64 = 25;

fn job(sandbox: &Sandbox, num_workers: u32) -> TrainCommand<'_> {
    // Keep enough checkpoints that none is skipped, even if the coordinator responds slowly.
    sandbox
        .train("small.toml")
        .workers(num_workers)
        .set(&steps())
        .set(&format!("checkpoint.every_steps={EVERY}"))
        .set("checkpoint.keep=10")
}

fn steps() -> String {
    format!("train.steps={STEPS}")
}

/// Waits for a process whose command line contains `text`, and returns its id.
fn pid_of(sandbox: &Sandbox, text: &str) -> u32 {
    eventually(DEADLINE, text, || {
        let mut processes = processes_of(sandbox).into_iter();
        processes.find_map(|(pid, line)| line.contains(text).then_some(pid))
    })
}

fn check(sandbox: &Sandbox, finished: &Finished, what: &str) {
    finished.check_completed(sandbox, what);
    let hashes = undisturbed(BINARY, "small.toml", &[&steps()]);
    assert_eq!(finished.hashes(), hashes, "{what}");
    assert_eq!(finished.steps().into_iter().max(), Some(STEPS), "{what}");
}

/// Checks that every step was applied and reported once, without a rollback, and that `num_worlds`
/// accepts the number of worlds.
fn check_no_step_is_lost(finished: &Finished, num_worlds: impl Fn(usize) -> bool, what: &str) {
    assert_eq!(finished.steps(), (1..=STEPS).collect::<Vec<_>>(), "{what}");
    assert_eq!(finished.end()["steps_run"], STEPS, "{what}");
    let worlds: Vec<_> = finished.of_kind("generation").collect();
    assert!(num_worlds(worlds.len()), "{what}: {worlds:#?}");
    assert_eq!(finished.histories().len(), 1, "{what}: {worlds:#?}");
}

#[test]
fn killed_rank_loses_no_step_and_keeps_results() {
    for (rank, step) in [(0, 37), (1, 88)] {
        let what = format!("rank {rank} at step {step}");
        let sandbox = Sandbox::new(BINARY);
        let finished = job(&sandbox, 2).start_and_kill(rank, step).finish();
        check(&sandbox, &finished, &what);
        check_no_step_is_lost(&finished, |num| num > 1, &what);
        let lost: Vec<_> = finished.of_kind("lost").collect();
        assert_eq!(lost.len(), 1, "{lost:#?}");
        assert_eq!(
            (&lost[0]["rank"], &lost[0]["reason"]),
            (&rank.into(), &"signal 9".into())
        );
    }
}

/// The surviving ranks continue from their current step, and send the state to the replacement
/// processes.
#[test]
fn killing_two_of_four_ranks_loses_no_step_and_keeps_results() {
    let (sandbox, failpoints) = (Sandbox::new(BINARY), Failpoints::new());
    let holds = [0, 2].map(|rank| failpoints.hold_at(rank, 61));
    let train = job(&sandbox, 4).use_failpoints(&failpoints).start();
    let held = holds.map(|hold| hold.wait("the step", DEADLINE));
    for one in held {
        sandbox.kill_held(one);
    }
    let finished = train.finish();
    check(&sandbox, &finished, "two ranks");
    check_no_step_is_lost(&finished, |num| num > 1, "two ranks");
}

#[test]
fn ranks_continue_with_identical_results_when_their_worker_is_killed() {
    for (worker, step) in [("--name worker-0", 52), ("--name worker-1", 97)] {
        let sandbox = Sandbox::new(BINARY);
        let train = job(&sandbox, 2).start_and_hold(0, step, |_, _| {
            sandbox.kill(pid_of(&sandbox, worker), Signal::KILL);
        });
        let finished = train.finish();
        let what = format!("{worker} at step {step}");
        check(&sandbox, &finished, &what);
        check_no_step_is_lost(&finished, |num| num == 1, &what);
    }
}

#[test]
fn killed_coordinator_does_not_interrupt_training() {
    let sandbox = Sandbox::new(BINARY);
    let train = job(&sandbox, 2).start_and_hold(1, 66, |_, _| {
        sandbox.kill(pid_of(&sandbox, "muster coordinator"), Signal::KILL);
    });
    let finished = train.finish();
    check(&sandbox, &finished, "the coordinator");
    check_no_step_is_lost(&finished, |num| num == 1, "the coordinator");
}

#[test]
fn coordinator_killed_at_startup_is_restarted() {
    let (sandbox, failpoints) = (Sandbox::new(BINARY), Failpoints::new());
    // Hold the job so that it cannot complete before the kill.
    let hold = failpoints.hold_at(0, 1);
    let train = job(&sandbox, 2).use_failpoints(&failpoints).start();
    sandbox.kill(pid_of(&sandbox, "muster coordinator"), Signal::KILL);
    drop(hold);
    check(&sandbox, &train.finish(), "the coordinator at startup");
}

/// Covers kills before and after the first checkpoint.
#[test]
fn killed_process_tree_resumes_with_identical_results() {
    for step in [11, 83] {
        let sandbox = Sandbox::new(BINARY);
        let committed = step / EVERY * EVERY;
        drop(job(&sandbox, 2).start_and_hold(0, step, |train, _| {
            // The checkpoint is written and committed in the background, so it may arrive late.
            let is_match =
                |event: &Value| event["event"] == "checkpoint" && event["step"] == committed;
            if committed > 0 {
                train.wait_for(is_match, DEADLINE);
            }
            sandbox.kill_all();
        }));
        let finished = job(&sandbox, 2).start().finish();
        check(&sandbox, &finished, &format!("the tree at step {step}"));
        // The job resumed from the committed checkpoint instead of starting over.
        let from = finished
            .of_kind("generation")
            .next()
            .and_then(|event| event["from_step"].as_u64());
        assert_eq!(from, Some(committed), "killed at {step}");
    }
}

#[test]
fn killing_root_process_terminates_its_tree() {
    let sandbox = Sandbox::new(BINARY);
    let _train = job(&sandbox, 2).start_and_hold(0, 20, |train, _| {
        let processes = processes_of(&sandbox);
        let there = "a root, a coordinator, two workers, two ranks";
        assert!(processes.len() >= 6, "{there}: {processes:#?}");
        train.kill(train.pid(), Signal::KILL);
    });
    eventually(DEADLINE, "all processes to exit", || {
        processes_of(&sandbox).is_empty().then_some(())
    });
}
