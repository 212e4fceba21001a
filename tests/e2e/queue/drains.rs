//! Drains that interrupt the queue's ordinary work: of a script's only rank, and of a worker on
//! which every job fails.

use super::*;

pub(super) fn node(cluster: &Cluster, worker: &str) -> Value {
    let lines = run_ok(cluster, "nodes --json");
    let nodes = lines.lines().map(serde_json::from_str::<Value>);
    (nodes
        .map(Result::unwrap)
        .find(|node| node["worker"] == worker))
    .unwrap()
}

#[test]
fn script_with_one_rank_moves_off_a_drained_worker() {
    let mut cluster = cluster_with_slots(1);
    let code = format!("echo started >> starts; {UNTIL_ENDED}");
    queue_script(&cluster, "job", &code, "");
    let wait_for_starts = |cluster: &Cluster, count| {
        eventually(TIMEOUT, "the script to start", || {
            (read(cluster, "starts").lines().count() == count).then_some(())
        });
    };
    wait_for_starts(&cluster, 1);
    cluster.start_worker("b", 1);
    run_ok(&cluster, "drain a --wait");
    wait_for_starts(&cluster, 2);
    assert_eq!(show(&cluster, "job")["ranks"][0]["worker"], "b");
    end_script(&cluster, "job", 0);
    wait_for_end(&cluster, "job", "completed");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn worker_that_fails_an_array_is_drained_until_an_operator_returns_it() {
    let mut cluster = cluster_with_slots(1);
    cluster.environment = vec![("MUSTER_TEST_NO_MOUNT".to_owned(), "1".to_owned())];
    cluster.start_worker("bad", 1);
    cluster.wait_for_workers(2);
    let code = "[ -z \"$MUSTER_TEST_NO_MOUNT\" ] || exit 1; job=all; ".to_owned() + UNTIL_ENDED;
    queue_script(&cluster, "sweep", &code, "--array 0-7");
    let reason = eventually(TIMEOUT, "the worker to be drained", || {
        Some(node(&cluster, "bad")["drain_reason"].as_str()?.to_owned())
    });
    let expected = "3 jobs in a row failed at their start, while the same command ran on a";
    assert_eq!(reason, expected);
    end_script(&cluster, "all", 0);
    wait_for_end(&cluster, "sweep-7", "completed");
    let jobs = run_ok(&cluster, "ps --json");
    assert_eq!(jobs.matches(r#""state":"failed""#).count(), 3);

    cluster.kill_coordinator();
    cluster.start_coordinator();
    assert!(run_ok(&cluster, "nodes").contains(expected));
    run_ok(&cluster, "drain bad --undo");
    let node = node(&cluster, "bad");
    assert!(node["draining"] == false && node["drain_reason"].is_null());
}
