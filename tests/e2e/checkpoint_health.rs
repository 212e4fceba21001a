//! Reports of failing checkpoints in `ps`, `show`, the dashboard's API, the metrics and hooks.
//! `rented/failing_stores.rs` covers the workers' file stores.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use muster_tests::{Cluster, Group, S3, S3Fault, eventually};
use serde_json::Value;

use crate::dashboard::http_get;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(90);

/// The settings of a job that runs until the test ends.
pub(crate) const ENDLESS: [&str; 2] = ["train.steps=100000000", "checkpoint.every_steps=20"];

fn wait_for_job(cluster: &Cluster, description: &str, is_met: impl Fn(&Value) -> bool) -> Value {
    eventually(TIMEOUT, description, || {
        let output = cluster.run(&["show", "digits", "--json"]);
        serde_json::from_slice(&output.stdout).ok().filter(&is_met)
    })
}

pub(crate) fn wait_until_healthy(cluster: &Cluster) {
    let job = wait_for_job(cluster, "a good checkpoint", |job| {
        job["last_checkpoint"].is_object() && job["checkpoint_failure"].is_null()
    });
    assert_eq!(job["state"], "running");
}

/// Waits until the commands report a failure with this cause, and returns its JSON.
pub(crate) fn wait_for_failure(cluster: &Cluster, cause: &str) -> Value {
    let has_cause = |reason: &str| reason.contains(cause);
    // One checkpoint may have been damaged halfway, with another cause or even a commit.
    let job = wait_for_job(cluster, cause, |job| {
        let failure = &job["checkpoint_failure"];
        failure["reason"].as_str().is_some_and(has_cause)
            && failure["step"].as_u64() > failure["first_step"].as_u64()
    });
    let failure = &job["checkpoint_failure"];
    assert!(!failure["since"].is_null(), "{job:#}");
    assert!(
        failure["last_checkpoint_age_s"].as_f64() > Some(0.0),
        "{job:#}"
    );
    let last_good = format!("last good one (step {})", job["last_checkpoint"]["step"]);
    for command in [&["ps"][..], &["ps", "--json"], &["show", "digits"]] {
        let text = cluster.run_ok(command);
        assert!(text.contains(&last_good) && has_cause(&text), "{text}");
    }
    failure.clone()
}

fn point(link: &Path, target: &Path) {
    let next = link.with_extension("next");
    symlink(target, &next).unwrap();
    fs::rename(next, link).unwrap();
}

/// Starts `muster dashboard`, and returns its URL.
pub(crate) fn start_dashboard(cluster: &mut Cluster) -> String {
    let mut command = cluster.sandbox.muster();
    command.args(["dashboard", "--coordinator", &cluster.address]);
    let child = cluster.spawn("dashboard", command.stdout(Stdio::piped()));
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    let line = lines.next().unwrap().unwrap();
    line.split_once("/#").unwrap().0.to_owned()
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn failing_folder_is_reported_everywhere_across_a_failover_until_it_works() {
    let mut group = Group::without_processes(BINARY, 3);
    let path = |name| group.cluster.sandbox.path().join(name);
    let link = path("disk");
    let folder = path("real");
    let messages = path("messages");
    let hook = format!("--hook=checkpoint-failed=cat >> {}", messages.display());
    group.settings.push(hook);
    group.start_all();
    fs::create_dir(&folder).unwrap();
    point(&link, &folder);
    group.cluster.start_worker("a", 1);
    let setting = format!("checkpoint.folder={}", link.display());
    (group.cluster).submit("small.toml", &[ENDLESS[0], ENDLESS[1], &setting]);
    wait_until_healthy(&group.cluster);
    let url = start_dashboard(&mut group.cluster);
    let has_metric = |name: &str, value: &str| {
        let series =
            format!("muster_job_checkpoint_{name}{{job=\"digits\",muster_job=\"digits\"}}");
        http_get(&url, "/metrics").contains(&format!("{series} {value}"))
    };
    assert!(has_metric("failing", "0") && has_metric("timestamp_seconds", ""));

    point(&link, Path::new("/dev/null"));
    let failure = wait_for_failure(&group.cluster, "Not a directory");
    assert!(has_metric("failing", "1"));
    assert!(http_get(&url, "/api/cluster").contains("checkpoints have failed since"));
    let message: Value = eventually(TIMEOUT, "the hook's message", || {
        serde_json::from_str(fs::read_to_string(&messages).ok()?.lines().next()?).ok()
    });
    assert_eq!(message["event"], "checkpoint-failed");
    assert_eq!(message["about"], "digits");
    assert!(message["last_checkpoint_age_s"].is_f64(), "{message}");
    assert!(
        message["text"]
            .as_str()
            .unwrap()
            .contains("Not a directory")
    );

    let leader = group.leader();
    group.kill(leader);
    let _ = group.leader_other_than(leader);
    let after_failover = wait_for_failure(&group.cluster, "Not a directory");
    assert_eq!(after_failover["since"], failure["since"]);
    point(&link, &folder);
    wait_until_healthy(&group.cluster);
    assert!(has_metric("failing", "0"));
}

#[test]
fn failing_bucket_is_reported_across_a_restart_until_it_works() {
    let Some(s3) = S3::enter("failing_bucket_is_reported_across_a_restart_until_it_works") else {
        return;
    };
    let mut cluster = Cluster::new(BINARY);
    cluster.sandbox.environment = s3.variables();
    cluster.start_worker("a", 1);
    let setting = format!("checkpoint.folder={}", s3.url("runs"));
    cluster.submit("small.toml", &[ENDLESS[0], ENDLESS[1], &setting]);
    wait_until_healthy(&cluster);
    s3.inject(S3Fault::Expired, usize::MAX, "PUT");
    let failure = wait_for_failure(&cluster, "have expired");
    cluster.kill_coordinator();
    cluster.start_coordinator();
    let after_restart = wait_for_failure(&cluster, "have expired");
    assert_eq!(after_restart["since"], failure["since"]);
    s3.heal();
    wait_until_healthy(&cluster);
}
