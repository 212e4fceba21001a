//! Conditions in containers: Muster is process 1, the coordinators' names move to new addresses,
//! and errors must name the machine.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use muster_tests::{Cluster, LONG_DETECT, Network, Signal, eventually};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the children of all threads of a process, including zombies.
pub(crate) fn children(pid: u32) -> Vec<u32> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let lists = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    let list: String = lists.collect();
    list.split_whitespace()
        .map(|pid| pid.parse().unwrap())
        .collect()
}

/// Returns a command that runs its arguments as process 1, or says why the test is skipped.
pub(crate) fn in_pid_namespace() -> Option<Command> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args("--user --map-root-user --pid --fork --kill-child --mount-proc".split(' '));
        command
    };
    let probe = unshare().arg("true").status();
    if !probe.is_ok_and(|status| status.success()) {
        eprintln!("SKIPPED: process namespaces are unavailable");
        return None;
    }
    Some(unshare())
}

#[test]
fn worker_as_process_1_leaves_no_zombies() {
    let Some(mut unshare) = in_pid_namespace() else {
        return;
    };
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    unshare
        .args([BINARY, "worker", "--name", "w", "--join", &cluster.address])
        .env("MUSTER_STATE", cluster.sandbox.state_dir())
        .env("MUSTER_CACHE", cluster.sandbox.path().join("cache"))
        .env("XDG_CONFIG_HOME", cluster.sandbox.path().join("config"));
    let unshare = cluster.spawn("w", &mut unshare).id();
    // A zombie keeps its entry in /proc.
    let script = "orphan=$(sh -c 'sleep 0.1 & echo $!'); (setsid sleep 600 &); \
                  while [ -e /proc/$orphan ]; do sleep 0.05; done; echo reaped; exec sleep 600";
    let job = format!("name = 'p'\nworkers.max = 1\nprogram.command = ['sh', '-c', {script:?}]");
    fs::create_dir(cluster.sandbox.path().join("p")).unwrap();
    fs::write(cluster.sandbox.path().join("p/job.toml"), job).unwrap();
    cluster.submit("p/job.toml", &[]);
    let wait_for_starts = |num: usize| {
        eventually(TIMEOUT, "the program's orphan to be reaped", || {
            (cluster.run_ok(&["logs", "p"]).matches("reaped").count() == num).then_some(())
        });
    };
    wait_for_starts(1);

    let worker = children(unshare)[0];
    cluster.sandbox.kill(children(worker)[0], Signal::KILL);
    wait_for_starts(2);
    let lost = cluster.events_of_kind("p", "lost");
    assert_eq!(
        lost[0]["reason"], "signal 9",
        "the worker gets the exit status"
    );

    let _ = cluster.run_ok(&["cancel", "p"]);
    eventually(TIMEOUT, "every other process to be reaped", || {
        children(worker).is_empty().then_some(())
    });
    cluster.sandbox.kill(worker, Signal::TERM);
    let status = cluster.children.last_mut().unwrap().wait().unwrap();
    assert!(status.success(), "{status}");
}

#[test]
fn worker_follows_names_that_resolve_late_and_then_move() {
    let Some(network) = Network::enter("worker_follows_names_that_resolve_late_and_then_move")
    else {
        return;
    };
    // Every process resolves names only through the file `hosts`.
    let etc = tempfile::tempdir().unwrap();
    let hosts = etc.path().join("hosts");
    let wrapper = etc.path().join("muster");
    fs::write(&hosts, "").unwrap();
    let sources = "passwd: files\ngroup: files\nhosts: files\n";
    fs::write(etc.path().join("nsswitch.conf"), sources).unwrap();
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -ec 'for file in hosts nsswitch.conf; do \
         mount --bind {}/$file /etc/$file; done; exec \"$0\" \"$@\"' {BINARY} \"$@\"\n",
        etc.path().display()
    );
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let names = ["1", "2", "3", "1-new", "2-new", "3-new"].map(|id| format!("coordinator-{id}"));
    let machines: Vec<&str> = names.iter().map(String::as_str).chain(["w"]).collect();
    let mut cluster = Cluster::on_machines(wrapper.to_str().unwrap(), network, &machines);
    cluster.address = "c0:4600,c1:4600,c2:4600".to_owned();

    let mut worker = cluster.sandbox.muster();
    worker.args(["worker", "--name", "w", "--join", &cluster.address]);
    cluster.spawn("w", &mut worker);
    eventually(TIMEOUT, "a failed lookup", || {
        let log = fs::read_to_string(cluster.log_path("w")).unwrap();
        log.contains("failed to lookup").then_some(())
    });

    let mut addresses: [String; 3] = Default::default();
    let mut start_member = |cluster: &mut Cluster, index: usize| {
        let member = index % 3;
        addresses[member] = format!("{} c{member}\n", cluster.machine(&names[index]).ip());
        fs::write(&hosts, addresses.concat()).unwrap();
        let mut command = cluster.sandbox.muster();
        command
            .args(["coordinator", "--peers", "1=c0:4600,2=c1:4600,3=c2:4600"])
            .args(["--id", &(member + 1).to_string(), "--data", &names[member]])
            .args(["--checkpoints", "checkpoints", "--gather-ms", "0"])
            .arg(LONG_DETECT);
        cluster.spawn(&names[index], &mut command);
    };
    let wait_for_all_members = |cluster: &Cluster| {
        eventually(TIMEOUT, "a healthy group", || {
            let output = cluster.run(&["coordinator", "status"]);
            output.status.success().then_some(())
        });
    };
    (0..3).for_each(|index| start_member(&mut cluster, index));
    wait_for_all_members(&cluster);
    cluster.wait_for_workers(1);
    let log = fs::read_to_string(cluster.log_path(&names[0])).unwrap();
    assert!(log.contains("can run commands on its workers"), "{log}");
    for (member, name) in names[..3].iter().enumerate() {
        // The old address stays silent, so no connection to it is reset.
        cluster.network().cut(cluster.machine(name));
        let old = &mut cluster.children[member + 1];
        old.kill().unwrap();
        old.wait().unwrap();
        start_member(&mut cluster, member + 3);
        wait_for_all_members(&cluster);
    }
    cluster.submit("small.toml", &["train.steps=25", "workers.min=1"]);
    assert!(cluster.run_ok(&["wait", "digits"]).contains("completed"));
}

#[test]
fn program_that_cannot_start_or_fails_is_reported_with_its_worker() {
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    cluster.start_worker("gpu-7", 1);
    fs::create_dir(cluster.sandbox.path().join("p")).unwrap();
    for (name, command, expected) in [
        ("absent", "['./absent']", "(os error 2) (worker gpu-7)"),
        ("failing", "['cat', 'absent']", "rank 0 on gpu-7: "),
    ] {
        let job = format!("name = '{name}'\nworkers.max = 1\nprogram.command = {command}");
        fs::write(cluster.sandbox.path().join("p/job.toml"), job).unwrap();
        cluster.submit("p/job.toml", &[]);
        assert!(!cluster.run(&["wait", name]).status.success());
        let finished = cluster.events_of_kind(name, "finished").pop().unwrap();
        let reason = finished["reason"].as_str().unwrap();
        assert!(
            reason.contains(expected) && reason.contains("absent"),
            "{reason}"
        );
    }
}
