//! A manually started coordinator and workers, as on a real cluster: job submission, status
//! commands, invalid connections and clean shutdown.
//!
//! The `worlds` in a job's status are its successive process groups.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use muster_tests::{Cluster, Failpoints, Signal, eventually, list_processes};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

fn submit(cluster: &Cluster, arguments: &[&str]) -> Value {
    let command_line = [
        &["submit", "mlp.toml", "--json", "--set", "train.epochs=4"],
        arguments,
    ]
    .concat();
    cluster.json(&command_line)
}

#[test]
fn submitted_job_queues_with_a_reason_then_runs_and_is_shown() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    assert!(cluster.run_ok(&["ps"]).contains("no jobs"));
    assert!(cluster.run_ok(&["nodes"]).contains("no workers"));
    let reply = submit(&cluster, &["--set", "workers.min=3"]);
    assert_eq!(
        (&reply["job"], &reply["status"]),
        (&"digits-mlp".into(), &"queued".into())
    );
    let ps = cluster.run_ok(&["ps"]);
    assert!(ps.contains("waiting for workers: 0 free, 3 needed"), "{ps}");
    assert_eq!(
        submit(&cluster, &["--set", "workers.min=3"])["status"],
        "already_running"
    );
    cluster.start_worker("a", 1);
    cluster.start_worker("b", 2);
    assert!(
        cluster
            .run_ok(&["wait", "digits-mlp"])
            .contains("completed")
    );
    let nodes = cluster.run_ok(&["nodes", "--json"]);
    let devices: Vec<Value> = nodes
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap()["devices"].clone())
        .collect();
    assert_eq!(devices, [1, 2]);
    let job = cluster.json(&["show", "digits-mlp", "--json"]);
    assert_eq!(
        (&job["state"], &job["step"]),
        (&"completed".into(), &job["total_steps"])
    );
    assert_eq!(job["worlds"][0]["world_size"], 3, "{job:#}");
    let peaks = job["peak_memory_bytes"].as_array().unwrap();
    // The executable's code alone takes more than 4 MiB.
    let is_plausible = |peak: &Value| peak.as_u64() > Some(4 << 20);
    assert!(
        peaks.len() == 3 && peaks.iter().all(is_plausible),
        "{job:#}"
    );
    let show_output = cluster.run_ok(&["show", "digits-mlp"]);
    assert!(show_output.contains("job started"), "{show_output}");
    let events = cluster.run_ok(&["logs", "digits-mlp", "--events"]);
    let last: Value = serde_json::from_str(events.lines().last().unwrap()).unwrap();
    assert_eq!(
        (&last["event"], &last["state"]),
        (&"finished".into(), &"completed".into())
    );
    assert_eq!(last["peak_memory_bytes"], job["peak_memory_bytes"]);
    assert_eq!(submit(&cluster, &[])["status"], "already_finished");
}

#[test]
fn gpu_job_is_queued_until_a_worker_offers_a_gpu() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    // Offer no GPUs, even if the machine has some.
    cluster.start_worker_as("a", "a", &["--gpus", "none"]);
    let reply = submit(&cluster, &["--set", "workers.device=cuda"]);
    assert_eq!(reply["status"], "queued");
    eventually(TIMEOUT, "the worker and the job's wait reason", || {
        let nodes = cluster.run_ok(&["nodes", "--json"]);
        let node: Value = serde_json::from_str(nodes.lines().next()?).unwrap();
        assert_eq!(node["gpus"], serde_json::json!([]));
        let ps = cluster.run_ok(&["ps"]);
        let reason = "waiting for GPUs: 0 free, 1 needed; no worker has such a GPU";
        (node["connected"] == true && ps.contains(reason)).then_some(())
    });
    // The device kind is not part of a job's fingerprint, so this counts as the same job on CPUs.
    assert!(!cluster.run_ok(&["cancel", "digits-mlp"]).is_empty());
    assert_eq!(
        submit(&cluster, &["--set", "workers.device=auto"])["status"],
        "queued"
    );
    assert!(
        cluster
            .run_ok(&["wait", "digits-mlp"])
            .contains("completed")
    );
    let job = cluster.json(&["show", "digits-mlp", "--json"]);
    let reason = job["worlds"][0]["reason"].as_str().unwrap();
    assert!(
        reason
            .contains("using CPUs (the job needs 1 GPU of the same class, and the cluster has 0)"),
        "{reason}"
    );
}

#[test]
fn doctor_checks_clocks_and_connectivity() {
    let cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    let address = cluster.address().to_owned();
    let arguments = [
        "doctor",
        "--json",
        "--peer",
        &address,
        "--peer",
        "127.0.0.1:1",
    ];
    let output = cluster.run(&arguments);
    assert_eq!(output.status.code(), Some(1), "one peer is unreachable");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let findings = report["findings"].as_array().unwrap();
    let findings_for = |check: &str| -> Vec<&Value> {
        findings
            .iter()
            .filter(|finding| finding["check"] == check)
            .collect()
    };
    let [reachable, unreachable] = findings_for("peer")[..] else {
        panic!("two peers: {report:#}");
    };
    assert_eq!(
        (&reachable["status"], &unreachable["status"]),
        (&"ok".into(), &"FAIL".into())
    );
    // The coordinator runs on the same machine, so there is no clock skew.
    assert_eq!(findings_for("coordinator")[0]["status"], "ok", "{report:#}");
    assert!(
        findings_for("disk sync")[0]["found"]
            .as_str()
            .unwrap()
            .contains("a small synced write takes")
    );
    assert_eq!(report["ok"], false);
}

#[test]
fn cancelled_job_stops_and_survives_coordinator_restart() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    let worker = cluster.start_worker("a", 2);
    submit(&cluster, &["--set", "train.epochs=4000"]);
    eventually(TIMEOUT, "some steps", || {
        let job = cluster.json(&["show", "digits-mlp", "--json"]);
        (job["step"].as_u64() > Some(50)).then_some(())
    });
    assert!(
        cluster
            .run_ok(&["cancel", "digits-mlp"])
            .contains("checkpoint")
    );
    let wait_output = cluster.run(&["wait", "digits-mlp"]);
    assert_eq!(
        wait_output.status.code(),
        Some(1),
        "`wait` fails for a cancelled job"
    );
    let before = cluster.json(&["show", "digits-mlp", "--json"]);
    assert_eq!(before["state"], "cancelled");
    let events = cluster.run_ok(&["logs", "digits-mlp", "--events"]);

    cluster.kill_coordinator();
    cluster.start_coordinator();
    let after = cluster.json(&["show", "digits-mlp", "--json"]);
    for key in [
        "state",
        "step",
        "history",
        "generation",
        "checkpoints",
        "worlds",
        "peak_memory_bytes",
        "identity",
    ] {
        assert!(before.get(key).is_some(), "no {key} in {before:#}");
        assert_eq!(after[key], before[key], "{key}");
    }
    assert_eq!(
        cluster.run_ok(&["logs", "digits-mlp", "--events"]),
        events,
        "each event appears exactly once"
    );

    // Resubmitting the job resumes it where it stopped.
    let reply = submit(&cluster, &["--set", "train.epochs=4000"]);
    assert_eq!(
        (&reply["status"], &reply["step"]),
        (&"resumed".into(), &before["step"])
    );
    // On SIGTERM, a worker stops its ranks before it exits.
    eventually(TIMEOUT, "the job's ranks", || {
        let num_ranks = list_processes(&cluster.sandbox)
            .iter()
            .filter(|(_, line)| line.ends_with(" rank"))
            .count();
        (num_ranks == 2).then_some(())
    });
    cluster.sandbox.kill(worker, Signal::TERM);
    eventually(TIMEOUT, "the worker to exit", || {
        let processes = list_processes(&cluster.sandbox);
        (!processes
            .iter()
            .any(|(_, line)| line.contains(" worker ") || line.ends_with(" rank")))
        .then_some(())
    });
    // The worker reported that its ranks exited, so the job does not wait for them to return.
    eventually(TIMEOUT, "the job's wait reason", || {
        cluster
            .run_ok(&["ps"])
            .contains("waiting for workers: 0 free, 1 needed")
            .then_some(())
    });
    assert_eq!(cluster.run(&["show", "unknown"]).status.code(), Some(2));
}

#[test]
fn garbage_connections_do_not_disturb_the_cluster() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    let garbage: [&[u8]; 4] = [
        &[0xff; 4096],
        b"GET / HTTP/1.1\r\n\r\n",
        &[0; 9],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff",
    ];
    for bytes in garbage {
        let mut stream = TcpStream::connect(&cluster.address).unwrap();
        // The coordinator may close the connection mid-write.
        let _ = stream.write_all(bytes);
    }
    // Only three are refused. The last sends the HTTP/2 preface, so the HTTP/2 server closes it.
    cluster.wait_for_refusals("coordinator", "refused ", 3);
    let failpoints = Failpoints::new();
    cluster.use_failpoints(&failpoints);
    cluster.start_worker("a", 2);
    // Pause the job until the garbage has been sent to the worker's rank port.
    let pause = failpoints.pause_at(0, 5);
    submit(
        &cluster,
        &["--set", "workers.min=2", "--set", "workers.max=2"],
    );
    let paused_rank = pause.wait("some steps", TIMEOUT);
    // Find the address on which the worker listens for its ranks.
    let rank_address = eventually(TIMEOUT, "a rank", || {
        let ranks: Vec<u32> = list_processes(&cluster.sandbox)
            .into_iter()
            .filter(|(_, line)| line.ends_with(" rank"))
            .map(|(pid, _)| pid)
            .collect();
        let environment = std::fs::read(format!("/proc/{}/environ", ranks.first()?)).ok()?;
        let text = String::from_utf8_lossy(&environment).into_owned();
        let address_file = text
            .split('\0')
            .find_map(|variable| variable.strip_prefix("MUSTER_RANK_DOOR="))?;
        let contents = std::fs::read_to_string(address_file).ok()?;
        contents.split(' ').next().map(str::to_owned)
    });
    // Send the same garbage, plus a well-formed handshake message that identifies no rank.
    let anonymous_hello: &[u8] = b"\x08\0\0\0\x0a\x06\x0a\x04xxxx";
    for bytes in garbage.into_iter().chain([anonymous_hello]) {
        TcpStream::connect(&rank_address)
            .unwrap()
            .write_all(bytes)
            .unwrap();
    }
    cluster.wait_for_refusals("a", "rejected a connection to the rank listener", 5);
    drop(paused_rank);
    assert!(
        cluster
            .run_ok(&["wait", "digits-mlp"])
            .contains("completed")
    );
}

#[test]
fn unresponsive_coordinator_does_not_block_connecting_to_another() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    // The kernel accepts connections on this port, but no process responds.
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = format!("{},{}", unresponsive.local_addr().unwrap(), cluster.address);
    let mut command = cluster.sandbox.muster();
    command
        .args(["worker", "--join", &addresses, "--name", "a"])
        .stdout(Stdio::null());
    cluster.spawn("a", &mut command);
    eventually(TIMEOUT, "the worker", || {
        cluster
            .run_ok(&["nodes"])
            .contains("connected")
            .then_some(())
    });
    let log = std::fs::read_to_string(cluster.log_path("a")).unwrap();
    assert!(log.contains("did not respond for 2 s"), "{log}");
}

#[test]
fn log_follower_survives_coordinator_restart_and_gets_each_line_once() {
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    let worker = cluster.start_worker("a", 1);
    submit(&cluster, &["--set", "train.epochs=100000"]);
    let rank_log = cluster.first_process_log("a");
    // Ranks print little, so append lines to the rank's log to simulate output.
    let print = |text: &str| {
        let mut log = std::fs::OpenOptions::new()
            .append(true)
            .open(&rank_log)
            .unwrap();
        log.write_all(format!("{text}\n").as_bytes()).unwrap();
    };
    let mut command = cluster.sandbox.muster();
    command.args([
        "logs",
        "digits-mlp",
        "--follow",
        "--timeout",
        "60",
        "--coordinator",
        &cluster.address,
    ]);
    let follower_output = cluster.sandbox.path().join("followed");
    command.stdout(std::fs::File::create(&follower_output).unwrap());
    cluster.spawn("follower", &mut command);
    let wait_for = |text: &str| {
        eventually(TIMEOUT, text, || {
            let lines = std::fs::read_to_string(&follower_output).unwrap();
            lines.contains(text).then_some(())
        });
    };
    print("line one");
    wait_for("line one");
    cluster.kill_coordinator();
    cluster.start_coordinator();
    // Lines printed before the worker notices the coordinator's failure may be lost.
    eventually(TIMEOUT, "the worker", || {
        let nodes = cluster.run_ok(&["nodes", "--json"]);
        let node: Value = serde_json::from_str(nodes.lines().next()?).unwrap();
        (node["connected"] == true).then_some(())
    });
    print("line two");
    wait_for("line two");
    let lines = std::fs::read_to_string(&follower_output).unwrap();
    for text in ["line one", "line two"] {
        assert_eq!(lines.matches(text).count(), 1, "{text}: {lines}");
    }
    cluster.sandbox.kill(worker, Signal::TERM);
}
