//! Failure detection under SIGSTOP: a machine that freezes and resumes, a hung rank, and a paused
//! leader.
//!
//! A job's `history` number increases at each rollback.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::{Duration, Instant, SystemTime};

use muster_tests::{
    Cluster, Failpoints, PausedRank, Signal, baseline_hashes, eventually, list_processes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const STEPS: u64 = 400;
const JOB: &str = "digits";
const TIMEOUT: Duration = Duration::from_secs(90);

/// The coordinator's `detect_ms`. On a busy machine a process may stall for a second or two. A
/// healthy process sends four heartbeats per timeout.
const DETECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The length of the leader's pause. Longer than the time that the leader waits for a response,
/// which is twice `DETECT_TIMEOUT`.
const LEADER_PAUSE: Duration = Duration::from_secs(9);

/// The step after which a failpoint pauses the job, so that the test can freeze a process. A second
/// pause, at `FINAL_PAUSE_STEP`, can keep the job from finishing before the test is done.
const FAULT_STEP: u64 = 30;
const FINAL_PAUSE_STEP: u64 = 350;

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

/// A running job on workers with one device each.
struct Fixture<const N: usize> {
    cluster: Cluster,
    /// The process ids of the worker daemons.
    daemons: [u32; N],
    /// Once this is dropped, ranks stop checking failpoints and run at full speed.
    failpoints: Failpoints,
    /// Rank 0, paused after step [`FAULT_STEP`].
    paused_rank: PausedRank,
}

/// Starts a job on workers with these names.
fn start_job<const N: usize>(names: [&str; N]) -> Fixture<N> {
    start_job_with_min("workers.min=1", names)
}

/// Like [`start_job`], with a `workers.min` setting.
fn start_job_with_min<const N: usize>(min: &str, names: [&str; N]) -> Fixture<N> {
    let detect_ms = DETECT_TIMEOUT.as_millis().to_string();
    let settings = ["--detect-ms", &detect_ms];
    let mut cluster = Cluster::with(BINARY, &settings);
    let failpoints = Failpoints::new();
    cluster.use_failpoints(&failpoints);
    let daemons = names.map(|name| cluster.start_worker_as(name, name, &["--threads", "1"]));
    cluster.wait_for_workers(N);
    let pause = failpoints.pause_at(0, FAULT_STEP);
    let max = format!("workers.max={N}");
    cluster.submit("small.toml", &[&steps_setting(), &max, min]);
    let paused_rank = pause.wait("some steps", TIMEOUT);
    eventually(TIMEOUT, "some steps on all workers", || {
        let job = show_job(&cluster);
        (job["step"] == FAULT_STEP && job["world_size"] == N).then_some(())
    });
    Fixture {
        cluster,
        daemons,
        failpoints,
        paused_rank,
    }
}

fn show_job(cluster: &Cluster) -> Value {
    cluster.json(&["show", JOB, "--json"])
}

fn job_events(cluster: &Cluster, kind: &str) -> Vec<Value> {
    cluster.events_of_kind(JOB, kind)
}

/// Returns the job's worlds. Omits worlds that only move shards away from a straggler, which can
/// happen on a busy machine.
fn worlds(cluster: &Cluster) -> Vec<Value> {
    let mut worlds = job_events(cluster, "generation");
    worlds.retain(|world| {
        let reason = world["reason"].as_str().unwrap();
        !reason.contains("rebalancing shards to the faster ranks")
    });
    worlds
}

/// Waits for the job to finish. Checks its hashes, and that each step was reported once, without a
/// rollback.
fn assert_finishes_cleanly(cluster: &Cluster) {
    let expected = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(cluster.hashes(JOB), expected);
    let steps: Vec<_> = job_events(cluster, "step")
        .iter()
        .filter_map(|event| event["step"].as_u64())
        .collect();
    assert_eq!(steps, (1..=STEPS).collect::<Vec<_>>());
    assert_eq!(show_job(cluster)["history"], 1);
}

/// Returns the pid of the newest rank on a worker.
fn rank_pid(cluster: &Cluster, worker: &str) -> u32 {
    let ranks = job_events(cluster, "rank").into_iter().rev();
    let mut pids = ranks.filter(|event| event["worker"] == worker);
    u32::try_from(pids.next().unwrap()["pid"].as_u64().unwrap()).unwrap()
}

/// Returns the current time in the format of events: seconds since the epoch.
fn now_s() -> f64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap().as_secs_f64()
}

/// Returns the time of the leader's last message from a worker, in seconds since the epoch. The
/// result may be too early by at most the duration of this call.
fn last_heartbeat_s(cluster: &Cluster, worker: &str) -> f64 {
    let now_s = now_s();
    let nodes = cluster.run_ok(&["nodes", "--json"]);
    let mut nodes = nodes
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let node = nodes.find(|node| node["worker"] == worker).unwrap();
    now_s - node["last_seen_ms_ago"].as_f64().unwrap() / 1000.0
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn frozen_machine_is_excluded_and_rejoins_when_resumed() {
    let fixture = start_job(["a", "b", "c"]);
    let cluster = fixture.cluster;
    let failpoints = fixture.failpoints;
    let [_, b, _] = fixture.daemons;
    let frozen_pids = [b, rank_pid(&cluster, "b")];
    let stop_time = Instant::now();
    for pid in frozen_pids {
        cluster.sandbox.kill(pid, Signal::STOP);
    }
    let heartbeat_s = last_heartbeat_s(&cluster, "b");
    let without_b = failpoints.pause_when(|point| {
        (point.generation, point.rank) == (2, 0)
            && point.step > FAULT_STEP
            && point.name == "reduce"
    });
    drop(fixture.paused_rank);
    let mut paused_rank = Some(without_b.wait("a step without worker b", TIMEOUT));
    eventually(TIMEOUT, "steps without worker b", || {
        let job = show_job(&cluster);
        (job["world_size"] == 2 && job["step"].as_u64() > Some(FAULT_STEP)).then_some(())
    });
    println!(
        "{:?} from the stop to a step without worker b",
        stop_time.elapsed()
    );
    for pid in frozen_pids {
        // The daemon may kill its rank as soon as it learns of the new world.
        cluster.sandbox.kill_if_alive(pid, Signal::CONT);
    }
    let is_completed = |job: &Value| job["state"] == "completed";
    failpoints.step_until("worker b to rejoin", TIMEOUT, || {
        // From here on `step_until` pauses the job at each step.
        drop(paused_rank.take());
        let job = show_job(&cluster);
        assert!(!is_completed(&job), "worker b rejoined too late: {job:#}");
        (job["world_size"] == 3).then_some(())
    });
    drop(failpoints);
    assert_finishes_cleanly(&cluster);
    let lost = job_events(&cluster, "lost");
    assert_eq!(lost.len(), 1, "{lost:#?}");
    let reason = "it stopped responding";
    assert_eq!(
        (&lost[0]["worker"], &lost[0]["reason"]),
        (&"b".into(), &reason.into())
    );
    let silent_s = lost[0]["time"].as_f64().unwrap() - heartbeat_s;
    println!("{silent_s:.3} s from the last heartbeat to the loss");
    // Allow for millisecond rounding, and for timestamps from two clocks.
    let min_silence_s = DETECT_TIMEOUT.as_secs_f64() - 0.01;
    assert!(silent_s > min_silence_s, "lost after {silent_s} s");
    eventually(TIMEOUT, "all ranks to exit", || {
        let processes = list_processes(&cluster.sandbox);
        processes
            .iter()
            .all(|(_, line)| !line.ends_with(" rank"))
            .then_some(())
    });
    let log = std::fs::read_to_string(cluster.log_path("b")).unwrap();
    assert!(!log.contains("ERROR") && !log.contains("panicked"), "{log}");
}

#[test]
fn long_paused_leader_declares_no_rank_lost() {
    let fixture = start_job(["a", "b"]);
    let cluster = fixture.cluster;
    let failpoints = fixture.failpoints;
    let coordinator = cluster.coordinator();
    let pause_start_s = now_s();
    cluster.sandbox.kill(coordinator, Signal::STOP);
    // Pause the job so that it cannot finish before the leader resumes.
    let final_pause = failpoints.pause_at(0, FINAL_PAUSE_STEP);
    drop(fixture.paused_rank);
    // This sleep is the leader's pause, not a wait for a condition.
    std::thread::sleep(LEADER_PAUSE);
    cluster.sandbox.kill(coordinator, Signal::CONT);
    let pause_end_s = now_s();
    drop(final_pause);
    drop(failpoints);
    assert_finishes_cleanly(&cluster);
    assert_eq!(job_events(&cluster, "lost").len(), 0, "no rank is lost");
    let worlds = worlds(&cluster);
    assert_eq!(worlds.len(), 1, "{worlds:#?}");
    let steps_during_pause = job_events(&cluster, "step").into_iter().filter(|event| {
        let time = event["time"].as_f64().unwrap();
        time > pause_start_s && time < pause_end_s
    });
    let num = steps_during_pause.count();
    println!("{num} steps while the leader was stopped");
    assert!(num > 20, "only {num} steps ran during the pause");
}

/// A rank hangs while its daemon is healthy, and the job cannot continue with fewer ranks.
#[test]
fn hung_rank_is_killed_and_replaced() {
    let fixture = start_job_with_min("workers.min=2", ["a", "b"]);
    let cluster = fixture.cluster;
    let frozen_pid = rank_pid(&cluster, "b");
    cluster.sandbox.kill(frozen_pid, Signal::STOP);
    drop((fixture.paused_rank, fixture.failpoints));
    let lost = eventually(TIMEOUT, "the loss", || {
        job_events(&cluster, "lost").first().cloned()
    });
    assert_eq!(lost["worker"], "b");
    assert!(
        lost["reason"].as_str().unwrap().contains("signal 9"),
        "{lost}"
    );
    eventually(TIMEOUT, "another rank on b", || {
        (rank_pid(&cluster, "b") != frozen_pid).then_some(())
    });
    assert_finishes_cleanly(&cluster);
}

/// A rank is paused and its peers time out waiting for it. While the leader waits for that rank to
/// report its state, the leader and the rank's daemon are paused too. All three then resume
/// together. The leader must not count its own pause against the rank's response time.
#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn leader_paused_while_waiting_for_a_rank_readmits_it() {
    for machine_first in [true, false] {
        let fixture = start_job(["a", "b", "c"]);
        let cluster = fixture.cluster;
        let [_, b, _] = fixture.daemons;
        let coordinator = cluster.coordinator();
        let rank = rank_pid(&cluster, "b");
        cluster.sandbox.kill(rank, Signal::STOP);
        drop((fixture.paused_rank, fixture.failpoints));
        eventually(TIMEOUT, "the job to wait for the frozen rank", || {
            let job = show_job(&cluster);
            assert_eq!(job["generation"], 1, "{job:#}");
            let reason = job["reason"].as_str().unwrap();
            (reason.contains("waiting for rank") && reason.contains("to report its state"))
                .then_some(())
        });
        for pid in [coordinator, b] {
            cluster.sandbox.kill(pid, Signal::STOP);
        }
        std::thread::sleep(LEADER_PAUSE);
        let mut frozen_pids = [rank, b, coordinator];
        if !machine_first {
            frozen_pids.reverse();
        }
        for pid in frozen_pids {
            cluster.sandbox.kill(pid, Signal::CONT);
        }
        assert_finishes_cleanly(&cluster);
        assert_eq!(job_events(&cluster, "lost").len(), 0, "no rank is lost");
        let worlds = worlds(&cluster);
        let sizes: Vec<_> = worlds.iter().map(|world| &world["world_size"]).collect();
        assert_eq!(sizes, [3, 3], "{worlds:#?}");
    }
}
