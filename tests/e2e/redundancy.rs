//! Tests of `workers.redundancy`, which selects the ranks that hold the optimizer state. The
//! setting determines which failures a job survives without a checkpoint, and does not affect the
//! results. Sharded state is split into 32 segments. A shadow is a redundant copy of a segment on a
//! second rank.
//!
//! A job's history number increases at each rollback.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{
    Cluster, Failpoints, Sandbox, Signal, TrainCommand, TrainOutcome, TrainProcess,
    baseline_hashes, eventually,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const STEPS: u64 = 120;
const TIMEOUT: Duration = Duration::from_secs(60);

fn job<'a>(sandbox: &'a Sandbox, redundancy: &str, num_workers: u32) -> TrainCommand<'a> {
    sandbox
        .train("small.toml")
        .workers(num_workers)
        .set(&steps_setting())
        .set(&format!("workers.redundancy={redundancy}"))
        .set("checkpoint.every_steps=25")
}

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

/// Checks that a run's results match those of a single rank that holds all the state.
fn assert_matches_baseline(sandbox: &Sandbox, outcome: &TrainOutcome, label: &str) {
    outcome.assert_completed(sandbox, label);
    let hashes = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(outcome.hashes(), hashes, "{label}");
}

/// Waits until a checkpoint is committed, so that the job can roll back to it.
fn wait_for_checkpoint(train: &TrainProcess<'_>) {
    train.wait_for(|event| event["event"] == "checkpoint", TIMEOUT);
}

/// `determinism.rs` covers the case in which every rank holds all the state.
#[test]
fn results_are_identical_for_any_redundancy_and_world_size() {
    // The job continues after an evaluation, the end of an epoch and a checkpoint.
    let settings = ["train.steps=30", "train.evaluate_every_steps=20"];
    let expected = baseline_hashes(BINARY, "small.toml", &settings);
    for (redundancy, partition, sizes) in [
        ("shadow", "whole", &[1, 2, 4][..]),
        ("none", "whole", &[1, 2, 4]),
        ("shadow", "segments", &[2]),
        ("none", "segments", &[1, 4]),
    ] {
        for &num_workers in sizes {
            let sandbox = Sandbox::new(BINARY);
            let outcome = sandbox
                .train("small.toml")
                .workers(num_workers)
                .set(settings[0])
                .set(settings[1])
                .set("checkpoint.every_steps=25")
                .set(&format!("workers.redundancy={redundancy}"))
                .set(&format!("workers.partition={partition}"))
                .start()
                .finish();
            let label = format!("{redundancy}, {partition}, {num_workers} ranks");
            outcome.assert_completed(&sandbox, &label);
            assert_eq!(outcome.hashes(), expected, "{label}");
        }
    }
}

/// After each interruption, the job resumes with a different model partitioning and number of
/// ranks.
#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn checkpoint_of_any_partition_loads_into_any_other() {
    let sandbox = Sandbox::new(BINARY);
    let partitioned_job = |redundancy: &str, partition: &str, num_workers| {
        let job = job(&sandbox, redundancy, num_workers);
        job.set(&format!("workers.partition={partition}"))
    };
    partitioned_job("shadow", "stages", 2)
        .start_and_interrupt(20)
        .finish();
    partitioned_job("none", "segments", 4)
        .start_and_interrupt(35)
        .finish();
    partitioned_job("full", "whole", 1)
        .start_and_interrupt(45)
        .finish();
    partitioned_job("shadow", "auto", 3)
        .start_and_interrupt(70)
        .finish();
    partitioned_job("shadow", "whole", 4)
        .start_and_interrupt(95)
        .finish();
    let outcome = partitioned_job("shadow", "segments", 2).start().finish();
    assert_matches_baseline(&sandbox, &outcome, "six partitions");
    let world = outcome.events_of_kind("generation").next().unwrap();
    assert!(world["from_step"].as_u64() >= Some(95), "{world}");
}

fn assert_no_step_lost(outcome: &TrainOutcome, label: &str) {
    let events = &outcome.events;
    assert_eq!(outcome.histories().len(), 1, "{label}: {events:#?}");
    assert_eq!(outcome.steps(), (1..=STEPS).collect::<Vec<_>>(), "{label}");
    assert_eq!(outcome.final_event()["steps_run"], STEPS, "{label}");
}

#[test]
fn with_shadows_killed_rank_loses_no_step() {
    for (rank, step) in [(0, 30), (2, 71)] {
        let sandbox = Sandbox::new(BINARY);
        let train = job(&sandbox, "shadow", 3).start_and_kill(rank, step);
        let outcome = train.finish();
        let label = format!("rank {rank} at step {step}");
        assert_matches_baseline(&sandbox, &outcome, &label);
        assert_no_step_lost(&outcome, &label);
    }
}

/// Kills two of four ranks in the first world. Both are stopped before either is killed, so that
/// neither can report the other's failure.
fn kill_two_ranks(sandbox: &Sandbox, ranks: [u64; 2], step: u64) -> TrainOutcome {
    let failpoints = Failpoints::new();
    let pauses = ranks.map(|rank| failpoints.pause_at(rank, step));
    let train = job(sandbox, "shadow", 4)
        .use_failpoints(&failpoints)
        .start();
    let paused_ranks = pauses.map(|pause| pause.wait("the step", TIMEOUT));
    wait_for_checkpoint(&train);
    for paused_rank in &paused_ranks {
        train.kill(paused_rank.point.pid, Signal::STOP);
    }
    for paused_rank in paused_ranks {
        sandbox.kill_paused(paused_rank);
    }
    train.finish()
}

/// Ranks 0 and 1 hold the even segments, and ranks 2 and 3 the odd ones. One survivor of each pair
/// is enough.
#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn with_shadows_double_failure_loses_no_step_if_each_segment_survives() {
    for (ranks, step) in [([0, 2], 30), ([2, 1], 98)] {
        let sandbox = Sandbox::new(BINARY);
        let outcome = kill_two_ranks(&sandbox, ranks, step);
        let label = format!("ranks {ranks:?} at step {step}");
        assert_matches_baseline(&sandbox, &outcome, &label);
        assert_no_step_lost(&outcome, &label);
        assert_eq!(outcome.events_of_kind("lost").count(), 2, "{label}");
    }
}

#[test]
fn with_shadows_double_failure_rolls_back_if_a_segment_is_lost() {
    let sandbox = Sandbox::new(BINARY);
    let outcome = kill_two_ranks(&sandbox, [0, 1], 40);
    assert_matches_baseline(&sandbox, &outcome, "ranks 0 and 1");
    let events = &outcome.events;
    assert_eq!(outcome.histories(), [1, 2], "{events:#?}");
    let mut worlds = outcome.events_of_kind("generation");
    let rollback = worlds.find(|world| world["history"] == 2).unwrap();
    assert_eq!(rollback["from_step"], 25, "{events:#?}");
    let reason = rollback["reason"].as_str().unwrap();
    let expected = "segment 0 of the optimizer state was lost; falling back to step 25";
    assert!(reason.contains(expected), "{reason}");
}

/// Ranks are killed one at a time, each after the previous recovery, until one remains.
#[test]
fn with_shadows_last_surviving_rank_has_all_state() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let pauses = [failpoints.pause_at(2, 20), failpoints.pause_at(1, 40)];
    let train = job(&sandbox, "shadow", 3)
        .use_failpoints(&failpoints)
        .start();
    for (pause, step) in pauses.into_iter().zip([20, 40]) {
        let paused_rank = pause.wait("the last rank", TIMEOUT);
        let generation = paused_rank.point.generation;
        // By this step, the eventual survivor has received all its segments for this world.
        failpoints.wait_for("the first rank", TIMEOUT, |point| {
            (point.generation, point.rank, point.step) == (generation, 0, step)
                && point.name == "reduce"
        });
        sandbox.kill_paused(paused_rank);
    }
    let outcome = train.finish();
    let label = "one rank after another";
    assert_matches_baseline(&sandbox, &outcome, label);
    assert_no_step_lost(&outcome, label);
    assert_eq!(outcome.events_of_kind("lost").count(), 2, "{label}");
}

#[test]
fn without_redundancy_failure_rolls_back_with_identical_results() {
    let sandbox = Sandbox::new(BINARY);
    let train = job(&sandbox, "none", 2).start_and_pause(0, 40, |train, rank| {
        wait_for_checkpoint(train);
        train.kill(rank.pid, Signal::KILL);
    });
    let outcome = train.finish();
    assert_matches_baseline(&sandbox, &outcome, "rank 0 at step 40");
    let events = &outcome.events;
    assert_eq!(outcome.histories().len(), 2, "{events:#?}");
    let mut worlds = outcome.events_of_kind("generation");
    let has_reason = |world: &Value| {
        let reason = world["reason"].as_str().unwrap_or_default();
        reason.contains("of the optimizer state was lost; falling back to step 25")
    };
    assert!(worlds.any(has_reason), "{events:#?}");
}

/// Ranks that hold all the state can read a sharded checkpoint, and vice versa.
#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn redundancy_can_change_on_resume() {
    for (first, second) in [("none", "full"), ("full", "shadow")] {
        let sandbox = Sandbox::new(BINARY);
        drop(job(&sandbox, first, 2).start_and_pause(0, 60, |train, _| {
            let is_match = |event: &Value| event["event"] == "checkpoint" && event["step"] == 50;
            train.wait_for(is_match, TIMEOUT);
            sandbox.kill_all();
        }));
        let outcome = job(&sandbox, second, 2).start().finish();
        assert_matches_baseline(&sandbox, &outcome, &format!("{first}, then {second}"));
        let mut worlds = outcome.events_of_kind("generation");
        let from_step = worlds.next().and_then(|event| event["from_step"].as_u64());
        assert_eq!(from_step, Some(50), "{first}, then {second}");
    }
}

#[test]
fn without_redundancy_ranks_hand_over_segments_before_leaving() {
    const JOB: &str = "digits";
    let mut cluster = Cluster::new(BINARY);
    for name in ["a", "b", "c"] {
        cluster.start_worker(name, 1);
    }
    let settings = [
        "workers.max=3",
        "train.epochs=100000",
        "workers.redundancy='none'",
    ];
    cluster.submit("small.toml", &settings);
    let show_job = || cluster.json(&["show", JOB, "--json"]);
    let wait_for_size = |size: u64| {
        eventually(TIMEOUT, "a world of another size", || {
            let job = show_job();
            (job["step"].as_u64() > Some(5) && job["world_size"] == size).then_some(job)
        })
    };
    wait_for_size(3);
    for size in [2, 3] {
        let reply = cluster.json(&["scale", JOB, &size.to_string(), "--json"]);
        assert_eq!(reply["workers"]["max"], size);
        wait_for_size(size);
    }
    for name in ["a", "b"] {
        let text = cluster.run_ok(&["drain", name, "--wait"]);
        assert!(
            text.ends_with(&format!("worker {name} is drained\n")),
            "{text}"
        );
    }
    let job = wait_for_size(1);
    assert_eq!(job["history"], 1, "no rollback: {job:#}");
    let ledger = cluster.run(&["ledger", JOB, "--verify", "--json"]);
    let text = String::from_utf8(ledger.stdout).unwrap();
    assert!(text.contains("\"verified\":true"), "{text}");
}
