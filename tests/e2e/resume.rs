//! Rerunning a job after it was interrupted, changed or finished, or its checkpoint was corrupted.
//!
//! Each new world emits a `generation` event with its first step. A job's `history` number
//! increases at each rollback.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use muster_tests::{
    Cluster, Failpoints, SHORT_DETECT, Sandbox, Signal, TrainCommand, TrainOutcome, eventually,
    list_processes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const STEPS: u64 = 120;
const TIMEOUT: Duration = Duration::from_secs(60);

const CHECKPOINT_SETTING: &str = "checkpoint.every_steps=25";

fn job(sandbox: &Sandbox) -> TrainCommand<'_> {
    sandbox
        .train("small.toml")
        .set(&steps_setting())
        .set(CHECKPOINT_SETTING)
}

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

fn expected_hashes() -> [String; 3] {
    muster_tests::baseline_hashes(BINARY, "small.toml", &[&steps_setting()])
}

/// Runs the job, and interrupts it at `step` once the preceding checkpoint is committed.
fn run_and_interrupt(sandbox: &Sandbox, workers: u32, step: u64) -> TrainOutcome {
    let train = job(sandbox).workers(workers);
    let train = train.start_and_stop(step, |train| {
        if step >= 50 {
            train.wait_for(is_checkpoint_from(50), TIMEOUT);
        }
        train.interrupt();
    });
    let outcome = train.finish();
    assert_eq!(
        outcome.status.code(),
        Some(130),
        "{:#?}\n{}",
        outcome.events,
        outcome.stderr
    );
    assert_eq!(outcome.state(), "interrupted");
    assert_eq!(list_processes(sandbox), [], "no processes remain");
    outcome
}

fn first_world_step(outcome: &TrainOutcome) -> u64 {
    outcome
        .events_of_kind("generation")
        .next()
        .and_then(|event| event["from_step"].as_u64())
        .unwrap()
}

/// Matches the event of a committed checkpoint at or after `step`.
fn is_checkpoint_from(step: u64) -> impl Fn(&Value) -> bool {
    move |event| event["event"] == "checkpoint" && event["step"].as_u64() >= Some(step)
}

/// Returns the state files in the job's only checkpoint directory.
fn checkpoint_files(sandbox: &Sandbox) -> Vec<PathBuf> {
    let list = |folder: PathBuf| {
        let entries = fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let mut paths: Vec<PathBuf> = entries.collect();
        paths.sort();
        paths
    };
    let folders = list(sandbox.state_dir().join("train/digits/checkpoints"));
    assert_eq!(folders.len(), 1, "{folders:#?}");
    let mut files = list(folders[0].clone());
    // A checkpoint's metadata file is not part of the state.
    files.retain(|path| path.extension().is_some_and(|kind| kind == "safetensors"));
    files
}

#[test]
fn interrupted_job_checkpoints_and_resumes_with_other_workers() {
    let sandbox = Sandbox::new(BINARY);
    let first = run_and_interrupt(&sandbox, 2, 60);
    let step = first.final_event()["step"].as_u64().unwrap();
    let checkpoints: Vec<_> = first
        .events_of_kind("checkpoint")
        .map(|event| event["step"].as_u64().unwrap())
        .collect();
    assert_eq!(
        checkpoints.last(),
        Some(&step),
        "the last step is in a checkpoint"
    );
    // Resume twice, each time with a different number of workers.
    let second = run_and_interrupt(&sandbox, 3, step + 30);
    assert_eq!(first_world_step(&second), step, "no step is run again");
    let last = job(&sandbox).workers(1).start().finish();
    assert_eq!(last.status.code(), Some(0), "{}", last.stderr);
    assert_eq!(last.hashes(), expected_hashes());

    let rerun = job(&sandbox).workers(2).start().finish();
    assert_eq!(rerun.status.code(), Some(0), "{}", rerun.stderr);
    assert_eq!(
        rerun.events_of_kind("step").count(),
        0,
        "a finished job runs no step"
    );
    assert_eq!(rerun.hashes(), last.hashes());

    let fresh = job(&sandbox).workers(2).arg("--fresh").start().finish();
    assert_eq!(fresh.events_of_kind("step").count() as u64, STEPS);
    assert_eq!(fresh.hashes(), last.hashes());
}

#[test]
fn second_stop_request_exits_without_losing_committed_steps() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let pause = failpoints.pause_at(0, 30);
    let train = job(&sandbox).workers(2).use_failpoints(&failpoints).start();
    let paused_rank = pause.wait("a step after the first checkpoint", TIMEOUT);
    train.wait_for(is_checkpoint_from(25), TIMEOUT);
    // While a rank is paused, the job can neither stop at a step boundary nor complete.
    train.kill(train.pid(), Signal::HUP);
    failpoints.wait_for("rank 0 to receive the stop request", TIMEOUT, |point| {
        point.rank == 0 && point.name == "stop requested"
    });
    train.interrupt();
    let outcome = train.finish();
    drop(paused_rank);
    assert_eq!(outcome.status.code(), Some(130), "{}", outcome.stderr);
    eventually(TIMEOUT, "all processes to exit", || {
        list_processes(&sandbox).is_empty().then_some(())
    });
    let last = job(&sandbox).workers(2).start().finish();
    assert!(first_world_step(&last) >= 25);
    assert_eq!(last.hashes(), expected_hashes());
}

/// Simulates a power failure after which one machine does not come back.
#[test]
fn cluster_job_resumes_with_fewer_workers_after_all_processes_are_killed() {
    const JOB: &str = "digits";
    let failpoints = Failpoints::new();
    let mut cluster = Cluster::with(BINARY, &[SHORT_DETECT, "--fallback-after-ms=2000"]);
    cluster.use_failpoints(&failpoints);
    for name in ["a", "b", "c"] {
        cluster.start_worker(name, 1);
    }
    cluster.wait_for_workers(3);
    let pause = failpoints.pause_at(0, 60);
    let overrides = [
        &steps_setting()[..],
        CHECKPOINT_SETTING,
        "workers.min=2",
        "workers.max=3",
    ];
    cluster.submit("small.toml", &overrides);
    let paused_rank = pause.wait("a step after two checkpoints", TIMEOUT);
    eventually(TIMEOUT, "the second checkpoint", || {
        let committed = cluster.events_of_kind(JOB, "checkpoint");
        committed.iter().any(is_checkpoint_from(50)).then_some(())
    });
    cluster.sandbox.kill_all();
    drop(paused_rank);
    cluster.start_coordinator();
    for name in ["a", "b"] {
        cluster.start_worker(name, 1);
    }
    assert_eq!(cluster.hashes(JOB), expected_hashes());
    let worlds = cluster.events_of_kind(JOB, "generation");
    let next = worlds.iter().find(|world| world["history"] == 2).unwrap();
    assert_eq!(
        next["from_step"], 50,
        "resumes from the committed checkpoint"
    );
    assert_eq!(next["world_size"], 2, "{worlds:#?}");
}

/// The same scenario for `muster train`, whose coordinator waits 40 s for the missing worker.
#[test]
fn killed_run_resumes_with_fewer_workers() {
    let sandbox = Sandbox::new(BINARY);
    let train = job(&sandbox).workers(3);
    drop(train.start_and_pause(0, 60, |train, _| {
        train.wait_for(is_checkpoint_from(50), TIMEOUT);
        sandbox.kill_all();
    }));
    let last = job(&sandbox).workers(2).start().finish();
    assert_eq!(last.status.code(), Some(0), "{}", last.stderr);
    assert_eq!(last.hashes(), expected_hashes());
    assert_eq!(
        first_world_step(&last),
        50,
        "resumes from the committed checkpoint"
    );
}

#[test]
fn different_job_with_same_name_is_rejected_with_the_difference() {
    let sandbox = Sandbox::new(BINARY);
    run_and_interrupt(&sandbox, 1, 10);
    let other = job(&sandbox).set("train.seed=5").start().finish();
    assert_eq!(other.status.code(), Some(2), "{}", other.stderr);
    for fragment in ["train.seed", "--fresh"] {
        assert!(other.stderr.contains(fragment), "{}", other.stderr);
    }
}

#[test]
fn corrupt_checkpoint_is_reported_and_previous_one_is_used() {
    let expected = expected_hashes();
    let truncate = |path: &PathBuf| {
        let bytes = fs::read(path).unwrap();
        fs::write(path, &bytes[..bytes.len() / 2]).unwrap();
    };
    let flip_bit = |path: &PathBuf| {
        let mut bytes = fs::read(path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    let remove = |path: &PathBuf| fs::remove_file(path).unwrap();
    let corruptions = [
        ("truncated", truncate as fn(&PathBuf)),
        ("altered", flip_bit),
        ("gone", remove),
    ];
    for (label, corrupt) in corruptions {
        let sandbox = Sandbox::new(BINARY);
        let step = run_and_interrupt(&sandbox, 2, 60).final_event()["step"]
            .as_u64()
            .unwrap();
        let newest = checkpoint_files(&sandbox)
            .into_iter()
            .rfind(|path| path.display().to_string().contains("params"));
        let newest = newest.unwrap();
        corrupt(&newest);
        let outcome = job(&sandbox).workers(2).start().finish();
        assert_eq!(
            outcome.status.code(),
            Some(0),
            "{label}\n{:#?}\n{}",
            outcome.events,
            outcome.stderr
        );
        let damaged: Vec<_> = outcome.events_of_kind("damaged").collect();
        assert_eq!(damaged.len(), 1, "{label}: {damaged:#?}");
        assert_eq!(damaged[0]["step"].as_u64(), Some(step), "{label}");
        let reason = damaged[0]["reason"].as_str().unwrap();
        assert!(
            reason.contains(newest.file_name().unwrap().to_str().unwrap()),
            "{label}: {reason}"
        );
        let worlds: Vec<_> = outcome
            .events_of_kind("generation")
            .filter_map(|event| event["from_step"].as_u64())
            .collect();
        assert!(worlds[1] < step && worlds[1] > 0, "{label}: {worlds:?}");
        assert_eq!(outcome.hashes(), expected, "{label}");
    }
}

#[test]
fn old_checkpoints_are_deleted() {
    let sandbox = Sandbox::new(BINARY);
    let job = sandbox.train("small.toml").workers(2);
    let job = job.set("train.steps=400").set("checkpoint.every_steps=50");
    let outcome = job.set("checkpoint.keep=2").start().finish();
    // Eight checkpoints are due. Some are skipped if the coordinator responds slowly: at most
    // `keep + 1` may await a commit, and the final one is never skipped.
    let num_checkpoints = outcome.events_of_kind("checkpoint").count();
    assert!((4..=8).contains(&num_checkpoints), "{num_checkpoints}");
    let names: Vec<_> = checkpoint_files(&sandbox);
    assert_eq!(names.len(), 4, "{names:#?}");
}

#[test]
fn concurrent_run_of_the_same_job_is_rejected() {
    let sandbox = Sandbox::new(BINARY);
    let first = job(&sandbox).workers(1).start_and_pause(0, 1, |_, _| {
        let mut second = sandbox.muster();
        let second = second.args(["train", "small.toml"]).output().unwrap();
        let stderr = String::from_utf8_lossy(&second.stderr);
        assert_eq!(second.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains("in use by another"), "{stderr}");
    });
    assert_eq!(first.finish().status.code(), Some(0));
}
