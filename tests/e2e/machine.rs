//! Real-world host conditions: replaced binaries and libraries, non-ASCII program names, memory and
//! open-file limits, state directories on a shared file system, and workers without a configured
//! name or address.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use muster_tests::{Cluster, ControlGroup, Network, Sandbox, Signal, eventually, processes_of};

const DEADLINE: Duration = Duration::from_secs(60);

const PROGRAM: &str = env!("CARGO_BIN_EXE_muster");

/// Submits a short job with this many ranks, and returns its name.
fn submit(cluster: &Cluster, ranks: u32) -> &'static str {
    let ranks = ["min", "max"].map(|bound| format!("workers.{bound}={ranks}"));
    cluster.submit("mlp.toml", &["train.epochs=2", &ranks[0], &ranks[1]]);
    "digits-mlp"
}

/// Links or copies the binary to another name, and returns the new path.
fn renamed_program(cluster: &Cluster, name: &str) -> PathBuf {
    let path = cluster.sandbox.path().join(name);
    if fs::hard_link(PROGRAM, &path).is_err() {
        fs::copy(PROGRAM, &path).unwrap();
    }
    path
}

/// Returns a command that starts a worker from `program` and lets it auto-detect its settings.
fn bare_worker(cluster: &Cluster, program: &Path) -> Command {
    let known = cluster.sandbox.muster();
    let mut command = Command::new(program);
    for (name, value) in known.get_envs() {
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

/// Wraps `command` in a shell that runs `limit` first.
fn limited(command: &Command, limit: &str) -> Command {
    let mut shell = Command::new("sh");
    let script = format!("{limit} && exec \"$0\" \"$@\"");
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
    let mut cluster = Cluster::new(PROGRAM);
    let program = renamed_program(&cluster, "muster-old");
    let mut worker = bare_worker(&cluster, &program);
    cluster.spawn("a", worker.args(["--name", "a"]));
    cluster.wait_for_workers(1);
    let newer = cluster.sandbox.path().join("newer");
    fs::write(&newer, "#!/bin/sh\necho another build >&2\nexit 1\n").unwrap();
    fs::set_permissions(&newer, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(&newer, &program).unwrap();
    let job = submit(&cluster, 1);
    assert!(cluster.text(&["wait", job]).contains("completed"));
    // A rank's process is named after the binary, so that users can find it.
    let mut command = bare_worker(&cluster, Path::new(PROGRAM));
    cluster.spawn("b", command.args(["--name", "b"]));
    cluster.submit("job.toml", &["train.epochs=100000"]);
    eventually(DEADLINE, "a rank", || {
        let all = processes_of(&cluster.sandbox);
        let (pid, _) = all.iter().find(|(_, line)| line.ends_with(" rank"))?;
        let name = fs::read(format!("/proc/{pid}/comm")).ok()?;
        name.starts_with(b"muster").then_some(())
    });
}

/// Starts a worker with a private copy of the C library, and returns the copy's path so that the
/// test can replace it. Returns `None` if libc is not dynamically linked.
fn start_with_own_library(cluster: &mut Cluster, arguments: &[&str]) -> Option<PathBuf> {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let mut paths = maps
        .lines()
        .filter_map(|line| Some(&line[line.find('/')?..]));
    let Some(library) = paths.find(|path| path.contains("/libc.so")) else {
        eprintln!("SKIPPED: libc is not dynamically linked");
        return None;
    };
    let folder = cluster.sandbox.path().join("libraries");
    let own = folder.join(Path::new(library).file_name().unwrap());
    fs::create_dir(&folder).unwrap();
    fs::copy(library, &own).unwrap();
    let mut worker = bare_worker(cluster, Path::new(PROGRAM));
    worker.args(["--name", "a"]).args(arguments);
    cluster.spawn("a", worker.env("LD_LIBRARY_PATH", &folder));
    cluster.wait_for_workers(1);
    Some(own)
}

/// Replaces a library as a package manager would. The new file has extra trailing bytes, which
/// change its digest but not its behaviour.
fn replace(library: &Path) {
    let newer = library.with_extension("newer");
    let bytes = [fs::read(library).unwrap(), b"newer".to_vec()].concat();
    fs::write(&newer, bytes).unwrap();
    fs::rename(&newer, library).unwrap();
}

#[test]
fn worker_reregisters_after_c_library_is_replaced() {
    let mut cluster = Cluster::new(PROGRAM);
    let Some(library) = start_with_own_library(&mut cluster, &[]) else {
        return;
    };
    replace(&library);
    let job = submit(&cluster, 1);
    assert!(cluster.text(&["wait", job]).contains("completed"));
    let log = fs::read_to_string(cluster.log_of("a")).unwrap();
    assert!(
        log.contains("was replaced; registering the worker again"),
        "{log}"
    );
}

#[test]
fn job_waits_if_c_library_was_replaced_while_another_job_runs() {
    let mut cluster = Cluster::new(PROGRAM);
    let Some(library) = start_with_own_library(&mut cluster, &["--devices", "2"]) else {
        return;
    };
    cluster.submit("job.toml", &["train.epochs=100000", "workers.max=1"]);
    let shown = |job: &str| cluster.json(&["show", job, "--json"]);
    eventually(DEADLINE, "a step", || {
        shown("digits")["step"].as_u64().filter(|step| *step > 0)
    });
    replace(&library);
    cluster.submit("mlp.toml", &["train.epochs=2", "workers.max=1"]);
    eventually(DEADLINE, "a waiting job", || {
        let reason = shown("digits-mlp")["reason"].clone();
        let is_waiting = reason.as_str()?.contains("waiting for workers");
        is_waiting.then_some(())
    });
    let reply = cluster.text(&["cancel", "digits"]);
    assert!(reply.contains("digits"), "{reply}");
    assert!(cluster.text(&["wait", "digits-mlp"]).contains("completed"));
    let worlds = shown("digits-mlp")["worlds"].clone();
    assert!(worlds.as_array().unwrap().len() <= 2, "{worlds:#}");
}

#[test]
fn binary_may_have_a_non_ascii_name() {
    let mut cluster = Cluster::new(PROGRAM);
    // The kernel truncates process names to 15 bytes, which splits the last character.
    let program = renamed_program(&cluster, "обучение");
    let mut worker = bare_worker(&cluster, &program);
    cluster.spawn("a", worker.args(["--name", "a"]));
    cluster.wait_for_workers(1);
    let job = submit(&cluster, 1);
    assert!(cluster.text(&["wait", job]).contains("completed"));
}

#[test]
fn long_lived_processes_raise_their_open_file_limit() {
    const LIMIT: &str = "ulimit -Sn 200 && ulimit -Hn 3000";
    let mut cluster = Cluster::without_processes(PROGRAM);
    let mut coordinator = cluster.sandbox.muster();
    coordinator.args([
        "coordinator",
        "--data",
        "data",
        "--ready-json",
        "--listen",
        "127.0.0.1:0",
    ]);
    let mut coordinator = limited(&coordinator, LIMIT);
    let child = cluster.spawn("coordinator", coordinator.stdout(Stdio::piped()));
    let mut line = String::new();
    let mut output = std::io::BufReader::new(child.stdout.take().unwrap());
    std::io::BufRead::read_line(&mut output, &mut line).unwrap();
    let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
    ready["addr"]
        .as_str()
        .unwrap()
        .clone_into(&mut cluster.address);
    let worker = bare_worker(&cluster, Path::new(PROGRAM));
    cluster.spawn("a", &mut limited(&worker, LIMIT));
    cluster.wait_for_workers(1);
    cluster.submit("job.toml", &["train.epochs=100000", "workers.max=1"]);
    let soft_limits = eventually(DEADLINE, "a rank", || {
        let all = processes_of(&cluster.sandbox);
        let is_of = |word: &str| all.iter().find(|(_, line)| line.contains(word));
        let three = [is_of(" coordinator ")?, is_of(" worker ")?, is_of(" rank")?];
        let limit = |(pid, _): &(u32, String)| {
            let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
            let line = limits
                .lines()
                .find(|line| line.starts_with("Max open files"))?;
            line.split_whitespace().nth(3)?.parse::<u32>().ok()
        };
        let found: Vec<u32> = three.into_iter().filter_map(limit).collect();
        // A rank that has just started may not have raised its limit yet.
        found.iter().all(|limit| *limit != 200).then_some(found)
    });
    assert_eq!(soft_limits, [3000; 3]);
}

#[test]
fn workers_sharing_a_state_folder_get_subfolders_and_slurm_names() {
    let mut cluster = Cluster::new(PROGRAM);
    for node in ["node-1", "node-2"] {
        let mut worker = bare_worker(&cluster, Path::new(PROGRAM));
        cluster.spawn(node, worker.env("SLURMD_NODENAME", node));
    }
    cluster.wait_for_workers(2);
    let nodes = cluster.text(&["nodes"]);
    assert!(
        nodes.contains("node-1") && nodes.contains("node-2"),
        "{nodes}"
    );
    let job = submit(&cluster, 2);
    assert!(cluster.text(&["wait", job]).contains("completed"));
    for node in ["node-1", "node-2"] {
        let folder = cluster.sandbox.state_dir().join("worker").join(node);
        assert!(folder.join("life").exists(), "{}", folder.display());
    }
}

#[test]
fn worker_rejoins_after_clock_rollback_with_new_state_folder() {
    let mut cluster = Cluster::new(PROGRAM);
    let folder = cluster.sandbox.state_dir().join("before");
    fs::create_dir(&folder).unwrap();
    // This incarnation number is a timestamp in the year 2255.
    let life = r#"{"incarnation":9000000000000,"build":"","canary":"","libc":"","cpu":""}"#;
    fs::write(folder.join("life"), life).unwrap();
    let before = cluster.start_worker_as("a", "before", &[]);
    cluster.wait_for_workers(1);
    cluster.sandbox.kill(before, Signal::KILL);
    cluster.wait_for_workers(0);
    cluster.start_worker_as("a", "after", &[]);
    cluster.wait_for_workers(1);
    let life = fs::read_to_string(cluster.sandbox.state_dir().join("after/life")).unwrap();
    assert!(life.contains("\"incarnation\":9000000000002"), "{life}");
}

#[test]
fn workers_detect_their_addresses_and_reach_each_other() {
    let name = "workers_detect_their_addresses_and_reach_each_other";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let mut cluster = Cluster::on_machines(PROGRAM, network, &["coordinator", "a", "b"]);
    cluster.start_coordinator();
    for name in ["a", "b"] {
        let mut worker = bare_worker(&cluster, Path::new(PROGRAM));
        cluster.spawn(name, worker.args(["--name", name]));
    }
    cluster.wait_for_workers(2);
    let job = submit(&cluster, 2);
    assert!(cluster.text(&["wait", job]).contains("completed"));
    let worlds = cluster.json(&["show", job, "--json"])["worlds"].clone();
    assert_eq!(worlds[0]["world_size"], 2, "{worlds:#}");
    for name in ["a", "b"] {
        let log = fs::read_to_string(cluster.log_of(name)).unwrap();
        let offers = format!("worker {name} offers ");
        let offer = log.lines().find(|line| line.contains(&offers));
        let address = format!(" at {}", cluster.machine(name).ip());
        assert!(offer.is_some_and(|line| line.contains(&address)), "{log}");
    }
}

#[test]
fn job_over_memory_limit_fails_quickly_with_the_cause() {
    let Some(group) = ControlGroup::new(400 << 20) else {
        return;
    };
    let sandbox = Sandbox::new(PROGRAM);
    let mut train = sandbox.muster();
    train.args([
        "train",
        "mlp.toml",
        "--workers",
        "2",
        "--set",
        "model.hidden=[3000,3000]",
    ]);
    let enter = format!("echo $$ > {}", group.members().display());
    let begun = Instant::now();
    let output = limited(&train, &enter).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{message}");
    assert!(message.contains("out of memory: killed at "), "{message}");
    assert!(message.contains("limited to 400 MiB in total"), "{message}");
    assert!(
        begun.elapsed() < Duration::from_secs(30),
        "after {:?}: {message}",
        begun.elapsed()
    );
    sandbox.kill_all();
    drop(sandbox);
    drop(group);
}
