//! Tests that send signals to some or all processes of a run. The job checkpoints its current step
//! and loses no steps.
//!
//! ```text
//! STOPS=50 cargo test --workspace --test e2e signals::sigterm_to_all_processes_of_a_run_many_times -- --ignored --nocapture
//! ```

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use muster_tests::{
    Cluster, Failpoints, Sandbox, Signal, TrainCommand, TrainOutcome, baseline_hashes, eventually,
    list_processes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(90);

/// The exit code of an interrupted run.
const INTERRUPTED_EXIT_CODE: Option<i32> = Some(130);

/// Disables periodic checkpoints, which could hide a step lost to a signal.
const NO_CHECKPOINTS: &str = "checkpoint.every_steps=1000000";

fn job(sandbox: &Sandbox, steps: u64) -> TrainCommand<'_> {
    job_from_file(sandbox, "small.toml", steps)
}

fn job_from_file<'a>(sandbox: &'a Sandbox, file: &str, steps: u64) -> TrainCommand<'a> {
    sandbox
        .train(file)
        .workers(2)
        .set(&format!("train.steps={steps}"))
        .set(NO_CHECKPOINTS)
}

/// Checks that a run was interrupted after checkpointing its last step, and returns that step.
#[track_caller]
fn assert_interrupted(sandbox: &Sandbox, outcome: &TrainOutcome, label: &str) -> u64 {
    let TrainOutcome { events, stderr, .. } = outcome;
    let code = outcome.status.code();
    assert_eq!(
        code, INTERRUPTED_EXIT_CODE,
        "{label}\n{events:#?}\n{stderr}"
    );
    assert_eq!(outcome.state(), "interrupted", "{label}");
    let step = outcome.final_event()["step"].as_u64().unwrap();
    let reported = outcome.steps().last().copied();
    assert!(
        reported.is_none_or(|reported| reported == step),
        "{label}: {reported:?}, {step}"
    );
    let checkpoint = outcome.events_of_kind("checkpoint").last();
    let checkpoint = checkpoint.and_then(|event| event["step"].as_u64());
    // If this run made no progress, the previous run's checkpoint is still current.
    let is_present = checkpoint == Some(step) || reported.is_none();
    assert!(is_present, "{label}: {checkpoint:?} of {step}\n{events:#?}");
    assert_eq!(list_processes(sandbox), [], "{label}: no processes remain");
    step
}

/// Repeatedly interrupts and resumes a job. Each time, all processes get SIGTERM after a random
/// number of events. Checks that every step runs exactly once, and that the results match a
/// fault-free run.
fn terminate_all_repeatedly(num_stops: u64) {
    const MAX_EVENTS: u64 = 60;
    // This job has slow steps, so few steps run between an event and the signal.
    const JOB_FILE: &str = "job.toml";
    let steps = MAX_EVENTS * (num_stops + 1);
    let sandbox = Sandbox::new(BINARY);
    let mut reported = Vec::new();
    let mut rng_state = num_stops;
    for number in 0..num_stops {
        // A linear congruential generator (Knuth, MMIX).
        rng_state = rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let num_events = usize::try_from(1 + (rng_state >> 33) % MAX_EVENTS).unwrap();
        let label = format!("stop {number} after {num_events} events");
        let train = job_from_file(&sandbox, JOB_FILE, steps).start();
        train.wait_for_events(num_events, TIMEOUT);
        sandbox.signal_all(Signal::TERM);
        let outcome = train.finish();
        let step = assert_interrupted(&sandbox, &outcome, &label);
        reported.extend(outcome.steps());
        let expected_steps: Vec<u64> = (1..=step).collect();
        assert_eq!(reported, expected_steps, "{label}: each step once");
        println!("{label}: at step {step}");
    }
    let last = job_from_file(&sandbox, JOB_FILE, steps).start().finish();
    last.assert_completed(&sandbox, "the last run");
    reported.extend(last.steps());
    assert_eq!(reported, (1..=steps).collect::<Vec<_>>());
    let expected = baseline_hashes(BINARY, JOB_FILE, &[&format!("train.steps={steps}")]);
    assert_eq!(last.hashes(), expected);
}

#[test]
fn sigterm_to_all_processes_of_a_run_loses_no_step() {
    terminate_all_repeatedly(2);
}

#[test]
#[ignore = "takes several minutes; STOPS sets the number of stops"]
fn sigterm_to_all_processes_of_a_run_many_times() {
    let stops = std::env::var("STOPS").unwrap_or_else(|_| "50".to_owned());
    terminate_all_repeatedly(stops.parse().unwrap());
}

/// Sends every process each of the signals used for Ctrl-C, a closed terminal and time limit
/// warnings. The root process gets SIGTERM twice, because a service manager may signal both a
/// process group and the group's leader.
#[test]
fn every_stop_signal_checkpoints_the_current_step() {
    const STEPS: u64 = 400;
    let sandbox = Sandbox::new(BINARY);
    let signals = [
        (Signal::INT, "SIGINT"),
        (Signal::HUP, "SIGHUP"),
        (Signal::USR1, "SIGUSR1"),
        (Signal::USR2, "SIGUSR2"),
        (Signal::TERM, "SIGTERM"),
    ];
    let mut start_step = 0;
    for (signal, name) in signals {
        let train = job(&sandbox, STEPS).start_and_stop(start_step + 20, |train| {
            sandbox.signal_all(signal);
            if signal == Signal::TERM {
                train.kill(train.pid(), signal);
            }
        });
        let step = assert_interrupted(&sandbox, &train.finish(), name);
        assert!(
            step >= start_step + 20,
            "{name}: stopped at {step} after starting at {start_step}"
        );
        start_step = step;
    }
}

#[test]
fn run_started_with_sighup_ignored_continues() {
    const STEPS: u64 = 60;
    let sandbox = Sandbox::new(BINARY);
    let train = job(&sandbox, STEPS).ignore_signal("HUP");
    let train = train.start_and_pause(0, 20, |_, _| sandbox.signal_all(Signal::HUP));
    let outcome = train.finish();
    outcome.assert_completed(&sandbox, "with SIGHUP ignored");
    assert_eq!(outcome.steps(), (1..=STEPS).collect::<Vec<_>>());
}

/// Returns the steps and worlds of a cluster job, from its events.
fn steps_and_worlds(cluster: &Cluster, job: &str) -> (Vec<u64>, Vec<Value>) {
    let events = cluster.events(job);
    let steps = events.iter().filter(|event| event["event"] == "step");
    let steps = steps.filter_map(|event| event["step"].as_u64()).collect();
    let worlds = events.into_iter();
    (
        steps,
        worlds
            .filter(|event| event["event"] == "generation")
            .collect(),
    )
}

/// Sends SIGTERM to all processes of a job that needs two workers, optionally including the
/// coordinator. Checks that the job resumes when the daemons restart.
fn terminate_daemons(with_coordinator: bool) {
    const STEPS: u64 = 300;
    let failpoints = Failpoints::new();
    let mut cluster = Cluster::new(BINARY);
    cluster.use_failpoints(&failpoints);
    cluster.start_worker("a", 1);
    cluster.start_worker("b", 1);
    cluster.wait_for_workers(2);
    let pause = failpoints.pause_at(0, 40);
    let steps = format!("train.steps={STEPS}");
    let settings = [&steps[..], NO_CHECKPOINTS, "workers.min=2", "workers.max=2"];
    cluster.submit("small.toml", &settings);
    let paused_rank = pause.wait("rank 0 to finish step 40", TIMEOUT);
    let surviving_pid = (!with_coordinator).then(|| cluster.coordinator());
    for (pid, _) in list_processes(&cluster.sandbox) {
        if surviving_pid != Some(pid) {
            cluster.sandbox.kill_if_alive(pid, Signal::TERM);
        }
    }
    drop(paused_rank);
    eventually(TIMEOUT, "the daemons to exit", || {
        let processes = list_processes(&cluster.sandbox);
        let mut remaining = processes.iter().map(|(pid, _)| *pid);
        remaining
            .all(|pid| surviving_pid == Some(pid))
            .then_some(())
    });
    if with_coordinator {
        cluster.start_coordinator();
    }
    cluster.start_worker("a", 1);
    cluster.start_worker("b", 1);
    assert!(cluster.run_ok(&["wait", "digits"]).contains("completed"));
    let (steps, worlds) = steps_and_worlds(&cluster, "digits");
    assert_eq!(steps, (1..=STEPS).collect::<Vec<_>>(), "{worlds:#?}");
}

#[test]
fn sigterm_to_workers_loses_no_step() {
    terminate_daemons(false);
}

/// systemd stops a control group, and Slurm an allocation, by sending SIGTERM to all processes.
#[test]
fn sigterm_to_whole_cluster_loses_no_step() {
    terminate_daemons(true);
}

/// One of two workers gets SIGTERM, and its rank hands the job over to the other.
#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn terminated_worker_hands_over_its_work() {
    const STEPS: u64 = 400;
    let failpoints = Failpoints::new();
    let mut cluster = Cluster::new(BINARY);
    cluster.use_failpoints(&failpoints);
    let worker = cluster.start_worker("a", 1);
    cluster.start_worker("b", 1);
    cluster.wait_for_workers(2);
    let pause = failpoints.pause_at(0, 20);
    let steps = format!("train.steps={STEPS}");
    cluster.submit("small.toml", &[&steps, "workers.min=1", "workers.max=2"]);
    let mut paused_rank = Some(pause.wait("some steps", TIMEOUT));
    cluster.sandbox.kill(worker, Signal::TERM);
    // The rank leaves after it has trained for one more second. Keep the job running until then.
    failpoints.step_until("the worker to exit", TIMEOUT, || {
        // From here on `step_until` pauses the job at each step.
        drop(paused_rank.take());
        let processes = list_processes(&cluster.sandbox);
        let is_present = processes.iter().any(|(pid, _)| *pid == worker);
        (!is_present).then_some(())
    });
    assert!(cluster.run_ok(&["wait", "digits"]).contains("completed"));
    let (steps, worlds) = steps_and_worlds(&cluster, "digits");
    assert_eq!(steps, (1..=STEPS).collect::<Vec<_>>(), "{worlds:#?}");
    // A rollback would increase the history id.
    let is_first = |world: &Value| world["history"] == worlds[0]["history"];
    assert!(worlds.iter().all(is_first), "{worlds:#?}");
    let last = worlds.last().unwrap();
    assert_eq!(last["world_size"], 1, "{worlds:#?}");
}
