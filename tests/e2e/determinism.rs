//! Determinism: a job gives bitwise-identical results for any number of workers and threads, and a
//! different seed gives different results. The examples' accuracy is tested with their models
//! (`ml/models/tests/models/digits.rs`), and by a full run in `released.rs`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use muster_tests::{Sandbox, TrainOutcome};

/// Runs a job to completion with these settings, and `threads` threads per worker.
fn run(job: &str, workers: u32, threads: u32, settings: &[&str]) -> TrainOutcome {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    run_in(&sandbox, job, workers, threads, settings)
}

fn run_in(
    sandbox: &Sandbox,
    job: &str,
    workers: u32,
    threads: u32,
    overrides: &[&str],
) -> TrainOutcome {
    let train = sandbox.train(job).workers(workers);
    let train = train.arg("--threads").arg(&threads.to_string());
    let train = overrides
        .iter()
        .fold(train, |train, setting| train.set(setting));
    let outcome = train.start().finish();
    outcome.assert_completed(sandbox, &format!("{workers} workers of {threads} threads"));
    outcome
}

#[test]
fn cnn_results_are_identical_for_any_workers_and_threads() {
    let settings = ["train.epochs=4", "train.evaluate_every_steps=40"];
    let baseline = run("job.toml", 1, 1, &settings);
    assert_eq!(baseline.events_of_kind("step").count(), 90);
    for (workers, threads) in [(2, 4), (3, 1)] {
        let label = format!("{workers} workers of {threads} threads");
        let other = run("job.toml", workers, threads, &settings);
        assert_eq!(other.hashes(), baseline.hashes(), "{label}");
        let losses = |run: &TrainOutcome| {
            run.events_of_kind("step")
                .map(|step| step["loss"].as_f64().expect("a step has a loss"))
                .collect::<Vec<_>>()
        };
        assert_eq!(losses(&other), losses(&baseline), "{label}");
        assert_eq!(
            other.final_event()["metrics"],
            baseline.final_event()["metrics"],
            "{label}"
        );
    }
}

#[test]
fn mlp_results_are_identical_across_workers_and_differ_by_seed() {
    let one = run("mlp.toml", 1, 1, &["train.epochs=2"]);
    let four_workers = run("mlp.toml", 4, 1, &["train.epochs=2"]);
    assert_eq!(four_workers.hashes(), one.hashes());
    let other = run("mlp.toml", 2, 1, &["train.epochs=2", "train.seed=1"]);
    let hashes = one.hashes();
    let others = other.hashes();
    assert!(
        hashes.iter().zip(&others).all(|(one, other)| one != other),
        "{hashes:?} {others:?}"
    );
}

/// Covers text data, a model with an explicit backward pass, dropout and mid-run evaluation.
#[test]
fn gpt_results_are_identical_for_one_and_two_workers() {
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/gpt2");
    let run = |workers: u32| {
        let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
        for (from, to) in [("job.toml", "gpt2.toml"), ("genesis.txt", "genesis.txt")] {
            let from = std::path::Path::new(example).join(from);
            std::fs::copy(from, sandbox.path().join(to)).unwrap();
        }
        let settings = [
            "model.layers=2",
            "model.width=32",
            "model.context=32",
            "model.dropout=0.1",
            "train.steps=4",
            "train.evaluate_every_steps=2",
            "schedule.warmup_steps=1",
        ];
        run_in(&sandbox, "gpt2.toml", workers, 1, &settings)
    };
    let one = run(1);
    let two = run(2);
    assert_eq!(one.events_of_kind("step").count(), 4);
    assert_eq!(two.hashes(), one.hashes());
    assert_eq!(two.final_event()["metrics"], one.final_event()["metrics"]);
}
