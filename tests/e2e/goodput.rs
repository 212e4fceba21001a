//! Goodput accounting: every rank-second is accounted for, including after a rank failure and a
//! coordinator restart.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Cluster, Failpoints};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(60);
const JOB: &str = "digits";
const PARTS: [&str; 6] = [
    "useful_s",
    "healing_s",
    "waiting_for_world_s",
    "waiting_for_checkpoint_s",
    "data_s",
    "queued_s",
];

fn show(cluster: &Cluster) -> Value {
    cluster.json(&["show", JOB, "--json"])
}

/// Computes a job's rank-seconds: each world's duration times its size, plus the wait for the first
/// world.
fn rank_seconds(events: &[Value]) -> f64 {
    let time = |event: &Value| event["time"].as_f64().unwrap();
    let size = |event: &Value| event["world_size"].as_f64().unwrap();
    let worlds: Vec<&Value> = events
        .iter()
        .filter(|event| event["event"] == "generation")
        .collect();
    let until = worlds.iter().skip(1).copied().chain(events.last());
    let queued = size(worlds[0]) * (time(worlds[0]) - time(&events[0]));
    let spans = worlds.iter().zip(until);
    queued
        + spans
            .map(|(world, next)| size(world) * (time(next) - time(world)))
            .sum::<f64>()
}

fn parts(time: &Value) -> f64 {
    PARTS.iter().map(|part| time[part].as_f64().unwrap()).sum()
}

/// Checks that two time breakdowns are equal, up to JSON rounding.
#[track_caller]
fn assert_same(one: &Value, other: &Value) {
    for part in PARTS {
        let (one, other) = (one[part].as_f64().unwrap(), other[part].as_f64().unwrap());
        assert!((one - other).abs() < 1e-4, "{part}: {one} {other}");
    }
}

#[test]
fn every_rank_second_is_accounted_for_after_a_failure() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    let failpoints = Failpoints::new();
    cluster.use_failpoints(&failpoints);
    let hold = failpoints.hold_at(1, 100);
    let set = ["workers.min=1", "workers.max=2", "train.epochs=60"];
    // Submit first, so that the job spends some time queued.
    cluster.submit("small.toml", &set);
    cluster.start_worker("a", 2);
    cluster.sandbox.kill_held(hold.wait("steps", DEADLINE));
    // Ranks stop checking failpoints from here on, and run at full speed.
    drop(failpoints);
    let live = show(&cluster);
    assert!(parts(&live["rank_time"]) > 0.0, "{live:#}");
    assert!(cluster.text(&["wait", JOB]).contains("completed"));

    let text = cluster.text(&["logs", JOB, "--events"]);
    let events: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let time = &events.last().unwrap()["rank_time"];
    let (reported, expected) = (parts(time), rank_seconds(&events));
    // The tolerance allows for ranks and the leader taking timestamps in different processes.
    assert!(
        (reported - expected).abs() < 0.01 * expected,
        "{expected} rank-seconds: {time:#}"
    );
    assert!(
        PARTS.iter().all(|part| time[part].as_f64() >= Some(0.0)),
        "{time:#}"
    );
    for part in [
        "useful_s",
        "healing_s",
        "waiting_for_world_s",
        "queued_s",
        "data_s",
    ] {
        assert!(time[part].as_f64() > Some(0.0), "{part}: {time:#}");
    }
    let goodput = events.last().unwrap()["goodput"].as_f64().unwrap();
    assert!((goodput - time["useful_s"].as_f64().unwrap() / reported).abs() < 1e-9);

    let before = show(&cluster);
    assert_same(&before["rank_time"], time);
    cluster.kill_coordinator();
    cluster.start_coordinator();
    assert_same(&show(&cluster)["rank_time"], time);
    let shown = cluster.text(&["show", JOB]);
    assert!(
        shown.contains("rank time ") && shown.contains("recovery"),
        "{shown}"
    );
}
