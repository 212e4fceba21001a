//! Tests that kill a worker daemon with SIGKILL while its ranks are training. The ranks keep
//! running, and a restarted daemon adopts them. If no daemon returns, the ranks exit and the job
//! continues without them.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

pub(crate) mod leftovers;

use std::time::Duration;

use muster_tests::{
    Cluster, Failpoints, Group, Signal, baseline_hashes, eventually, list_processes,
};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(90);
const JOB: &str = "digits";
const STEPS: u64 = 300;

/// The time in milliseconds that ranks survive without a daemon. Longer than any outage here.
const LONG_ORPHAN_MS: &str = "30000";

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

/// Starts a coordinator. Use [`start_daemon`] to add workers.
fn cluster(failpoints: &Failpoints) -> Cluster {
    let mut cluster = Cluster::new(BINARY);
    cluster.use_failpoints(failpoints);
    cluster
}

/// Starts or restarts a worker daemon, and returns its process id.
fn start_daemon(cluster: &mut Cluster, name: &str, orphan_ms: &str) -> u32 {
    let arguments = ["--threads", "1", "--orphan-ms", orphan_ms];
    cluster.start_worker_as(name, name, &arguments)
}

/// Kills a daemon, but none of its ranks.
fn kill_daemon(cluster: &mut Cluster, daemon: u32) {
    cluster.sandbox.kill(daemon, Signal::KILL);
    let mut children = cluster.children.iter_mut();
    let child = children.find(|child| child.id() == daemon);
    child.unwrap().wait().unwrap();
}

/// Waits for both workers, and submits a two-rank job.
fn submit(cluster: &Cluster, min: &str) {
    cluster.wait_for_workers(2);
    cluster.submit("small.toml", &[&steps_setting(), min, "workers.max=2"]);
}

/// Waits until the coordinator has recorded `step`.
fn wait_for_step(cluster: &Cluster, step: u64) {
    eventually(TIMEOUT, "a step", || {
        let job = cluster.json(&["show", JOB, "--json"]);
        (job["step"].as_u64() >= Some(step)).then_some(())
    });
}

/// Returns the process ids of all ranks.
fn ranks(cluster: &Cluster) -> Vec<u32> {
    let processes = list_processes(&cluster.sandbox).into_iter();
    let ranks = processes.filter(|(_, line)| line.ends_with(" rank"));
    ranks.map(|(pid, _)| pid).collect()
}

/// Returns the process id of a worker's rank, from its newest `rank` event.
fn rank_pid(cluster: &Cluster, worker: &str) -> u32 {
    let ranks = cluster.events_of_kind(JOB, "rank").into_iter().rev();
    let mut pids = ranks.filter(|event| event["worker"] == worker);
    let pid = pids.next().unwrap()["pid"].as_u64().unwrap();
    u32::try_from(pid).unwrap()
}

fn log(cluster: &Cluster, name: &str) -> String {
    std::fs::read_to_string(cluster.log_path(name)).unwrap()
}

/// Waits for the job to finish, and checks that its results match a fault-free run.
fn assert_matches_baseline(cluster: &Cluster) {
    let expected = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(cluster.hashes(JOB), expected);
}

#[test]
fn restarted_daemon_adopts_its_ranks_without_loss() {
    let failpoints = Failpoints::new();
    let mut cluster = cluster(&failpoints);
    let daemons = ["a", "b"].map(|name| start_daemon(&mut cluster, name, LONG_ORPHAN_MS));
    let pause = failpoints.pause_at(0, 20);
    submit(&cluster, "workers.min=2");
    let mut paused_rank = pause.wait("some steps", TIMEOUT);
    wait_for_step(&cluster, 20);
    let processes = ranks(&cluster);
    assert_eq!(processes.len(), 2);
    // One of the two workers runs rank 0, whose step records are buffered while its daemon is down.
    for (name, daemon, step) in [("a", daemons[0], 100), ("b", daemons[1], 180)] {
        kill_daemon(&mut cluster, daemon);
        let pause = failpoints.pause_at(0, step);
        drop(paused_rank);
        paused_rank = pause.wait("steps without the daemon", TIMEOUT);
        // Printing while the daemon is down must not crash a rank.
        assert_eq!(ranks(&cluster), processes, "without daemon {name}");
        start_daemon(&mut cluster, name, LONG_ORPHAN_MS);
        eventually(TIMEOUT, "the daemon to adopt its rank", || {
            let log = log(&cluster, name);
            log.contains("adopting 1 rank still running").then_some(())
        });
        wait_for_step(&cluster, step);
        assert_eq!(ranks(&cluster), processes, "the same processes");
    }
    drop(paused_rank);
    drop(failpoints);
    assert_matches_baseline(&cluster);
    assert_eq!(cluster.events_of_kind(JOB, "generation").len(), 1);
    assert_eq!(cluster.events_of_kind(JOB, "lost").len(), 0);
    let steps = cluster.events_of_kind(JOB, "step").into_iter();
    let steps: Vec<_> = steps.filter_map(|event| event["step"].as_u64()).collect();
    let expected_steps: Vec<_> = (1..=STEPS).collect();
    assert_eq!(steps, expected_steps, "each step is reported once");
    eventually(TIMEOUT, "the ranks to exit", || {
        ranks(&cluster).is_empty().then_some(())
    });
    let registry = cluster.sandbox.state_dir().join("a/ranks");
    eventually(TIMEOUT, "an empty registry", || {
        (std::fs::read_dir(&registry).unwrap().count() == 0).then_some(())
    });
}

#[test]
fn restarted_daemon_detects_rank_killed_during_outage() {
    let failpoints = Failpoints::new();
    let mut cluster = cluster(&failpoints);
    let [daemon, _] = ["a", "b"].map(|name| start_daemon(&mut cluster, name, LONG_ORPHAN_MS));
    let pause = failpoints.pause_at(0, 20);
    submit(&cluster, "workers.min=2");
    let paused_rank = pause.wait("some steps", TIMEOUT);
    wait_for_step(&cluster, 20);
    let rank = rank_pid(&cluster, "a");
    kill_daemon(&mut cluster, daemon);
    cluster.sandbox.kill(rank, Signal::KILL);
    drop(paused_rank);
    start_daemon(&mut cluster, "a", LONG_ORPHAN_MS);
    assert_matches_baseline(&cluster);
    assert!(cluster.events_of_kind(JOB, "generation").len() >= 2);
    assert_ne!(rank_pid(&cluster, "a"), rank);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn orphaned_ranks_time_out_and_job_continues_without_them() {
    let failpoints = Failpoints::new();
    let mut cluster = cluster(&failpoints);
    let [daemon, _] = ["a", "b"].map(|name| start_daemon(&mut cluster, name, "300"));
    // Rank 1 exists only while the job has two ranks. Pausing it keeps the job running until the
    // orphaned rank exits.
    let pause = failpoints
        .pause_when(|point| point.rank == 1 && point.step >= 20 && point.name == "reduce");
    submit(&cluster, "workers.min=1");
    let paused_rank = pause.wait("some steps with two ranks", TIMEOUT);
    wait_for_step(&cluster, 20);
    let rank = rank_pid(&cluster, "a");
    kill_daemon(&mut cluster, daemon);
    eventually(TIMEOUT, "the orphan to exit", || {
        (!ranks(&cluster).contains(&rank)).then_some(())
    });
    drop(paused_rank);
    assert_matches_baseline(&cluster);
    let last = cluster.events_of_kind(JOB, "generation").pop().unwrap();
    assert_eq!(last["world_size"], 1, "{last:#}");
}

#[test]
fn second_daemon_cannot_use_the_same_state_folder() {
    let mut cluster = cluster(&Failpoints::new());
    let first = start_daemon(&mut cluster, "a", LONG_ORPHAN_MS);
    eventually(TIMEOUT, "the first daemon", || {
        log(&cluster, "a").contains("worker a offers").then_some(())
    });
    start_daemon(&mut cluster, "a", LONG_ORPHAN_MS);
    let second = cluster.children.last_mut().unwrap();
    assert_eq!(second.wait().unwrap().code(), Some(2));
    let expected = format!("in use by another worker (pid {first})");
    let log = log(&cluster, "a");
    assert!(log.contains(&expected), "{log}");
}

#[test]
fn restarted_daemon_finds_the_group_while_its_join_address_is_down() {
    let mut group = Group::new(BINARY, 3);
    let start_worker = |group: &mut Group| {
        let first = group.address(1).to_owned();
        let all = std::mem::replace(&mut group.cluster.address, first);
        let daemon = start_daemon(&mut group.cluster, "a", LONG_ORPHAN_MS);
        group.cluster.address = all;
        daemon
    };
    let daemon = start_worker(&mut group);
    let members = group.cluster.sandbox.state_dir().join("a/coordinators");
    eventually(TIMEOUT, "the worker to store the members", || {
        members.exists().then_some(())
    });
    kill_daemon(&mut group.cluster, daemon);
    group.kill(1);
    let _ = group.leader_other_than(1);
    start_worker(&mut group);
    group.cluster.submit("small.toml", &["workers.max=1"]);
    wait_for_step(&group.cluster, 1);
}
