//! A cluster grows from no machines and shrinks to none, with the commands that an autoscaler may use.

use muster_tests::{Network, Signal, eventually};
use serde_json::json;

use super::fleet::{Fleet, TIMEOUT};
use super::outputs::{download, show, submit, wait};

#[track_caller]
fn run_as_autoscaler(fleet: &Fleet, line: &str, exit_code: i32) {
    let mut command = fleet.cluster.muster_as("scaler");
    let output = command.args(line.split(' ')).output().unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
}

fn wait_until_safe(fleet: &Fleet, worker: &str) {
    eventually(TIMEOUT, "the worker to be safe to destroy", || {
        (fleet.node(worker)["safe_to_destroy"] == true).then_some(())
    });
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn released_machines_lose_nothing_and_free_their_names() {
    let Some(network) = Network::enter("released_machines_lose_nothing_and_free_their_names")
    else {
        return;
    };
    let mut fleet = Fleet::new(network, &["--secure"]);
    fleet.cluster.log_in("scaler", "autoscaler");
    submit(&fleet, "first", &[]);
    let demand = &fleet.cluster.json(&["ps", "--json"])["demand"];
    assert_eq!(demand["waiting_for"], "capacity");
    assert_eq!(demand["wanted_ranks"], 1);
    fleet.add_worker("w1");
    fleet.add_worker("w2");
    assert_eq!(wait(&fleet), "");
    eventually(TIMEOUT, "copies on both workers", || {
        (show(&fleet)["outputs"][0]["holders"] == json!(["w1", "w2"])).then_some(())
    });

    run_as_autoscaler(&fleet, "drain w1 --if-idle", 0);
    run_as_autoscaler(&fleet, "drain w2 --if-idle --wait", 0);
    for worker in ["w1", "w2"] {
        wait_until_safe(&fleet, worker);
        fleet.destroy(worker);
    }
    fleet.cluster.wait_for_workers(0);
    run_as_autoscaler(&fleet, "nodes --remove w1 w2", 0);
    assert_eq!(
        show(&fleet)["outputs"][0]["holders"],
        json!(["(coordinators)"])
    );
    assert_eq!(download(&fleet), "first");

    fleet.add_worker("w1");
    submit(&fleet, "''; sleep 600 #", &["--fresh"]);
    eventually(TIMEOUT, "a rank on the new machine", || {
        (show(&fleet)["demand"]["workers"] == json!(["w1"])).then_some(())
    });
    run_as_autoscaler(&fleet, "drain w1 --if-idle", 2);
    assert_eq!(fleet.node("w1")["draining"], false);

    // A preempted machine cannot be removed while the job waits for it, but it can be replaced.
    let generation = show(&fleet)["generation"].clone();
    fleet.destroy("w1");
    eventually(TIMEOUT, "the job to need a machine", || {
        (show(&fleet)["demand"]["waiting_for"] == "capacity").then_some(())
    });
    fleet.add_worker("w1");
    eventually(TIMEOUT, "the job to restart", || {
        (show(&fleet)["generation"] != generation).then_some(())
    });
}

#[test]
fn release_needs_the_confirmation_of_the_current_leader() {
    let Some(network) = Network::enter("release_needs_the_confirmation_of_the_current_leader")
    else {
        return;
    };
    let mut fleet = Fleet::new(network, &[]);
    fleet.add_worker("w1");
    submit(&fleet, "first", &[]);
    assert_eq!(wait(&fleet), "");
    let _ = fleet.cluster.run_ok(&["drain", "w1", "--if-idle"]);
    wait_until_safe(&fleet, "w1");

    fleet.cluster.sandbox.kill(fleet.pid("w1"), Signal::STOP);
    fleet.cluster.kill_coordinator();
    fleet.cluster.start_coordinator();
    assert_eq!(fleet.node("w1")["safe_to_destroy"], false);
    fleet.cluster.sandbox.kill(fleet.pid("w1"), Signal::CONT);
    wait_until_safe(&fleet, "w1");

    fleet.cluster.kill_coordinator();
    let pid = fleet.pid("w1");
    fleet.cluster.sandbox.kill(pid, Signal::TERM);
    let worker = fleet.cluster.children.iter_mut().find(|it| it.id() == pid);
    assert_eq!(worker.unwrap().wait().unwrap().code(), Some(1));
}
