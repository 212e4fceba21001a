//! Resuming after directories have moved: a renamed project or state directory, and a new machine
//! that has only the checkpoints.
//!
//! Each new world emits a `generation` event with its first step.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use muster_tests::{Sandbox, TrainCommand, TrainOutcome, baseline_hashes};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const STEPS: u64 = 120;
const CHECKPOINT_INTERVAL: u64 = 25;
const TIMEOUT: Duration = Duration::from_secs(60);

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

/// Creates a project directory, and moves a job file and its data into it.
fn create_project(sandbox: &Sandbox, name: &str) {
    let folder = sandbox.path().join(name);
    fs::create_dir(&folder).unwrap();
    for file in ["small.toml", "digits.csv.gz"] {
        fs::rename(sandbox.path().join(file), folder.join(file)).unwrap();
    }
}

/// Returns a project's job, with its state in `state` and its checkpoints in the project.
fn job<'a>(sandbox: &'a Sandbox, project_name: &str, state: &str) -> TrainCommand<'a> {
    let train = sandbox.train(&format!("{project_name}/small.toml"));
    train
        .workers(2)
        .arg("--state")
        .arg(&sandbox.path().join(state).display().to_string())
        .set(&steps_setting())
        .set(&format!("checkpoint.every_steps={CHECKPOINT_INTERVAL}"))
        .set("checkpoint.folder=kept")
}

/// Checks that a run started at step `from_step`, and that its results match a fault-free run.
fn assert_resumed_from(outcome: &TrainOutcome, from_step: u64, label: &str) {
    let events = &outcome.events;
    let stderr = &outcome.stderr;
    assert_eq!(
        outcome.status.code(),
        Some(0),
        "{label}\n{events:#?}\n{stderr}"
    );
    let worlds: Vec<_> = outcome
        .events_of_kind("generation")
        .filter_map(|world| world["from_step"].as_u64())
        .collect();
    assert_eq!(worlds.first(), Some(&from_step), "{label}: {worlds:?}");
    let hashes = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(outcome.hashes(), hashes, "{label}");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn run_resumes_after_project_state_or_machine_changes() {
    let sandbox = Sandbox::new(BINARY);
    let rename = |from: &str, to: &str| {
        fs::rename(sandbox.path().join(from), sandbox.path().join(to)).unwrap();
    };
    let run_until = |train: TrainCommand<'_>, step: u64| {
        let outcome = train.start_and_interrupt(step).finish();
        assert_eq!(outcome.state(), "interrupted", "{}", outcome.stderr);
        outcome.final_event()["step"].as_u64().unwrap()
    };
    create_project(&sandbox, "a");
    let first = run_until(job(&sandbox, "a", "one"), 30);
    rename("a", "b");
    let second = run_until(job(&sandbox, "b", "one"), first + 10);
    rename("one", "two");
    let third = run_until(job(&sandbox, "b", "two"), second + 10);
    rename("b", "c");
    // The new machine does not have the old state directory.
    let outcome = job(&sandbox, "c", "three").start().finish();
    assert_resumed_from(&outcome, third, "a new machine");
    // The run writes its own checkpoint immediately, because the other machine may delete the one
    // that it resumed from.
    let mut written = outcome.events_of_kind("checkpoint");
    let first_checkpoint = written.find(|event| event["history"] != 0).unwrap();
    assert_eq!(first_checkpoint["step"], third + 1);
    let fresh = job(&sandbox, "c", "four").arg("--fresh").start().finish();
    assert_resumed_from(&fresh, 0, "--fresh starts over");
    let other = job(&sandbox, "c", "five").set("train.seed=9").start();
    let other = other.finish();
    assert_eq!(
        other.steps().len() as u64,
        STEPS,
        "another job's checkpoints are ignored"
    );
    assert_eq!(other.status.code(), Some(0), "{}", other.stderr);
}

/// After a crash, the coordinator's log still shows the job as running in its old directories.
#[test]
fn crashed_run_resumes_immediately_with_other_folders() {
    let sandbox = Sandbox::new(BINARY);
    let crash = |project_name: &str, step: u64| {
        let train = job(&sandbox, project_name, "state");
        let checkpoint_step = step / CHECKPOINT_INTERVAL * CHECKPOINT_INTERVAL;
        let is_match =
            |event: &Value| event["event"] == "checkpoint" && event["step"] == checkpoint_step;
        drop(train.start_and_pause(0, step, |train, _| {
            train.wait_for(is_match, TIMEOUT);
            sandbox.kill_all();
        }));
    };
    create_project(&sandbox, "a");
    crash("a", 30);
    fs::rename(sandbox.path().join("a"), sandbox.path().join("b")).unwrap();
    crash("b", 60);
    let large_disk = sandbox.path().join("large");
    let train = job(&sandbox, "b", "state");
    let train = train.set(&format!("checkpoint.folder={}", large_disk.display()));
    assert_resumed_from(&train.start().finish(), 50, "a larger disk");
    assert!(
        large_disk.is_dir(),
        "checkpoints are written to the new folder"
    );
}

/// An unnamed job is named after its directory. After a rename, the coordinator's log has no job
/// with the new name.
#[test]
fn job_named_after_its_folder_resumes_after_rename() {
    let sandbox = Sandbox::new(BINARY);
    create_project(&sandbox, "a");
    let file = sandbox.path().join("a/small.toml");
    let text = fs::read_to_string(&file).unwrap();
    let lines_without_name = text.lines().filter(|line| !line.starts_with("name"));
    fs::write(&file, lines_without_name.collect::<Vec<_>>().join("\n")).unwrap();
    let outcome = job(&sandbox, "a", "one").start_and_interrupt(30).finish();
    let step = outcome.final_event()["step"].as_u64().unwrap();
    fs::rename(sandbox.path().join("a"), sandbox.path().join("b")).unwrap();
    let outcome = job(&sandbox, "b", "one").start().finish();
    assert_eq!(outcome.final_event()["job"], "b");
    assert_resumed_from(&outcome, step, "another name");
}

/// Checkpoints in the state directory move with it.
#[test]
fn run_with_checkpoints_in_state_folder_resumes_after_rename() {
    let sandbox = Sandbox::new(BINARY);
    let job_with_state = |state: &Path| {
        let train = sandbox.train("small.toml").workers(2);
        let train = train.set(&steps_setting());
        train.arg("--state").arg(&state.display().to_string())
    };
    let old = sandbox.path().join("old");
    let new = sandbox.path().join("new");
    let outcome = job_with_state(&old).start_and_interrupt(30).finish();
    let step = outcome.final_event()["step"].as_u64().unwrap();
    fs::rename(&old, &new).unwrap();
    assert_resumed_from(
        &job_with_state(&new).start().finish(),
        step,
        "a renamed state folder",
    );
}
