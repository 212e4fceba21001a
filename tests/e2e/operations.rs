//! Day-to-day operation of a manually started cluster: worker names, addresses, access by other
//! users, file limits, logs and job lists.
//!
//! A worker's incarnation number changes at each start of its daemon.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Output, Stdio};
use std::time::Duration;

use muster_tests::{Cluster, Failpoints, Network, eventually};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const BINARY: &str = env!("CARGO_BIN_EXE_muster");

fn combined_output(output: &Output) -> String {
    let output_text = [&output.stdout[..], &output.stderr].concat();
    String::from_utf8(output_text).unwrap()
}

/// Waits for the most recently started process to exit, and returns its exit code and log.
fn wait_for_last_exit(cluster: &mut Cluster, name: &str) -> (Option<i32>, String) {
    let last = cluster.children.last_mut().unwrap();
    let status = eventually(TIMEOUT, "the process to exit", || last.try_wait().unwrap());
    let log = std::fs::read_to_string(cluster.log_path(name)).unwrap();
    (status.code(), log)
}

#[test]
fn workers_and_coordinators_report_the_version_and_commit_of_their_binary() {
    let mut cluster = Cluster::new(BINARY);
    cluster.start_worker_as("a", "a", &[]);
    let number = env!("CARGO_PKG_VERSION");
    let commit = env!("GIT_COMMIT");
    let commit = (!commit.is_empty()).then_some(commit);
    let text = commit.map_or(number.to_owned(), |commit| format!("{number} ({commit})"));
    let printed = cluster.sandbox.muster().arg("--version").output().unwrap();
    assert_eq!(combined_output(&printed), format!("muster {text}\n"));

    let json = |arguments: &[&str]| serde_json::from_str::<Value>(&cluster.run_ok(arguments)).ok();
    let node = eventually(TIMEOUT, "the worker to join", || json(&["nodes", "--json"]));
    let status = json(&["coordinator", "status", "--json"]).unwrap();
    for process in [&node, &status["members"][0]] {
        assert_eq!(process["version"], number, "{process}");
        assert_eq!(process["commit"].as_str(), commit, "{process}");
    }
    assert!(cluster.run_ok(&["nodes"]).contains(&text));
    assert!(cluster.run_ok(&["coordinator", "status"]).contains(&text));
}

#[test]
fn duplicate_worker_name_is_rejected_until_first_worker_is_gone() {
    let mut cluster = Cluster::new(BINARY);
    let first = cluster.start_worker_as("a", "one", &[]);
    cluster.wait_for_workers(1);
    let incarnation = |cluster: &Cluster| cluster.json(&["nodes", "--json"])["incarnation"].clone();
    let first_incarnation = incarnation(&cluster);
    cluster.start_worker_as("a", "two", &[]);
    let (code, log) = wait_for_last_exit(&mut cluster, "a");
    assert_ne!(code, Some(0));
    assert!(log.contains("a worker named a is already running"), "{log}");
    assert_eq!(incarnation(&cluster), first_incarnation);

    cluster.sandbox.kill(first, muster_tests::Signal::KILL);
    cluster.start_worker_as("a", "two", &[]);
    eventually(TIMEOUT, "the second worker", || {
        let node = cluster.json(&["nodes", "--json"]);
        let is_match = node["connected"] == true && node["incarnation"] != first_incarnation;
        is_match.then_some(())
    });
}

#[test]
fn remote_worker_with_loopback_address_is_rejected() {
    let name = "remote_worker_with_loopback_address_is_rejected";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let mut cluster = Cluster::on_machines(BINARY, network, &["coordinator", "a"]);
    cluster.start_coordinator();
    let mut command = cluster.sandbox.muster();
    let state = cluster.sandbox.state_dir().join("a");
    command
        .args(["worker", "--name", "a", "--host", "127.0.0.1", "--join"])
        .arg(&cluster.address)
        .arg("--state")
        .arg(state);
    cluster.spawn("a", &mut command);
    let (code, log) = wait_for_last_exit(&mut cluster, "a");
    assert_ne!(code, Some(0));
    let hint = format!("start it with --host {}", cluster.machine("a").ip());
    assert!(log.contains(&hint), "{log}");
}

#[test]
fn other_local_users_are_rejected() {
    if !is_root() {
        eprintln!("SKIPPED: only root may run a process as another user");
        return;
    }
    let run_as_other_user = |cluster: &Cluster, arguments: &[&str]| {
        let mut command = cluster.sandbox.muster();
        // Use an unassigned user id, and directories outside the sandbox, because only the
        // sandbox's owner can access it.
        command.uid(54_321).gid(54_321).current_dir("/");
        command.args(arguments).env("MUSTER_STATE", "/nowhere");
        command.stdin(Stdio::null()).output()
    };
    let cluster = Cluster::new(BINARY);
    if run_as_other_user(&cluster, &["--version"]).is_err() {
        eprintln!("SKIPPED: another user cannot run {BINARY}");
        return;
    }
    let list = |cluster: &Cluster| {
        let output =
            run_as_other_user(cluster, &["ps", "--coordinator", &cluster.address]).unwrap();
        (output.status.code(), combined_output(&output))
    };
    let (code, output_text) = list(&cluster);
    assert_eq!(code, Some(2), "{output_text}");
    let reason = "belongs to user root and does not serve other users";
    assert!(output_text.contains(reason), "{output_text}");
    assert!(cluster.run_ok(&["ps"]).contains("no jobs"));
    // A worker started by that user is also rejected.
    let state = std::env::temp_dir().join(format!("muster-another-{}", std::process::id()));
    std::fs::create_dir(&state).unwrap();
    std::os::unix::fs::chown(&state, Some(54_321), Some(54_321)).unwrap();
    let address = cluster.address.as_str();
    let folder = state.to_str().unwrap();
    let worker = ["worker", "--join", address, "--state", folder];
    let output = run_as_other_user(&cluster, &worker).unwrap();
    std::fs::remove_dir_all(&state).unwrap();
    assert!(
        combined_output(&output).contains(reason),
        "{}",
        combined_output(&output)
    );

    let (code, output_text) = list(&Cluster::with(BINARY, &["--open"]));
    assert_eq!(code, Some(0), "{output_text}");
}

fn is_root() -> bool {
    use std::os::unix::fs::MetadataExt as _;
    std::fs::metadata("/proc/self").unwrap().uid() == 0
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn coordinator_reports_and_survives_open_file_limit() {
    const NUM_FILES: usize = 128;
    let mut cluster = Cluster::without_processes(BINARY);
    let mut command = std::process::Command::new("sh");
    let script = format!(
        "ulimit -n {NUM_FILES} && exec {BINARY} coordinator --ready-json --listen 127.0.0.1:0 --data data"
    );
    command
        .args(["-c", &script])
        .current_dir(cluster.sandbox.path())
        .env("MUSTER_STATE", cluster.sandbox.state_dir())
        .stdout(Stdio::piped());
    let child = cluster.spawn("coordinator", &mut command);
    let mut line = String::new();
    let stdout = child.stdout.take().unwrap();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(stdout), &mut line).unwrap();
    let ready: Value = serde_json::from_str(&line).unwrap();
    ready["addr"]
        .as_str()
        .unwrap()
        .clone_into(&mut cluster.address);
    cluster.start_worker("a", 1);
    cluster.wait_for_workers(1);

    let connect = |_| TcpStream::connect(&cluster.address).unwrap();
    let idle: Vec<TcpStream> = (0..NUM_FILES).map(connect).collect();
    let output_text = eventually(TIMEOUT, "a refused connection", || {
        let output_text = combined_output(&cluster.run(&["ps", "--timeout", "3"]));
        output_text
            .contains("only 128 files")
            .then_some(output_text)
    });
    assert!(
        output_text.contains("has reached its limit of "),
        "{output_text}"
    );
    drop(idle);
    // The existing worker is still connected, and can run a job.
    cluster.submit("mlp.toml", &["train.steps=40"]);
    assert!(
        cluster
            .run_ok(&["wait", "digits-mlp"])
            .contains("completed")
    );
}

#[test]
fn job_logs_contain_events_and_rank_output() {
    const RANK_OUTPUT: &str = "output from the rank";
    let failpoints = Failpoints::new();
    let mut cluster = Cluster::new(BINARY);
    cluster.use_failpoints(&failpoints);
    cluster.start_worker("a", 1);
    let pause = failpoints.pause_at(0, 20);
    cluster.submit("mlp.toml", &["train.steps=40"]);
    let paused_rank = pause.wait("the rank to finish step 20", TIMEOUT);
    // Ranks print little, so append a line to the rank's log to simulate output.
    let log = cluster.first_process_log("a");
    let log = std::fs::OpenOptions::new().append(true).open(log);
    std::io::Write::write_all(&mut log.unwrap(), format!("{RANK_OUTPUT}\n").as_bytes()).unwrap();
    eventually(TIMEOUT, "the rank's output", || {
        let output_text = combined_output(&cluster.run(&["logs", "digits-mlp", "--rank", "0"]));
        output_text.contains(RANK_OUTPUT).then_some(())
    });
    drop(paused_rank);
    assert!(
        cluster
            .run_ok(&["wait", "digits-mlp"])
            .contains("completed")
    );
    let full_log = cluster.run_ok(&["logs", "digits-mlp"]);
    let first = full_log.find("running on 1 rank\n");
    let last = full_log.find("digits-mlp completed at step 40");
    assert!(first.is_some() && first < last, "{full_log}");
    // `--rank` shows only that rank's lines.
    let rank_lines = cluster.run_ok(&["logs", "digits-mlp", "--rank", "0"]);
    assert!(rank_lines.contains(RANK_OUTPUT), "{rank_lines}");
    assert!(rank_lines.lines().all(|line| line.starts_with("[rank 0]")));
    for line in rank_lines.lines() {
        assert!(full_log.contains(line), "{line}: {full_log}");
    }
}

#[test]
fn ps_without_address_lists_local_runs() {
    let sandbox = muster_tests::Sandbox::new(BINARY);
    let ps = || combined_output(&sandbox.muster().arg("ps").output().unwrap());
    let job_line = |output_text: &str| {
        let line = output_text
            .lines()
            .find(|line| line.starts_with("digits-mlp"));
        line.unwrap_or_else(|| panic!("no such run: {output_text}"))
            .to_owned()
    };
    let train = |steps| sandbox.train("mlp.toml").workers(1).set(steps);
    let running = train("train.steps=1000000").start();
    running.wait_for_step(10, TIMEOUT);
    let output_text = ps();
    assert!(
        output_text.starts_with("JOB ") && job_line(&output_text).contains(" 1 of "),
        "{output_text}"
    );
    assert!(job_line(&output_text).contains("running"), "{output_text}");
    running.interrupt();
    assert_eq!(running.finish().state(), "interrupted");

    // Finished runs are listed even though no coordinator is running.
    let outcome = train("train.steps=40").arg("--fresh").start().finish();
    assert_eq!(outcome.state(), "completed");
    let line = job_line(&ps());
    assert!(
        line.contains("completed") && line.contains("40/40"),
        "{line}"
    );
}
