//! Goodput accounting: every rank-second is accounted for, including after a rank failure and a
//! coordinator restart.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Cluster, Failpoints};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const JOB: &str = "digits";
const TIME_CATEGORIES: [&str; 6] = [
    "useful_s",
    "healing_s",
    "waiting_for_world_s",
    "waiting_for_checkpoint_s",
    "data_s",
    "queued_s",
];

fn show_job(cluster: &Cluster) -> Value {
    cluster.json(&["show", JOB, "--json"])
}

/// Computes a job's rank-seconds. Sums duration times size over its worlds, and adds the wait for
/// the first world.
fn rank_seconds(events: &[Value]) -> f64 {
    let time = |event: &Value| event["time"].as_f64().unwrap();
    let size = |event: &Value| event["world_size"].as_f64().unwrap();
    let worlds: Vec<&Value> = events
        .iter()
        .filter(|event| event["event"] == "generation")
        .collect();
    let next_events = worlds.iter().skip(1).copied().chain(events.last());
    let queued = size(worlds[0]) * (time(worlds[0]) - time(&events[0]));
    let spans = worlds.iter().zip(next_events);
    queued
        + spans
            .map(|(world, next)| size(world) * (time(next) - time(world)))
            .sum::<f64>()
}

fn total_seconds(time: &Value) -> f64 {
    TIME_CATEGORIES
        .iter()
        .map(|category| time[category].as_f64().unwrap())
        .sum()
}

/// Checks that two time breakdowns are equal, up to JSON rounding.
#[track_caller]
fn assert_times_equal(left: &Value, right: &Value) {
    for category in TIME_CATEGORIES {
        let left = left[category].as_f64().unwrap();
        let right = right[category].as_f64().unwrap();
        assert!((left - right).abs() < 1e-4, "{category}: {left} {right}");
    }
}

#[test]
fn every_rank_second_is_accounted_for_after_a_failure() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    let failpoints = Failpoints::new();
    cluster.use_failpoints(&failpoints);
    let pause = failpoints.pause_at(1, 100);
    let final_pause = failpoints.pause_at(0, 200);
    let settings = ["workers.min=1", "workers.max=2", "train.epochs=60"];
    // Submit first, so that the job spends some time queued.
    cluster.submit("small.toml", &settings);
    cluster.start_worker("a", 2);
    cluster.sandbox.kill_paused(pause.wait("steps", TIMEOUT));
    let running_job = show_job(&cluster);
    drop(final_pause);
    // Ranks stop checking failpoints from here on, and run at full speed.
    drop(failpoints);
    assert!(
        total_seconds(&running_job["rank_time"]) > 0.0,
        "{running_job:#}"
    );
    assert!(cluster.run_ok(&["wait", JOB]).contains("completed"));

    let text = cluster.run_ok(&["logs", JOB, "--events"]);
    let events: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let time = &events.last().unwrap()["rank_time"];
    let reported = total_seconds(time);
    let expected = rank_seconds(&events);
    // The tolerance allows for ranks and the leader taking timestamps in different processes.
    assert!(
        (reported - expected).abs() < 0.01 * expected,
        "{expected} rank-seconds: {time:#}"
    );
    assert!(
        TIME_CATEGORIES
            .iter()
            .all(|category| time[category].as_f64() >= Some(0.0)),
        "{time:#}"
    );
    for category in [
        "useful_s",
        "healing_s",
        "waiting_for_world_s",
        "queued_s",
        "data_s",
    ] {
        assert!(time[category].as_f64() > Some(0.0), "{category}: {time:#}");
    }
    let goodput = events.last().unwrap()["goodput"].as_f64().unwrap();
    assert!((goodput - time["useful_s"].as_f64().unwrap() / reported).abs() < 1e-9);

    let before = show_job(&cluster);
    assert_times_equal(&before["rank_time"], time);
    cluster.kill_coordinator();
    cluster.start_coordinator();
    assert_times_equal(&show_job(&cluster)["rank_time"], time);
    let show_output = cluster.run_ok(&["show", JOB]);
    assert!(
        show_output.contains("rank time ") && show_output.contains("recovery"),
        "{show_output}"
    );
}
