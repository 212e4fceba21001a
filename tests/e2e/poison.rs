//! Ranks that crash repeatedly at the same step. The job fails, and reports the step, the shards,
//! their samples and the last rank's output.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Failpoints, Point, Sandbox, Signal};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn repeated_crashes_at_one_step_fail_job_and_report_samples() {
    let is_match = |point: &Point| point.step == 1 && point.name == "reduce";
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let failpoints = Failpoints::new();
    let mut pause = failpoints.pause_when(is_match);
    let train = sandbox.train("job.toml").workers(1).set("train.steps=100");
    let train = train.use_failpoints(&failpoints).start();
    for generation in 1..=5 {
        let paused_rank = pause.wait("the second step", TIMEOUT);
        assert_eq!(paused_rank.point.generation, generation);
        // A `step` event shows that the coordinator has recorded the step as applied.
        let is_first = |event: &serde_json::Value| {
            event["event"] == "step" && event["generation"] == generation
        };
        assert_eq!(train.wait_for(is_first, TIMEOUT)["step"], 1);
        pause = failpoints.pause_when(is_match);
        sandbox.kill_paused(paused_rank);
    }
    let outcome = train.finish();
    assert_eq!(outcome.state(), "failed");
    let reason = outcome.final_event()["reason"].as_str().unwrap();
    for fragment in [
        "5 consecutive attempts lost a rank that was assigned shard 0..8 of step 1",
        "(shard 0 starts with rows ",
        "shard 3 starts with rows ",
        "rank 0 on worker-0 failed (signal 9",
        "last log lines: ",
        "ranks crashed while this shard was assigned to them",
    ] {
        assert!(
            reason.contains(fragment),
            "{fragment:?} is not in {reason:?}"
        );
    }
}

/// Three ranks compute shards 0..3, 3..6 and 6..8. The first failed rank's shards are split between
/// the other two, so the second failure narrows the suspects down to one shard.
#[test]
fn shard_that_crashes_every_rank_is_reported_with_its_samples() {
    const STEP: u64 = 5;
    let is_match = |point: &Point| point.step == STEP && point.name == "compute 5";
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let failpoints = Failpoints::new();
    let train = sandbox.train("job.toml").workers(3).arg("--threads");
    let train = train.arg("1").use_failpoints(&failpoints).start();
    let mut pause = failpoints.pause_when(is_match);
    let mut victims = Vec::new();
    for _ in 0..5 {
        let paused_rank = pause.wait("the rank that computes the shard", TIMEOUT);
        if victims.is_empty() {
            // Wait until the other ranks finish their shards, because unfinished shards would also
            // be redistributed.
            for rank in [0, 2] {
                failpoints.wait_for("the other ranks", TIMEOUT, |point| {
                    (point.rank, point.step) == (rank, STEP) && point.name == "reduce"
                });
            }
        }
        pause = failpoints.pause_when(is_match);
        train.kill(paused_rank.point.pid, Signal::KILL);
        victims.push(paused_rank.point.clone());
    }
    let outcome = train.finish();
    assert_eq!(outcome.state(), "failed", "{victims:#?}");
    let reason = outcome.final_event()["reason"].as_str().unwrap();
    for fragment in [
        "5 consecutive attempts lost a rank that was assigned shard 5 of step 5 (shard 5 starts with rows ",
        "last log lines: ",
        "ranks crashed while this shard was assigned to them step=5 shard=5 rows=[",
    ] {
        assert!(
            reason.contains(fragment),
            "{fragment:?} is not in {reason:?}"
        );
    }
    let failure = |worker| {
        format!(
            "rank {} on worker-{worker} failed (signal 9",
            victims[4].rank
        )
    };
    assert!(
        (0..3).any(|worker| reason.contains(&failure(worker))),
        "{reason}"
    );
    let rows = |after: &str, before: &str| -> Vec<u32> {
        let (_, rest) = reason.split_once(after).unwrap();
        let (rows, _) = rest.split_once(before).unwrap();
        rows.split(", ").map(|row| row.parse().unwrap()).collect()
    };
    let reported_rows = rows("starts with rows ", " of the data");
    assert_eq!(reported_rows, rows("rows=[", "]"), "{reason}");
    // The example has 1797 images, a fifth of which form the validation set.
    assert!(
        reported_rows.len() == 4 && reported_rows.iter().all(|row| *row < 1797),
        "{reason}"
    );
    let ranks: Vec<u64> = victims.iter().map(|point| point.rank).collect();
    assert_eq!(ranks[..2], [1, 0], "{victims:#?}");
    let mut processes: Vec<u64> = victims.iter().map(|point| point.process).collect();
    processes.sort_unstable();
    processes.dedup();
    assert_eq!(processes.len(), 5, "{victims:#?}");
}
