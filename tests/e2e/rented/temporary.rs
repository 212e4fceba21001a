//! Temporary machines vanish together, and scripts continue on other machines.

use std::fs;
use std::process::Stdio;

use muster_tests::{Failpoints, Network, SHORT_DETECT, Signal, eventually};
use serde_json::json;

use super::fleet::{Fleet, SUBMITTER, TIMEOUT};
use super::outputs::{download, show, submit, wait};
use super::{EXTENSIBLE, assert_undisturbed};

/// Appends a letter to `model` at each start, and runs until it has started `NUM_STARTS` times.
const COUNTER: &str =
    "x >> model; cat model; echo; [ $(wc -c < model) -ge NUM_STARTS ] || sleep 600 #";

fn add_temporary(fleet: &mut Fleet, name: &str) {
    fleet.add_worker_with(name, &["--temporary"]);
}

#[track_caller]
fn wait_for_output(fleet: &Fleet, line: &str) {
    eventually(TIMEOUT, line, || {
        let log = fleet.cluster.run_ok(&["logs", "p"]);
        log.lines().any(|it| it.ends_with(line)).then_some(())
    });
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn results_and_training_survive_the_loss_of_all_machines() {
    let Some(network) = Network::enter("results_and_training_survive_the_loss_of_all_machines")
    else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    let failpoints = Failpoints::bind(Network::HOST);
    fleet.cluster.use_failpoints(&failpoints);
    add_temporary(&mut fleet, "w1");
    add_temporary(&mut fleet, "w2");
    fleet.cluster.wait_for_workers(2);
    submit(&fleet, "older", &[]);
    assert_eq!(wait(&fleet), "");
    assert_eq!(
        show(&fleet)["outputs"][0]["holders"],
        json!(["(coordinators)", "w1"])
    );

    let settings = [EXTENSIBLE, ["workers.max=2", "checkpoint.every=20"]].concat();
    let failpoint = failpoints.pause_at(0, 30);
    fleet.submit("small.toml", &settings);
    let _paused = failpoint.wait("step 30", TIMEOUT);
    eventually(TIMEOUT, "a checkpoint", || fleet.holders("digits").pop());
    for worker in ["w1", "w2"] {
        fleet.destroy(worker);
    }
    failpoints.close();
    assert_eq!(
        fleet.cluster.json(&["show", "digits", "--json"])["state"],
        "running"
    );
    // A pool gives its next machines the same names.
    for worker in ["w1", "w2"] {
        add_temporary(&mut fleet, worker);
    }
    assert_undisturbed(&fleet, 120);
    let worlds = fleet.cluster.events_of_kind("digits", "generation");
    assert!(worlds.iter().any(|it| it["from_step"] != 0), "{worlds:?}");
    assert_eq!(download(&fleet), "older");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn lost_outputs_are_shown_and_fire_a_hook() {
    let Some(network) = Network::enter("lost_outputs_are_shown_and_fire_a_hook") else {
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let received = folder.path().join("received");
    let hook = format!("--hook=file-lost=cat >> {}", received.display());
    let mut fleet = Fleet::new(network, &[&hook]);
    fleet.add_worker("w1");
    fleet.add_worker("w2");
    fleet.cluster.wait_for_workers(2);
    submit(&fleet, "first", &[]);
    assert_eq!(wait(&fleet), "");
    for worker in ["w1", "w2"] {
        fleet.cluster.sandbox.kill(fleet.pid(worker), Signal::STOP);
    }
    fleet.destroy("w1");
    fleet.destroy("w2");
    fleet.cluster.wait_for_workers(0);
    let _ = fleet.cluster.run_ok(&["nodes", "--remove", "w1", "w2"]);
    eventually(TIMEOUT, "the loss to be reported", || {
        let message = fs::read_to_string(&received).ok()?;
        let shown = fleet.cluster.run_ok(&["show", "p"]);
        (message.contains("job p has lost the outputs of w1") && shown.contains("were lost"))
            .then_some(())
    });
}

#[test]
fn script_continues_with_its_files_after_a_hold_and_a_preemption() {
    let Some(network) =
        Network::enter("script_continues_with_its_files_after_a_hold_and_a_preemption")
    else {
        return;
    };
    continue_on_three_workers(Fleet::new(network, &[]));
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn newest_outputs_of_a_shared_working_directory_are_downloaded() {
    let Some(network) =
        Network::enter("newest_outputs_of_a_shared_working_directory_are_downloaded")
    else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    let shared = fleet.cluster.sandbox.path().display().to_string();
    let environment = &mut fleet.cluster.environment;
    environment.push(("MUSTER_WORK".to_owned(), shared));
    continue_on_three_workers(fleet);
}

fn continue_on_three_workers(mut fleet: Fleet) {
    add_temporary(&mut fleet, "w1");
    submit(&fleet, &COUNTER.replace("NUM_STARTS", "3"), &[]);
    wait_for_output(&fleet, " x");
    let _ = fleet.cluster.run_ok(&["hold", "p"]);
    eventually(TIMEOUT, "the outputs of the held job", || {
        show(&fleet)["outputs"][0]["file"].is_string().then_some(())
    });
    fleet.destroy("w1");
    fleet.cluster.wait_for_workers(0);
    assert_eq!(download(&fleet), "x");

    add_temporary(&mut fleet, "w2");
    let _ = fleet.cluster.run_ok(&["release", "p"]);
    wait_for_output(&fleet, " xx");
    // The notice of a spot instance arrives while no other machine exists.
    fleet.cluster.sandbox.kill(fleet.pid("w2"), Signal::TERM);
    eventually(TIMEOUT, "the outputs of the preempted worker", || {
        (show(&fleet)["outputs"][1]["worker"] == "w2").then_some(())
    });
    fleet.destroy("w2");
    add_temporary(&mut fleet, "w3");
    let _ = fleet.cluster.run_ok(&["wait", "p"]);
    assert_eq!(download(&fleet), "xxx");
    assert!(!fleet.disk_of(SUBMITTER).join("saved/by-worker").exists());
}

#[test]
fn worker_with_unstored_outputs_of_an_unknown_job_is_not_safe() {
    let Some(network) =
        Network::enter("worker_with_unstored_outputs_of_an_unknown_job_is_not_safe")
    else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker_with("w1", &["--max-stored-outputs=0"]);
    fleet.cluster.wait_for_workers(1);
    let _ = fleet.cluster.run_ok(&["coordinator", "backup", "backup"]);
    submit(&fleet, "first", &[]);
    let _ = fleet.cluster.run_ok(&["wait", "p"]);
    fleet.cluster.kill_coordinator();
    let data = fleet.cluster.data().display().to_string();
    fs::remove_dir_all(&data).unwrap();
    let mut restore = fleet.cluster.sandbox.muster();
    restore.args(["coordinator", "restore", "backup", "--data", &data]);
    let output = restore.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    fleet.cluster.start_coordinator_with(&[SHORT_DETECT]);
    fleet.cluster.wait_for_workers(1);
    // The command begins while the worker cannot be asked.
    fleet.cluster.sandbox.kill(fleet.pid("w1"), Signal::STOP);
    fleet.cluster.wait_for_workers(0);
    let mut drain = fleet.command_on(SUBMITTER, &["drain", "w1", "--wait"]);
    let drain = drain.stdout(Stdio::piped()).stderr(Stdio::piped());
    let drain = drain.spawn().unwrap();
    eventually(TIMEOUT, "the drain", || {
        (fleet.node("w1")["draining"] == true).then_some(())
    });
    fleet.cluster.sandbox.kill(fleet.pid("w1"), Signal::CONT);
    let output = drain.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("working directory p-"),
        "{output:?}"
    );
}
