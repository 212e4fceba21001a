//! Commands and forwarded ports in jobs: who may open them, what they reach, and when they end.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use muster_client::{Client, ExecCall, Options};
use muster_proto::v1;
use muster_security::{Connector, JoinToken};
use muster_tests::{Cluster, Signal, eventually};
use v1::exec_input::Input;
use v1::exec_output::Output;

use super::{AS_TEST_USER, BINARY, TIMEOUT, assert_refused};
use crate::isolation::{cluster_with_accounts, run_as, run_ok_as, start_worker};

/// Prints its port, and answers each connection with its input in upper case.
const SERVER: &str = "
import os, socket
server = socket.create_server(('127.0.0.1', 0))
os.write(1, b'%d' % server.getsockname()[1])
while True:
    with server.accept()[0] as peer:
        peer.sendall(peer.makefile('rb').read().upper())";

fn start_job(cluster: &Cluster, user: &str, name: &str, options: &[&str]) {
    let job = format!("name = '{name}'\nprogram.command = ['sleep', '600']\nworkers.max = 1");
    std::fs::write(cluster.sandbox.path().join("idle.toml"), job).unwrap();
    run_ok_as(cluster, user, &[&["submit", "idle.toml"], options].concat());
    wait_for_state(cluster, name, "running");
}

fn wait_for_state(cluster: &Cluster, job: &str, state: &str) {
    eventually(TIMEOUT, state, || {
        (cluster.json(&["show", job, "--json"])["state"] == state).then_some(())
    });
}

/// Returns a secure cluster that runs ada's job `idle`, and its worker's pid.
fn cluster_with_job() -> (Cluster, u32) {
    let mut cluster = Cluster::secure(BINARY, &["--gather-ms", "0"]);
    let worker = cluster.start_secure_worker("w", &[AS_TEST_USER, ["--devices", "2"]].concat());
    cluster.log_in("ada", "submitter");
    start_job(&cluster, "ada", "idle", &[]);
    (cluster, worker)
}

fn client_of(cluster: &Cluster, user: &str) -> Client {
    let token: JoinToken = cluster
        .token("submitter", &["--user", user])
        .parse()
        .unwrap();
    let connector = Connector::default().acting_as(&token);
    Client::with_connector(vec![cluster.address.clone()], Options::default(), connector).unwrap()
}

/// Starts a command in `idle`, and returns the number that it prints first.
async fn start(client: &Client, command: [&str; 3]) -> (ExecCall, u32) {
    let request = v1::ExecRequest {
        job: "idle".to_owned(),
        command: command.map(str::to_owned).to_vec(),
        ..Default::default()
    };
    let mut call = client.exec(request).await.unwrap();
    let Some(Output::Data(data)) = call.output.next().await.unwrap() else {
        panic!("{command:?} printed nothing");
    };
    let text = String::from_utf8(data).unwrap();
    (call, text.lines().next().unwrap().parse().unwrap())
}

/// Opens a shell as ada. Returns the client, the job, and a process that has left the shell's session.
fn open_shell(cluster: &Cluster, arguments: &[&str]) -> (Child, String, u32) {
    let mut command = cluster.muster_as("ada");
    command.args(arguments).stdin(Stdio::piped());
    let mut client = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let script = b"setsid sh -c 'echo $MUSTER_RANK_JOB $$; exec sleep 600' &\n";
    client.stdin.as_mut().unwrap().write_all(script).unwrap();
    let mut line = String::new();
    BufReader::new(client.stdout.as_mut().unwrap())
        .read_line(&mut line)
        .unwrap();
    let (job, pid) = line.trim().split_once(' ').unwrap();
    (client, job.to_owned(), pid.parse().unwrap())
}

fn wait_until_gone(pid: u32) {
    eventually(TIMEOUT, "the end of the command", || {
        (!Path::new(&format!("/proc/{pid}/cwd")).exists()).then_some(())
    });
}

fn audit_records(cluster: &Cluster, action: &str) -> Vec<String> {
    let text = cluster.run_ok(&["audit", "--json"]);
    let records = text
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    records
        .filter(|record| record["action"] == action)
        .map(|it| {
            ["name", "target", "result"]
                .map(|key| it[key].as_str().unwrap())
                .join(" ")
        })
        .collect()
}

#[test]
fn only_the_owner_and_admins_enter_a_job_and_attempts_are_audited() {
    let (cluster, _) = cluster_with_job();
    let exec = ["exec", "idle", "--", "echo", "private"];
    cluster.log_in("amy", "admin");
    for user in ["ada", "amy"] {
        assert_eq!(run_ok_as(&cluster, user, &exec), "private\n");
    }
    for (user, role, reason) in [
        ("bob", "submitter", "belongs to another user"),
        ("eve", "viewer", "requires the role submitter or admin"),
    ] {
        cluster.log_in(user, role);
        assert_refused(&run_as(&cluster, user, &exec), reason);
    }
    let expected = [
        "ada idle rank 0: echo accepted",
        "amy idle rank 0: echo accepted",
        "bob idle rank 0: echo refused",
        "eve idle rank 0: echo refused",
    ];
    assert_eq!(audit_records(&cluster, "exec"), expected);
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port();
    let expected = [("bob", "another user"), ("eve", "requires the role")].map(|(user, reason)| {
        let output = run_as(&cluster, user, &["port-forward", "idle", &port.to_string()]);
        assert_refused(&output, reason);
        format!("{user} idle rank 0: port {port} refused")
    });
    assert_eq!(audit_records(&cluster, "port-forward"), expected);
}

#[test]
fn revoked_login_ends_its_shell_and_releases_the_job() {
    let (cluster, _) = cluster_with_job();
    let (client, job, pid) = open_shell(&cluster, &["shell", "--no-snapshot"]);
    let _ = cluster.run_ok(&["token", "revoke", "--user", "ada"]);
    wait_until_gone(pid);
    assert_refused(&client.wait_with_output().unwrap(), "was revoked");
    wait_for_state(&cluster, &job, "cancelled");
}

#[test]
fn command_ends_with_its_client_its_rank_or_its_worker() {
    let (cluster, worker) = cluster_with_job();
    start_job(&cluster, "ada", "other", &[]);
    for (job, victim) in [("idle", "client"), ("idle", "rank"), ("other", "worker")] {
        let (mut client, _, pid) = open_shell(&cluster, &["exec", job]);
        match victim {
            "client" => client.kill().unwrap(),
            "rank" => drop(cluster.run_ok(&["cancel", job])),
            _ => cluster.sandbox.kill(worker, Signal::KILL),
        }
        wait_until_gone(pid);
        assert!(!client.wait().unwrap().success(), "{victim}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_command_blocks_nothing_else_and_still_ends_when_revoked() {
    let (cluster, _) = cluster_with_job();
    let (call, pid) = start(&client_of(&cluster, "ada"), ["sh", "-c", "exec yes $$"]).await;
    // Neither side reads, so the buffers fill up in both directions.
    let send = || call.input.send(Input::Data(vec![0; 64 << 10]));
    let mut num_sent = 0;
    while tokio::time::timeout(Duration::from_millis(500), send())
        .await
        .is_ok()
    {
        num_sent += 1;
        assert!(num_sent < 256, "16 MiB of input met no back-pressure");
    }
    assert_eq!(
        run_ok_as(&cluster, "ada", &["exec", "idle", "--", "echo", "ok"]),
        "ok\n"
    );
    let _ = cluster.run_ok(&["token", "revoke", "--user", "ada"]);
    wait_until_gone(pid);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_ports_of_the_job_are_reached_and_connections_share_a_record() {
    let (cluster, _) = cluster_with_job();
    // Both users' jobs run under one account.
    cluster.log_in("bob", "submitter");
    start_job(&cluster, "bob", "other", &[]);
    let [client, bob] = ["ada", "bob"].map(|user| client_of(&cluster, user));
    let (_server, port) = start(&client, ["python3", "-c", SERVER]).await;
    let request = |job: &str, port| v1::ExecRequest {
        job: job.to_owned(),
        port,
        ..Default::default()
    };
    let foreign = TcpListener::bind("127.0.0.1:0").unwrap();
    let foreign_port = u32::from(foreign.local_addr().unwrap().port());
    for _ in 0..3 {
        let mut call = client.forward(request("idle", port)).await.unwrap();
        for input in [
            Input::Data(b"a".to_vec()),
            Input::EndOfData(v1::EndOfData {}),
        ] {
            call.input.send(input).await.unwrap();
        }
        let mut outputs = Vec::new();
        while let Some(output) = call.output.next().await.unwrap() {
            outputs.push(output);
        }
        assert_eq!(
            outputs,
            [
                Output::Data(b"A".to_vec()),
                Output::EndOfData(v1::EndOfData {})
            ]
        );
        for (client, refused) in [
            (&bob, request("other", port)),
            (&client, request("idle", foreign_port)),
        ] {
            let error = client.forward(refused).await.unwrap_err().to_string();
            assert!(error.contains("no process of this job listens"), "{error}");
        }
    }
    foreign.set_nonblocking(true).unwrap();
    assert!(foreign.accept().is_err());
    let expected = [
        format!("ada idle rank 0: port {port} accepted"),
        format!("bob other rank 0: port {port} refused"),
        format!("ada idle rank 0: port {foreign_port} refused"),
    ];
    assert_eq!(audit_records(&cluster, "port-forward"), expected);
}

#[test]
fn command_of_an_admin_has_the_account_and_environment_of_the_job() {
    let Some(mut cluster) = cluster_with_accounts() else {
        return;
    };
    start_worker(&mut cluster, "w", 0, "state/w");
    start_job(&cluster, "ann", "idle", &["--secret", "API_KEY"]);
    let script = r#"
        echo $(id -u) $(id -G) $ROLE_RANK ${API_KEY%%-*} "[$WORKER_PASSWORD$MUSTER_TOKEN$MASTER_PORT]"
        grep NoNewPrivs /proc/self/status; ls idle.toml
        IFS=:; for folder in $PYTHONPATH; do ls $folder | grep _muster_startup; done; true"#;
    assert_eq!(
        cluster.run_ok(&["exec", "idle", "--", "sh", "-c", script]),
        "42001 42001 42100 0 first []\nNoNewPrivs:\t1\nidle.toml\n"
    );
}

#[test]
fn open_cluster_needs_a_worker_that_allows_exec() {
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    cluster.start_worker("closed", 1);
    start_job(&cluster, "ada", "first", &[]);
    assert_refused(
        &cluster.run(&["exec", "first", "--", "true"]),
        "--allow-exec",
    );
    cluster.start_worker_as("open", "open", &["--allow-exec"]);
    start_job(&cluster, "ada", "second", &[]);
    let _ = cluster.run_ok(&["exec", "second", "--", "true"]);
}
