//! Tests of resuming with changed settings. The run continues from its last step, and the ledger
//! (the run's audit record) lists the changes.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Cluster, Sandbox, TrainOutcome, eventually};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the starting step of a run's first world, and the reason it was formed.
fn first_world(outcome: &TrainOutcome) -> (u64, String) {
    let world = outcome.events_of_kind("generation").next().unwrap();
    let reason = world["reason"].as_str().unwrap().to_owned();
    (world["from_step"].as_u64().unwrap(), reason)
}

#[test]
fn finished_run_extends_with_new_settings_identically_on_any_workers() {
    let initial_settings = ["train.steps=40", "checkpoint.every_steps=25"];
    let changed_settings = [
        "train.steps=70",
        "optimizer.learning_rate=0.0005",
        "train.clip_norm=1.0",
        "train.not_finite=skip",
        "schedule.kind=constant",
    ];
    let run = |sandbox: &Sandbox, num_workers, settings: &[&str]| {
        let mut train = sandbox.train("mlp.toml").workers(num_workers);
        for setting in settings {
            train = train.set(setting);
        }
        let outcome = train.start().finish();
        outcome.assert_completed(sandbox, &format!("{settings:?}"));
        outcome
    };
    let mut hashes = Vec::new();
    for (workers_before, workers_after) in [(2, 1), (1, 3)] {
        let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
        run(&sandbox, workers_before, &initial_settings);
        let outcome = run(&sandbox, workers_after, &changed_settings);
        let (step, reason) = first_world(&outcome);
        assert_eq!(step, 40, "no step is run again");
        for change in [
            "train.steps was 40 and is 70 now",
            "and is 0.0005 now",
            "train.clip_norm was not set and is 1.0 now",
            "train.not_finite was not set and is skip now",
        ] {
            assert!(reason.contains(change), "no {change:?} in {reason:?}");
        }
        assert!(!outcome.steps().is_empty());
        let mut rates = outcome
            .events_of_kind("step")
            .map(|step| &step["learning_rate"]);
        assert!(rates.all(|rate| *rate == 0.0005));
        assert_eq!(outcome.final_event()["step"], 70);
        hashes.push(outcome.hashes());
        // These steps have already run, so the new learning rate would have no effect.
        let settings = ["--set=train.steps=40", "--set=optimizer.learning_rate=0.5"];
        let train = |options: &[&str]| {
            let mut command = sandbox.muster();
            command.args(["train", "mlp.toml", "--json", "--detect-ms=10000"]);
            command.args(settings).args(options).output().unwrap()
        };
        let refused = train(&[]);
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("--rerun"));
        let accepted = train(&["--rerun"]);
        assert!(accepted.status.success(), "{accepted:?}");
        let events = String::from_utf8_lossy(&accepted.stdout);
        assert!(
            !events.contains(r#""event":"step""#),
            "no step was left to run"
        );
    }
    assert_eq!(hashes[0], hashes[1]);
}

#[test]
fn ledger_records_changes_and_verifies_steps_before_and_after() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    cluster.start_worker("a", 2);
    let job = "digits-mlp";
    let settings = [
        "workers.min=1",
        "workers.max=2",
        "checkpoint.every_steps=20",
    ];
    let submit = |extra_settings: &[&str]| {
        let mut command = cluster.sandbox.muster();
        command.args(["submit", "mlp.toml", "--coordinator", &cluster.address]);
        for setting in settings.iter().chain(extra_settings) {
            command.args(["--set", setting]);
        }
        command.output().unwrap()
    };
    assert!(submit(&["train.epochs=100000"]).status.success());
    eventually(TIMEOUT, "a checkpoint", || {
        let view = cluster.json(&["show", job, "--json"]);
        (!view["checkpoints"].as_array().unwrap().is_empty()).then_some(())
    });
    // While the job runs, a different learning rate is rejected, not silently ignored.
    let new_settings = ["train.epochs=100000", "optimizer.learning_rate=0.0001"];
    let rejection = submit(&new_settings);
    let stderr = String::from_utf8(rejection.stderr).unwrap();
    assert!(!rejection.status.success(), "{stderr}");
    for fragments in [
        "learning_rate changed from 0.006 to 0.0001",
        "muster cancel digits-mlp",
    ] {
        assert!(stderr.contains(fragments), "{stderr}");
    }
    let _ = cluster.run_ok(&["cancel", job]);
    let _ = cluster.run(&["wait", job]);
    let step = cluster.json(&["show", job, "--json"])["step"].as_u64();
    let epochs = format!("train.epochs={}", step.unwrap() / 20 + 2);
    assert!(submit(&[&epochs, new_settings[1]]).status.success());
    assert!(cluster.run_ok(&["wait", job]).contains("completed"));
    let ledger = cluster.run_ok(&["ledger", job, "--verify"]);
    for fragments in [
        "optimizer.learning_rate was ",
        "and is 0.0001 now",
        "verified up to step",
    ] {
        assert!(ledger.contains(fragments), "no {fragments:?} in {ledger}");
    }
}
