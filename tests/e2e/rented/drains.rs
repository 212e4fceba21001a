//! A drain moves the only copies off its workers, or names them. So does the removal of a worker.

use std::fs;

use muster_tests::{Network, eventually};
use serde_json::{Value, json};

use super::fleet::{Fleet, SUBMITTER, TIMEOUT};
use super::outputs::{download, show, submit, wait};
use super::{assert_undisturbed, extend, train_on_two};

fn drain(fleet: &Fleet, worker: &str) {
    let _ = fleet.cluster.run_ok(&["drain", worker, "--wait"]);
}

/// Runs a drain that must fail, and returns the one entry that it lists.
fn only_copy(fleet: &Fleet, worker: &str) -> Value {
    let output = fleet.cluster.run(&["drain", worker, "--wait", "--json"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let reply: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(reply["only_copies"].as_array().unwrap().len(), 1, "{reply}");
    let node = fleet.node(worker);
    assert_eq!(node["only_copies"], reply["only_copies"]);
    assert_eq!(node["safe_to_destroy"], false);
    reply["only_copies"][0].clone()
}

fn destroy_all(fleet: &mut Fleet, workers: &[&str]) {
    for worker in workers {
        fleet.destroy(worker);
    }
    fleet.cluster.wait_for_workers(0);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn drained_workers_can_be_destroyed_together() {
    let Some(network) = Network::enter("drained_workers_can_be_destroyed_together") else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    train_on_two(&mut fleet, &[]);
    submit(&fleet, "first", &[]);
    assert_eq!(wait(&fleet), "");
    let outputs = &show(&fleet)["outputs"][0];
    assert_eq!(outputs["holders"], json!(["w1", "w2"]));
    let files = outputs["largest_files"].as_object().unwrap();
    assert!(
        !files.is_empty() && outputs["num_files"] == files.len(),
        "{outputs}"
    );
    drain(&fleet, "w1");
    drain(&fleet, "w2");
    destroy_all(&mut fleet, &["w1", "w2"]);
    assert_eq!(download(&fleet), "first");
    fleet.add_worker("w3");
    extend(&fleet);
    assert_undisturbed(&fleet, 150);
    let worlds = fleet.cluster.events_of_kind("digits", "generation");
    assert_eq!(worlds.last().unwrap()["from_step"], 120);
}

#[test]
fn drain_stores_the_outputs_of_a_job_that_continues_elsewhere() {
    let test = "drain_stores_the_outputs_of_a_job_that_continues_elsewhere";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    let work = fleet.on_disk("").display().to_string();
    fleet
        .cluster
        .environment
        .push(("MUSTER_WORK".to_owned(), work));
    fleet.add_worker("w1");
    // Only the first machine has the marker, so only its directory gets the file.
    fs::write(fleet.disk_of("w1").join("marker"), "first").unwrap();
    let marker = fleet.on_disk("marker");
    let script = format!(
        "''; cp {} model; echo copied; sleep 600 #",
        marker.display()
    );
    submit(&fleet, &script, &[]);
    eventually(TIMEOUT, "the file", || {
        fleet
            .cluster
            .run_ok(&["logs", "p"])
            .contains("copied")
            .then_some(())
    });
    fleet.add_worker("w2");
    drain(&fleet, "w1");
    fleet.destroy("w1");
    fleet.cluster.wait_for_workers(1);
    let _ = fleet.cluster.run_ok(&["cancel", "p"]);
    assert_eq!(fleet.cluster.run(&["wait", "p"]).status.code(), Some(1));
    assert_eq!(download(&fleet), "first");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn drain_and_removal_name_the_outputs_that_are_not_stored() {
    let test = "drain_and_removal_name_the_outputs_that_are_not_stored";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker_with("w1", &["--max-stored-outputs=1KB"]);
    submit(&fleet, "%2000d 1", &[]);
    assert!(wait(&fleet).contains("leaves out model"));
    let finished = fleet.cluster.events_of_kind("p", "finished").remove(0);
    assert!(
        finished["outputs_problem"]
            .to_string()
            .contains("leaves out model")
    );
    let copy = only_copy(&fleet, "w1");
    assert_eq!(copy["job"], "p");
    assert!(
        copy["problem"].to_string().contains("leaves out model"),
        "{copy}"
    );
    fleet.run_on(SUBMITTER, &["rm", "p", "--yes"]);
    drain(&fleet, "w1");

    fleet.add_worker_with("w2", &["--max-stored-outputs=0"]);
    submit(&fleet, "second", &[]);
    assert_eq!(wait(&fleet), "");
    assert_eq!(show(&fleet)["outputs"], json!([]));
    let files = "the outputs in its working directory (model)";
    assert_eq!(only_copy(&fleet, "w2")["files"], files);
    destroy_all(&mut fleet, &["w1", "w2"]);
    let output = fleet.cluster.run(&["nodes", "--remove", "w1", "w2"]);
    assert!(output.status.success(), "{output:?}");
    let warnings = String::from_utf8(output.stderr).unwrap();
    assert!(
        warnings.contains(&format!("job p, on w2: {files}")),
        "{warnings}"
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn removal_names_the_checkpoints_that_no_other_machine_has() {
    let test = "removal_names_the_checkpoints_that_no_other_machine_has";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    train_on_two(&mut fleet, &[]);
    destroy_all(&mut fleet, &["w1", "w2"]);
    let output = fleet.cluster.run(&["nodes", "--remove", "w1", "w2"]);
    assert!(output.status.success(), "{output:?}");
    let warnings = String::from_utf8(output.stderr).unwrap();
    let expected = "job digits, on w1 and w2: the checkpoint of step 120 (step-00000120-";
    assert!(warnings.contains(expected), "{warnings}");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn drain_of_a_silent_worker_fails_because_its_files_are_unknown() {
    let test = "drain_of_a_silent_worker_fails_because_its_files_are_unknown";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker("w1");
    fleet.cluster.wait_for_workers(1);
    destroy_all(&mut fleet, &["w1"]);
    let output = fleet.cluster.run(&["drain", "w1", "--wait"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(error.contains("has not listed them"), "{error}");
}
