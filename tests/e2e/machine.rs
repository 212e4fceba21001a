//! Real-world host conditions: replaced binaries and libraries, non-ASCII program names, memory and
//! open-file limits, state directories on a shared file system, and workers without a configured
//! name or address.
//!
//! A worker's incarnation number increases at each start of its daemon, and is stored in the file
//! `life`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use muster_tests::{
    Cluster, ControlGroup, LONG_DETECT, Network, Sandbox, Signal, eventually, list_processes,
};

const TIMEOUT: Duration = Duration::from_secs(60);

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

/// Submits a short job with this many ranks, and returns its name.
fn submit(cluster: &Cluster, ranks: u32) -> &'static str {
    let ranks = ["min", "max"].map(|bound| format!("workers.{bound}={ranks}"));
    cluster.submit("mlp.toml", &["train.epochs=2", &ranks[0], &ranks[1]]);
    "digits-mlp"
}

/// Links or copies the binary to another name, and returns the new path.
fn link_binary_as(cluster: &Cluster, name: &str) -> PathBuf {
    let path = cluster.sandbox.path().join(name);
    if fs::hard_link(BINARY, &path).is_err() {
        fs::copy(BINARY, &path).unwrap();
    }
    path
}

/// Returns a command that starts a worker from `program` and lets it auto-detect its settings.
fn worker_command(cluster: &Cluster, program: &Path) -> Command {
    let template = cluster.sandbox.muster();
    let mut command = Command::new(program);
    for (name, value) in template.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
        .current_dir(cluster.sandbox.path())
        .args(["worker", "--threads", "1", "--join", cluster.address()])
        .stdout(Stdio::null());
    command
}

/// Wraps `command` in a shell that runs `prelude` first.
fn with_shell_prelude(command: &Command, prelude: &str) -> Command {
    let mut shell = Command::new("sh");
    let script = format!("{prelude} && exec \"$0\" \"$@\"");
    shell.args(["-c", &script]).arg(command.get_program());
    shell.args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    shell.current_dir(command.get_current_dir().unwrap());
    shell
}

#[test]
fn daemon_keeps_using_its_own_build_after_binary_is_replaced() {
    let mut cluster = Cluster::new(BINARY);
    let program = link_binary_as(&cluster, "muster-old");
    let mut worker = worker_command(&cluster, &program);
    cluster.spawn("a", worker.args(["--name", "a"]));
    cluster.wait_for_workers(1);
    let replacement = cluster.sandbox.path().join("newer");
    fs::write(&replacement, "#!/bin/sh\necho another build >&2\nexit 1\n").unwrap();
    fs::set_permissions(&replacement, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(&replacement, &program).unwrap();
    let job = submit(&cluster, 1);
    assert!(cluster.run_ok(&["wait", job]).contains("completed"));
    // A rank's process is named after the binary, so that users can find it.
    let mut command = worker_command(&cluster, Path::new(BINARY));
    cluster.spawn("b", command.args(["--name", "b"]));
    cluster.submit("job.toml", &["train.epochs=100000"]);
    eventually(TIMEOUT, "a rank", || {
        let processes = list_processes(&cluster.sandbox);
        let (pid, _) = processes.iter().find(|(_, line)| line.ends_with(" rank"))?;
        let name = fs::read(format!("/proc/{pid}/comm")).ok()?;
        name.starts_with(b"muster").then_some(())
    });
}

/// Starts a worker with a private copy of the C library, and returns the copy's path so that the
/// test can replace it. Returns `None` if libc is not dynamically linked.
fn start_with_private_libc(cluster: &mut Cluster, arguments: &[&str]) -> Option<PathBuf> {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let mut paths = maps
        .lines()
        .filter_map(|line| Some(&line[line.find('/')?..]));
    let Some(library) = paths.find(|path| path.contains("/libc.so")) else {
        eprintln!("SKIPPED: libc is not dynamically linked");
        return None;
    };
    let folder = cluster.sandbox.path().join("libraries");
    let private_copy = folder.join(Path::new(library).file_name().unwrap());
    fs::create_dir(&folder).unwrap();
    fs::copy(library, &private_copy).unwrap();
    let mut worker = worker_command(cluster, Path::new(BINARY));
    worker.args(["--name", "a"]).args(arguments);
    cluster.spawn("a", worker.env("LD_LIBRARY_PATH", &folder));
    cluster.wait_for_workers(1);
    Some(private_copy)
}

/// Replaces a library as a package manager would. The new file has extra trailing bytes, which
/// change its digest but not its behaviour.
fn replace_library(library: &Path) {
    let replacement = library.with_extension("newer");
    let bytes = [fs::read(library).unwrap(), b"newer".to_vec()].concat();
    fs::write(&replacement, bytes).unwrap();
    fs::rename(&replacement, library).unwrap();
}

#[test]
fn worker_reregisters_after_c_library_is_replaced() {
    let mut cluster = Cluster::new(BINARY);
    let Some(library) = start_with_private_libc(&mut cluster, &[]) else {
        return;
    };
    replace_library(&library);
    let job = submit(&cluster, 1);
    assert!(cluster.run_ok(&["wait", job]).contains("completed"));
    let log = fs::read_to_string(cluster.log_path("a")).unwrap();
    assert!(
        log.contains("was replaced; registering the worker again"),
        "{log}"
    );
}

#[test]
fn job_waits_if_c_library_was_replaced_while_another_job_runs() {
    let mut cluster = Cluster::new(BINARY);
    let Some(library) = start_with_private_libc(&mut cluster, &["--devices", "2"]) else {
        return;
    };
    cluster.submit("job.toml", &["train.epochs=100000", "workers.max=1"]);
    let show_job = |job: &str| cluster.json(&["show", job, "--json"]);
    eventually(TIMEOUT, "a step", || {
        show_job("digits")["step"].as_u64().filter(|step| *step > 0)
    });
    replace_library(&library);
    cluster.submit("mlp.toml", &["train.epochs=2", "workers.max=1"]);
    eventually(TIMEOUT, "a waiting job", || {
        let reason = show_job("digits-mlp")["reason"].clone();
        let is_waiting = reason.as_str()?.contains("waiting for workers");
        is_waiting.then_some(())
    });
    let reply = cluster.run_ok(&["cancel", "digits"]);
    assert!(reply.contains("digits"), "{reply}");
    assert!(
        cluster
            .run_ok(&["wait", "digits-mlp"])
            .contains("completed")
    );
    let worlds = show_job("digits-mlp")["worlds"].clone();
    assert!(worlds.as_array().unwrap().len() <= 2, "{worlds:#}");
}

#[test]
fn binary_may_have_a_non_ascii_name() {
    let mut cluster = Cluster::new(BINARY);
    // The kernel truncates process names to 15 bytes, which splits the last character.
    let program = link_binary_as(&cluster, "обучение");
    let mut worker = worker_command(&cluster, &program);
    cluster.spawn("a", worker.args(["--name", "a"]));
    cluster.wait_for_workers(1);
    let job = submit(&cluster, 1);
    assert!(cluster.run_ok(&["wait", job]).contains("completed"));
}

#[test]
fn long_lived_processes_raise_their_open_file_limit() {
    const ULIMIT_COMMAND: &str = "ulimit -Sn 200 && ulimit -Hn 3000";
    let mut cluster = Cluster::without_processes(BINARY);
    let mut coordinator = cluster.sandbox.muster();
    coordinator.args([
        "coordinator",
        "--data",
        "data",
        "--ready-json",
        LONG_DETECT,
        "--listen",
        "127.0.0.1:0",
    ]);
    let mut coordinator = with_shell_prelude(&coordinator, ULIMIT_COMMAND);
    let child = cluster.spawn("coordinator", coordinator.stdout(Stdio::piped()));
    let mut line = String::new();
    let mut output = std::io::BufReader::new(child.stdout.take().unwrap());
    std::io::BufRead::read_line(&mut output, &mut line).unwrap();
    let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
    ready["addr"]
        .as_str()
        .unwrap()
        .clone_into(&mut cluster.address);
    let worker = worker_command(&cluster, Path::new(BINARY));
    cluster.spawn("a", &mut with_shell_prelude(&worker, ULIMIT_COMMAND));
    cluster.wait_for_workers(1);
    cluster.submit("job.toml", &["train.epochs=100000", "workers.max=1"]);
    let soft_limits = eventually(TIMEOUT, "a rank", || {
        let processes = list_processes(&cluster.sandbox);
        let find_process =
            |fragment: &str| processes.iter().find(|(_, line)| line.contains(fragment));
        let daemons_and_rank = [
            find_process(" coordinator ")?,
            find_process(" worker ")?,
            find_process(" rank")?,
        ];
        let soft_limit = |(pid, _): &(u32, String)| {
            let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
            let line = limits
                .lines()
                .find(|line| line.starts_with("Max open files"))?;
            line.split_whitespace().nth(3)?.parse::<u32>().ok()
        };
        let limits: Vec<u32> = daemons_and_rank
            .into_iter()
            .filter_map(soft_limit)
            .collect();
        // A rank that has just started may not have raised its limit yet.
        limits.iter().all(|limit| *limit != 200).then_some(limits)
    });
    assert_eq!(soft_limits, [3000; 3]);
}

#[test]
fn workers_sharing_a_state_folder_get_subfolders_and_slurm_names() {
    let mut cluster = Cluster::new(BINARY);
    for node in ["node-1", "node-2"] {
        let mut worker = worker_command(&cluster, Path::new(BINARY));
        cluster.spawn(node, worker.env("SLURMD_NODENAME", node));
    }
    cluster.wait_for_workers(2);
    let nodes = cluster.run_ok(&["nodes"]);
    assert!(
        nodes.contains("node-1") && nodes.contains("node-2"),
        "{nodes}"
    );
    let job = submit(&cluster, 2);
    assert!(cluster.run_ok(&["wait", job]).contains("completed"));
    for node in ["node-1", "node-2"] {
        let folder = cluster.sandbox.state_dir().join("worker").join(node);
        assert!(folder.join("life").exists(), "{}", folder.display());
    }
}

#[test]
fn worker_rejoins_after_clock_rollback_with_new_state_folder() {
    let mut cluster = Cluster::new(BINARY);
    let folder = cluster.sandbox.state_dir().join("before");
    fs::create_dir(&folder).unwrap();
    // This incarnation number is a timestamp in the year 2255.
    let incarnation_json =
        r#"{"incarnation":9000000000000,"build":"","canary":"","libc":"","cpu":""}"#;
    fs::write(folder.join("life"), incarnation_json).unwrap();
    let old_pid = cluster.start_worker_as("a", "before", &[]);
    cluster.wait_for_workers(1);
    cluster.sandbox.kill(old_pid, Signal::KILL);
    cluster.wait_for_workers(0);
    cluster.start_worker_as("a", "after", &[]);
    cluster.wait_for_workers(1);
    let incarnation_json =
        fs::read_to_string(cluster.sandbox.state_dir().join("after/life")).unwrap();
    assert!(
        incarnation_json.contains("\"incarnation\":9000000000002"),
        "{incarnation_json}"
    );
}

#[test]
fn workers_detect_their_addresses_and_reach_each_other() {
    let name = "workers_detect_their_addresses_and_reach_each_other";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let mut cluster = Cluster::on_machines(BINARY, network, &["coordinator", "a", "b"]);
    cluster.start_coordinator();
    for name in ["a", "b"] {
        let mut worker = worker_command(&cluster, Path::new(BINARY));
        cluster.spawn(name, worker.args(["--name", name]));
    }
    cluster.wait_for_workers(2);
    let job = submit(&cluster, 2);
    assert!(cluster.run_ok(&["wait", job]).contains("completed"));
    let worlds = cluster.json(&["show", job, "--json"])["worlds"].clone();
    assert_eq!(worlds[0]["world_size"], 2, "{worlds:#}");
    for name in ["a", "b"] {
        let log = fs::read_to_string(cluster.log_path(name)).unwrap();
        let offer_prefix = format!("worker {name} offers ");
        let offer = log.lines().find(|line| line.contains(&offer_prefix));
        let address = format!(" at {}", cluster.machine(name).ip());
        assert!(offer.is_some_and(|line| line.contains(&address)), "{log}");
    }
}

#[test]
fn failed_allocation_is_reported_once_as_lack_of_memory() {
    for backtrace in ["0", "1"] {
        let sandbox = Sandbox::new(BINARY);
        let mut train = sandbox.muster();
        train.args(["train", "mlp.toml", LONG_DETECT, "--nproc", "1"]);
        train.args(["--set", "model.hidden=[26000,26000]"]);
        let limit = format!("export RUST_BACKTRACE={backtrace} && ulimit -v 2500000");
        let output = with_shell_prelude(&train, &limit).output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success(), "{message}");
        let reports = message.matches("out of memory: an allocation of ");
        assert_eq!(reports.count(), 1, "{message}");
        assert!(!message.contains("signal 6"), "{message}");
    }
}

#[test]
fn job_over_memory_limit_fails_quickly_with_the_cause() {
    let Some(group) = ControlGroup::new(400 << 20) else {
        return;
    };
    let sandbox = Sandbox::new(BINARY);
    let mut train = sandbox.muster();
    train.args([
        "train",
        "mlp.toml",
        LONG_DETECT,
        "--nproc",
        "2",
        "--set",
        "model.hidden=[6000,6000]",
    ]);
    let join_cgroup = format!("echo $$ > {}", group.procs_file().display());
    let start = Instant::now();
    let output = with_shell_prelude(&train, &join_cgroup).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{message}");
    assert!(message.contains("out of memory: killed at "), "{message}");
    assert!(message.contains("limited to 400 MiB in total"), "{message}");
    assert!(
        start.elapsed() < Duration::from_secs(30),
        "after {:?}: {message}",
        start.elapsed()
    );
    sandbox.kill_all();
    drop(sandbox);
    drop(group);
}
