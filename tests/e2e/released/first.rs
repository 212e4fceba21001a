//! Data stored by the first release: runs, a coordinator's log, and a backup.

use std::fs;

use muster_tests::{Cluster, Group, Sandbox, TrainCommand, TrainOutcome, parse_hashes};
use serde_json::Value;

use super::{
    BINARY, RECORDED_ADDRESS, RECORDED_DIR, UnpackedRecording, assert_has_fields, recorded_json,
};

const RELEASE: &str = "1d10ca6";

/// Returns the last event of a recorded run.
fn last_event(job: &str) -> Value {
    let path = format!("{RECORDED_DIR}/state/train/{job}/coordinator/events/{job}.jsonl");
    let events = fs::read_to_string(path).unwrap();
    serde_json::from_str(events.lines().last().unwrap()).unwrap()
}

/// Returns the command that started a recorded run.
fn train<'a>(sandbox: &'a Sandbox, file: &str) -> TrainCommand<'a> {
    let train = sandbox.train(&format!("{RECORDED_DIR}/job/{file}"));
    let train = train.arg("--state").arg(&format!("{RECORDED_DIR}/state"));
    train.workers(2)
}

#[test]
fn stored_runs_and_jobs_open_and_resume() {
    let _unpacked = UnpackedRecording::new(RELEASE);
    let outcome = resume_interrupted_run();
    for (kind, fields) in recorded_json(RELEASE, "events.json").as_object().unwrap() {
        assert_has_fields(&outcome, kind, fields);
    }
    rerun_finished_run();
    open_coordinator();
    restore_backup();
}

/// Checks that an interrupted run resumes, finishes and reaches the expected accuracy.
fn resume_interrupted_run() -> TrainOutcome {
    let sandbox = &Sandbox::new(BINARY);
    let stopped_at = last_event("half")["step"].as_u64().unwrap();
    let outcome = train(sandbox, "job.toml").start().finish();
    outcome.assert_completed(sandbox, "an interrupted run");
    let steps: Vec<u64> = (stopped_at + 1..=675).collect();
    assert_eq!(outcome.steps(), steps, "no step is run again");
    let accuracy = &outcome.final_event()["metrics"]["accuracy"];
    assert!(accuracy.as_f64() >= Some(0.97), "{accuracy}");
    outcome
}

/// Checks that a finished run is recognized as finished, and that its hashes are unchanged.
fn rerun_finished_run() {
    let sandbox = &Sandbox::new(BINARY);
    let recorded = last_event("done");
    let rerun = train(sandbox, "done.toml").set("train.epochs=2");
    let rerun = rerun.start().finish();
    rerun.assert_completed(sandbox, "a finished run");
    assert_eq!(rerun.steps(), [0; 0], "no step was left to run");
    assert_eq!(rerun.hashes(), parse_hashes(&recorded));
}

/// Checks that a coordinator's data directory opens with its jobs, and that the queued job runs.
fn open_coordinator() {
    let mut cluster = Cluster::without_processes(BINARY);
    std::os::unix::fs::symlink(format!("{RECORDED_DIR}/group"), cluster.data()).unwrap();
    RECORDED_ADDRESS.clone_into(&mut cluster.address);
    cluster.start_coordinator();
    assert_recorded_jobs(&cluster);
    cluster.start_worker("a", 1);
    assert!(cluster.run_ok(&["wait", "queued"]).contains("completed"));
    let job = cluster.json(&["show", "queued", "--json"]);
    assert_eq!(job["step"], 90, "{job:#}");
}

/// Checks that a backup restores into a new Raft group with the same jobs.
fn restore_backup() {
    let mut group = Group::without_processes(BINARY, 1);
    let restored = group.restore(1, &format!("{RECORDED_DIR}/backup"));
    assert!(restored.contains("2 jobs"), "{restored}");
    group.start_all();
    assert_recorded_jobs(&group.cluster);
}

fn assert_recorded_jobs(cluster: &Cluster) {
    for state in ["cancelled", "queued"] {
        // Each job is named after the state that it was left in.
        let job = cluster.json(&["show", state, "--json"]);
        assert_eq!(job["state"], state, "{job:#}");
    }
}
