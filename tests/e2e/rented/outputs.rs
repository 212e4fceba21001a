//! The outputs of a finished program outlive its workers.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use muster_tests::{Network, S3, S3Fault, Signal, eventually};
use serde_json::{Value, json};

use super::fleet::{Fleet, SUBMITTER, TIMEOUT};

/// Submits the job `p`, which writes `text` to the file `model`.
pub(super) fn submit(fleet: &Fleet, text: &str, options: &[&str]) {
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

/// Waits for the job from outside its project, and returns the warnings.
pub(super) fn wait(fleet: &Fleet) -> String {
    let output = fleet.cluster.run(&["wait", "p"]);
    assert!(output.status.success(), "{output:?}");
    let messages = String::from_utf8(output.stderr).unwrap();
    let (notice, warnings) = messages.split_once('\n').unwrap();
    assert!(notice.starts_with("job p belongs to"), "{messages}");
    warnings.to_owned()
}

pub(super) fn download(fleet: &Fleet) -> String {
    fleet.run_on(SUBMITTER, &["download", "p", "-o", "saved", "--force"]);
    fs::read_to_string(fleet.disk_of(SUBMITTER).join("saved/model")).unwrap()
}

pub(super) fn show(fleet: &Fleet) -> Value {
    fleet.cluster.json(&["show", "p", "--json"])
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn outputs_download_after_their_worker_is_destroyed() {
    let Some(network) = Network::enter("outputs_download_after_their_worker_is_destroyed") else {
        return;
    };
    let mut fleet = Fleet::new(network, &["--secure"]);
    fleet.add_worker("w1");
    submit(&fleet, "first", &[]);
    eventually(TIMEOUT, "the job to complete", || {
        (show(&fleet)["state"] == "completed").then_some(())
    });
    fleet.destroy("w1");
    assert_eq!(wait(&fleet), "");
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

/// Starts a cluster with one worker, and submits a job whose secret gives access to its bucket.
fn submit_with_bucket(network: Network, s3: &S3, options: &[&str]) -> Fleet {
    let mut fleet = Fleet::new(network, &[&["--secure"], options].concat());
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

fn finished_events(fleet: &Fleet) -> Vec<Value> {
    fleet.cluster.events_of_kind("p", "finished")
}

fn wait_for_stalled_upload(s3: &S3) {
    eventually(TIMEOUT, "the upload", || s3.failed_requests().pop());
}

#[test]
fn worker_stores_outputs_before_it_shuts_down() {
    let Some(network) = Network::enter("worker_stores_outputs_before_it_shuts_down") else {
        return;
    };
    let s3 = S3::bind(Network::HOST);
    s3.inject(S3Fault::Stall, 1, "PUT outputs-");
    let mut fleet = submit_with_bucket(network, &s3, &[]);
    wait_for_stalled_upload(&s3);
    fleet.cluster.sandbox.kill(fleet.pid("w1"), Signal::TERM);
    fleet.cluster.wait_for_workers(0);
    s3.heal();
    assert_eq!(wait(&fleet), "");
    fleet.destroy("w1");
    assert_eq!(download(&fleet), "first");
}

#[test]
fn state_hooks_and_dependents_wait_for_the_outputs() {
    let Some(network) = Network::enter("state_hooks_and_dependents_wait_for_the_outputs") else {
        return;
    };
    let s3 = S3::bind(Network::HOST);
    s3.inject(S3Fault::Stall, 1, "PUT outputs-");
    let folder = tempfile::tempdir().unwrap();
    let received = folder.path().join("received");
    let hook = format!("--hook=job-ended=cat >> {}", received.display());
    let fleet = submit_with_bucket(network, &s3, &[&hook]);
    let messages = || fs::read_to_string(&received).unwrap_or_default();
    let submit_other = |options: &[&str]| {
        fleet.run_on(
            SUBMITTER,
            &[&["submit", "project/job.toml"], options].concat(),
        );
    };
    wait_for_stalled_upload(&s3);
    submit_other(&["--set=name=next", "--after=p"]);
    // This job gets the device, and its message would follow any about `p`.
    submit_other(&["--set=name=other"]);
    eventually(TIMEOUT, "the other job's message", || {
        messages().contains("job other completed").then_some(())
    });
    assert_eq!(messages().lines().count(), 1, "{}", messages());
    let reply = fleet.cluster.run_ok(&["cancel", "p"]);
    assert!(
        reply.contains("ends once its outputs are stored"),
        "{reply}"
    );
    let job = show(&fleet);
    assert_eq!(
        [&job["state"], &job["reason"]],
        ["running", "storing outputs"]
    );
    assert!(finished_events(&fleet).is_empty());
    let next = fleet.cluster.json(&["show", "next", "--json"]);
    assert_eq!(next["reason"], "waiting for job p to complete");

    s3.heal();
    let _ = fleet.cluster.run_ok(&["wait", "next"]);
    eventually(TIMEOUT, "the job's message", || {
        messages().contains("job p completed").then_some(())
    });
    assert!(!messages().contains("outputs_problem"), "{}", messages());
    assert_eq!(finished_events(&fleet).len(), 1);
}

#[test]
fn resubmission_waits_for_the_outputs_and_runs_again() {
    let Some(network) = Network::enter("resubmission_waits_for_the_outputs_and_runs_again") else {
        return;
    };
    let s3 = S3::bind(Network::HOST);
    s3.inject(S3Fault::Stall, 1, "PUT outputs-");
    let fleet = submit_with_bucket(network, &s3, &[]);
    wait_for_stalled_upload(&s3);
    let mut command = fleet.command_on(SUBMITTER, &["submit", "project/job.toml", "--fresh"]);
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert!(lines.any(|line| line.contains("waiting for job p to store the outputs")));
    s3.heal();
    assert!(
        child.wait().unwrap().success(),
        "{:?}",
        Vec::from_iter(lines)
    );
    assert_eq!(wait(&fleet), "");
    assert_eq!(finished_events(&fleet).len(), 2);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn outputs_reach_the_bucket_despite_a_new_leader() {
    let Some(network) = Network::enter("outputs_reach_the_bucket_despite_a_new_leader") else {
        return;
    };
    let s3 = S3::bind(Network::HOST);
    s3.inject(S3Fault::Stall, 1, "PUT outputs-");
    let mut fleet = submit_with_bucket(network, &s3, &[]);
    wait_for_stalled_upload(&s3);
    assert_eq!(show(&fleet)["storing_outputs"], true);
    assert!(fleet.cluster.run_ok(&["ps"]).contains("storing outputs"));
    fleet.cluster.kill_coordinator();
    fleet.cluster.start_coordinator_with(&["--secure"]);
    assert_eq!(wait(&fleet), "");
    assert_eq!(finished_events(&fleet).len(), 1);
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
#[ignore = "waits for a timeout"]
fn worker_that_is_lost_during_the_upload_is_reported() {
    let Some(network) = Network::enter("worker_that_is_lost_during_the_upload_is_reported") else {
        return;
    };
    let s3 = S3::bind(Network::HOST);
    s3.inject(S3Fault::Stall, 1, "PUT outputs-");
    let mut fleet = submit_with_bucket(network, &s3, &[]);
    wait_for_stalled_upload(&s3);
    fleet.destroy("w1");
    let warning = wait(&fleet);
    let expected = "not all outputs on w1 are stored: the worker went offline";
    assert!(warning.contains(expected), "{warning}");
    assert_eq!(finished_events(&fleet)[0]["outputs_problem"], expected);
}
