//! `muster submit -- COMMAND`, `exec`, `shell` and `port-forward` with pipes. The tests with a
//! terminal and with Jupyter are in `tests/team/test_interactive.py`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::{Shutdown, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use muster_tests::{Cluster, Group, eventually};
use rustix::process::Signal;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// Prints its port, and returns each connection's data once that has ended.
const ECHO_SERVER: &str = "
import socketserver
class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(self.rfile.read())
server = socketserver.ThreadingTCPServer(('127.0.0.1', 0), Echo)
print(server.server_address[1], flush=True)
server.serve_forever()";

fn cluster() -> Cluster {
    let cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    fs::create_dir(cluster.sandbox.path().join("project")).unwrap();
    cluster
}

fn start_worker(cluster: &mut Cluster) {
    for name in ["MUSTER_CACHE", "MUSTER_WORK"] {
        let folder = cluster.sandbox.path().join("disk").display().to_string();
        cluster.environment.push((name.to_owned(), folder));
    }
    cluster.start_worker_as("a", "a", &["--devices", "2", "--allow-exec"]);
}

/// Returns a command that runs in the project's folder, with pipes.
fn muster(cluster: &Cluster, line: &str) -> Command {
    let mut command = cluster.sandbox.muster();
    command
        .args(line.split(' '))
        .env("MUSTER_COORDINATOR", cluster.address())
        .current_dir(cluster.sandbox.path().join("project"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Checks a command's exit code, and returns its standard output and error.
#[track_caller]
fn finish(child: Child, code: i32) -> String {
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn spawn(cluster: &Cluster, line: &str) -> Child {
    muster(cluster, line).spawn().unwrap()
}

/// Reads the first line that contains `text`, and returns the word at `index`.
#[track_caller]
fn read_word(stream: Option<impl Read>, text: &str, index: usize) -> String {
    let mut lines = BufReader::new(stream.unwrap()).lines().map(Result::unwrap);
    let line = lines.find(|line| line.contains(text)).unwrap();
    line.split(' ').nth(index).unwrap().to_owned()
}

#[track_caller]
fn wait_for_state(cluster: &Cluster, job: &str, state: &str) {
    eventually(TIMEOUT, state, || {
        (cluster.json(&["show", job, "--json"])["state"] == state).then_some(())
    });
}

fn cluster_with_job() -> Cluster {
    let mut cluster = cluster();
    start_worker(&mut cluster);
    finish(spawn(&cluster, "submit --nproc 2 -- sleep 600"), 0);
    wait_for_state(&cluster, "sleep", "running");
    cluster
}

#[test]
fn exec_passes_bytes_signals_and_exit_codes() {
    let cluster = cluster_with_job();
    let exec = |script: &str| {
        let mut command = muster(&cluster, "exec sleep --rank 1 -- sh -c");
        command.arg(script);
        command
    };
    let bytes: Vec<u8> = (0..=255).cycle().take(3_000_001).collect();
    let path = cluster.sandbox.path().join("input");
    fs::write(&path, &bytes).unwrap();
    let mut cat = exec("cat; echo $MUSTER_RANK_RANK >&2; exit 7");
    let output = cat.stdin(File::open(path).unwrap()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "1\n");
    assert_eq!(output.status.code(), Some(7));
    assert!(output.stdout == bytes);
    finish(exec("kill -9 $$").spawn().unwrap(), 137);

    let start = || {
        let script = "trap 'exit 9' INT; echo ready; while :; do sleep 1; done";
        let mut child = exec(script).spawn().unwrap();
        read_word(child.stdout.as_mut(), "ready", 0);
        child
    };
    let interrupted = start();
    cluster.sandbox.kill(interrupted.id(), Signal::INT);
    finish(interrupted, 9);
    let disconnected = start();
    let _ = cluster.run_ok(&["cancel", "sleep"]);
    assert!(finish(disconnected, 255).contains("disconnected from job sleep"));
}

#[test]
fn shell_releases_its_job_however_it_ends() {
    let mut cluster = cluster();
    let mut queued = spawn(&cluster, "shell");
    let job = read_word(queued.stderr.as_mut(), "has not started", 1);
    cluster.sandbox.kill(queued.id(), Signal::INT);
    finish(queued, 130);
    wait_for_state(&cluster, &job, "cancelled");

    start_worker(&mut cluster);
    for signal in [None, Some(Signal::TERM), Some(Signal::KILL)] {
        let mut shell = spawn(&cluster, "shell -- sh");
        let job = read_word(shell.stderr.as_mut(), "time limit: 2h", 1);
        let mut stdin = shell.stdin.take().unwrap();
        writeln!(stdin, "echo ready").unwrap();
        read_word(shell.stdout.as_mut(), "ready", 0);
        match signal {
            Some(signal) => cluster.sandbox.kill(shell.id(), signal),
            None => writeln!(stdin, "exit 3").unwrap(),
        }
        assert_eq!(shell.wait().unwrap().code() == Some(3), signal.is_none());
        wait_for_state(&cluster, &job, "cancelled");
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn shell_survives_leader_changes_without_losing_or_repeating_a_byte() {
    let mut group = Group::new(BINARY, 3);
    fs::create_dir(group.cluster.sandbox.path().join("project")).unwrap();
    start_worker(&mut group.cluster);
    let mut shell = spawn(&group.cluster, "shell -- cat");
    let mut stdin = shell.stdin.take().unwrap();
    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    // The writer keeps data in flight in both directions.
    let writer = std::thread::spawn(move || {
        let mut count = 0_u64;
        while stopped.try_recv().is_err() {
            writeln!(stdin, "{count:0999}").unwrap();
            count += 1;
        }
        count
    });
    let mut num_read = 0_u64;
    let mut read = |limit: usize| {
        for line in lines.by_ref().take(limit) {
            assert_eq!(line.unwrap().parse(), Ok(num_read));
            num_read += 1;
        }
    };
    read(1_000);
    let _ = group.cluster.run_ok(&["coordinator", "transfer"]);
    read(10_000);
    group.kill(group.leader());
    read(10_000);
    stop.send(()).unwrap();
    read(usize::MAX);
    assert_eq!(writer.join().unwrap(), num_read);
    finish(shell, 0);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn shell_whose_client_was_killed_in_the_queue_frees_its_device() {
    let mut cluster = cluster();
    let mut queued = spawn(&cluster, "shell");
    let job = read_word(queued.stderr.as_mut(), "has not started", 1);
    cluster.sandbox.kill(queued.id(), Signal::KILL);
    queued.wait().unwrap();
    start_worker(&mut cluster);
    wait_for_state(&cluster, &job, "cancelled");
}

#[test]
fn home_directory_is_not_sent() {
    let mut cluster = cluster();
    let home = cluster.sandbox.path().join("project");
    fs::write(home.join("private.txt"), "").unwrap();
    let mut shell = muster(&cluster, "shell -- test ! -e private.txt");
    let mut shell = shell.env("HOME", &home).spawn().unwrap();
    read_word(shell.stderr.as_mut(), "has not started", 1);
    fs::rename(home, cluster.sandbox.path().join("hidden")).unwrap();
    start_worker(&mut cluster);
    finish(shell, 0);
}

#[test]
fn commands_get_free_names_and_job_files_still_follow_dashes() {
    let cluster = cluster();
    let job = "name = 'file'\nprogram.command = ['true']";
    fs::write(cluster.sandbox.path().join("project/job.toml"), job).unwrap();
    for (line, code, text) in [
        ("submit -- remote-tool 1", 0, "job remote-tool is queued"),
        ("submit -- remote-tool 2", 0, "job remote-tool-2 is queued"),
        ("cancel remote-tool", 0, "remote-tool"),
        ("submit -- remote-tool 3", 0, "job remote-tool-3 is queued"),
        ("submit -- remote-tool 1", 0, "job remote-tool "),
        ("submit train.py", 2, "`muster submit -- train.py`"),
        ("submit --array 0-1 -- env", 0, "job env-1 is queued"),
        ("submit -- job.toml", 0, "job file is queued"),
        ("submit job.toml --nproc 2", 2, "only to a command"),
        ("submit -- missing.py", 2, "program not found"),
        ("submit --memory lots -- env", 2, "--memory"),
    ] {
        let output = finish(spawn(&cluster, line), code);
        assert!(output.contains(text), "{line}: {output}");
    }
}

#[test]
fn port_forward_carries_concurrent_connections_until_the_job_ends() {
    let cluster = cluster_with_job();
    let mut server = muster(&cluster, "exec sleep -- python3 -c");
    let mut server = server.arg(ECHO_SERVER).spawn().unwrap();
    let port = read_word(server.stdout.as_mut(), "", 0);
    let mut forward = spawn(&cluster, &format!("port-forward sleep 0:{port}"));
    let address = read_word(forward.stdout.as_mut(), "forwarding 127.0.0.1:", 1);
    let sockets = [0u8, 1, 2, 255].map(|byte| (byte, TcpStream::connect(&address).unwrap()));
    for (byte, mut socket) in sockets.into_iter().rev() {
        let sent = vec![byte; 200_000];
        let mut received = Vec::new();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.write_all(&sent).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        socket.read_to_end(&mut received).unwrap();
        assert!(received == sent);
    }
    let _ = cluster.run_ok(&["cancel", "sleep"]);
    assert!(finish(forward, 0).contains("the job was cancelled"));
    finish(server, 255);
}
