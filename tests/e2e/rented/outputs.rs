//! The outputs of a finished program outlive its workers.

use std::fs;

use muster_tests::{Network, S3, S3Fault, Signal, eventually};
use serde_json::{Value, json};

use super::fleet::{Fleet, SUBMITTER, TIMEOUT};

/// Submits the job `p`, which writes `text` to the file `model`.
fn submit(fleet: &Fleet, text: &str, options: &[&str]) {
    let project = fleet.disk_of(SUBMITTER).join("project");
    fs::create_dir_all(&project).unwrap();
    let job = "name = 'p'\nprogram.command = ['sh', 'run.sh']\nworkers.max = 1";
    fs::write(project.join("job.toml"), job).unwrap();
    fs::write(project.join("run.sh"), format!("printf {text} > model")).unwrap();
    fleet.run_on(
        SUBMITTER,
        &[&["submit", "project/job.toml"], options].concat(),
    );
}

/// Waits for the job, and returns the warnings.
fn wait(fleet: &Fleet) -> String {
    let output = fleet.cluster.run(&["wait", "p"]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn download(fleet: &Fleet) -> String {
    fleet.run_on(SUBMITTER, &["download", "p", "-o", "saved", "--force"]);
    fs::read_to_string(fleet.disk_of(SUBMITTER).join("saved/model")).unwrap()
}

fn show(fleet: &Fleet) -> Value {
    fleet.cluster.json(&["show", "p", "--json"])
}

#[test]
fn outputs_download_after_their_worker_is_destroyed() {
    let Some(network) = Network::enter("outputs_download_after_their_worker_is_destroyed") else {
        return;
    };
    let mut fleet = Fleet::new(network, &["--secure"]);
    fleet.add_worker("w1");
    submit(&fleet, "first", &[]);
    assert_eq!(wait(&fleet), "");
    fleet.destroy("w1");
    assert_eq!(download(&fleet), "first");

    fleet.add_worker("w2");
    eventually(TIMEOUT, "the lost copy to be replaced", || {
        let holders = json!(["(coordinators)", "w2"]);
        (show(&fleet)["outputs"][0]["holders"] == holders).then_some(())
    });
    let first = fleet.stored_files("w2").remove(0);
    submit(&fleet, "second", &["--fresh"]);
    assert_eq!(wait(&fleet), "");
    eventually(TIMEOUT, "the first archive to be retired", || {
        (!first.exists()).then_some(())
    });
    assert_eq!(download(&fleet), "second");
    fleet.run_on(SUBMITTER, &["rm", "p", "--yes"]);
    eventually(TIMEOUT, "the second archive to be deleted", || {
        fleet.stored_files("w2").is_empty().then_some(())
    });
}

#[test]
fn worker_stores_outputs_before_it_shuts_down() {
    let Some(network) = Network::enter("worker_stores_outputs_before_it_shuts_down") else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker("w1");
    submit(&fleet, "first", &[]);
    // Unlike `show` and `wait`, `ps` does not make the leader start to store them.
    eventually(TIMEOUT, "the job to complete", || {
        let jobs = fleet.cluster.run_ok(&["ps"]);
        jobs.contains("completed").then_some(())
    });
    fleet.cluster.sandbox.kill(fleet.pid("w1"), Signal::TERM);
    assert_eq!(wait(&fleet), "");
    fleet.destroy("w1");
    assert_eq!(download(&fleet), "first");
}

/// Starts a cluster with one worker, and submits a job whose secret gives access to its bucket.
fn submit_with_bucket(network: Network, s3: &S3) -> Fleet {
    let mut fleet = Fleet::new(network, &["--secure"]);
    let environment = &mut fleet.cluster.environment;
    environment.extend(s3.variables());
    environment.push(("AWS_ACCESS_KEY_ID".to_owned(), "unknown-key".to_owned()));
    fleet.add_worker("w1");
    fleet.cluster.environment.pop();
    fleet.cluster.sandbox.environment = s3.variables();
    let folder = format!("--set=checkpoint.folder={}", s3.url("runs"));
    submit(&fleet, "first", &[&folder, "--secret=AWS_ACCESS_KEY_ID"]);
    fleet
}

fn wait_for_stalled_upload(s3: &S3) {
    eventually(TIMEOUT, "the upload", || s3.failed_requests().pop());
}

#[test]
fn outputs_reach_the_bucket_despite_a_new_leader() {
    let Some(network) = Network::enter("outputs_reach_the_bucket_despite_a_new_leader") else {
        return;
    };
    let s3 = S3::bind(Network::HOST);
    s3.inject(S3Fault::Stall, 1, "PUT outputs-");
    let mut fleet = submit_with_bucket(network, &s3);
    wait_for_stalled_upload(&s3);
    assert_eq!(show(&fleet)["storing_outputs"], true);
    assert!(fleet.cluster.run_ok(&["ps"]).contains("storing outputs"));
    fleet.cluster.kill_coordinator();
    fleet.cluster.start_coordinator_with(&["--secure"]);
    assert_eq!(wait(&fleet), "");
    assert!(fleet.stored_files("w1").is_empty());
    fleet.destroy("w1");
    assert_eq!(download(&fleet), "first");

    let key = s3.keys().into_iter().find(|key| key.ends_with(".tar"));
    s3.put(&key.unwrap(), b"corrupt");
    let output = fleet.cluster.run(&["download", "p"]);
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(
        error.contains("does not match its recorded hash"),
        "{error}"
    );
}

#[test]
#[ignore = "waits for a timeout; scripts/test-team.sh runs it"]
fn worker_that_is_lost_during_the_upload_is_reported() {
    let Some(network) = Network::enter("worker_that_is_lost_during_the_upload_is_reported") else {
        return;
    };
    let s3 = S3::bind(Network::HOST);
    s3.inject(S3Fault::Stall, 1, "PUT outputs-");
    let mut fleet = submit_with_bucket(network, &s3);
    wait_for_stalled_upload(&s3);
    fleet.destroy("w1");
    let (warning, expected) = (
        wait(&fleet),
        "not all outputs on w1 are stored: the worker went offline",
    );
    assert!(warning.contains(expected), "{warning}");
}
