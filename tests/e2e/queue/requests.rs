//! Requests for CPUs and memory, from the job's options and the policy to the queue and its views.

use muster_tests::Cluster;
use serde_json::json;

use super::{
    BINARY, UNTIL_ENDED, assert_fails, end_script, queue_script, run_ok, set_policy, show,
    submit_script, wait_for_end, wait_for_ranks, wait_for_reason,
};

#[test]
fn jobs_wait_for_memory_in_order_and_say_why() {
    let mut cluster = Cluster::new(BINARY);
    cluster.start_worker_as(
        "a",
        "a",
        &["--devices", "4", "--cpus", "2", "--memory", "2GiB"],
    );
    set_policy(
        &cluster,
        "[resources]\ndefault_cpus = 0.5\ndefault_memory = '512MiB'\nhide_gpus = true",
    );
    cluster.wait_for_workers(1);
    for (options, expected) in [
        ("--set workers.cpus=0", "expected a number from 0.01"),
        ("--set workers.memory=4", "expected a size from 1MiB"),
        (
            "--set workers.gpus=0 --set workers.device=cuda",
            "conflicts with device",
        ),
    ] {
        assert_fails(
            &submit_script(&cluster, "bad", "true", options),
            2,
            expected,
        );
    }

    // Jobs that fit nowhere hold up nobody.
    queue_script(&cluster, "huge", "true", "--memory 1TiB");
    wait_for_reason(
        &cluster,
        "huge",
        "the largest, a, has 2 CPUs, 2GiB of memory",
    );
    queue_script(&cluster, "elsewhere", "true", "--exclude a");
    wait_for_reason(&cluster, "elsewhere", "the job excludes a");
    queue_script(&cluster, "first", UNTIL_ENDED, "");
    wait_for_ranks(&cluster, "first", 1);
    let text = run_ok(&cluster, "show first");
    assert!(
        text.contains("requests: 0.5 CPUs, 512MiB of memory, 0 GPUs per rank"),
        "{text}"
    );
    let text = run_ok(&cluster, "nodes");
    assert!(
        text.contains("0.5/2") && text.contains("512MiB/2GiB"),
        "{text}"
    );

    queue_script(&cluster, "large", UNTIL_ENDED, "--memory 2GiB");
    wait_for_reason(&cluster, "large", "room for 0 ranks, 1 needed");
    queue_script(&cluster, "small", "true", "");
    wait_for_reason(&cluster, "small", "job large, which is ahead");
    // A job keeps the defaults with which it was submitted.
    set_policy(&cluster, "");
    end_script(&cluster, "first", 0);
    wait_for_ranks(&cluster, "large", 1);
    wait_for_reason(&cluster, "small", "room for 0 ranks");
    assert_eq!(show(&cluster, "small")["resources"]["cpus"], json!(0.5));
    end_script(&cluster, "large", 0);
    wait_for_end(&cluster, "small", "completed");
}
