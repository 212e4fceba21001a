//! Tests of `muster ledger --verify`, which checks a run's audit record. The command accepts a run
//! that had failures, and identifies tampered files.
//!
//! That record, the ledger, lists which ranks ran which steps.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::path::PathBuf;
use std::time::Duration;

use muster_tests::{Cluster, Failpoints, eventually};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const JOB: &str = "digits";

/// Submits a job with two ranks on one worker.
fn submit_job(epochs: &str, failpoints: Option<&Failpoints>) -> Cluster {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    let variable = failpoints.map(Failpoints::env_var);
    let variable = variable.map(|(name, value)| (name.to_owned(), value));
    cluster.environment.extend(variable);
    cluster.start_worker("a", 2);
    let settings = [
        "workers.min=1",
        "workers.max=2",
        "checkpoint.every_steps=40",
        epochs,
    ];
    cluster.submit("small.toml", &settings);
    cluster
}

/// Runs a job to completion, killing one of its ranks along the way.
fn run_with_rank_failure() -> Cluster {
    let failpoints = Failpoints::new();
    let pause = failpoints.pause_at(1, 20);
    let cluster = submit_job("train.epochs=4", Some(&failpoints));
    cluster
        .sandbox
        .kill_paused(pause.wait("some steps", TIMEOUT));
    assert!(cluster.run_ok(&["wait", JOB]).contains("completed"));
    cluster
}

fn assert_verify_fails(cluster: &Cluster, expected: &str) {
    let output = cluster.run(&["ledger", JOB, "--verify"]);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains(expected), "{expected:?} in {stderr}");
}

#[test]
fn run_with_failure_verifies_and_tampering_is_detected() {
    let cluster = run_with_rank_failure();
    let text = cluster.run_ok(&["ledger", JOB, "--verify"]);
    assert!(
        text.contains("verified up to step 90")
            && text.contains("each of 1438 exactly once in each of 4 epochs"),
        "{text}"
    );
    let lines = cluster.run_ok(&["ledger", JOB, "--verify", "--json"]);
    let lines: Vec<Value> = lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let (summary, worlds) = lines.split_last().unwrap();
    assert_eq!(
        (&summary["verified"], &summary["step"]),
        (&true.into(), &90.into())
    );
    // The job's worlds (successive process groups) together commit every step exactly once.
    assert!(worlds.len() >= 2, "{worlds:#?}");
    let mut next_step = 0;
    for world in worlds
        .iter()
        .filter(|world| world["steps"][0] != world["steps"][1])
    {
        assert_eq!(world["steps"][0], next_step, "{worlds:#?}");
        next_step = world["steps"][1].as_u64().unwrap();
    }
    assert_eq!(next_step, 90, "{worlds:#?}");

    // Tamper with a byte in the middle of a checkpoint file.
    let job = cluster.json(&["show", JOB, "--json"]);
    let newest = job["checkpoints"].as_array().unwrap().last().unwrap();
    let file = newest["files"][0]["name"].as_str().unwrap();
    let path = PathBuf::from(newest["folder"].as_str().unwrap()).join(file);
    let original = std::fs::read(&path).unwrap();
    let mut bytes = original.clone();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    assert_verify_fails(&cluster, file);
    std::fs::remove_file(&path).unwrap();
    assert_verify_fails(&cluster, file);
    std::fs::write(&path, &original).unwrap();
    assert!(
        cluster
            .run_ok(&["ledger", JOB, "--verify"])
            .contains("verified up to")
    );

    // Tamper with a byte of the data.
    let data = cluster.sandbox.path().join("digits.csv.gz");
    let mut bytes = std::fs::read(&data).unwrap();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    std::fs::write(&data, &bytes).unwrap();
    assert_verify_fails(&cluster, "digits.csv.gz has BLAKE3");
}

/// Event files are derived from the coordinator's log, so a restart reverts manual edits.
#[test]
fn edited_event_file_is_restored_from_the_log() {
    let mut cluster = run_with_rank_failure();
    let _ = cluster.run_ok(&["ledger", JOB, "--verify"]);
    cluster.kill_coordinator();
    let path = cluster.data().join("events").join(format!("{JOB}.jsonl"));
    let events = std::fs::read_to_string(&path).unwrap();
    let tampered = events.lines().map(|line| {
        let mut event: Value = serde_json::from_str(line).unwrap();
        if event["generation"] == 2 && event["event"] == "generation" {
            event["ledger_hash"] = "0".repeat(64).into();
        }
        event.to_string() + "\n"
    });
    std::fs::write(&path, tampered.collect::<String>()).unwrap();
    cluster.start_coordinator();
    let _ = cluster.run_ok(&["ledger", JOB, "--verify"]);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), events);
}

#[test]
fn chaos_kills_requested_number_of_ranks_and_run_verifies() {
    let cluster = submit_job("train.epochs=100000", None);
    let arguments = [
        "--kill-every",
        "300ms",
        "--kills",
        "4",
        "--for",
        "60s",
        "--json",
    ];
    let lines = cluster.run_ok(&[&["chaos", JOB], &arguments[..]].concat());
    let actions: Vec<Value> = lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let (summary, actions) = actions.split_last().unwrap();
    assert_eq!(
        (&summary["event"], &summary["acts"]),
        (&"ended".into(), &4.into()),
        "{lines}"
    );
    assert!(
        actions.iter().all(|action| action["what"] == "rank"),
        "{lines}"
    );
    assert_eq!(actions.len(), 4, "{lines}");
    let generation = cluster.json(&["show", JOB, "--json"])["generation"].as_u64();
    assert!(generation > Some(1), "{generation:?}");
    let step_after_chaos = cluster.json(&["show", JOB, "--json"])["step"].as_u64();
    eventually(TIMEOUT, "more steps", || {
        let job = cluster.json(&["show", JOB, "--json"]);
        (job["step"].as_u64() > step_after_chaos).then_some(())
    });
    let _ = cluster.run_ok(&["cancel", JOB]);
    assert_eq!(cluster.run(&["wait", JOB]).status.code(), Some(1));
    let text = cluster.run_ok(&["ledger", JOB, "--verify"]);
    assert!(text.contains("verified up to step"), "{text}");
    let late_chaos = cluster.run(&["chaos", JOB, "--kill-every", "1s"]);
    assert_eq!(late_chaos.status.code(), Some(2));
}
