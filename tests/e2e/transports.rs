//! Shared memory and TCP transports, with and without overlapping the all-reduce with the backward
//! pass. Results are bitwise identical, even if a rank is killed between two frames.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Failpoints, Sandbox, Signal, undisturbed};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

/// A model large enough for three stripes with three ranks.
const SETTINGS: [&str; 3] = [
    "model.hidden=[500,500,500]",
    "train.steps=8",
    "schedule.warmup_steps=1",
];

#[test]
fn every_transport_gives_identical_results_despite_rank_failure() {
    let expected = undisturbed(BINARY, "mlp.toml", &SETTINGS);
    for (shared, overlap, is_ahead) in [
        ("", "", false),
        ("", "on", true),
        ("off", "", true),
        ("off", "off", false),
    ] {
        let what = format!("shared memory {shared:?}, overlap {overlap:?}");
        let (sandbox, failpoints) = (Sandbox::new(BINARY), Failpoints::new());
        let hold = failpoints
            .hold(|point| (point.rank, point.step) == (1, 3) && point.place.starts_with("sent 3 "));
        let train = SETTINGS
            .iter()
            .fold(sandbox.train("mlp.toml").workers(3), |train, set| {
                train.set(set)
            });
        let train = train
            .env("MUSTER_SHARED_MEMORY", shared)
            .env("MUSTER_OVERLAP", overlap);
        let train = train
            .env("MUSTER_STREAMS", "3")
            .use_failpoints(&failpoints)
            .start();
        let held = hold.wait("a third frame", Duration::from_secs(60));

        let maps = std::fs::read_to_string(format!("/proc/{}/maps", held.point.pid)).unwrap();
        assert_eq!(
            maps.matches("memfd:muster-link").count(),
            if shared == "off" { 0 } else { 2 },
            "{what}"
        );
        assert!(!maps.contains("/dev/shm"), "{maps}");
        let has_computed = failpoints
            .passed()
            .iter()
            .any(|point| (point.rank, point.step, &*point.place) == (1, 3, "reduce"));
        assert_eq!(has_computed, !is_ahead, "{what}");

        sandbox.kill(held.point.pid, Signal::KILL);
        let finished = train.finish();
        assert_eq!(finished.hashes(), expected, "{what}");
        assert_eq!(finished.of_kind("step").count(), 8, "{what}");
    }
}

#[test]
fn invalid_transport_variable_is_reported() {
    for name in ["MUSTER_SHARED_MEMORY", "MUSTER_OVERLAP", "MUSTER_STREAMS"] {
        let sandbox = Sandbox::new(BINARY);
        let finished = sandbox
            .train("mlp.toml")
            .workers(2)
            .env(name, "of")
            .start()
            .finish();
        let printed = format!("{:?} {}", finished.events, finished.stderr);
        assert!(
            !finished.status.success() && printed.contains(name) && printed.contains("set it to"),
            "{printed}"
        );
    }
}
