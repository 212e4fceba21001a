//! Each job's GPU utilization and memory, and the policy for idle GPUs. A worker reports every
//! five seconds, so each test checks several jobs at once.

use std::fs;
use std::process::Stdio;

use muster_tests::{Cluster, eventually};
use serde_json::Value;

use super::{BINARY, GPU_JOB, Machine, TIMEOUT};
use crate::checkpoint_health::start_dashboard;
use crate::dashboard::http_get;

/// Starts a cluster whose worker has one GPU for each of `loads`, with that utilization. GPU `i`
/// uses `i + 1` GiB. The worker numbers the GPUs in the opposite order to NVML.
fn start_cluster(loads: &[&str]) -> Cluster {
    let mut cluster = Cluster::with(BINARY, &["--gather-ms", "0"]);
    let machine = Machine::new(&cluster.sandbox, loads.len() as u32);
    machine.write("gpu.toml", GPU_JOB);
    let visible: Vec<String> = (0..loads.len()).rev().map(|gpu| gpu.to_string()).collect();
    for (index, gpu) in visible.iter().enumerate() {
        machine.write(&format!("{gpu}.utilization"), loads[index]);
        machine.write(
            &format!("{gpu}.used_mib"),
            &((index + 1) * 1024).to_string(),
        );
    }
    let mut worker = machine.muster(&format!("worker --name w --join {}", cluster.address));
    worker.env("CUDA_VISIBLE_DEVICES", visible.join(","));
    cluster.spawn("w", worker.stdout(Stdio::null()));
    cluster
}

/// Starts a job, which gets the first free GPUs.
fn start_job(cluster: &Cluster, name: &str, num_gpus: u32) {
    let gpus = format!("workers.gpus={num_gpus}");
    cluster.submit("gpu.toml", &[&format!("name={name}"), &gpus]);
    wait_for(cluster, name, |job| job["state"] == "running");
}

#[track_caller]
fn wait_for(cluster: &Cluster, name: &str, condition: impl Fn(&Value) -> bool) -> Value {
    eventually(TIMEOUT, name, || {
        Some(cluster.json(&["show", name, "--json"])).filter(&condition)
    })
}

fn write_policy(cluster: &Cluster, keys: &str) {
    let text = format!("[idle_gpus]\n{keys}");
    fs::write(cluster.sandbox.path().join("policy.toml"), text).unwrap();
}

#[test]
fn jobs_on_one_worker_get_their_own_figures() {
    let mut cluster = start_cluster(&["100", "50", "0", "100 0 0 0"]);
    start_job(&cluster, "pair", 2);
    start_job(&cluster, "idle", 1);
    start_job(&cluster, "bursty", 1);
    let arguments = format!("worker --name mig --join {}", cluster.address);
    let mut worker = Machine::new(&cluster.sandbox, 1).muster(&arguments);
    cluster.spawn("mig", worker.env("STANDIN_MIG", "true"));
    start_job(&cluster, "mig", 1);
    let [pair, idle, bursty, mig] = ["pair", "idle", "bursty", "mig"]
        .map(|name| wait_for(&cluster, name, |job| job["gpu_use"].is_object())["gpu_use"].take());
    assert_eq!(pair["utilization"], 0.75);
    assert_eq!(idle["utilization"], 0.0);
    assert_eq!(mig["utilization"], Value::Null);
    // A single poll would give 0 or 1. The exact mean depends on the times of the polls.
    let mean = bursty["utilization"].as_f64().unwrap();
    assert!(mean > 0.0 && mean < 1.0, "{bursty}");

    let ps = cluster.run_ok(&["ps"]);
    for (name, cells) in [
        ("JOB", "GPU  GPU-MEM"),
        ("pair", "75%  3.0/12.0GiB"),
        ("idle", "0%   3.0/6.0GiB"),
        ("mig", "-    4.0/6.0GiB"),
    ] {
        let is_row = |line: &str| line.starts_with(name) && line.contains(cells);
        assert!(ps.lines().any(is_row), "{name}:\n{ps}");
    }
    let show = cluster.run_ok(&["show", "pair"]);
    let line = "\n2 GPUs, utilization 75%, memory 3.0/12.0GiB\n";
    assert!(show.contains(line), "{show}");

    let metrics = http_get(&start_dashboard(&mut cluster), "/metrics");
    for (metric, job, expected) in [
        ("gpus", "pair", Some("2")),
        ("gpu_busy_ratio", "pair", Some("0.75")),
        ("gpu_busy_ratio", "idle", Some("0")),
        ("gpu_busy_ratio", "mig", None),
        ("gpu_memory_used_bytes", "pair", Some("3221225472")),
        ("gpu_memory_bytes", "pair", Some("12884901888")),
    ] {
        let series = format!("muster_job_{metric}{{job=\"{job}\",muster_job=\"{job}\"}} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
        assert_eq!(value, expected, "{series}");
    }
    assert!(metrics.contains(r#"muster_worker_gpu_busy_known{gpu="2",worker="w"} 1"#));
    assert!(metrics.contains(r#"muster_worker_gpu_busy_known{gpu="0",worker="mig"} 0"#));
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn idle_limit_suspends_or_stops_only_jobs_that_are_known_to_be_idle() {
    let unlimited = start_cluster(&["0"]);
    let suspending = start_cluster(&["0", "90", "1 0 0", "unsupported", "0"]);
    let stopping = start_cluster(&["6", "5"]);
    for (cluster, keys) in [
        (&suspending, ""),
        (&stopping, "action = 'stop'\nmax_utilization = 0.05"),
    ] {
        write_policy(cluster, &format!("timeout = '1s'\n{keys}"));
        let _ = cluster.run_ok(&["policy", "set", "policy.toml"]);
    }
    // These start first, so they would reach the limit no later than the idle jobs.
    let spared = [
        (&unlimited, "idle", 1),
        (&suspending, "half-busy", 2),
        (&suspending, "bursty", 1),
        (&suspending, "unknown", 1),
        (&stopping, "busy", 1),
    ];
    for (cluster, name, num_gpus) in spared {
        start_job(cluster, name, num_gpus);
    }
    start_job(&suspending, "idle", 1);
    start_job(&stopping, "idle", 1);

    let suspended = wait_for(&suspending, "idle", |job| job["state"] == "queued");
    assert_eq!(suspended["held"], true);
    assert_eq!(suspended["gpu_use"], Value::Null);
    let stopped = wait_for(&stopping, "idle", |job| job["state"] == "interrupted");
    for job in [suspended, stopped] {
        let reason = job["reason"].as_str().unwrap();
        assert!(reason.contains("its GPUs were idle for 1s"), "{reason}");
    }
    wait_for(&unlimited, "idle", |job| {
        job["gpu_use"]["idle_s"].as_f64() > Some(1.0)
    });
    let show = unlimited.run_ok(&["show", "idle"]);
    assert!(show.contains("GiB, idle for "), "{show}");
    for (cluster, name, _) in spared {
        let job = cluster.json(&["show", name, "--json"]);
        assert!(job["state"] == "running" && job["generation"] == 1, "{job}");
    }

    let _ = suspending.run_ok(&["release", "idle"]);
    wait_for(&suspending, "idle", |job| job["state"] == "running");
}

#[test]
fn invalid_idle_limit_is_refused_with_its_key() {
    let cluster = Cluster::new(BINARY);
    for (keys, expected) in [
        ("action = 'stop'", "timeout"),
        ("timeout = 'soon'", "timeout"),
        ("timeout = '0s'", "timeout"),
        ("timeout = '1h'\naction = 'kill'", "action"),
        ("timeout = '1h'\nmax_utilization = 5", "max_utilization"),
        ("timeout = '1h'\nmax_utilization = -0.1", "max_utilization"),
        ("timeout = '1h'\nmax_utilization = nan", "max_utilization"),
        ("timeout = '1h'\nmax_utilisation = 0.1", "max_utilization"),
    ] {
        write_policy(&cluster, keys);
        let output = cluster.run(&["policy", "set", "policy.toml"]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{keys}: {error}");
        assert!(
            error.contains("policy.toml:") && error.contains(expected),
            "{error}"
        );
    }
}
