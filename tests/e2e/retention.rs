//! Retention of finished jobs: removal by age and by size, restarts, reused names and backups.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use muster_client::{Client, Options};
use muster_tests::{Cluster, Group, eventually};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(120);
const JOB: &str = "digits-mlp";

/// Sets the policy with `count` log entries.
fn set_policy_repeatedly(address: &str, text: &str, count: usize) {
    let addresses = address.split(',').map(str::to_owned).collect();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::new(addresses, Options::default()).unwrap();
        for _ in 0..count {
            client.set_policy(Some(text.to_owned())).await.unwrap();
        }
    });
}

fn set_policy(cluster: &Cluster, text: &str) {
    set_policy_repeatedly(cluster.address(), text, 1);
}

/// Returns the sorted names in a folder.
fn list(folder: &Path) -> Vec<String> {
    let files = fs::read_dir(folder).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    // A snapshot that brings no events leaves an empty staging folder.
    names.retain(|name| !name.starts_with("incoming-"));
    names.sort();
    names
}

#[track_caller]
fn wait_for_files(folder: &Path, expected: &[&str]) {
    let description = format!("{expected:?} in {}", folder.display());
    eventually(TIMEOUT, &description, || {
        (list(folder) == expected).then_some(())
    });
}

fn exists(cluster: &Cluster, job: &str) -> bool {
    cluster.run(&["show", job]).status.success()
}

/// Runs a shell script as a job, until it ends.
fn run_script(cluster: &Cluster, name: &str, script: &str) {
    let folder = cluster.sandbox.path().join(name);
    fs::create_dir_all(&folder).unwrap();
    let job = format!("name = '{name}'\nprogram.command = ['sh', 'run.sh']\nworkers.max = 1");
    fs::write(folder.join("job.toml"), job).unwrap();
    fs::write(folder.join("run.sh"), script).unwrap();
    cluster.submit(&format!("{name}/job.toml"), &[]);
    let _ = cluster.run_ok(&["wait", name]);
}

fn train(cluster: &Cluster, steps: u64) {
    let steps = format!("train.steps={steps}");
    cluster.submit("mlp.toml", &[&steps, "workers.max=1"]);
    let _ = cluster.run_ok(&["wait", JOB]);
}

#[test]
fn expired_job_is_removed_and_its_name_starts_clean_without_losing_its_checkpoints() {
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    cluster.start_worker("a", 1);
    train(&cluster, 30);
    cluster.submit("mlp.toml", &["name=open", "workers.min=2"]);
    let events = cluster.data().join("events");
    let checkpoints = cluster.data().join("checkpoints");
    let old_folder = checkpoints.join(&list(&checkpoints)[0]);
    let old_checkpoints = list(&old_folder);
    let rank_log = cluster.first_process_log("a");
    set_policy(&cluster, "retention.max_age = '1s'");
    wait_for_files(&events, &["open.jsonl"]);
    wait_for_files(rank_log.ancestors().nth(2).unwrap(), &[]);
    assert!(!exists(&cluster, JOB) && exists(&cluster, "open"));
    let log = fs::read_to_string(cluster.log_path("coordinator")).unwrap();
    let line = "job digits-mlp: removed, because it ended more than 1s ago";
    assert!(log.contains(line), "{log}");

    set_policy(&cluster, "");
    train(&cluster, 50);
    let new_events = cluster.events(JOB);
    assert_eq!(cluster.events_of_kind(JOB, "submitted").len(), 1);
    assert_eq!(cluster.events_of_kind(JOB, "step").len(), 50);
    assert_eq!(list(&checkpoints).len(), 2);
    assert_eq!(list(&old_folder), old_checkpoints);

    // A crash may leave a removed job's file behind.
    cluster.kill_coordinator();
    fs::write(events.join("digits-mlp.jsonl"), "").unwrap();
    cluster.start_coordinator();
    wait_for_files(&events, &["digits-mlp+1.jsonl", "open.jsonl"]);
    assert_eq!(cluster.events(JOB), new_events);
}

#[test]
fn every_member_deletes_the_oldest_jobs_above_the_size_limit() {
    let mut group = Group::new(BINARY, 3);
    group.cluster.start_worker("a", 1);
    // Each log has about 100 kB, and each record and event file a few.
    let print = "for i in 0 1 2 3 4 5 6 7 8 9; do printf '%010000d\\n' $i; done";
    run_script(&group.cluster, "old", print);
    run_script(&group.cluster, "new", print);
    let absent = group.leader() % 3 + 1;
    group.wait_until_applied(&[absent]);
    group.kill(absent);
    assert!(exists(&group.cluster, "old"));
    set_policy(
        &group.cluster,
        "[retention]\nmax_size = '150kB'\nmax_size_grace = '1s'",
    );
    eventually(TIMEOUT, "the older job to be removed", || {
        (!exists(&group.cluster, "old")).then_some(())
    });
    group.start(absent);
    for id in group.ids() {
        wait_for_files(&group.data(id).join("events"), &["new.jsonl"]);
        wait_for_files(&group.data(id).join("logs"), &["new.jsonl"]);
    }

    set_policy(&group.cluster, "");
    run_script(&group.cluster, "old", "echo second life");
    let backup = group.cluster.sandbox.path().join("backup");
    let backup = backup.to_str().unwrap();
    let _ = group.cluster.run_ok(&["coordinator", "backup", backup]);
    let leader = group.leader();
    for id in group.ids() {
        wait_for_files(&group.data(id).join("logs"), &["new.jsonl", "old+1.jsonl"]);
    }
    group.kill(leader);
    let log = group.cluster.run_ok(&["logs", "old"]);
    assert!(
        log.contains("second life") && !log.contains("00000"),
        "{log}"
    );

    fs::remove_dir_all(group.data(leader)).unwrap();
    group.restore(leader, backup);
    let restored = list(&group.data(leader).join("events"));
    assert_eq!(restored, ["new.jsonl", "old+1.jsonl"]);
}

#[test]
#[ignore = "writes more log entries than a snapshot keeps"]
fn member_that_installs_a_snapshot_replaces_the_files_of_a_reused_name() {
    let mut group = Group::new(BINARY, 3);
    group.cluster.start_worker("a", 1);
    run_script(&group.cluster, "job", "echo first life");
    let absent = group.leader() % 3 + 1;
    group.wait_until_applied(&[absent]);
    group.kill(absent);
    // A snapshot keeps 5,000 entries. Concurrent requests would share entries.
    set_policy_repeatedly(group.cluster.address(), "", 5_100);
    set_policy(&group.cluster, "retention.max_age = '1s'");
    wait_for_files(&group.data(group.leader()).join("events"), &[]);
    set_policy(&group.cluster, "");
    run_script(&group.cluster, "job", "echo second life");

    group.start(absent);
    group.wait_until_applied(&group.ids());
    wait_for_files(&group.data(absent).join("events"), &["job+1.jsonl"]);
    wait_for_files(&group.data(absent).join("logs"), &[]);
    let log = group.cluster.log_path(&format!("coordinator-{absent}"));
    let log = fs::read_to_string(log).unwrap();
    assert!(log.contains("receiving a snapshot"), "{log}");
    let events = |id| fs::read(group.data(id).join("events/job+1.jsonl")).unwrap();
    eventually(TIMEOUT, "identical event files", || {
        (events(absent) == events(group.leader())).then_some(())
    });
}
