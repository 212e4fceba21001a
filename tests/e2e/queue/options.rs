//! Worker labels, invalid queue options, and the `[queue]` section in a run on one machine.

use std::fs;

use muster_tests::{Cluster, Sandbox};

use super::{
    BINARY, assert_fails, queue_script, run, run_ok, submit_script, wait_for_end, wait_for_reason,
};

#[test]
fn job_runs_only_on_workers_with_its_labels() {
    let mut cluster = Cluster::new(BINARY);
    cluster.start_worker_as("west", "west", &["--label", "zone=west,disk=ssd"]);
    cluster.wait_for_workers(1);
    let output = submit_script(
        &cluster,
        "picky",
        "true",
        "--label zone=east --label disk=ssd",
    );
    assert!(output.status.success(), "{output:?}");
    wait_for_reason(&cluster, "picky", "zone=east");
    // A job that matches no worker does not hold up the others.
    queue_script(&cluster, "easy", "true", "--label disk=ssd");
    wait_for_end(&cluster, "easy", "completed");
    cluster.start_worker_as("east", "east", &["--label", "zone=east,disk=ssd,rack=r1"]);
    wait_for_end(&cluster, "picky", "completed");
    assert!(run_ok(&cluster, "ledger picky").contains("east 0..1"));
}

#[test]
fn invalid_options_are_named_and_change_nothing() {
    let cluster = Cluster::new(BINARY);
    let long_name = format!("--array 9-10 --set name={}", "a".repeat(61));
    for (options, expected) in [
        ("--priority 1001", "'--priority <N>': expected an integer"),
        ("--time-limit 90", "'--time-limit <DURATION>': expected a"),
        ("--team a/b", "error: --team: "),
        ("--label zone", "error: --label: "),
        ("--label a=1 --label a=2", "--label: label a has two values"),
        ("--gpu-model H100", "--gpu-model: gpu_model requires GPUs"),
        ("--after a --after-any a", "--after-any: job a is listed"),
        ("--array 0-999999", "1000000 jobs, but the limit is 1000"),
        ("--array 9-0", "expected indices or ascending ranges"),
        ("--array 0-9%0", "expected a limit from 1 to 1000"),
        ("--array 0-1 --set train.seed=1,2", "combined with a sweep"),
        ("--array 0-1 --set name=a{index}", "cannot contain {index}"),
        ("--array 1,0 --set train.steps={index}", "--set train.steps"),
        (long_name.as_str(), "error: --array: "),
    ] {
        let output = run(&cluster, &format!("submit small.toml {options}"));
        assert_fails(&output, 2, expected);
    }
    assert_eq!(run_ok(&cluster, "ps --json"), "");
    let policy = cluster.sandbox.path().join("policy.toml");
    fs::write(policy, "[teams.a]\nqouta = 1\n").unwrap();
    for (line, expected) in [
        ("policy set policy.toml", "policy.toml:2: \"qouta\""),
        ("policy set missing.toml", "missing.toml: No such file"),
        ("hold missing", "no job named"),
        ("update missing", "--priority"),
    ] {
        assert_fails(&run(&cluster, line), 2, expected);
    }
    assert_eq!(run_ok(&cluster, "policy show"), "");
    let mut worker = cluster.sandbox.muster();
    worker.args(["worker", "--join", &cluster.address, "--label", "a=1,a=2"]);
    assert_fails(&worker.output().unwrap(), 2, "--label a has two values");
}

#[test]
fn local_run_ignores_the_queue_section_except_its_time_limit() {
    let sandbox = Sandbox::new(BINARY);
    let job = fs::read_to_string(sandbox.path().join("small.toml")).unwrap();
    let queue = "[queue]\nhold = true\nafter = ['missing']\nlabels = ['zone=east']\nteam = 'a'\n\
                 gpu_model = 'H100'\ntime_limit = '1s'\n";
    fs::write(sandbox.path().join("queued.toml"), job + queue).unwrap();
    let train = sandbox.train("queued.toml").workers(1);
    let outcome = train.set("train.epochs=100000").start().finish();
    assert_eq!(outcome.status.code(), Some(130), "{}", outcome.stderr);
    assert_eq!(outcome.events_of_kind("submitted").count(), 1);
    let reason = outcome.final_event()["reason"].as_str().unwrap();
    assert!(reason.contains("time limit"), "{reason}");
}
