//! Tests of standbys: processes that replicate a job's state before they join its world. A spare
//! standby replaces a failed rank in a single reconfiguration, and a new worker joins at a step
//! boundary. Neither affects the results.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Cluster, Failpoints, Signal, baseline_hashes, eventually};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);
const JOB: &str = "digits";
const STEPS_SETTING: &str = "train.steps=400";

fn show_job(cluster: &Cluster) -> Value {
    cluster.json(&["show", JOB, "--json"])
}

/// Starts these workers, waits until all are connected, and submits the job.
fn start_job(workers: &[&str], max: u32, spares: u32, failpoints: &Failpoints) -> Cluster {
    let mut cluster = Cluster::new(BINARY);
    cluster.use_failpoints(failpoints);
    for worker in workers {
        cluster.start_worker(worker, 1);
    }
    cluster.wait_for_workers(workers.len());
    let max = format!("workers.max={max}");
    let spares = format!("workers.spares={spares}");
    cluster.submit(
        "small.toml",
        &[STEPS_SETTING, "workers.min=1", &max, &spares],
    );
    cluster
}

/// Lets the job finish, and checks that its results match a fault-free run.
fn assert_matches_baseline(cluster: &Cluster, failpoints: Failpoints) {
    // Ranks stop checking failpoints from here on.
    drop(failpoints);
    let expected = baseline_hashes(BINARY, "small.toml", &[STEPS_SETTING]);
    assert_eq!(cluster.hashes(JOB), expected);
    assert_eq!(show_job(cluster)["history"], 1, "no rollback");
}

/// Returns the job's status if a standby is replicating the state and can reach every rank.
fn job_if_standby_ready(cluster: &Cluster) -> Option<Value> {
    let job = show_job(cluster);
    let mut standbys = job["standbys"].as_array().unwrap().iter();
    let is_replicating = |standby: &Value| standby["state"] == "follows" && standby["reason"] == "";
    standbys.any(is_replicating).then_some(job)
}

fn worker_names(job: &Value) -> Vec<&str> {
    let ranks = job["ranks"].as_array().unwrap().iter();
    ranks.map(|rank| rank["worker"].as_str().unwrap()).collect()
}

#[test]
fn spare_replaces_failed_rank_in_one_new_world() {
    let failpoints = Failpoints::new();
    let cluster = start_job(&["a", "b", "c"], 2, 1, &failpoints);
    let job = failpoints.step_until("a standby that replicates the state", TIMEOUT, || {
        let job = job_if_standby_ready(&cluster)?;
        assert!(cluster.run_ok(&["show", JOB]).contains("follows"));
        // The failpoint keeps the job paused while the rank is killed.
        let pid = job["ranks"][0]["pid"].as_u64().unwrap();
        let pid = u32::try_from(pid).unwrap();
        cluster.sandbox.kill(pid, Signal::KILL);
        Some(job)
    });
    assert_eq!(job["generation"], 1, "{job:#}");
    let spare = &job["standbys"][0];
    let ranks = worker_names(&job);
    let spare_worker = spare["worker"].as_str().unwrap();
    assert_eq!(ranks.len(), 2, "{job:#}");
    assert_eq!(spare["reason"], "", "the spare reaches every rank");
    let job = eventually(TIMEOUT, "another world", || {
        let job = show_job(&cluster);
        (job["generation"] != 1).then_some(job)
    });
    let second = job["worlds"][1].clone();
    assert_eq!(second["world_size"], 2, "{job:#}");
    let reason = second["reason"].as_str().unwrap();
    assert!(
        reason.contains("signal 9")
            && reason.contains(&format!("; {spare_worker} joined at step ")),
        "{reason}"
    );
    // The failed rank's worker starts the next spare, which must not create another world.
    failpoints.step_until("the next spare", TIMEOUT, || job_if_standby_ready(&cluster));
    assert_matches_baseline(&cluster, failpoints);
    let job = show_job(&cluster);
    assert_eq!(job["worlds"].as_array().unwrap().len(), 2, "{job:#}");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn worker_joins_mid_epoch_at_a_step_boundary() {
    let failpoints = Failpoints::new();
    let pause = failpoints.pause_at(0, 30);
    let mut cluster = start_job(&["a"], 3, 0, &failpoints);
    let mut paused_rank = Some(pause.wait("some steps", TIMEOUT));
    cluster.start_worker("b", 2);
    let job = failpoints.step_until("three ranks", TIMEOUT, || {
        // From here on `step_until` pauses the job at each step.
        drop(paused_rank.take());
        let job = show_job(&cluster);
        (job["world_size"] == 3).then_some(job)
    });
    let worlds = job["worlds"].as_array().unwrap().clone();
    for world in &worlds[1..] {
        let reason = world["reason"].as_str().unwrap();
        // The two ranks of worker b may join together or in separate worlds.
        let joins = ["b joined at step ", "b (2 ranks) joined at step "];
        assert!(joins.iter().any(|join| reason.contains(join)), "{reason}");
        assert!(world["first_step"].as_u64() > Some(20), "{job:#}");
    }
    assert_matches_baseline(&cluster, failpoints);
}
