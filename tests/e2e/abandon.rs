//! Tests of `muster job abandon-state`. An operator runs it to declare that the last ranks that
//! hold a job's state will not return.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{Cluster, Signal, eventually};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const JOB: &str = "digits-mlp";

fn show_job(cluster: &Cluster) -> Value {
    cluster.json(&["show", JOB, "--json"])
}

fn rank_pid(job: &Value, worker: &str) -> u32 {
    let mut ranks = job["ranks"].as_array().unwrap().iter();
    let rank = ranks.find(|rank| rank["worker"] == worker).unwrap();
    u32::try_from(rank["pid"].as_u64().unwrap()).unwrap()
}

#[test]
fn job_waits_for_last_state_holder_until_operator_abandons_it() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    cluster.start_worker("a", 1);
    let daemon = cluster.start_worker("b", 1);
    let settings = [
        "workers.min=1",
        "workers.max=2",
        "train.epochs=100000",
        "checkpoint.every_steps=20",
    ];
    cluster.submit("mlp.toml", &settings);
    let job = eventually(TIMEOUT, "a committed checkpoint at world size 2", || {
        let job = show_job(&cluster);
        let is_committed = !job["checkpoints"].as_array().unwrap().is_empty();
        (is_committed && job["world_size"] == 2).then_some(job)
    });
    let rejection = cluster.run(&["job", "abandon-state", JOB]);
    let stderr = String::from_utf8(rejection.stderr).unwrap();
    assert_eq!(rejection.status.code(), Some(2));
    assert!(
        stderr.contains("is not waiting for an unreachable rank"),
        "{stderr}"
    );

    let first = rank_pid(&job, "a");
    let last = rank_pid(&job, "b");
    // Pause the daemon before its rank, so that the daemon cannot forward a report from the rank.
    cluster.sandbox.kill(daemon, Signal::STOP);
    cluster.sandbox.kill(first, Signal::KILL);
    cluster.sandbox.kill(last, Signal::STOP);
    eventually(TIMEOUT, "the job to block on the unreachable rank", || {
        let job = show_job(&cluster);
        let reason = job["reason"].as_str().unwrap();
        let nodes = cluster.run_ok(&["nodes"]);
        let is_waiting =
            reason.contains("waiting for rank") && reason.contains("to report its state");
        (is_waiting && nodes.contains("silent for")).then_some(())
    });
    let reply = cluster.json(&["job", "abandon-state", JOB, "--json"]);
    let message = reply["message"].as_str().unwrap();
    assert!(message.contains("has stopped waiting"), "{message}");
    let job = eventually(TIMEOUT, "training to resume from the checkpoint", || {
        let job = show_job(&cluster);
        let has_advanced = job["step"].as_u64() > reply["committed_step"].as_u64();
        (job["history"] == 2 && job["world_size"] == 1 && has_advanced).then_some(job)
    });
    let worlds = job["worlds"].as_array().unwrap();
    let reason = worlds.iter().find(|world| world["history"] == 2).unwrap()["reason"].clone();
    let reason = reason.as_str().unwrap();
    assert!(
        reason.contains("an operator abandoned the unreachable ranks"),
        "{reason}"
    );

    // The operator was wrong, and the machine returns. Its old rank is terminated and a new one
    // starts. Resume the rank first, because the daemon kills the rank as soon as the daemon
    // resumes.
    cluster.sandbox.kill(last, Signal::CONT);
    cluster.sandbox.kill(daemon, Signal::CONT);
    let job = eventually(TIMEOUT, "two ranks", || {
        let job = show_job(&cluster);
        (job["world_size"] == 2).then_some(job)
    });
    assert_eq!(job["history"], 2);
    assert_ne!(rank_pid(&job, "b"), last);
}
