//! Ranks that keep their parameters and gradients in device memory: identical results for any world
//! size, rank failures, and the `fast` reduction order. The devices are this machine's CPUs through
//! CubeCL, so everything except NCCL and the GPU driver runs as on a GPU. The tests take minutes,
//! because every process compiles and tunes its kernels. They require the `cube-cpu` feature:
//!
//! ```sh
//! cargo test -p muster --features cube-cpu --test e2e devices::
//! ```

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::path::Path;
use std::time::Duration;

use muster_tests::{Failpoints, Sandbox, TrainCommand, TrainOutcome, TrainProcess};

const STEPS: u64 = 40;
const TIMEOUT: Duration = Duration::from_secs(900);

/// Returns the digits job with a model that needs few kernels.
fn job(sandbox: &Sandbox, num_workers: u32) -> TrainCommand<'_> {
    let file = sandbox.path().join("job.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let is_cnn_key = |line: &&str| line.starts_with("channels") || line.starts_with("hidden");
    let lines: Vec<&str> = text.lines().filter(|line| !is_cnn_key(line)).collect();
    let text = lines
        .join("\n")
        .replace("family = \"cnn\"", "family = \"mlp\"\nhidden = [32]");
    std::fs::write(&file, text).unwrap();
    let steps = format!("train.steps={STEPS}");
    sandbox
        .train("job.toml")
        .workers(num_workers)
        .set(&steps)
        .set("data.shape=[64]")
        .set("checkpoint.every_steps=1000")
        .env("MUSTER_TEST_CUBE", "1")
        .env(
            "MUSTER_KERNELS",
            concat!(env!("CARGO_TARGET_TMPDIR"), "/kernels"),
        )
}

/// Like `TrainCommand::start_and_kill` after 10 steps, but with time to compile the kernels.
fn start_and_kill<'a>(sandbox: &Sandbox, job: TrainCommand<'a>, rank: u64) -> TrainProcess<'a> {
    let failpoints = Failpoints::new();
    let pause = failpoints.pause_at(rank, 10);
    let train = job.use_failpoints(&failpoints).start();
    sandbox.kill_paused(pause.wait("ten steps", TIMEOUT));
    train
}

fn finish(sandbox: &Sandbox, train: TrainProcess<'_>, label: &str) -> TrainOutcome {
    let outcome = train.finish_within(TIMEOUT);
    outcome.assert_completed(sandbox, label);
    let expected_steps: Vec<u64> = (1..=STEPS).collect();
    assert_eq!(outcome.steps(), expected_steps, "{label}: no step is lost");
    outcome
}

/// Counts the log lines in which a rank reports connected devices (once per rank and process
/// group).
fn count_device_connections(folder: &Path) -> usize {
    let mut count = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            count += count_device_connections(&path);
        } else if path.extension().is_some_and(|extension| extension == "log") {
            let text = std::fs::read_to_string(path).unwrap();
            count += text.matches("vectors go from device to device").count();
        }
    }
    count
}

#[test]
fn results_are_identical_for_any_world_size_and_after_a_kill() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let one_rank = finish(&sandbox, job(&sandbox, 1).start(), "one rank");
    assert_eq!(count_device_connections(sandbox.path()), 0);

    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let two_ranks = finish(&sandbox, job(&sandbox, 2).start(), "two ranks");
    assert_eq!(two_ranks.hashes(), one_rank.hashes());
    assert!(count_device_connections(sandbox.path()) >= 2);

    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let train = start_and_kill(&sandbox, job(&sandbox, 3), 1);
    let killed = finish(&sandbox, train, "one of three killed");
    assert_eq!(killed.hashes(), one_rank.hashes());
    assert!(killed.events_of_kind("generation").count() > 1);
    assert!(
        count_device_connections(sandbox.path()) >= 5,
        "a new world reconnects the devices"
    );
}

#[test]
fn fast_reduction_trains_and_loses_no_step() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let train = start_and_kill(&sandbox, job(&sandbox, 3).set("train.reduction=fast"), 0);
    let fast = finish(&sandbox, train, "one of three killed");
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let canonical = finish(&sandbox, job(&sandbox, 1).start(), "one rank");
    let loss = |outcome: &TrainOutcome| outcome.final_event()["metrics"]["loss"].as_f64().unwrap();
    let fast = loss(&fast);
    let canonical = loss(&canonical);
    assert!(
        (fast - canonical).abs() < 1e-3 * canonical,
        "{fast} is not near {canonical}"
    );
}

#[test]
fn partitioned_model_matches_unpartitioned_model() {
    let runs = [("whole", 1), ("segments", 2), ("stages", 2)];
    let [unpartitioned, segments, stages] = runs.map(|(partition, num_workers)| {
        let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
        let job = job(&sandbox, num_workers).set(&format!("workers.partition={partition}"));
        finish(&sandbox, job.start(), partition).hashes()
    });
    assert_eq!([segments, stages], [unpartitioned.clone(), unpartitioned]);
}
