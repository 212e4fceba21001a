//! Tests that kill a rank with SIGKILL at specific points of a step: during computation, between
//! two all-reduce frames, during the update, and while writing a checkpoint. Some tests kill a
//! second rank during recovery. The survivors then form a new world.
//!
//! Every survivor must apply every step exactly once. A shard may be recomputed only if its
//! gradient was lost. The results must match a fault-free run.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "phases/partitioned.rs"]
mod partitioned;
#[path = "phases/recovery.rs"]
mod recovery;
#[path = "phases/segments.rs"]
mod segments;

use std::time::Duration;

use muster_tests::{
    Failpoints, Point, Sandbox, TrainCommand, TrainOutcome, TrainProcess, baseline_hashes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

const STEPS: u64 = 24;
const CHECKPOINT_INTERVAL: u64 = 8;

/// The job's `logical_shards`: two for each of four ranks.
const NUM_SHARDS: u64 = 8;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The zero-based index of the step in which ranks are killed.
const FAULT_STEP: u64 = 9;

fn job(sandbox: &Sandbox, num_workers: u32) -> TrainCommand<'_> {
    let interval_setting = format!("checkpoint.every_steps={CHECKPOINT_INTERVAL}");
    let train = sandbox.train("small.toml").workers(num_workers);
    let train = train.arg("--threads").arg("1");
    train.set(&steps_setting()).set(&interval_setting)
}

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

fn sandbox_and_failpoints() -> (Sandbox, Failpoints) {
    (Sandbox::new(BINARY), Failpoints::new())
}

/// Matches a rank of the first world at a failpoint in step [`FAULT_STEP`].
fn in_first_world(rank: u64, point_name: &'static str) -> impl Fn(&Point) -> bool + Send + Clone {
    move |point| {
        (point.generation, point.rank, point.step) == (1, rank, FAULT_STEP)
            && point.name.starts_with(point_name)
    }
}

/// Returns each world's history (an id that increases at each rollback) and starting step.
fn worlds(outcome: &TrainOutcome) -> Vec<(u64, u64)> {
    let worlds = outcome.events_of_kind("generation");
    let number = |world: &Value, key: &str| world[key].as_u64().unwrap();
    worlds
        .map(|world| (number(world, "history"), number(world, "from_step")))
        .collect()
}

/// Waits until the first checkpoint is committed.
fn wait_for_checkpoint(train: &TrainProcess<'_>) {
    let is_match =
        |event: &Value| event["event"] == "checkpoint" && event["step"] == CHECKPOINT_INTERVAL;
    train.wait_for(is_match, TIMEOUT);
}

fn assert_matches_baseline(sandbox: &Sandbox, outcome: &TrainOutcome, label: &str) {
    outcome.assert_completed(sandbox, label);
    let hashes = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(outcome.hashes(), hashes, "{label}: {:#?}", outcome.events);
}

/// Checks that every step was reported exactly once, and that there was no rollback.
fn assert_no_step_lost(outcome: &TrainOutcome, num_lost: usize, label: &str) {
    assert_eq!(outcome.steps(), (1..=STEPS).collect::<Vec<_>>(), "{label}");
    assert_eq!(outcome.final_event()["steps_run"], STEPS, "{label}");
    let histories = outcome
        .events_of_kind("generation")
        .map(|world| &world["history"]);
    let histories: Vec<&Value> = histories.collect();
    assert!(histories.len() > num_lost, "{label}: {histories:?}");
    assert!(
        histories.iter().all(|history| *history == histories[0]),
        "{label}"
    );
    let lost: Vec<&Value> = outcome.events_of_kind("lost").collect();
    assert_eq!(lost.len(), num_lost, "{label}: {lost:#?}");
    let steps = outcome
        .events_of_kind("checkpoint")
        .map(|event| event["step"].as_u64());
    let last = steps.max().flatten();
    assert_eq!(
        last,
        Some(STEPS),
        "{label}: the final checkpoint is committed"
    );
}

/// Checks that no process applied a step twice.
fn assert_no_duplicate_updates(failpoints: &Failpoints, label: &str) {
    let mut updates: Vec<(u64, u64)> = failpoints
        .reached_points()
        .into_iter()
        .filter(|point| point.name == "updated")
        .map(|point| (point.process, point.step))
        .collect();
    let num = updates.len();
    updates.sort_unstable();
    updates.dedup();
    assert_eq!(
        updates.len(),
        num,
        "{label}: {:#?}",
        failpoints.reached_points()
    );
}

/// Checks that each shard of each step was computed exactly once. Work that was lost with a killed
/// process does not count. Returns the number of recomputed shards in step [`FAULT_STEP`].
fn assert_shards_computed_once(failpoints: &Failpoints, killed: &[&Point], label: &str) -> u64 {
    let points = failpoints.reached_points();
    let mut num_started = 0;
    for step in 0..STEPS {
        let step_points = || points.iter().filter(|point| point.step == step);
        let is_survivor =
            |point: &&Point| killed.iter().all(|victim| victim.process != point.process);
        let updates = step_points().filter(|point| point.name == "updated");
        let applied_generation = updates
            .filter(is_survivor)
            .map(|point| point.generation)
            .min();
        let is_wasted = |point: &Point| {
            let mut killed = killed
                .iter()
                .filter(|victim| victim.process == point.process);
            killed.any(|victim| Some(victim.generation) < applied_generation)
        };
        let shard = |point: &Point| point.name.strip_prefix("compute ")?.parse::<u64>().ok();
        let started_shards =
            step_points().filter_map(|point| Some((shard(point)?, is_wasted(point))));
        let started_shards: Vec<(u64, bool)> = started_shards.collect();
        let useful_shards = started_shards.iter().filter(|(_, is_wasted)| !is_wasted);
        let mut useful_shards: Vec<u64> = useful_shards.map(|(shard, _)| *shard).collect();
        useful_shards.sort_unstable();
        let all_shards: Vec<u64> = (0..NUM_SHARDS).collect();
        assert_eq!(
            useful_shards, all_shards,
            "{label}: step {step}: {points:#?}"
        );
        if step == FAULT_STEP {
            num_started = started_shards.len() as u64;
        }
    }
    num_started - NUM_SHARDS
}

/// Checks that a run lost no step although ranks were killed at these points. Returns the number of
/// recomputed shards in step [`FAULT_STEP`].
fn assert_recovered(
    sandbox: &Sandbox,
    outcome: &TrainOutcome,
    failpoints: &Failpoints,
    killed: &[&Point],
    label: &str,
) -> u64 {
    assert_matches_baseline(sandbox, outcome, label);
    assert_no_step_lost(outcome, killed.len(), label);
    assert_no_duplicate_updates(failpoints, label);
    assert_shards_computed_once(failpoints, killed, label)
}

/// Pauses rank 2 of a four-rank job at a failpoint, calls `while_paused`, and kills the rank.
/// Returns the number of recomputed shards in that step.
fn kill_at(point_name: &'static str, while_paused: impl Fn(&Failpoints)) -> u64 {
    kill_with_redundancy("full", point_name, while_paused)
}

fn kill_with_redundancy(
    redundancy: &str,
    point_name: &'static str,
    while_paused: impl Fn(&Failpoints),
) -> u64 {
    let (sandbox, failpoints) = sandbox_and_failpoints();
    let pause = failpoints.pause_when(in_first_world(2, point_name));
    let redundancy = format!("workers.redundancy={redundancy}");
    let train = job(&sandbox, 4)
        .set(&redundancy)
        .use_failpoints(&failpoints);
    let train = train.start();
    let paused_rank = pause.wait(point_name, TIMEOUT);
    while_paused(&failpoints);
    let killed = sandbox.kill_paused(paused_rank);
    let outcome = train.finish();
    assert_recovered(&sandbox, &outcome, &failpoints, &[&killed], point_name)
}

fn wait_for_point(rank: u64, point_name: &'static str) -> impl Fn(&Failpoints) {
    move |failpoints| failpoints.wait_for(point_name, TIMEOUT, in_first_world(rank, point_name))
}

fn wait_for_updates(ranks: &'static [u64]) -> impl Fn(&Failpoints) {
    move |failpoints| {
        for rank in ranks {
            failpoints.wait_for("the update", TIMEOUT, in_first_world(*rank, "updated"));
        }
    }
}

fn no_wait(_: &Failpoints) {}

#[test]
fn rank_killed_while_computing_loses_nothing() {
    // The rank has started one of its two shards.
    assert_eq!(kill_at("compute", no_wait), 1);
    // The rank has computed both shards but sent neither, and the others are waiting for it.
    assert_eq!(kill_at("reduce", wait_for_point(0, "sent 6 ")), 2);
}

/// In a four-rank all-reduce, each rank sums one chunk of the gradient. Rank 2 sends nine frames in
/// three rounds: its shard metadata, its partial sums for the other ranks' chunks, and the fully
/// reduced values of its own chunk. Each round goes to ranks 3, 0 and 1, in that order.
#[test]
fn rank_killed_between_frames_loses_nothing() {
    // No rank has all reduced chunks. The survivors keep the gradients of their six shards.
    for point_name in ["sent 1 ", "sent 3 ", "sent 4 ", "sent 6 "] {
        assert_eq!(kill_at(point_name, no_wait), 2, "{point_name}");
    }
    // One survivor (two in the second case) has all reduced chunks and applies the step. It sends
    // the reduced gradient to the ranks that are missing the last chunk.
    assert_eq!(kill_at("sent 7 ", wait_for_updates(&[3])), 0);
    assert_eq!(kill_at("sent 8 ", wait_for_updates(&[3, 0])), 0);
}

#[test]
fn rank_killed_after_last_frame_loses_nothing() {
    assert_eq!(kill_at("sent 9 ", wait_for_updates(&[3, 0, 1])), 0);
    assert_eq!(kill_at("reduced", wait_for_updates(&[3, 0, 1])), 0);
}

#[test]
fn rank_killed_during_update_loses_nothing() {
    // Other ranks may or may not have applied the step by then.
    let num_recomputed = kill_at("update", no_wait);
    println!("{num_recomputed} shards were recomputed");
    assert_eq!(kill_at("updated", wait_for_updates(&[3, 0, 1])), 0);
}

/// Ranks 0 and 1 write the checkpoint files in the background.
#[test]
fn rank_killed_while_checkpointing_loses_no_step_or_checkpoint() {
    for (rank, point_name) in [
        (0, "write params"),
        (0, "written params"),
        (1, "write optimizer"),
        (1, "written optimizer"),
    ] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let pause =
            failpoints.pause_when(move |point| point.rank == rank && point.name == point_name);
        let train = job(&sandbox, 4).use_failpoints(&failpoints).start();
        let paused_rank = pause.wait(point_name, TIMEOUT);
        assert_eq!(paused_rank.point.step, CHECKPOINT_INTERVAL);
        let killed = sandbox.kill_paused(paused_rank);
        let outcome = train.finish();
        assert_recovered(&sandbox, &outcome, &failpoints, &[&killed], point_name);
    }
}
