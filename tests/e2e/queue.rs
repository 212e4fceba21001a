//! The queue on real local clusters: preemption, time limits, dependencies, arrays and the policy.
//! Jobs whose results do not matter are shell scripts that run until the test ends them.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod dependencies;
mod drains;
mod health;
mod logs;
mod long;
mod names;
mod options;
mod policy;
mod preemption;
mod projects;
mod requests;
mod scripting;

use std::fs;
use std::process::Output;
use std::time::Duration;

use muster_tests::{Cluster, eventually};
use serde_json::{Value, json};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(90);

/// Shell code that waits until [`end_script`] is called, and exits with the given code.
const UNTIL_ENDED: &str = "until [ -s $job.exit ]; do sleep 0.05; done; exit $(cat $job.exit)";

/// The settings of `small.toml` for a job that outlasts any test.
const ENDLESS: &str = "--set train.epochs=100000";

/// Starts a cluster with one worker, on which a job can be suspended as soon as it has started.
fn cluster_with_slots(num_slots: u32) -> Cluster {
    let mut cluster = Cluster::new(BINARY);
    cluster.start_worker("a", num_slots);
    set_policy(&cluster, "");
    cluster.wait_for_workers(1);
    cluster
}

/// Sets a policy without a minimum run time, and returns the command's output.
#[track_caller]
fn set_policy(cluster: &Cluster, text: &str) -> String {
    let text = format!("min_run_time = \"0s\"\n{text}");
    fs::write(cluster.sandbox.path().join("policy.toml"), text).unwrap();
    run_ok(cluster, "policy set policy.toml")
}

fn run(cluster: &Cluster, line: &str) -> Output {
    cluster.run(&line.split_whitespace().collect::<Vec<_>>())
}

#[track_caller]
fn run_ok(cluster: &Cluster, line: &str) -> String {
    cluster.run_ok(&line.split_whitespace().collect::<Vec<_>>())
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, expected: &str) {
    let text = [&output.stdout[..], &output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(text.contains(expected), "expected {expected:?} in: {text}");
}

/// Writes the job file of a one-rank script, and returns the command line that submits it. The
/// script runs in the sandbox, with its job's name in `$job`.
fn script(cluster: &Cluster, name: &str, code: &str) -> String {
    let sandbox = cluster.sandbox.path();
    let code = format!(
        "cd '{}'; job={name}${{MUSTER_ARRAY_INDEX:+-$MUSTER_ARRAY_INDEX}}; {code}",
        sandbox.display()
    );
    let text = format!(
        "name = {name:?}\nprogram = {{ command = {}, restarts = 0 }}\nworkers.max = 1\n",
        json!(["sh", "-c", code])
    );
    let folder = sandbox.join("scripts").join(name);
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("job.toml"), text).unwrap();
    format!("submit scripts/{name}/job.toml")
}

fn submit_script(cluster: &Cluster, name: &str, code: &str, options: &str) -> Output {
    let submit = script(cluster, name, code);
    run(cluster, &format!("{submit} {options}"))
}

#[track_caller]
fn queue_script(cluster: &Cluster, name: &str, code: &str, options: &str) {
    let output = submit_script(cluster, name, code, options);
    assert!(output.status.success(), "{output:?}");
}

fn end_script(cluster: &Cluster, job: &str, exit_code: u8) {
    let file = cluster.sandbox.path().join(format!("{job}.exit"));
    fs::write(file, exit_code.to_string()).unwrap();
}

/// Returns a file that a script has written, or nothing if it does not exist.
fn read(cluster: &Cluster, file: &str) -> String {
    fs::read_to_string(cluster.sandbox.path().join(file)).unwrap_or_default()
}

fn show(cluster: &Cluster, job: &str) -> Value {
    cluster.json(&["show", job, "--json"])
}

/// Waits until a job's status satisfies `condition`, and returns that status.
#[track_caller]
fn wait_until(cluster: &Cluster, job: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut last = (Value::Null, Value::Null);
    eventually(TIMEOUT, &format!("a status of job {job}"), || {
        let status = show(cluster, job);
        // The output of a failed test shows what the job did instead.
        let summary = (status["state"].clone(), status["reason"].clone());
        if summary != last {
            eprintln!("{job}: {} {}", summary.0, summary.1);
            last = summary;
        }
        condition(&status).then_some(status)
    })
}

#[track_caller]
fn wait_for_ranks(cluster: &Cluster, job: &str, num_ranks: u32) -> Value {
    wait_until(cluster, job, |job| {
        job["state"] == "running" && job["world_size"] == num_ranks
    })
}

/// Waits until a job is queued for a reason that contains `text`.
#[track_caller]
fn wait_for_reason(cluster: &Cluster, job: &str, text: &str) {
    wait_until(cluster, job, |job| {
        job["state"] == "queued" && job["reason"].as_str().is_some_and(|why| why.contains(text))
    });
}

/// Waits until a job has ended, and returns its `finished` event.
#[track_caller]
fn wait_for_end(cluster: &Cluster, job: &str, state: &str) -> Value {
    wait_until(cluster, job, |job| {
        let ended = ["completed", "failed", "cancelled", "interrupted"];
        ended.iter().any(|state| job["state"] == *state)
    });
    let output = cluster.run(&["wait", job, "--json"]);
    let event: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(event["state"], state, "{event}");
    event
}

/// Returns the time of a job's first event of this kind, in seconds.
#[track_caller]
fn time_of(cluster: &Cluster, job: &str, kind: &str) -> f64 {
    let events = cluster.events_of_kind(job, kind);
    events[0]["time"].as_f64().unwrap()
}
