//! Tests that kill processes with SIGKILL during ordinary steps: one rank, two ranks at once, a
//! worker, the coordinator, the root process and the whole process tree. The results must be
//! bitwise identical to those of a fault-free run. `phases.rs` covers failures at specific points
//! of a step, checkpoint or recovery, and the simulator covers random ones.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{
    Failpoints, Sandbox, Signal, TrainCommand, TrainOutcome, baseline_hashes, eventually,
    list_processes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

const STEPS: u64 = 120;
const CHECKPOINT_INTERVAL: u64 = 25;

fn job(sandbox: &Sandbox, num_workers: u32) -> TrainCommand<'_> {
    // Keep enough checkpoints that none is skipped, even if the coordinator responds slowly.
    sandbox
        .train("small.toml")
        .workers(num_workers)
        .set(&steps_setting())
        .set(&format!("checkpoint.every_steps={CHECKPOINT_INTERVAL}"))
        .set("checkpoint.keep=10")
}

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

/// Waits for a process whose command line contains `text`, and returns its id.
fn find_pid(sandbox: &Sandbox, text: &str) -> u32 {
    eventually(TIMEOUT, text, || {
        let mut processes = list_processes(sandbox).into_iter();
        processes.find_map(|(pid, line)| line.contains(text).then_some(pid))
    })
}

fn assert_matches_baseline(sandbox: &Sandbox, outcome: &TrainOutcome, label: &str) {
    outcome.assert_completed(sandbox, label);
    let hashes = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(outcome.hashes(), hashes, "{label}");
    assert_eq!(outcome.steps().into_iter().max(), Some(STEPS), "{label}");
}

/// Checks that every step was applied and reported once, without a rollback. The predicate
/// `num_worlds` checks how many worlds the job formed.
fn assert_no_step_lost(outcome: &TrainOutcome, num_worlds: impl Fn(usize) -> bool, label: &str) {
    assert_eq!(outcome.steps(), (1..=STEPS).collect::<Vec<_>>(), "{label}");
    assert_eq!(outcome.final_event()["steps_run"], STEPS, "{label}");
    let worlds: Vec<_> = outcome.events_of_kind("generation").collect();
    assert!(num_worlds(worlds.len()), "{label}: {worlds:#?}");
    assert_eq!(outcome.histories().len(), 1, "{label}: {worlds:#?}");
}

#[test]
fn killed_rank_loses_no_step_and_keeps_results() {
    for (rank, step) in [(0, 37), (1, 88)] {
        let label = format!("rank {rank} at step {step}");
        let sandbox = Sandbox::new(BINARY);
        let outcome = job(&sandbox, 2).start_and_kill(rank, step).finish();
        assert_matches_baseline(&sandbox, &outcome, &label);
        assert_no_step_lost(&outcome, |num| num > 1, &label);
        let lost: Vec<_> = outcome.events_of_kind("lost").collect();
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
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let pauses = [0, 2].map(|rank| failpoints.pause_at(rank, 61));
    let train = job(&sandbox, 4).use_failpoints(&failpoints).start();
    let paused_ranks = pauses.map(|pause| pause.wait("the step", TIMEOUT));
    for paused_rank in paused_ranks {
        sandbox.kill_paused(paused_rank);
    }
    let outcome = train.finish();
    assert_matches_baseline(&sandbox, &outcome, "two ranks");
    assert_no_step_lost(&outcome, |num| num > 1, "two ranks");
}

/// With ten ranks, the all-reduce uses two groups, and rank 5 forwards the messages of the second
/// group. After it is killed, its segments (slices) of the optimizer state are transferred between
/// ranks that are not otherwise connected.
#[test]
fn killed_forwarding_rank_of_a_large_job_loses_no_step_and_keeps_results() {
    let sandbox = Sandbox::new(BINARY);
    let steps = steps_setting();
    let shards = "train.logical_shards=16";
    let train = job(&sandbox, 10).set(shards).set("workers.max=10");
    let train = train.set("workers.redundancy=\"shadow\"");
    let outcome = train.start_and_kill(5, 37).finish();
    outcome.assert_completed(&sandbox, "ten ranks");
    let hashes = baseline_hashes(BINARY, "small.toml", &[&steps, shards]);
    assert_eq!(outcome.hashes(), hashes);
    assert_no_step_lost(&outcome, |num| num > 1, "ten ranks");
}

#[test]
fn ranks_continue_with_identical_results_when_their_worker_is_killed() {
    for (worker, step) in [("--name worker-0", 52), ("--name worker-1", 97)] {
        let sandbox = Sandbox::new(BINARY);
        let train = job(&sandbox, 2).start_and_pause(0, step, |_, _| {
            sandbox.kill(find_pid(&sandbox, worker), Signal::KILL);
        });
        let outcome = train.finish();
        let label = format!("{worker} at step {step}");
        assert_matches_baseline(&sandbox, &outcome, &label);
        assert_no_step_lost(&outcome, |num| num == 1, &label);
    }
}

#[test]
fn killed_coordinator_does_not_interrupt_training() {
    let sandbox = Sandbox::new(BINARY);
    let train = job(&sandbox, 2).start_and_pause(1, 66, |_, _| {
        sandbox.kill(find_pid(&sandbox, "muster coordinator"), Signal::KILL);
    });
    let outcome = train.finish();
    assert_matches_baseline(&sandbox, &outcome, "the coordinator");
    assert_no_step_lost(&outcome, |num| num == 1, "the coordinator");
}

#[test]
fn coordinator_killed_at_startup_is_restarted() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    // Pause the job so that it cannot complete before the kill.
    let pause = failpoints.pause_at(0, 1);
    let train = job(&sandbox, 2).use_failpoints(&failpoints).start();
    sandbox.kill(find_pid(&sandbox, "muster coordinator"), Signal::KILL);
    drop(pause);
    assert_matches_baseline(&sandbox, &train.finish(), "the coordinator at startup");
}

/// Covers kills before and after the first checkpoint.
#[test]
fn killed_process_tree_resumes_with_identical_results() {
    for step in [11, 83] {
        let sandbox = Sandbox::new(BINARY);
        let committed = step / CHECKPOINT_INTERVAL * CHECKPOINT_INTERVAL;
        drop(job(&sandbox, 2).start_and_pause(0, step, |train, _| {
            // The checkpoint is written and committed in the background, so it may arrive late.
            let is_match =
                |event: &Value| event["event"] == "checkpoint" && event["step"] == committed;
            if committed > 0 {
                train.wait_for(is_match, TIMEOUT);
            }
            sandbox.kill_all();
        }));
        let outcome = job(&sandbox, 2).start().finish();
        assert_matches_baseline(&sandbox, &outcome, &format!("the tree at step {step}"));
        // The job resumed from the committed checkpoint, not from step 0.
        let from_step = outcome
            .events_of_kind("generation")
            .next()
            .and_then(|event| event["from_step"].as_u64());
        assert_eq!(from_step, Some(committed), "killed at {step}");
    }
}

#[test]
fn killing_root_process_terminates_its_tree() {
    let sandbox = Sandbox::new(BINARY);
    let _train = job(&sandbox, 2).start_and_pause(0, 20, |train, _| {
        let processes = list_processes(&sandbox);
        let expected = "a root, a coordinator, two workers, two ranks";
        assert!(processes.len() >= 6, "{expected}: {processes:#?}");
        train.kill(train.pid(), Signal::KILL);
    });
    eventually(TIMEOUT, "all processes to exit", || {
        list_processes(&sandbox).is_empty().then_some(())
    });
}
