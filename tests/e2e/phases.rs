//! SIGKILL for a rank at specific points of a step: during computation, between two all-reduce
//! frames, during the update, and while writing a checkpoint. A second rank may also be killed
//! during recovery. Every survivor must apply every step exactly once, only shards whose
//! contributions were lost may be recomputed, and the results must match an undisturbed run.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "phases/partitioned.rs"]
mod partitioned;
#[path = "phases/recovery.rs"]
mod recovery;
#[path = "phases/segments.rs"]
mod segments;

use std::time::Duration;

use muster_tests::{Failpoints, Finished, Point, Sandbox, Train, TrainCommand, undisturbed};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

const STEPS: u64 = 24;
const EVERY: u64 = 8;

/// The job's `logical_shards`: two for each of four ranks.
const SHARDS: u64 = 8;

const DEADLINE: Duration = Duration::from_secs(60);

/// The number of steps applied before the step in which ranks are killed.
const AT: u64 = 9;

fn job(sandbox: &Sandbox, num_workers: u32) -> TrainCommand<'_> {
    let every = format!("checkpoint.every_steps={EVERY}");
    let train = sandbox.train("small.toml").workers(num_workers);
    let train = train.arg("--threads").arg("1");
    train.set(&steps()).set(&every)
}

fn steps() -> String {
    format!("train.steps={STEPS}")
}

fn sandbox_and_failpoints() -> (Sandbox, Failpoints) {
    (Sandbox::new(BINARY), Failpoints::new())
}

/// Matches a rank of the first world at a failpoint in step [`AT`].
fn first(rank: u64, place: &'static str) -> impl Fn(&Point) -> bool + Send + Clone {
    move |point| {
        (point.generation, point.rank, point.step) == (1, rank, AT)
            && point.place.starts_with(place)
    }
}

/// Returns the history and starting step of each world.
fn worlds(finished: &Finished) -> Vec<(u64, u64)> {
    let worlds = finished.of_kind("generation");
    let number = |world: &Value, key: &str| world[key].as_u64().unwrap();
    worlds
        .map(|world| (number(world, "history"), number(world, "from_step")))
        .collect()
}

/// Waits until the first checkpoint is committed.
fn wait_for_checkpoint(train: &Train<'_>) {
    let is_match = |event: &Value| event["event"] == "checkpoint" && event["step"] == EVERY;
    train.wait_for(is_match, DEADLINE);
}

fn check(sandbox: &Sandbox, finished: &Finished, what: &str) {
    finished.check_completed(sandbox, what);
    let hashes = undisturbed(BINARY, "small.toml", &[&steps()]);
    assert_eq!(finished.hashes(), hashes, "{what}: {:#?}", finished.events);
}

/// Checks that every step was reported exactly once, and that there was no rollback.
fn check_no_step_is_lost(finished: &Finished, num_lost: usize, what: &str) {
    assert_eq!(finished.steps(), (1..=STEPS).collect::<Vec<_>>(), "{what}");
    assert_eq!(finished.end()["steps_run"], STEPS, "{what}");
    let histories = finished
        .of_kind("generation")
        .map(|world| &world["history"]);
    let histories: Vec<&Value> = histories.collect();
    assert!(histories.len() > num_lost, "{what}: {histories:?}");
    assert!(histories.iter().all(|one| *one == histories[0]), "{what}");
    let lost: Vec<&Value> = finished.of_kind("lost").collect();
    assert_eq!(lost.len(), num_lost, "{what}: {lost:#?}");
    let steps = finished
        .of_kind("checkpoint")
        .map(|event| event["step"].as_u64());
    let last = steps.max().flatten();
    assert_eq!(
        last,
        Some(STEPS),
        "{what}: the final checkpoint is committed"
    );
}

/// Checks that no process applied a step twice.
fn check_updates(failpoints: &Failpoints, what: &str) {
    let mut updates: Vec<(u64, u64)> = failpoints
        .passed()
        .into_iter()
        .filter(|point| point.place == "updated")
        .map(|point| (point.process, point.step))
        .collect();
    let num = updates.len();
    updates.sort_unstable();
    updates.dedup();
    assert_eq!(updates.len(), num, "{what}: {:#?}", failpoints.passed());
}

/// Checks that each shard of each step was computed exactly once across all worlds, not counting
/// contributions that were lost with a killed process and so had to be recomputed. Returns the
/// number of recomputed shards in step [`AT`].
fn check_contributions(failpoints: &Failpoints, killed: &[&Point], what: &str) -> u64 {
    let passed = failpoints.passed();
    let mut num_begun = 0;
    for step in 0..STEPS {
        let here = || passed.iter().filter(|point| point.step == step);
        let lives = |point: &&Point| killed.iter().all(|one| one.process != point.process);
        let updates = here().filter(|point| point.place == "updated");
        let applied_in = updates.filter(lives).map(|point| point.generation).min();
        let is_wasted = |point: &Point| {
            let mut killed = killed.iter().filter(|one| one.process == point.process);
            killed.any(|one| Some(one.generation) < applied_in)
        };
        let shard = |point: &Point| point.place.strip_prefix("compute ")?.parse::<u64>().ok();
        let begun = here().filter_map(|point| Some((shard(point)?, is_wasted(point))));
        let begun: Vec<(u64, bool)> = begun.collect();
        let counts = begun.iter().filter(|(_, is_wasted)| !is_wasted);
        let mut counts: Vec<u64> = counts.map(|(shard, _)| *shard).collect();
        counts.sort_unstable();
        let all: Vec<u64> = (0..SHARDS).collect();
        assert_eq!(counts, all, "{what}: step {step}: {passed:#?}");
        if step == AT {
            num_begun = begun.len() as u64;
        }
    }
    num_begun - SHARDS
}

/// Checks that a run lost no step although ranks were killed at these points. Returns the number of
/// recomputed shards in step [`AT`].
fn check_recovered(
    sandbox: &Sandbox,
    finished: &Finished,
    failpoints: &Failpoints,
    killed: &[&Point],
    what: &str,
) -> u64 {
    check(sandbox, finished, what);
    check_no_step_is_lost(finished, killed.len(), what);
    check_updates(failpoints, what);
    check_contributions(failpoints, killed, what)
}

/// Kills rank 2 of four at a failpoint, after `meanwhile` has waited for the other ranks. Returns
/// the number of recomputed shards in that step.
fn killed_at(place: &'static str, meanwhile: impl Fn(&Failpoints)) -> u64 {
    killed_with("full", place, meanwhile)
}

fn killed_with(redundancy: &str, place: &'static str, meanwhile: impl Fn(&Failpoints)) -> u64 {
    let (sandbox, failpoints) = sandbox_and_failpoints();
    let hold = failpoints.hold(first(2, place));
    let redundancy = format!("workers.redundancy={redundancy}");
    let train = job(&sandbox, 4)
        .set(&redundancy)
        .use_failpoints(&failpoints);
    let train = train.start();
    let held = hold.wait(place, DEADLINE);
    meanwhile(&failpoints);
    let killed = sandbox.kill_held(held);
    let finished = train.finish();
    check_recovered(&sandbox, &finished, &failpoints, &[&killed], place)
}

fn waits_for(rank: u64, place: &'static str) -> impl Fn(&Failpoints) {
    move |failpoints| failpoints.wait_for(place, DEADLINE, first(rank, place))
}

fn updates_of(ranks: &'static [u64]) -> impl Fn(&Failpoints) {
    move |failpoints| {
        for rank in ranks {
            failpoints.wait_for("the update", DEADLINE, first(*rank, "updated"));
        }
    }
}

fn nothing(_: &Failpoints) {}

#[test]
fn rank_killed_while_computing_loses_nothing() {
    // The rank has started one of its two shards.
    assert_eq!(killed_at("compute", nothing), 1);
    // The rank has computed both shards but sent neither, and the others are waiting for it.
    assert_eq!(killed_at("reduce", waits_for(0, "sent 6 ")), 2);
}

/// In an all-reduce among four ranks with one partial sum each, rank 2 sends nine frames: three
/// shard notes, three sums to the owners of the other chunks, and three copies of its own chunk's
/// total. Each round goes to ranks 3, 0 and 1, in that order.
#[test]
fn rank_killed_between_frames_loses_nothing() {
    // No rank has all totals. The survivors keep the contributions of their six shards.
    for place in ["sent 1 ", "sent 3 ", "sent 4 ", "sent 6 "] {
        assert_eq!(killed_at(place, nothing), 2, "{place}");
    }
    // One survivor, then two, have all totals and apply the step. They send the full vector to the
    // ranks that are missing the last total.
    assert_eq!(killed_at("sent 7 ", updates_of(&[3])), 0);
    assert_eq!(killed_at("sent 8 ", updates_of(&[3, 0])), 0);
}

#[test]
fn rank_killed_after_last_frame_loses_nothing() {
    assert_eq!(killed_at("sent 9 ", updates_of(&[3, 0, 1])), 0);
    assert_eq!(killed_at("reduced", updates_of(&[3, 0, 1])), 0);
}

#[test]
fn rank_killed_during_update_loses_nothing() {
    // Other ranks may or may not have applied the step by then.
    let again = killed_at("update", nothing);
    println!("{again} shards were recomputed");
    assert_eq!(killed_at("updated", updates_of(&[3, 0, 1])), 0);
}

/// Ranks 0 and 1 write the checkpoint files in the background.
#[test]
fn rank_killed_while_checkpointing_loses_no_step_or_checkpoint() {
    for (rank, place) in [
        (0, "write params"),
        (0, "written params"),
        (1, "write optimizer"),
        (1, "written optimizer"),
    ] {
        let (sandbox, failpoints) = sandbox_and_failpoints();
        let hold = failpoints.hold(move |point| point.rank == rank && point.place == place);
        let train = job(&sandbox, 4).use_failpoints(&failpoints).start();
        let held = hold.wait(place, DEADLINE);
        assert_eq!(held.point.step, EVERY);
        let killed = sandbox.kill_held(held);
        let finished = train.finish();
        check_recovered(&sandbox, &finished, &failpoints, &[&killed], place);
    }
}
