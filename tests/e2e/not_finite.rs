//! Tests of a sample that produces a non-finite gradient. The job either fails and identifies the
//! sample, or skips the steps that read it. Results are bitwise identical for any number of
//! workers, even if ranks are killed.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;

use muster_tests::{Sandbox, TrainCommand, TrainOutcome, list_processes};
use serde_json::Value;

/// 192 of the 240 rows are training rows, which gives 6 steps per epoch.
const NUM_ROWS: u64 = 240;
const STEPS_PER_EPOCH: u64 = 6;

/// A training row whose features are finite as `f32`, but overflow when multiplied by weights.
const BAD_ROW: u64 = 100;

/// Returns a job on rows of eight features, with one row that overflows in the model.
fn job(sandbox: &Sandbox, num_workers: u32, steps: u64) -> TrainCommand<'_> {
    let row = |row: u64| {
        let label = row * 7 % 4;
        let feature = |column: u64| (row * 31 + column * 17 + label * column * 5) % 16;
        let features = (0..8).map(|column| match row {
            BAD_ROW => "5.2e39".to_owned(),
            _ => feature(column).to_string(),
        });
        let features: Vec<String> = features.collect();
        format!("{},{label}\n", features.join(","))
    };
    let rows: String = (0..NUM_ROWS).map(row).collect();
    fs::write(sandbox.path().join("rows.csv"), rows).unwrap();
    sandbox
        .train("mlp.toml")
        .workers(num_workers)
        .set("data.source=rows.csv")
        .set("data.shape=[8]")
        .set("data.num_classes=4")
        .set("train.global_batch_size=32")
        .set("checkpoint.every_steps=25")
        .set(&format!("train.steps={steps}"))
}

const NUM_EPOCHS: usize = 10;
const STEPS: u64 = NUM_EPOCHS as u64 * STEPS_PER_EPOCH;

fn job_with_skipping(sandbox: &Sandbox, num_workers: u32) -> TrainCommand<'_> {
    job(sandbox, num_workers, STEPS).set("train.not_finite=skip")
}

/// Returns each skipped step with its reason.
fn skipped_steps(outcome: &TrainOutcome) -> Vec<(u64, String)> {
    let skipped_steps = outcome.events_of_kind("step").filter_map(|step| {
        let reason = step["skipped"].as_str()?;
        Some((step["step"].as_u64()?, reason.to_owned()))
    });
    skipped_steps.collect()
}

#[test]
fn non_finite_gradient_fails_job_and_reports_step_shard_and_samples() {
    let mut reasons = Vec::new();
    for num_workers in [1, 3] {
        let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
        let outcome = job(&sandbox, num_workers, 60).start().finish();
        let events = &outcome.events;
        let stderr = &outcome.stderr;
        assert_eq!(outcome.status.code(), Some(1), "{events:#?}\n{stderr}");
        assert_eq!(outcome.state(), "failed");
        assert_eq!(list_processes(&sandbox), [], "no processes remain");
        assert_eq!(skipped_steps(&outcome), []);
        let num_steps = outcome.events_of_kind("step").count() as u64;
        assert!(
            num_steps < STEPS_PER_EPOCH,
            "the bad row is in the first epoch"
        );
        let reason = outcome.final_event()["reason"].as_str().unwrap();
        let (_, reason) = reason.split_once(": ").unwrap();
        let expected_prefix = format!(
            "step {} was not applied: the gradient of shard ",
            num_steps + 1
        );
        assert!(reason.starts_with(&expected_prefix), "{reason}");
        assert!(reason.contains("is not finite (NaN in "), "{reason}");
        let (_, rows) = reason.split_once("its samples are rows ").unwrap();
        let (rows, _) = rows.split_once(" of the data").unwrap();
        assert!(
            rows.split(", ").any(|row| row == BAD_ROW.to_string()),
            "{rows}"
        );
        reasons.push(reason.to_owned());
    }
    assert_eq!(reasons[0], reasons[1]);
}

#[test]
fn skipping_gives_identical_results_for_any_workers_and_kills() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let baseline = job_with_skipping(&sandbox, 1).start().finish();
    baseline.assert_completed(&sandbox, "one worker");
    let bad_steps = skipped_steps(&baseline);
    let num_bad = bad_steps.len();
    assert_eq!(num_bad, NUM_EPOCHS, "one in each epoch: {bad_steps:#?}");
    assert_eq!(baseline.final_event()["steps_skipped"], num_bad);
    let is_applied = |step: &Value| step["skipped"].is_null() && step["grad_norm"].is_number();
    let num_applied = baseline
        .events_of_kind("step")
        .filter(|step| is_applied(step))
        .count();
    assert_eq!((num_applied + num_bad) as u64, STEPS);

    for (num_workers, redundancy) in [(3, "full"), (3, "shadow"), (2, "none")] {
        let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
        let train = job_with_skipping(&sandbox, num_workers);
        let train = train.set(&format!("workers.redundancy={redundancy}"));
        let outcome = train.start().finish();
        let label = format!("{num_workers} workers, {redundancy}");
        outcome.assert_completed(&sandbox, &label);
        assert_eq!(outcome.hashes(), baseline.hashes(), "{label}");
        assert_eq!(skipped_steps(&outcome), bad_steps, "{label}");
    }

    // When the rank is killed, the non-finite step has been computed but not yet reported to the
    // coordinator.
    for (number, rank, redundancy) in [(3, 0, "full"), (6, 1, "shadow")] {
        let (bad_step, _) = bad_steps[number];
        let label = format!("rank {rank} is killed before step {bad_step}, {redundancy}");
        let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
        let train = job_with_skipping(&sandbox, 2).set(&format!("workers.redundancy={redundancy}"));
        let outcome = train.start_and_kill(rank, bad_step - 1).finish();
        outcome.assert_completed(&sandbox, &label);
        assert_eq!(outcome.hashes(), baseline.hashes(), "{label}");
        assert_eq!(skipped_steps(&outcome), bad_steps, "{label}");
        assert_eq!(outcome.final_event()["steps_skipped"], num_bad, "{label}");
        assert!(outcome.events_of_kind("lost").count() > 0, "{label}");
    }
}

#[test]
fn failed_job_resumes_with_the_suggested_setting() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let outcome = job(&sandbox, 1, 60).start().finish();
    assert_eq!(outcome.state(), "failed");
    let rerun = job(&sandbox, 1, 60).set("train.not_finite=stop").start();
    assert_eq!(
        rerun.finish().state(),
        "failed",
        "setting the default changes nothing"
    );
    // No learning rate fixes such a row, so the message does not suggest one.
    let reason = outcome.final_event()["reason"].as_str().unwrap();
    let hint = format!("Row {BAD_ROW} contains the value ");
    for fragments in [hint.as_str(), "train.not_finite = \"skip\"", "--fresh"] {
        assert!(reason.contains(fragments), "no {fragments:?} in {reason}");
    }
    assert!(!reason.contains("learning_rate"), "{reason}");
    let resumed = job(&sandbox, 1, 60).set("train.not_finite=skip");
    let outcome = resumed.start().finish();
    outcome.assert_completed(&sandbox, "the resumed run");
    assert_eq!(skipped_steps(&outcome).len(), 10);
}

/// With this learning rate, the parameters diverge before the first checkpoint.
#[test]
fn diverged_job_resumes_with_lower_learning_rate() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let job = |rate: &str| {
        let job = sandbox.train("mlp.toml").workers(1).set("train.steps=40");
        let job = job.set("optimizer.kind=sgd").set("schedule.kind=constant");
        job.set(&format!("optimizer.learning_rate={rate}")).start()
    };
    let failed = job("1e6").finish();
    assert_eq!(failed.state(), "failed", "{}", failed.stderr);
    let reason = failed.final_event()["reason"].as_str().unwrap();
    for fragment in [
        "lower optimizer.learning_rate",
        "train.clip_norm",
        "\"skip\"",
    ] {
        assert!(reason.contains(fragment), "no {fragment:?} in {reason}");
    }
    job("0.01")
        .finish()
        .assert_completed(&sandbox, "a lower rate");
}
