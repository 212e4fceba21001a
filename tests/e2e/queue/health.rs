//! Health checks, and the reasons that `muster nodes` gives for a worker that takes no work.

use muster_tests::Group;

use super::drains::node;
use super::*;

/// Starts a worker whose check waits for the file `check.exit`, and exits with the code in it.
fn start_worker(cluster: &mut Cluster, interval: &str) {
    let sandbox = cluster.sandbox.path().display();
    let check = format!("cd '{sandbox}'; job=check; echo no mount; {UNTIL_ENDED}");
    let options = [
        "--devices=2",
        "--health-check",
        &check,
        "--health-interval",
        interval,
    ];
    cluster.start_worker_as("a", "a", &options);
    cluster.wait_for_workers(1);
}

#[track_caller]
fn wait_for_health(cluster: &Cluster, health: &str) -> Value {
    eventually(TIMEOUT, health, || {
        Some(node(cluster, "a")).filter(|node| node["health"] == health)
    })
}

#[test]
fn failing_check_keeps_a_machine_out_until_it_passes() {
    let mut group = Group::new(BINARY, 3);
    start_worker(&mut group.cluster, "200ms");
    let cluster = &group.cluster;
    queue_script(cluster, "job", "true", "");
    wait_for_reason(cluster, "job", "the health check is running on a");
    end_script(cluster, "check", 3);
    wait_for_reason(cluster, "job", "the health check has failed on a");
    run_ok(cluster, "drain a --reason repair");

    group.kill(group.leader());
    let cluster = &group.cluster;
    let shown = wait_for_health(cluster, "unhealthy");
    assert_eq!(shown["health_reason"], "exit code 3: no mount");
    assert_eq!(shown["drain_reason"], "repair");
    let text = run_ok(cluster, "nodes");
    for part in [
        ", unhealthy",
        "passes: exit code 3: no mount",
        "a was drained: repair",
    ] {
        assert!(text.contains(part), "{text}");
    }
    run_ok(cluster, "drain a --undo");
    assert!(node(cluster, "a")["drain_reason"].is_null());
    wait_for_reason(cluster, "job", "the health check has failed on a");
    end_script(cluster, "check", 0);
    wait_for_end(cluster, "job", "completed");
}

#[test]
fn failure_holds_new_jobs_back_and_leaves_running_ones_alone() {
    let mut cluster = Cluster::new(BINARY);
    end_script(&cluster, "check", 0);
    start_worker(&mut cluster, "1h");
    for job in ["steady", "crash"] {
        queue_script(&cluster, job, UNTIL_ENDED, "");
        wait_for_ranks(&cluster, job, 1);
    }
    queue_script(&cluster, "next", "true", "");
    fs::remove_file(cluster.sandbox.path().join("check.exit")).unwrap();
    end_script(&cluster, "crash", 1);
    wait_for_reason(&cluster, "next", "the health check is running on a");
    end_script(&cluster, "check", 1);
    let reason = wait_for_end(&cluster, "crash", "failed")["reason"].to_string();
    assert!(reason.contains("health check then failed"), "{reason}");
    wait_for_reason(&cluster, "next", "the health check has failed on a");
    end_script(&cluster, "steady", 0);
    wait_for_end(&cluster, "steady", "completed");
    assert_eq!(cluster.events_of_kind("steady", "generation").len(), 1);
    assert_eq!(show(&cluster, "next")["state"], "queued");
}

#[test]
fn failed_command_runs_elsewhere_only_if_the_health_check_fails_too() {
    for (check_code, state, num_worlds) in [(0, "failed", 1), (1, "completed", 2)] {
        let mut cluster = Cluster::new(BINARY);
        end_script(&cluster, "check", 0);
        start_worker(&mut cluster, "1h");
        let fails_once = format!("[ -e ran ] && exit 0; touch ran; {UNTIL_ENDED}");
        queue_script(&cluster, "job", &fails_once, "--set program.restarts=1");
        wait_for_ranks(&cluster, "job", 1);
        cluster.start_worker("b", 1);
        cluster.wait_for_workers(2);
        fs::remove_file(cluster.sandbox.path().join("check.exit")).unwrap();
        end_script(&cluster, "job", 1);
        wait_for_health(&cluster, "checking");
        end_script(&cluster, "check", check_code);
        wait_for_end(&cluster, "job", state);
        let ranks = cluster.events_of_kind("job", "rank");
        let workers: Vec<&Value> = ranks.iter().map(|event| &event["worker"]).collect();
        assert_eq!(workers, ["a", "b"][..num_worlds]);
    }
}
