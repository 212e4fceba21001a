//! CPU and memory limits, with the control groups of the running kernel.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use muster_tests::{Cluster, ControlGroup, Failpoints, Signal, baseline_hashes, eventually};

use crate::isolation::{cluster_with_accounts, run_as, run_ok_as, start_worker};
use crate::orphans::leftovers::kill_supervisors;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// `tail` keeps a whole line in memory. The line ends after 1 GiB, in case the limit does not work.
const ALLOCATE: &str = "head -c 1073741824 /dev/zero | tail >/dev/null";
const MEMORY: &str = "workers.memory = '128MiB'";
const CAUSE: &str = "out of memory: killed for exceeding the job's limit of 128MiB per rank";

fn can_create_groups() -> bool {
    ControlGroup::new(1 << 30).is_some()
}

/// Writes `NAME.toml`, whose script can wait for a file with `await FILE`.
fn write_job(cluster: &Cluster, name: &str, script: &str, keys: &str) {
    let root = cluster.sandbox.path();
    let wait = "await() { while [ ! -e $1 ] && [ -e digits.csv.gz ]; do sleep 0.05; done; }";
    fs::write(root.join(format!("{name}.sh")), format!("{wait}\n{script}")).unwrap();
    let job =
        format!("name = '{name}'\nprogram.command = ['sh', '{name}.sh']\nworkers.max = 1\n{keys}");
    fs::write(root.join(format!("{name}.toml")), job).unwrap();
}

/// Waits for a script to write a line to a file, and returns the line.
fn read_line(cluster: &Cluster, file: &str) -> String {
    eventually(TIMEOUT, file, || {
        let text = fs::read_to_string(cluster.sandbox.path().join(file)).ok()?;
        Some(text.strip_suffix('\n')?.to_owned())
    })
}

/// Returns the directories that a worker has created for its ranks, given a process of one.
fn worker_groups(pid: &str) -> Vec<PathBuf> {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let lines = text.lines().filter(|line| line.contains("/muster-worker."));
    let folder = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        Some(
            Path::new(&format!("/sys/fs/cgroup/{controllers}{path}"))
                .ancestors()
                .nth(2)?
                .to_owned(),
        )
    };
    let folders: Vec<PathBuf> = lines.filter_map(folder).collect();
    assert!(
        !folders.is_empty() && folders.iter().all(|it| it.exists()),
        "{text}"
    );
    folders
}

/// The kernel removes a group only after its last process has exited.
fn wait_until_removed(groups: &[PathBuf]) {
    eventually(TIMEOUT, "the control groups to be removed", || {
        groups.iter().all(|group| !group.exists()).then_some(())
    });
}

/// Returns the CPU time of a process.
fn cpu_seconds(pid: &str) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let ticks = stat.split(' ').skip(13).take(2);
    ticks
        .map(|ticks| ticks.parse::<f64>().unwrap())
        .sum::<f64>()
        / 100.0
}

#[test]
fn adopted_rank_keeps_its_limit_and_leaves_nothing_behind() {
    if !can_create_groups() {
        return;
    }
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    let worker = cluster.start_worker("a", 1);
    // The script ignores the death of its child.
    let script = format!(
        "(env -i setsid sleep 120 >/dev/null 2>&1 &); echo $$ >pid; await go; {ALLOCATE}; await never"
    );
    write_job(
        &cluster,
        "greedy",
        &script,
        &format!("{MEMORY}\nworkers.cpus = 1"),
    );
    cluster.submit("greedy.toml", &[]);
    let groups = worker_groups(&read_line(&cluster, "pid"));
    cluster.sandbox.kill(worker, Signal::KILL);
    cluster.start_worker("a", 1);
    fs::write(cluster.sandbox.path().join("go"), "").unwrap();

    let finished = eventually(TIMEOUT, "the job to fail", || {
        cluster.events_of_kind("greedy", "finished").pop()
    });
    assert!(finished.to_string().contains(CAUSE), "{finished}");
    assert_eq!(cluster.events_of_kind("greedy", "generation").len(), 1);
    wait_until_removed(&groups);
}

#[test]
fn command_that_runs_out_of_memory_does_not_harm_the_job() {
    if !can_create_groups() {
        return;
    }
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    cluster.start_worker_as("a", "a", &["--allow-exec"]);
    // The job has the largest process, which the kernel would choose by default. The sizes
    // allow for an inherited `oom_score_adj` of 500.
    let script = "(head -c 200M /dev/zero; echo $$ >pid; await go) | tail >/dev/null";
    write_job(&cluster, "host", script, "workers.memory = '384MiB'");
    cluster.submit("host.toml", &[]);
    let groups = worker_groups(&read_line(&cluster, "pid"));
    let output = cluster.run(&["exec", "host", "--", "sh", "-c", ALLOCATE]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(137), "{message}");
    assert!(message.contains("limit of 384MiB"), "{message}");

    fs::write(cluster.sandbox.path().join("go"), "").unwrap();
    assert!(cluster.run_ok(&["wait", "host"]).contains("completed"));
    assert_eq!(cluster.events_of_kind("host", "generation").len(), 1);
    wait_until_removed(&groups);
}

#[test]
fn command_starts_after_its_empty_group_was_removed() {
    if !can_create_groups() {
        return;
    }
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    cluster.start_worker_as("a", "a", &["--allow-exec"]);
    write_job(&cluster, "host", "echo $$ >pid; await go", MEMORY);
    cluster.submit("host.toml", &[]);
    let groups = worker_groups(&read_line(&cluster, "pid"));
    // systemd does this when the worker's unit stops.
    let ranks = groups.iter().flat_map(|group| fs::read_dir(group).unwrap());
    let removed =
        ranks.filter(|rank| fs::remove_dir(rank.as_ref().unwrap().path().join("exec")).is_ok());
    assert!(removed.count() > 0);
    let cgroups = cluster.run_ok(&["exec", "host", "--", "sh", "-c", "cat /proc/self/cgroup"]);
    assert!(cgroups.contains(".host/exec"), "{cgroups}");
    fs::write(cluster.sandbox.path().join("go"), "").unwrap();
    wait_until_removed(&groups);
}

#[test]
fn daemon_of_a_job_without_requests_is_killed_after_all_supervisors_were() {
    if !can_create_groups() {
        return;
    }
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    let worker = cluster.start_worker("a", 1);
    let script = "[ -e pid ] || (env -i setsid sleep 120 >/dev/null 2>&1 & echo $! >pid); await no";
    write_job(&cluster, "plain", script, "");
    cluster.submit("plain.toml", &[]);
    let groups = worker_groups(&read_line(&cluster, "pid"));
    cluster.sandbox.kill(worker, Signal::KILL);
    kill_supervisors(&cluster, &["rank", "keep"]);
    cluster.start_worker("a", 1);
    wait_until_removed(&groups);
}

#[test]
fn unprivileged_worker_warns_once_and_enforces_memory_limits_by_polling() {
    let Some(mut cluster) = cluster_with_accounts() else {
        return;
    };
    start_worker(&mut cluster, "a", crate::isolation::ANN, "ann/state");
    for job in ["one", "two"] {
        write_job(&cluster, job, "true", MEMORY);
        run_ok_as(&cluster, "ann", &["submit", &format!("{job}.toml")]);
        run_ok_as(&cluster, "ann", &["wait", job]);
    }
    // The pipe stays open, so that `tail` keeps its memory until it is measured.
    let hoard = "(head -c 268435456 /dev/zero; await never) | tail >/dev/null";
    write_job(&cluster, "greedy", hoard, MEMORY);
    run_ok_as(&cluster, "ann", &["submit", "greedy.toml"]);
    let output = cluster
        .muster_as("ann")
        .args(["wait", "greedy"])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains(CAUSE),
        "{output:?}"
    );
    let log = fs::read_to_string(cluster.log_path("a")).unwrap();
    assert_eq!(log.matches("enforced only by polling").count(), 1, "{log}");
}

#[test]
#[ignore = "trains twice, once beside greedy jobs"]
fn job_keeps_its_hashes_beside_another_users_greedy_jobs() {
    let Some(mut cluster) = cluster_with_accounts().filter(|_| can_create_groups()) else {
        return;
    };
    let steps = "train.steps=300";
    let expected = baseline_hashes(BINARY, "small.toml", &[steps]);
    let failpoints = Failpoints::new();
    cluster.use_failpoints(&failpoints);
    let pause = failpoints.pause_at(0, 20);
    // Both workers share this machine and one control group.
    start_worker(&mut cluster, "a", 0, "state-a");
    start_worker(&mut cluster, "b", 0, "state-b");
    let spin = "ulimit -t 10; for core in $(seq $(nproc --all)); do
        (while :; do :; done) & pids=\"$pids $!\"; done; echo $pids >ben/pids; await stop";
    write_job(&cluster, "spin", spin, "workers.cpus = 0.25");
    let allocate = format!("echo $$ >ben/pid; await go; {ALLOCATE}");
    write_job(&cluster, "greedy", &allocate, MEMORY);
    run_ok_as(&cluster, "ben", &["submit", "greedy.toml"]);
    let mut groups = worker_groups(&read_line(&cluster, "ben/pid"));
    run_ok_as(&cluster, "ben", &["submit", "spin.toml"]);
    let pids = read_line(&cluster, "ben/pids");
    groups.extend(pids.split(' ').flat_map(worker_groups));
    let spun_seconds = || pids.split(' ').map(cpu_seconds).sum::<f64>();
    let start = Instant::now();
    let spun_before = spun_seconds();

    let submit = format!(
        "submit small.toml --set name=train --set {steps} --set workers.max=1 --cpus 1 --memory 1GiB"
    );
    run_ok_as(&cluster, "ann", &submit.split(' ').collect::<Vec<_>>());
    let paused_rank = pause.wait("some steps", TIMEOUT);
    fs::write(cluster.sandbox.path().join("go"), "").unwrap();
    let output = run_as(&cluster, "ben", &["wait", "greedy"]);
    let message = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        !output.status.success() && message.contains(CAUSE),
        "{message}"
    );
    drop(paused_rank);
    assert_eq!(cluster.hashes("train"), expected);
    assert_eq!(cluster.events_of_kind("train", "generation").len(), 1);

    let spun = spun_seconds() - spun_before;
    let elapsed = start.elapsed().as_secs_f64();
    eprintln!("{message}the spinning job used {spun:.2} s of CPU in {elapsed:.2} s; {groups:?}");
    // The margin covers one period of the quota, and one clock tick for each process.
    assert!(spun <= 0.25 * elapsed + 0.1 + 0.01 * pids.split(' ').count() as f64);
    fs::write(cluster.sandbox.path().join("stop"), "").unwrap();
    wait_until_removed(&groups);
}
