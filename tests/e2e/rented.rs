//! Clusters of machines that share no file system: checkpoints, data and code are on private disks
//! that vanish with their machines.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod drains;
mod failing_stores;
mod fleet;
mod moves;
mod outputs;
mod random_moves;
mod release;
mod replacement;
mod temporary;

use std::fs;

use fleet::{Fleet, SUBMITTER, TIMEOUT};
use muster_tests::{Network, Signal, baseline_hashes, eventually};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

/// The settings of `small.toml` that let it be extended without changing its earlier steps.
const EXTENSIBLE: [&str; 2] = ["schedule.kind=constant", "train.steps=120"];

fn assert_undisturbed(fleet: &Fleet, steps: u64) {
    let settings = [EXTENSIBLE[0], &format!("train.steps={steps}")];
    let expected = baseline_hashes(BINARY, "small.toml", &settings);
    assert_eq!(fleet.cluster.hashes("digits"), expected);
}

/// Trains `small.toml` for 120 steps on two workers.
fn train_on_two(fleet: &mut Fleet, settings: &[&str]) {
    fleet.add_worker("w1");
    fleet.add_worker("w2");
    fleet.cluster.wait_for_workers(2);
    let settings = [&EXTENSIBLE, settings, &["workers.min=2"]].concat();
    fleet.submit("small.toml", &settings);
    assert_undisturbed(fleet, 120);
}

fn extend(fleet: &Fleet) {
    fleet.submit("small.toml", &[EXTENSIBLE[0], "train.steps=150"]);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn checkpoints_on_private_disks_are_usable_from_every_machine() {
    let test = "checkpoints_on_private_disks_are_usable_from_every_machine";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &["--secure"]);
    train_on_two(&mut fleet, &["workers.redundancy=shadow"]);
    let log = fleet.cluster.run_ok(&["logs", "digits"]);
    assert!(log.contains("is not shared between w1 and w2"), "{log}");
    assert_eq!(fleet.holders("digits"), [["w1", "w2"]]);
    // Only the files of the retained checkpoints stay.
    let shown = fleet.cluster.json(&["show", "digits", "--json"]);
    let retained = shown["checkpoints"].as_array().unwrap().iter();
    let retained: usize = retained
        .map(|it| it["files"].as_array().unwrap().len())
        .sum();
    // Their record follows the last commit.
    eventually(TIMEOUT, "the retained files and one record", || {
        let files = fleet.stored_files("w1");
        let names = files.iter().map(|path| path.to_string_lossy());
        let num_records = names.filter(|name| name.contains("/record-")).count();
        (num_records == 1 && files.len() == retained + 1).then_some(())
    });

    // The submitter's machine has never seen a checkpoint.
    let predictions = fleet.run_on(SUBMITTER, &["predict", "digits", "digits.csv.gz"]);
    assert!(predictions.lines().count() > 1000);
    let _ = fleet.run_on(SUBMITTER, &["export", "digits", "model.safetensors"]);
    let from_file = ["predict", "model.safetensors", "digits.csv.gz"];
    assert_eq!(fleet.run_on(SUBMITTER, &from_file), predictions);
    let verified = fleet.run_on(SUBMITTER, &["ledger", "digits", "--verify"]);
    assert!(verified.contains("verified up to step 120"), "{verified}");

    // A lost copy is replaced: first by the coordinators, as no other worker is left.
    fleet.destroy("w1");
    fleet.wait_for_holders("digits", ["(coordinators)", "w2"]);
    fleet.add_worker("w3");
    fleet.destroy("w2");
    fleet.wait_for_holders("digits", ["(coordinators)", "w3"]);
    extend(&fleet);
    assert_undisturbed(&fleet, 150);
    let worlds = fleet.cluster.events_of_kind("digits", "generation");
    assert_eq!(worlds.last().unwrap()["from_step"], 120);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn corrupt_copy_is_skipped_and_a_lost_file_falls_back_to_an_earlier_checkpoint() {
    let test = "corrupt_copy_is_skipped_and_a_lost_file_falls_back_to_an_earlier_checkpoint";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    train_on_two(&mut fleet, &[]);
    let corrupt = |worker: &str, prefix: &str| {
        let is_match = |file: &std::path::PathBuf| file.to_string_lossy().contains(prefix);
        let file = fleet.stored_files(worker).into_iter().find(is_match);
        fs::write(file.unwrap(), "corrupt").unwrap();
    };
    corrupt("w1", "step-00000120-params");
    corrupt("w2", "step-00000120-params");
    corrupt("w1", "step-00000100-params");
    extend(&fleet);
    assert_undisturbed(&fleet, 150);
    let damaged = fleet.cluster.events_of_kind("digits", "damaged");
    assert_eq!(damaged.len(), 1, "{damaged:?}");
    let worlds = fleet.cluster.events_of_kind("digits", "generation");
    assert_eq!(worlds.last().unwrap()["from_step"], 100);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn workers_that_shut_down_together_hand_their_checkpoints_to_the_coordinators() {
    let test = "workers_that_shut_down_together_hand_their_checkpoints_to_the_coordinators";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    train_on_two(&mut fleet, &[]);
    // The new leader learns of the copies from the workers.
    fleet.cluster.kill_coordinator();
    fleet
        .cluster
        .start_coordinator_with(&["--checkpoints", &fleet.checkpoints()]);
    fleet.cluster.wait_for_workers(2);
    for worker in ["w1", "w2"] {
        fleet.cluster.sandbox.kill(fleet.pid(worker), Signal::TERM);
    }
    for worker in ["w1", "w2"] {
        let pid = fleet.pid(worker);
        let child = fleet.cluster.children.iter_mut().find(|it| it.id() == pid);
        let child = child.unwrap();
        let status = eventually(TIMEOUT, "the worker to exit", || child.try_wait().unwrap());
        assert!(status.success());
        fleet.destroy(worker);
    }
    fleet.add_worker("w3");
    extend(&fleet);
    assert_undisturbed(&fleet, 150);
    let worlds = fleet.cluster.events_of_kind("digits", "generation");
    assert_eq!(worlds.last().unwrap()["from_step"], 120);
}

#[test]
fn shared_checkpoint_folder_gets_no_copies() {
    let Some(network) = Network::enter("shared_checkpoint_folder_gets_no_copies") else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    let folder = fleet.cluster.sandbox.path().join("shared");
    train_on_two(
        &mut fleet,
        &[&format!("checkpoint.folder={}", folder.display())],
    );
    assert_eq!(fleet.holders("digits"), [[""; 0]]);
    assert_eq!(fleet.stored_files("w1").len(), 0);
    assert!(
        !fleet
            .cluster
            .run_ok(&["logs", "digits"])
            .contains("two machines")
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn only_machine_keeps_its_folder_and_the_coordinators_keep_a_copy() {
    let test = "only_machine_keeps_its_folder_and_the_coordinators_keep_a_copy";
    let Some(network) = Network::enter(test) else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker("w1");
    fleet.submit(
        "small.toml",
        &[EXTENSIBLE[0], EXTENSIBLE[1], "workers.max=1"],
    );
    assert_undisturbed(&fleet, 120);
    assert_eq!(fleet.holders("digits"), [["(coordinators)", "w1"]]);
    let folders = fs::read_dir(fleet.disk_of("w1").join("checkpoints")).unwrap();
    let name = folders.flatten().next().unwrap().file_name();
    let folder = format!("checkpoints/{}", name.display());
    fleet.run_on("w1", &["export", &folder, "model.safetensors"]);

    fleet.destroy("w1");
    // A job that is placed on the destroyed machine would wait for it to return.
    fleet.cluster.wait_for_workers(0);
    fleet.add_worker_with("w2", &["--trust-checkpoint-folders"]);
    extend(&fleet);
    assert_undisturbed(&fleet, 150);
    assert!(fleet.holders("digits").contains(&Vec::new()));
}

#[test]
fn new_worker_fetches_the_data_from_a_peer() {
    let Some(network) = Network::enter("new_worker_fetches_the_data_from_a_peer") else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker("w1");
    fleet.submit("small.toml", &[EXTENSIBLE[0], "train.steps=1000000"]);
    let wait_for_ranks = |fleet: &Fleet, num_ranks: u64| {
        eventually(TIMEOUT, "the ranks to train", || {
            let shown = fleet.cluster.json(&["show", "digits", "--json"]);
            (shown["world_size"] == num_ranks && shown["step"].as_u64() > Some(0)).then_some(())
        });
    };
    wait_for_ranks(&fleet, 1);
    for folder in fs::read_dir(fleet.cluster.data().join("files")).unwrap() {
        let folder = folder.unwrap();
        if folder.file_name().to_string_lossy().starts_with("inputs-") {
            fs::remove_dir_all(folder.path()).unwrap();
        }
    }
    fleet.add_worker("w2");
    wait_for_ranks(&fleet, 2);
}
