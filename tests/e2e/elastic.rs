//! `muster scale` and `muster drain` on a running job. Ranks join and leave at step boundaries,
//! without a rollback (which would increase the job's `history` number).

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Cluster, eventually};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const JOB: &str = "digits-mlp";

fn show_job(cluster: &Cluster) -> Value {
    cluster.json(&["show", JOB, "--json"])
}

fn worker_names(job: &Value) -> Vec<String> {
    let ranks = job["ranks"].as_array().unwrap().iter();
    ranks
        .map(|rank| rank["worker"].as_str().unwrap().to_owned())
        .collect()
}

/// Returns a cluster with two workers and a job that has run some steps and outlasts any test.
fn cluster_with_running_job() -> Cluster {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    cluster.start_worker("a", 1);
    cluster.start_worker("b", 1);
    let settings = ["workers.min=1", "workers.max=2", "train.epochs=100000"];
    cluster.submit("mlp.toml", &settings);
    eventually(TIMEOUT, "steps of two ranks", || {
        let job = show_job(&cluster);
        (job["step"].as_u64() > Some(5) && job["world_size"] == 2).then_some(())
    });
    cluster
}

#[test]
fn running_job_scales_down_and_up() {
    let cluster = cluster_with_running_job();
    let reply = cluster.json(&["scale", JOB, "1", "--json"]);
    assert_eq!(reply["workers"]["max"], 1);
    let message = reply["message"].as_str().unwrap();
    assert!(message.contains("will continue with 1"), "{message}");
    eventually(TIMEOUT, "one rank", || {
        (show_job(&cluster)["world_size"] == 1).then_some(())
    });
    let ps = cluster.run_ok(&["ps"]);
    assert!(ps.contains("1 of 1"), "{ps}");
    let text = cluster.run_ok(&["scale", JOB, "2"]);
    assert!(text.contains("will add 1 more"), "{text}");
    let job = eventually(TIMEOUT, "two ranks", || {
        let job = show_job(&cluster);
        (job["world_size"] == 2).then_some(job)
    });
    assert_eq!(job["history"], 1, "no rollback: {job:#}");

    let rejection = cluster.run(&["scale", JOB, "9"]);
    let stderr = String::from_utf8(rejection.stderr).unwrap();
    assert_eq!(rejection.status.code(), Some(2));
    assert!(stderr.contains("expected 1 (workers.min) to 8"), "{stderr}");
    let unknown = cluster.run(&["scale", "unknown", "2"]);
    assert_eq!(unknown.status.code(), Some(2));
}

#[test]
fn drained_worker_is_freed_and_can_be_undrained() {
    let cluster = cluster_with_running_job();
    let text = cluster.run_ok(&["drain", "b", "--wait"]);
    assert!(
        text.contains("will continue without its 1 rank there")
            && text.ends_with("worker b is drained\n"),
        "{text}"
    );
    let job = show_job(&cluster);
    assert_eq!(worker_names(&job), ["a"]);
    assert_eq!(job["history"], 1, "no rollback: {job:#}");
    let nodes = cluster.run_ok(&["nodes"]);
    assert!(nodes.contains("connected, drained"), "{nodes}");
    // No other worker can take over the last rank, so it stays.
    let text = cluster.run_ok(&["drain", "a"]);
    assert!(text.contains("until other workers have capacity"), "{text}");
    let reply = cluster.json(&["drain", "b", "--undo", "--json"]);
    assert_eq!(reply["draining"], false);
    eventually(TIMEOUT, "the rank to move to b", || {
        (worker_names(&show_job(&cluster)) == ["b"]).then_some(())
    });
    let unknown = cluster.run(&["drain", "unknown"]);
    let stderr = String::from_utf8(unknown.stderr).unwrap();
    assert_eq!(unknown.status.code(), Some(2));
    assert!(stderr.contains("no worker named unknown"), "{stderr}");
}

#[test]
fn blocked_drain_reports_what_it_waits_for() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    cluster.start_worker("a", 1);
    let settings = ["workers.min=1", "workers.max=1", "train.epochs=100000"];
    cluster.submit("mlp.toml", &settings);
    eventually(TIMEOUT, "steps", || {
        (show_job(&cluster)["step"].as_u64() > Some(5)).then_some(())
    });
    let mut command = cluster.sandbox.muster();
    command.args(["drain", "a", "--wait", "--coordinator", &cluster.address]);
    let child_index = cluster.children.len();
    cluster.spawn("drain", &mut command);
    eventually(TIMEOUT, "the drain's wait reason", || {
        let log = std::fs::read_to_string(cluster.log_path("drain")).unwrap();
        let expected =
            "still waiting: worker a will get no new ranks; job digits-mlp needs at least 1 rank";
        (log.contains(expected) && log.contains("until other workers have capacity")).then_some(())
    });
    cluster.start_worker("b", 1);
    let status = cluster.children[child_index].wait().unwrap();
    assert!(status.success(), "{status:?}");
    assert_eq!(worker_names(&show_job(&cluster)), ["b"]);
}
