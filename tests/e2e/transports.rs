//! Shared memory and TCP transports, with and without overlapping the all-reduce with the backward
//! pass. Results are bitwise identical, even if a rank is killed between two messages (frames) of
//! an all-reduce. The same holds with `workers.encrypt`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Failpoints, Sandbox, Signal, baseline_hashes};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

/// A model large enough that a three-rank all-reduce splits its gradient into three stripes
/// (consecutive ranges).
const SETTINGS: [&str; 3] = [
    "model.hidden=[500,500,500]",
    "train.steps=8",
    "schedule.warmup_steps=1",
];

#[test]
fn every_transport_gives_identical_results_despite_rank_failure() {
    let expected = baseline_hashes(BINARY, "mlp.toml", &SETTINGS);
    for (shared_memory, overlap, is_overlapped) in [
        ("", "", false),
        ("", "on", true),
        ("off", "", true),
        ("off", "off", false),
    ] {
        let label = format!("shared memory {shared_memory:?}, overlap {overlap:?}");
        let sandbox = Sandbox::new(BINARY);
        let failpoints = Failpoints::new();
        let pause = failpoints.pause_when(|point| {
            (point.rank, point.step) == (1, 3) && point.name.starts_with("sent 3 ")
        });
        let train = SETTINGS
            .iter()
            .fold(sandbox.train("mlp.toml").workers(3), |train, setting| {
                train.set(setting)
            });
        let train = train
            .env("MUSTER_SHARED_MEMORY", shared_memory)
            .env("MUSTER_OVERLAP", overlap);
        let train = train
            .env("MUSTER_STREAMS", "3")
            .use_failpoints(&failpoints)
            .start();
        let paused_rank = pause.wait("a third frame", Duration::from_secs(60));

        let maps =
            std::fs::read_to_string(format!("/proc/{}/maps", paused_rank.point.pid)).unwrap();
        assert_eq!(
            maps.matches("memfd:muster-link").count(),
            if shared_memory == "off" { 0 } else { 2 },
            "{label}"
        );
        assert!(!maps.contains("/dev/shm"), "{maps}");
        let has_computed = failpoints
            .reached_points()
            .iter()
            .any(|point| (point.rank, point.step, &*point.name) == (1, 3, "reduce"));
        assert_eq!(has_computed, !is_overlapped, "{label}");

        sandbox.kill(paused_rank.point.pid, Signal::KILL);
        let outcome = train.finish();
        assert_eq!(outcome.hashes(), expected, "{label}");
        assert_eq!(outcome.events_of_kind("step").count(), 8, "{label}");
    }
}

#[test]
fn encrypted_job_replaces_a_killed_rank_with_identical_results() {
    let steps = "train.steps=400";
    let timeout = Duration::from_secs(60);
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let pause = failpoints.pause_at(1, 20);
    let train = sandbox.train("small.toml").workers(2).set(steps);
    let train = train.set("workers.min=1").set("workers.encrypt=true");
    let train = train.env("MUSTER_SHARED_MEMORY", "off");
    let train = train.use_failpoints(&failpoints).start();
    let paused_rank = pause.wait("some steps", timeout);
    train.kill(paused_rank.point.pid, Signal::KILL);
    // The replacement copies the state over the encrypted feed before it joins.
    failpoints.step_until("a replacement", timeout, || {
        let worlds = train.events().into_iter();
        let mut later_worlds = worlds
            .filter(|event| event["event"] == "generation")
            .skip(1);
        later_worlds.find(|world| world["world_size"] == 2)
    });
    drop((paused_rank, failpoints));
    let expected = baseline_hashes(BINARY, "small.toml", &[steps]);
    assert_eq!(train.finish().hashes(), expected);
}

#[test]
fn invalid_transport_variable_is_reported() {
    for name in ["MUSTER_SHARED_MEMORY", "MUSTER_OVERLAP", "MUSTER_STREAMS"] {
        let sandbox = Sandbox::new(BINARY);
        let outcome = sandbox
            .train("mlp.toml")
            .workers(2)
            .env(name, "of")
            .start()
            .finish();
        let output_text = format!("{:?} {}", outcome.events, outcome.stderr);
        assert!(
            !outcome.status.success()
                && output_text.contains(name)
                && output_text.contains("set it to"),
            "{output_text}"
        );
    }
}
