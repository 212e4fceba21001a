//! Straggler handling: a slow rank is reported and gets fewer shards, and the results stay bitwise
//! identical.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use muster_tests::{Cluster, Failpoints, PausedRank, baseline_hashes, eventually};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

/// A rank is reported as slow only after it has been slow for a minute.
const TIMEOUT: Duration = Duration::from_secs(150);
const JOB: &str = "digits";

/// Enough steps that the job is still running when the slow rank is reported.
const STEPS_SETTING: &str = "train.steps=600";
const DETECT_MS: &str = "2000";

/// Delay added to each shard of the slow rank. A shard normally takes 1 to 2 ms.
const SHARD_DELAY: Duration = Duration::from_millis(150);

/// Maximum number of attempts. On a busy machine a rank may stall for `detect_ms`, which also moves
/// shards.
const MAX_ATTEMPTS: usize = 3;

fn show_job(cluster: &Cluster) -> Value {
    cluster.json(&["show", JOB, "--json"])
}

/// The event until which a rank is slowed down.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SlowUntil {
    ShardsMove,
    /// The report follows the move.
    Reported,
}

/// Returns the rank that runs on a worker.
fn find_rank<'a>(job: &'a Value, worker: &str) -> Option<&'a Value> {
    let mut ranks = job["ranks"].as_array().unwrap().iter();
    ranks.find(|rank| rank["worker"] == worker)
}

/// Returns the number of shards that a worker's rank computes per step, after the first step of the
/// current world.
fn num_shards(job: &Value, worker: &str) -> u64 {
    find_rank(job, worker).map_or(0, |rank| {
        rank["shards"][1].as_u64().unwrap() - rank["shards"][0].as_u64().unwrap()
    })
}

/// Resumes the job, and delays every shard of process `pid` until `should_stop` is set. The other
/// threads of the process keep running, so its peers do not time out.
fn slow_down(
    failpoints: &Failpoints,
    paused_rank: PausedRank,
    pid: &Arc<AtomicU64>,
    should_stop: &AtomicBool,
) {
    let next = || {
        let pid = Arc::clone(pid);
        failpoints.pause_when(move |point| {
            let is_slow_rank = u64::from(point.pid) == pid.load(Ordering::SeqCst);
            is_slow_rank && point.name.starts_with("compute ")
        })
    };
    let mut pause = next();
    drop(paused_rank);
    while !should_stop.load(Ordering::SeqCst) {
        let paused_rank = pause.wait("a shard of the slow rank", TIMEOUT);
        // This sleep is the injected slowdown, not a wait for a condition.
        std::thread::sleep(SHARD_DELAY);
        pause = next();
        drop(paused_rank);
    }
}

/// Slows a rank down. Returns whether slowness was the only reason that shards moved, and the job's
/// final hashes.
fn run_with_straggler(until: SlowUntil) -> (bool, [String; 3]) {
    let flags = ["--detect-ms", DETECT_MS];
    let mut cluster = Cluster::with(BINARY, &flags);
    let failpoints = Failpoints::new();
    cluster.use_failpoints(&failpoints);
    cluster.start_worker("a", 1);
    cluster.start_worker("b", 1);
    let pause = failpoints.pause_at(0, 40);
    let settings = ["workers.min=2", "workers.max=2", STEPS_SETTING];
    cluster.submit("small.toml", &settings);
    let paused_rank = pause.wait("steps of two ranks", TIMEOUT);
    let job = show_job(&cluster);
    let is_first_world = job["worlds"].as_array().unwrap().len() == 1;
    if is_first_world {
        assert_eq!((num_shards(&job, "a"), num_shards(&job, "b")), (4, 4));
    }
    let pid = Arc::new(AtomicU64::new(0));
    let poll = || {
        let job = show_job(&cluster);
        let pid_b = find_rank(&job, "b").and_then(|rank| rank["pid"].as_u64());
        // If the rank was lost for another reason, a new process has replaced it.
        if let Some(pid_b) = pid_b {
            pid.store(pid_b, Ordering::SeqCst);
        }
        job
    };
    let _ = poll();

    let should_stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| slow_down(&failpoints, paused_rank, &pid, &should_stop));
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let job = eventually(TIMEOUT, "fewer shards for the slow rank", || {
                let job = poll();
                let shards_b = num_shards(&job, "b");
                (shards_b > 0 && shards_b < num_shards(&job, "a")).then_some(job)
            });
            assert_eq!(job["history"], 1, "no rollback: {job:#}");
            if until == SlowUntil::Reported {
                eventually(TIMEOUT, "the rank to be reported as slow", || {
                    let job = poll();
                    (find_rank(&job, "b")?["slow"]["in"] == "computing").then_some(())
                });
            }
        }));
        should_stop.store(true, Ordering::SeqCst);
        if let Err(panic) = result {
            std::panic::resume_unwind(panic);
        }
    });
    let hashes = cluster.hashes(JOB);
    let show_output = cluster.run_ok(&["show", JOB]);
    let is_straggler_move = show_output.contains("rebalancing shards to the faster ranks");
    (is_first_world && is_straggler_move, hashes)
}

fn assert_straggler_handled(until: SlowUntil) {
    let expected = baseline_hashes(BINARY, "small.toml", &[STEPS_SETTING]);
    let is_expected = (0..MAX_ATTEMPTS).any(|_| {
        let (is_expected, hashes) = run_with_straggler(until);
        assert_eq!(hashes, expected);
        is_expected
    });
    assert!(
        is_expected,
        "shards never moved solely because of the straggler"
    );
}

#[test]
fn straggler_gets_fewer_shards_with_identical_results() {
    assert_straggler_handled(SlowUntil::ShardsMove);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn straggler_is_reported_and_gets_fewer_shards_with_identical_results() {
    assert_straggler_handled(SlowUntil::Reported);
}
