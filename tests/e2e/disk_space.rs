//! A coordinator's disk: compressed events, and a disk that another process fills.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::{self, File};
use std::io::Write as _;
use std::process::Command;
use std::time::Duration;

use muster_tests::{Cluster, LONG_DETECT, eventually};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(120);

fn submit(cluster: &Cluster, name: &str, steps: u64) {
    let job = format!(
        "name = '{name}'
        model = {{ family = 'mlp', hidden = [2] }}
        data.source = 'digits.csv.gz'
        train = {{ steps = {steps}, global_batch_size = 2, logical_shards = 1 }}
        workers = {{ max = 1, device = 'cpu' }}"
    );
    fs::write(cluster.sandbox.path().join("tiny.toml"), job).unwrap();
    cluster.submit("tiny.toml", &[]);
}

#[test]
fn compressed_events_are_read_and_backed_up_unchanged() {
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    cluster.start_worker("a", 1);
    for (name, steps) in [("long", 2800), ("short", 1)] {
        submit(&cluster, name, steps);
        let _ = cluster.run_ok(&["wait", name]);
    }
    let events = cluster.data().join("events");
    let wait_until_gone = |name: &str| {
        eventually(TIMEOUT, name, || {
            (!events.join(name).exists()).then_some(())
        });
    };
    // A removal causes a snapshot, which compression waits for.
    let _ = cluster.run_ok(&["rm", "short", "--yes"]);
    wait_until_gone("short.jsonl");
    cluster.kill_coordinator();
    let original = fs::read_to_string(events.join("long.jsonl")).unwrap();
    cluster.start_coordinator_with(&["--compress-from-mib=1"]);
    wait_until_gone("long.jsonl");

    // Compressed events stay readable with compression off.
    cluster.kill_coordinator();
    cluster.start_coordinator_with(&["--no-compress-events"]);
    assert!(cluster.run_ok(&["logs", "long", "--events"]) == original);
    let tail = cluster.run_ok(&["logs", "long", "--events", "--tail", "3"]);
    assert!(
        tail.lines().count() == 3 && original.ends_with(&tail),
        "{tail}"
    );
    let _ = cluster.run_ok(&["coordinator", "backup", "backup"]);
    let copy = cluster.sandbox.path().join("backup/events/long.jsonl");
    assert!(fs::read_to_string(copy).unwrap() == original);
    let _ = cluster.run_ok(&["rm", "long", "--yes"]);
    wait_until_gone("long.compressed");
}

#[test]
fn full_disk_refuses_jobs_but_allows_cancel_and_rm() {
    let mut cluster = Cluster::without_processes(BINARY);
    let data = cluster.data();
    fs::create_dir(&data).unwrap();
    let on_small_disk = |program: &str| {
        // Uploads need 256 MiB of free space.
        let script = r#"mount -t tmpfs -o size=300m disk "$0" && exec "$@""#;
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-c", script])
            .arg(&data)
            .arg(program);
        command
    };
    if !on_small_disk("true")
        .status()
        .is_ok_and(|status| status.success())
    {
        eprintln!("SKIPPED: mounting a tmpfs is not permitted here");
        return;
    }
    let mut command = on_small_disk(BINARY);
    command
        .args(["coordinator", "--ready-json", "--listen=127.0.0.1:0"])
        .args(["--data=data", "--checkpoints=checkpoints"])
        .args(["--gather-ms=0", "--disk-reserve-mib=16", LONG_DETECT])
        .current_dir(cluster.sandbox.path())
        .env("MUSTER_STATE", cluster.sandbox.state_dir());
    let (pid, address) = cluster.spawn_coordinator("coordinator", &mut command);
    cluster.address = address;
    cluster.start_worker("a", 1);
    submit(&cluster, "endless", 100_000_000);
    eventually(TIMEOUT, "a step", || {
        cluster.events_of_kind("endless", "step").pop()
    });

    let mounted = format!("/proc/{pid}/root{}", data.display());
    let mut filler = File::create(format!("{mounted}/filler")).unwrap();
    eventually(TIMEOUT, "the steps to be held back", || {
        while filler.write_all(&[1; 4096]).is_ok() {}
        let log = fs::read_to_string(cluster.log_path("coordinator")).unwrap();
        log.contains("records no steps").then_some(())
    });
    let refused = cluster.run(&["submit", "tiny.toml", "--set", "name=new"]);
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(message.contains("short of disk space"), "{message}");
    let _ = cluster.run_ok(&["cancel", "endless"]);
    let _ = cluster.run(&["wait", "endless"]);
    let events = cluster.events("endless");
    let last = events.last().unwrap();
    assert_eq!(last["state"], "cancelled");
    assert_eq!(
        last["step"],
        events.iter().filter(|it| it["event"] == "step").count()
    );
    let _ = cluster.run_ok(&["rm", "endless", "--yes"]);
    eventually(TIMEOUT, "the events to be deleted", || {
        fs::metadata(format!("{mounted}/events/endless.jsonl")).err()
    });

    filler.set_len(0).unwrap();
    submit(&cluster, "new", 1);
    let _ = cluster.run_ok(&["wait", "new"]);
}
