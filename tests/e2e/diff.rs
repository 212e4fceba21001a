//! Tests of `muster diff` and `muster ledger` on local runs that have ended.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use muster_tests::{Sandbox, with_default_detect};

#[test]
fn ended_local_runs_are_verified_and_compared() {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let muster = |arguments: &str, code: i32, expected: &str| {
        let output = sandbox
            .muster()
            .args(with_default_detect(arguments.split(' ')))
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert!(text.contains(expected), "{text}");
    };
    let train = "train small.toml --nproc=1 --set=train.steps=6 --set=schedule.warmup_steps=0";
    for settings in [
        "name=a",
        "name=decay --set=optimizer.weight_decay=0.5",
        "name=scale --set=data.scale=8",
    ] {
        muster(&format!("{train} --set={settings}"), 0, "step");
    }
    muster("ledger a --verify", 0, "verified up to step 6");
    muster("diff a a", 0, "identical in steps 1..6");
    // Biases have no weight decay.
    muster("diff a decay", 1, "update of step 1\n  2 of 4 tensors");
    muster("diff a decay --no-replay", 1, "gradient of step 2");
    muster(
        "diff a scale",
        1,
        "samples of step 1\n  inputs of shard 0, inputs",
    );
    muster(
        "fork a b --step=3 --set=optimizer.learning_rate=0.1",
        0,
        "step",
    );
    muster("diff a b", 1, "update of step 4");
    muster("diff a missing", 2, "missing");
}
