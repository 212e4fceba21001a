//! Several local coordinators in one process tree: `muster train --coordinators 3` with repeated
//! leader failures, and the persistent, restartable cluster of `muster up`.
//!
//! Each new world emits a `generation` event.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use muster_tests::{
    Failpoints, Sandbox, Signal, baseline_hashes, eventually, find_leader, group_status,
    list_processes, parse_hashes, with_default_detect,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(90);

/// The number of times that the leader is killed.
const NUM_KILLS: u64 = 3;

const STEPS: u64 = 400;

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

/// Reads the coordinators' addresses from a worker's command line.
fn coordinator_addresses(sandbox: &Sandbox) -> String {
    eventually(TIMEOUT, "a worker", || {
        let mut processes = list_processes(sandbox).into_iter();
        let (_, line) = processes.find(|(_, line)| line.contains(" worker "))?;
        let (_, rest) = line.split_once("--join ")?;
        rest.split(' ').next().map(str::to_owned)
    })
}

#[test]
fn repeated_leader_kills_keep_one_world_and_identical_results() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let pause = failpoints.pause_at(0, 10);
    let train = sandbox.train("small.toml").workers(2).set(&steps_setting());
    let train = train.arg("--coordinators").arg("3");
    let train = train.use_failpoints(&failpoints).start();
    let mut paused_rank = pause.wait("some steps", TIMEOUT);
    let addresses = coordinator_addresses(&sandbox);
    assert_eq!(addresses.split(',').count(), 3, "{addresses}");
    let mut killed = Vec::new();
    for number in 1..=NUM_KILLS {
        let (id, pid) = eventually(TIMEOUT, "a leader", || {
            let status = group_status(&mut sandbox.muster(), &addresses)?;
            let leader = find_leader(&status)?;
            Some((leader["id"].as_u64()?, leader["pid"].as_u64()?))
        });
        killed.push(id);
        train.kill(u32::try_from(pid).unwrap(), Signal::KILL);
        let step = number * STEPS / 5;
        let pause = failpoints.pause_at(0, step);
        drop(paused_rank);
        paused_rank = pause.wait("steps after the kill", TIMEOUT);
        // The new leader records these steps.
        train.wait_for_step(step, TIMEOUT);
    }
    drop(paused_rank);
    let outcome = train.finish();
    assert_eq!(outcome.status.code(), Some(0), "{}", outcome.stderr);
    assert_eq!(outcome.state(), "completed");
    let worlds: Vec<&Value> = outcome.events_of_kind("generation").collect();
    assert_eq!(worlds.len(), 1, "killed {killed:?}: {worlds:#?}");
    assert_eq!(outcome.steps(), (1..=STEPS).collect::<Vec<_>>());
    let expected = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(outcome.hashes(), expected, "killed {killed:?}");
    assert_eq!(list_processes(&sandbox), [], "no processes remain");
}

/// A running `muster up --json`.
pub(crate) struct LocalCluster<'a> {
    sandbox: &'a Sandbox,
    child: Child,
    pub(crate) ready: Value,
    pub(crate) addresses: String,
}

impl<'a> LocalCluster<'a> {
    fn start(sandbox: &'a Sandbox, arguments: &[&str]) -> Self {
        Self::start_with_command(sandbox.muster(), sandbox, arguments)
    }

    /// Starts `muster up` from `command`, which may set extra environment variables.
    pub(crate) fn start_with_command(
        mut command: Command,
        sandbox: &'a Sandbox,
        arguments: &[&str],
    ) -> Self {
        let log = std::fs::File::create(sandbox.path().join("up.log")).unwrap();
        let words = ["up", "--json", "--workers", "2", "--port", "0"];
        command
            .args(with_default_detect([&words, arguments].concat()))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log);
        let mut child = command.spawn().unwrap();
        let mut line = String::new();
        let stdout = child.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let ready: Value = serde_json::from_str(&line).unwrap_or_else(|error| {
            let log = std::fs::read_to_string(sandbox.path().join("up.log")).unwrap();
            panic!("{line:?}: {error}\n{log}")
        });
        let coordinators = ready["coordinators"].as_array().unwrap().iter();
        let addresses: Vec<&str> = coordinators
            .map(|member| member["addr"].as_str().unwrap())
            .collect();
        let addresses = addresses.join(",");
        Self {
            sandbox,
            child,
            ready,
            addresses,
        }
    }

    fn run(&self, arguments: &[&str]) -> Output {
        let mut command = self.sandbox.muster();
        command.args(arguments);
        let output = command.args(["--coordinator", &self.addresses]);
        output.output().unwrap()
    }

    #[track_caller]
    pub(crate) fn run_ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{arguments:?}: {stderr}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn show(&self, job: &str) -> Value {
        serde_json::from_str(&self.run_ok(&["show", job, "--json"])).unwrap()
    }

    /// Stops the cluster with SIGINT, like Ctrl-C.
    #[track_caller]
    pub(crate) fn interrupt(self) {
        self.interrupt_with(|poll_exit| eventually(TIMEOUT, "the command to exit", poll_exit));
    }

    /// Like `interrupt`, but `wait` polls the given closure until it returns the exit status.
    #[track_caller]
    fn interrupt_with(
        mut self,
        wait: impl FnOnce(&mut dyn FnMut() -> Option<ExitStatus>) -> ExitStatus,
    ) {
        self.sandbox.kill(self.child.id(), Signal::INT);
        let status = wait(&mut || self.child.try_wait().unwrap());
        let log = std::fs::read_to_string(self.sandbox.path().join("up.log")).unwrap();
        assert_eq!(status.code(), Some(0), "{log}");
        assert_eq!(list_processes(self.sandbox), [], "no processes remain");
    }
}

impl Drop for LocalCluster<'_> {
    fn drop(&mut self) {
        // The process may have exited already. Its children exit with it.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn local_cluster_reports_its_processes_and_restarts_with_its_jobs_on_new_ports() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let (name, value) = failpoints.env_var();
    let mut muster = sandbox.muster();
    muster.env(name, value);
    let up = LocalCluster::start_with_command(muster, &sandbox, &["--coordinators", "3"]);
    let ready = &up.ready;
    assert_eq!(ready["event"], "ready", "{ready:#}");
    let is_process = |entry: &Value| {
        let pid = entry["pid"].as_u64().unwrap();
        let mut processes = list_processes(&sandbox).into_iter();
        processes.any(|(live_pid, _)| u64::from(live_pid) == pid)
    };
    let coordinators = ready["coordinators"].as_array().unwrap();
    let ids: Vec<&Value> = coordinators.iter().map(|member| &member["id"]).collect();
    assert_eq!(ids, [1, 2, 3]);
    let workers = ready["workers"].as_array().unwrap();
    let names: Vec<&Value> = workers.iter().map(|worker| &worker["name"]).collect();
    assert_eq!(names, ["worker-0", "worker-1"]);
    assert!(
        coordinators.iter().chain(workers).all(is_process),
        "{ready:#}"
    );

    let short_job = ["--set", "train.epochs=2"];
    let _ = up.run_ok(&[&["submit", "mlp.toml"], &short_job[..]].concat());
    assert!(up.run_ok(&["wait", "digits-mlp"]).contains("completed"));
    let finished_job = up.show("digits-mlp");
    let long_job = [
        "--set",
        &steps_setting(),
        "--set",
        "checkpoint.every_steps=50",
        "--set",
        "workers.max=2",
    ];
    let pause = failpoints.pause_at(0, 60);
    let _ = up.run_ok(&[&["submit", "small.toml"], &long_job[..]].concat());
    let mut paused_rank = Some(pause.wait("a step after the first checkpoint", TIMEOUT));
    eventually(TIMEOUT, "a checkpoint", || {
        let job = up.show("digits");
        (!job["checkpoints"].as_array()?.is_empty()).then_some(())
    });
    let old_addresses = up.addresses.clone();
    up.interrupt_with(|poll_exit| {
        failpoints.step_until("the command to exit", TIMEOUT, || {
            // From here on `step_until` pauses the job at each step, so that it cannot finish
            // before the cluster stops.
            drop(paused_rank.take());
            poll_exit()
        })
    });

    // Without `--coordinators`, the previous number is used.
    let up = LocalCluster::start(&sandbox, &[]);
    assert_eq!(up.ready["coordinators"].as_array().unwrap().len(), 3);
    let old_list: Vec<&str> = old_addresses.split(',').collect();
    let is_new = |address: &str| !old_list.contains(&address);
    assert!(
        up.addresses.split(',').any(is_new),
        "{old_addresses} {}",
        up.addresses
    );
    let job_after_restart = up.show("digits-mlp");
    assert_eq!(
        job_after_restart, finished_job,
        "the finished job is unchanged"
    );
    assert!(up.run_ok(&["wait", "digits"]).contains("completed"));
    let worlds = up.show("digits")["worlds"].clone();
    assert!(worlds.as_array().unwrap().len() > 1, "{worlds:#}");
    let events = up.run_ok(&["logs", "digits", "--events"]);
    let final_event: Value = serde_json::from_str(events.lines().last().unwrap()).unwrap();
    let expected = baseline_hashes(BINARY, "small.toml", &[&steps_setting()]);
    assert_eq!(parse_hashes(&final_event), expected);
    // The group's membership has the new addresses.
    let status = group_status(&mut sandbox.muster(), &up.addresses).unwrap();
    let members = status["members"].as_array().unwrap().iter();
    let addresses: Vec<&str> = members
        .map(|entry| entry["address"].as_str().unwrap())
        .collect();
    assert_eq!(addresses.join(","), up.addresses);
    up.interrupt();
}

#[test]
fn second_instance_and_changed_coordinator_count_are_rejected() {
    let sandbox = Sandbox::new(BINARY);
    let up = LocalCluster::start(&sandbox, &["--coordinators", "3"]);
    let rejection_message = |arguments: &[&str]| {
        let output = sandbox.muster().arg("up").args(arguments).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        stderr
    };
    let second = rejection_message(&[]);
    assert!(second.contains("in use by another command"), "{second}");
    up.interrupt();
    for number in ["1", "5"] {
        let other = rejection_message(&["--coordinators", number]);
        assert!(other.contains("pass --coordinators 3"), "{other}");
    }
    let even = rejection_message(&["--coordinators", "2"]);
    assert!(even.contains("1, 3 or 5"), "{even}");
    assert_eq!(list_processes(&sandbox), []);
}
