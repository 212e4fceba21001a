//! `--fresh` restarts a job from scratch, regardless of the state that the previous run left.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{LONG_DETECT, Sandbox, TrainCommand};

const TIMEOUT: Duration = Duration::from_secs(60);
const STEPS: u64 = 60;

fn job(sandbox: &Sandbox) -> TrainCommand<'_> {
    sandbox
        .train("small.toml")
        .workers(2)
        .set(&format!("train.steps={STEPS}"))
        .set("checkpoint.every_steps=10")
}

/// Starts a fresh run, and kills all its processes after the first checkpoint, to simulate a power
/// failure.
fn start_and_crash(sandbox: &Sandbox) {
    drop(
        job(sandbox)
            .arg("--fresh")
            .start_and_pause(0, 30, |train, _| {
                train.wait_for(|event| event["event"] == "checkpoint", TIMEOUT);
                sandbox.kill_all();
            }),
    );
}

#[test]
fn crashed_run_restarts_from_scratch_with_same_or_different_settings() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    for settings in [&["train.steps=60"][..], &["train.seed=9"]] {
        start_and_crash(&sandbox);
        let rerun = job(&sandbox).arg("--fresh");
        let rerun = settings.iter().fold(rerun, |job, setting| job.set(setting));
        let outcome = rerun.start().finish();
        outcome.assert_completed(&sandbox, &format!("{settings:?}"));
        assert_eq!(outcome.steps(), (1..=STEPS).collect::<Vec<_>>());
        // The replaced run and its checkpoints are deleted.
        let folder = sandbox.state_dir().join("train/digits");
        assert!(!folder.join("replaced").exists());
        let checkpoints = std::fs::read_dir(folder.join("checkpoints")).unwrap();
        assert_eq!(checkpoints.count(), 1, "{settings:?}");
    }
}

#[test]
fn fresh_start_ignores_unreadable_log() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    start_and_crash(&sandbox);
    let log = sandbox.state_dir().join("train/digits/coordinator/log");
    std::fs::write(log.join("watermark"), "no watermark").unwrap();
    let failed_run = job(&sandbox).start().finish();
    assert_ne!(failed_run.status.code(), Some(0), "the log is damaged");
    let outcome = job(&sandbox).arg("--fresh").start().finish();
    outcome.assert_completed(&sandbox, "started over");
    assert_eq!(outcome.steps(), (1..=STEPS).collect::<Vec<_>>());
}

#[test]
fn rerunning_finished_job_reports_nothing_to_do() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    job(&sandbox)
        .start()
        .finish()
        .assert_completed(&sandbox, "the first run");
    let mut rerun = sandbox.muster();
    rerun.args(["train", "small.toml", LONG_DETECT, "--nproc", "2"]);
    rerun.args([
        "--set",
        "train.steps=60",
        "--set",
        "checkpoint.every_steps=10",
    ]);
    let output = rerun.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert!(
        stderr.contains("nothing to do: job digits has already finished"),
        "{stderr}"
    );
}
